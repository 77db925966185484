//! Erasure coding, repair and tiering of object data (decisions 0092 and 0093).
//!
//! Uploads store replicas. Once a chunk has settled, it is copied into a
//! pack, and its replicas are released.
//!
//! - `region` commits catalog changes, and sends and serves the requests between nodes.
//!   `shard_io` has the requests for shards, and `evidence` those for unlisted data.
//! - `survey` determines which chunks the region still needs, and `pack_usage` groups them by pack.
//! - `layout` tracks the nodes that can hold shards, and `codec` encodes and decodes stripes.
//! - `reader` and `writer` read chunks from packs and create packs.
//! - `hints` routes changes to the nodes that `custody` selects, and `agenda` schedules the resulting
//!   visits of the packer, the `compaction_worker` and the repairer (decision 0148).
//! - `packer` packs and releases replicas. `compactor` moves chunks between packs and deletes
//!   packs. `pack_erasure` does so for an erasure, which `erasure_share` divides among the nodes.
//! - `repairer` rebuilds and rebalances shards, and `inspector` reports their redundancy.
//! - `sweeper` runs `shard_sweep` and `cold_sweep`, which find the data that the catalog does not
//!   list. `orphans` adopts, quarantines or deletes that data.
//! - `catalog_repair` handles corrupt and missing entries of the catalog.
//! - `catalog_sharder` divides the catalog among the nodes, and `catalog_share` keeps a node's part.
//! - `reports` collects the totals of the nodes, and `scan_state` tracks whether they are current.
//! - `scrubber` verifies stored data at the pace that `scrub_cursor` sets.
//!
//! Each pack has a *custodian*, the node that compacts and repairs it. Nodes can briefly disagree
//! about custodians. That only wastes work, because every catalog change is conditional.
//!
//! Three rules prevent data loss:
//!
//! 1. A replica is released only while an active pack has its chunk.
//! 2. A pack is deleted only after it was retired, and a later linearizable survey of the region
//!    found no node that depends on it.
//! 3. A shard or cold object is deleted only after its deletion or replacement was committed.
//!    Data that is merely missing from the catalog is quarantined (decision 0096).

mod agenda;
mod catalog_repair;
mod catalog_sharder;
pub(crate) mod catalog_share;
mod catalog_totals;
mod codec;
mod compaction_worker;
mod compactor;
mod completeness;
pub(crate) mod custody;
mod erasure_share;
mod evidence;
mod hints;
mod inspector;
mod layout;
pub(crate) mod orphans;
mod pack_erasure;
mod pack_usage;
mod packer;
pub(crate) mod reader;
pub(crate) mod region;
mod repairer;
pub(crate) mod reports;
mod scan_state;
pub(crate) mod scrub_cursor;
mod scrubber;
mod shard_io;
mod shard_sweep;
mod survey;
mod sweep_state;
mod sweeper;
pub(crate) mod writer;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

pub use self::catalog_share::SlotSurvey;
pub use self::compactor::Compactor;
pub use self::erasure_share::{DeletedRows, ErasureShare};
pub use self::inspector::{PackInspector, PackedCopy};
pub use self::pack_erasure::ErasureProgress;
pub use self::reader::PackReader;
pub use self::region::PackRegion;
pub use self::region::StorageStats;
pub use self::reports::RefreshedReport;
use atoll_cluster::metadata::Quotas;
use atoll_runtime::env::Entropy;
use atoll_runtime::supervision::{Next, Schedule, Spec, Supervisor, Throttle};

use self::writer::PackWriter;

/// Number of values of `PackId::bucket`, the unit in which scans report their progress.
const PACK_BUCKETS: u64 = 256;
/// Limits scans that find no work to 5% of the time, however much data the region has.
const IDLE_THROTTLE: Throttle = Throttle::new(19);

/// Returns the delay after a scan that started at `started`.
fn next_scan(interval: Duration, started: Instant, has_worked: bool) -> Next {
    if has_worked {
        Next::Scheduled
    } else {
        Next::Throttled(interval.max(IDLE_THROTTLE.delay(started)))
    }
}

/// Starts the workers under `supervisor`. Returns the compactor, which erasures also use.
pub(crate) fn start(
    reader: &Arc<PackReader>,
    quotas: Arc<Quotas>,
    entropy: Arc<dyn Entropy>,
    supervisor: &Supervisor,
) -> Compactor {
    let region = Arc::clone(&reader.region);
    let schedule = Schedule::every(region.options.pack_interval);
    let sharder = catalog_sharder::Sharder::new(Arc::clone(&region), Arc::clone(&entropy));
    let keeper = catalog_share::ShareKeeper::new(Arc::clone(&region));
    supervisor.spawn_worker(Spec::new("catalog-sharder"), schedule, move || sharder.clone());
    supervisor.spawn_worker(Spec::new("catalog-share"), schedule, move || keeper.clone());
    let writer = Arc::new(PackWriter::new(Arc::clone(reader), quotas, entropy));
    let packing = Arc::clone(&writer);
    let compactor = Compactor { region, writer };
    let compacting = compactor.clone();
    let repairing = Arc::clone(reader);
    hints::start(reader, supervisor);
    supervisor.spawn_worker(Spec::new("packer"), schedule, move || {
        packer::Packer::new(Arc::clone(&packing))
    });
    supervisor.spawn_worker(Spec::new("compactor"), schedule, move || {
        compaction_worker::CompactionWorker::new(compacting.clone())
    });
    supervisor.spawn_worker(Spec::new("repairer"), schedule, move || {
        repairer::Repairer::new(Arc::clone(&repairing))
    });
    sweeper::start(&compactor.writer, supervisor);
    scrubber::start(reader, supervisor);
    compactor
}
