//! Reclaims the space of deleted data after a mass deletion or when the disk is full. Compactions
//! triggered by new writes normally do this, but an idle or full store receives no writes.

use std::time::Duration;

use atoll_runtime::env::store::StoreError;
use atoll_runtime::supervision::{
    Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Worker, external,
};
use atoll_storage::Database;
use tokio::time::sleep;

/// Interval between checks for space to reclaim.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks while the disk is full.
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(3);
/// Delay after a failure. Retries are costly because the store may have to be reopened, which
/// invalidates snapshots, but a full disk is waiting for them.
const RETRY: Backoff = Backoff::new(Duration::from_secs(10), POLL_INTERVAL);

/// Starts the worker that periodically reclaims space.
pub fn start(database: Database, supervisor: &Supervisor) {
    let schedule = Schedule::every(POLL_INTERVAL)
        .first_after(Duration::ZERO)
        .retry(RETRY);
    supervisor.spawn_worker(Spec::new("reclaim"), schedule, move || {
        Reclaimer(database.clone())
    });
}

struct Reclaimer(Database);

impl Worker for Reclaimer {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        // Compactions may take minutes.
        let reclaimed = self.0.run(|store| store.reclaim()).await?;
        reclaimed.map_err(|error| external(format!("failed to reclaim disk space: {error}")))?;
        Ok(Next::Scheduled)
    }

    async fn notified(&mut self) {
        loop {
            sleep(FULL_DISK_INTERVAL).await;
            if matches!(self.0.store.check_writable(0), Err(StoreError::DiskFull { .. })) {
                return;
            }
        }
    }
}
