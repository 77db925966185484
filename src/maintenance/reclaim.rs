//! Reclaims the space of deleted ranges when the disk is full. Compactions triggered by new writes
//! normally do this, but a full disk rejects writes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::context::NodeContext;

/// Interval between checks for a full disk.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Cap on the exponential backoff after failures. Retries are costly because the store may have to
/// be reopened, which invalidates snapshots.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Periodically reclaims space if the disk is full. Runs until aborted.
pub(crate) async fn reclaim(context: Arc<NodeContext>) {
    let mut delay = POLL_INTERVAL;
    loop {
        let store = Arc::clone(&context.database.store);
        // Compactions may take minutes.
        let reclaiming = context.database.blocking.run(move || store.reclaim());
        let Ok(reclaimed) = reclaiming.await else { return }; // The runtime is shutting down.
        delay = match reclaimed {
            Ok(()) => POLL_INTERVAL,
            Err(error) => {
                tracing::warn!(node = %context.identity.node, %error, "the disk is full and the space of deleted data could not be reclaimed; retrying");
                BACKOFF_MAX.min(delay * 2)
            }
        };
        sleep(delay).await;
    }
}
