//! Reclaims the space of deleted data after a mass deletion or when the disk is full. Compactions
//! triggered by new writes normally do this, but an idle or full store receives no writes.

use std::time::Duration;

use crate::storage::Database;
use crate::supervision::{Activity, Backoff, Failure, Schedule, Spec, Supervisor, external};

/// Interval between checks for space to reclaim.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Cap on the exponential backoff after failures. Retries are costly because the store may have to
/// be reopened, which invalidates snapshots.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Starts the worker that periodically reclaims space.
pub(crate) fn start(database: Database, supervisor: &Supervisor) {
    let schedule = Schedule::every(POLL_INTERVAL)
        .first_after(Duration::ZERO)
        .retry(Backoff::new(POLL_INTERVAL * 2, BACKOFF_MAX));
    supervisor.spawn_periodic(Spec::new("reclaim"), schedule, database, reclaim);
}

async fn reclaim(database: Database, _: Activity) -> Result<(), Failure> {
    // Compactions may take minutes.
    let reclaimed = database.run(|store| store.reclaim()).await?;
    reclaimed.map_err(|error| external(format!("failed to reclaim disk space: {error}")))
}
