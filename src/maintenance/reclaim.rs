//! Gives back the space that removed ranges still take, where the disk is full. More writes would do that in passing, and a full disk refuses
//! them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::context::NodeContext;

/// How often is looked whether the disk is full.
const PAUSE: Duration = Duration::from_secs(30);
/// After each attempt that has failed twice as long until the next, up to this: the store may have to be reopened first, which ends snapshots.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Looks until it is aborted.
pub(crate) async fn reclaim(context: Arc<NodeContext>) {
    let mut pause = PAUSE;
    loop {
        let store = Arc::clone(&context.store);
        // Compactions may take minutes.
        let reclaiming = context.blocking.run(move || store.reclaim());
        let Ok(reclaimed) = reclaiming.await else { return }; // The runtime stops.
        pause = match reclaimed {
            Ok(()) => PAUSE,
            Err(error) => {
                tracing::warn!(node = %context.identity.node, %error, "the disk is full and the space of deleted data could not be reclaimed; retrying");
                PAUSE_MAX.min(pause * 2)
            }
        };
        sleep(pause).await;
    }
}
