//! The right to erasure: removes a key, a prefix or a tenant from every file of every node
//! (decision 0071).
//!
//! An erasure is a set of replicated system records (`records`), which the workers on every node
//! advance. `core/model/services/redaction.rs` describes the protocol.
//!
//! - `jobs` records the region's cutoff and its completion.
//! - `deleter` deletes the values in the partitions that this node leads.
//! - `purger` removes the deleted values from this node's logs, chunks and files, and `round`
//!   tracks its progress. `purge_worker` schedules the compactions.
//! - `copies` records that the former members of a placement have deleted their copies.
//! - `repeater` repeats the erasures that a restored disk snapshot has undone.
//!
//! Every step is idempotent and records its result only afterward, so a restart repeats at most
//! one step.

mod copies;
mod deleter;
mod jobs;
mod purge_worker;
mod purger;
mod records;
mod repeater;
mod round;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::jobs::OnLeader;

pub(crate) use copies::DeletedCopies;
pub(crate) use deleter::Deleter;
pub use jobs::{ErasureService, ErasureView};
pub(crate) use purger::ErasurePurger;
pub(crate) use records::ERASURE_JOBS;
pub use records::ErasureRecords;
pub(crate) use repeater::Repeater;
pub use repeater::track_rollbacks;

use atoll_runtime::supervision::{Backoff, Schedule, Spec, Supervisor};

/// Interval between checks for pending erasures.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Schedule of the workers that run when `jobs` notifies them of a pending erasure. Failures back
/// off, because a retry may repeat a scan or a compaction.
const ON_DEMAND: Schedule = Schedule::every(Duration::MAX)
    .first_after(Duration::ZERO)
    .retry(Backoff::new(POLL_INTERVAL, Duration::from_secs(60)));

/// Starts the workers. They are separate so that a long compaction delays neither the cutoffs nor
/// the deletes of later erasures.
pub(crate) fn start(
    erasures: Arc<ErasureService>,
    deleter: Deleter,
    purger: ErasurePurger,
    repeater: Repeater,
    supervisor: &Supervisor,
) {
    let delete = Arc::new(Notify::new());
    let purge = Arc::new(Notify::new());
    let workers = [Arc::clone(&delete), Arc::clone(&purge)];
    supervisor.spawn_worker(Spec::new("jobs"), Schedule::every(POLL_INTERVAL), move || {
        OnLeader(jobs::JobWorker {
            erasures: Arc::clone(&erasures),
            workers: workers.clone(),
            pending: records::Pending::default(),
        })
    });
    let deleter = deleter::DeleteWorker {
        deleter: Arc::new(deleter),
        pending: delete,
    };
    supervisor.spawn_worker(Spec::new("delete"), ON_DEMAND, move || deleter.clone());
    let purger = purge_worker::PurgeWorker::new(purger, purge);
    supervisor.spawn_worker(Spec::new("purge"), ON_DEMAND, move || purger.clone());
    supervisor.spawn_worker(Spec::new("repeat"), Schedule::every(POLL_INTERVAL), move || {
        repeater.clone()
    });
}
