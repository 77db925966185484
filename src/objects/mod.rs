//! The object data layer between the protocols and the core: uploads, downloads, chunk replication
//! and garbage collection.
//!
//! - `store` and `join` write chunks to a majority of the partition's replicas.
//! - `execute` then writes the record.
//! - `open` reads chunks from this node or from other nodes.
//! - Background tasks fetch missing chunks (`pull`), collect garbage and scrub (`garbage`), and
//!   expire objects (`lifecycle`).
//!
//! Chunks are durable before any record references them, and are retained for the grace period
//! after the last reference is removed (decision 0039). This module must not depend on a protocol
//! or interpret object data.

mod availability;
mod execute;
mod garbage;
mod lifecycle;
mod pull;
mod read;
mod reservation;
mod sweep;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use crate::config::ObjectsOptions;
use crate::context::NodeContext;
use crate::context::failures::restart_on_panic;
use crate::coordinator::LocalRegion;
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::placement::partition_of;
use crate::objects::lifecycle::ParseRules;
use crate::objects::read::Fetches;
use crate::objects::reservation::Reservations;

pub(crate) use garbage::GC_PASSES_PER_GRACE_PERIOD;
pub(crate) use reservation::{Destination, UploadKind};
pub(crate) use upload::{StoreFailure, Stored};

/// A node's handle to the object storage of its region. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Objects {
    region: Arc<LocalRegion>,
    /// Retention time of unreferenced chunks.
    grace: Duration,
    fetches: Arc<Fetches>,
    reservations: Arc<Reservations>,
}

impl Objects {
    pub(crate) fn new(region: Arc<LocalRegion>, options: &ObjectsOptions) -> Self {
        Self {
            region,
            grace: options.garbage_grace,
            fetches: Arc::default(),
            reservations: Arc::default(),
        }
    }

    /// Runs the background tasks forever. Every chunk is verified once per `scrub_interval`, unless
    /// disk throttling makes the scrub take longer.
    pub(crate) async fn run_maintenance(self, scrub_interval: Duration, parse_rules: ParseRules) {
        tokio::join!(
            restart_on_panic("fetching missing chunks", || Box::pin(self.pull())),
            restart_on_panic("removing unused chunks", || Box::pin(self.collect_garbage())),
            restart_on_panic("enforcing chunk budgets", || Box::pin(self.sweep_on_request())),
            restart_on_panic("expiring objects", || Box::pin(self.run_lifecycle(parse_rules))),
            restart_on_panic("aborting uploads", || Box::pin(
                self.abort_orphaned_uploads(parse_rules)
            )),
            restart_on_panic("scrubbing chunks", || Box::pin(self.scrub(scrub_interval)))
        );
    }

    fn context(&self) -> &NodeContext {
        self.region.context()
    }

    fn partition(&self, bucket: &Namespace, key: &Key) -> PartitionId {
        partition_of(bucket, key, self.context().identity.partitions)
    }
}
