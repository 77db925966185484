//! Objects, between the protocols and the core: their bytes come in and go out, are got from other nodes, and go when nobody needs them.
//!
//! ```text
//! store, join ──> chunks, on a majority of the nodes that hold the partition ──> execute: the record
//! open ─────────> chunks of this node, or of others
//! tend ─────────> gets what rows need (`pull`), removes what nobody needs, reads all again (`garbage`), ends objects by rules (`lifecycle`)
//! ```
//!
//! Bytes are durable before a record refers to them, and stay for the grace time after the last one did (decision 0039). Must not know a
//! protocol, nor what the bytes are.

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
use crate::context::failures::keep_going;
use crate::coordinator::LocalRegion;
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::placement::partition_of;
use crate::objects::lifecycle::ReadRules;
use crate::objects::read::Fetches;
use crate::objects::reservation::Reservations;

pub(crate) use garbage::GARBAGE_LOOKS;
pub(crate) use reservation::{Destination, UploadKind};
pub(crate) use upload::{StoreFailure, Stored};

/// The objects of a region, as one of its nodes serves them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Objects {
    region: Arc<LocalRegion>,
    /// How long chunks stay that nobody needs.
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

    /// Does what nobody asks for, for ever. All chunks are read once in each `scrub_interval`, if that is not too much for the disk.
    pub(crate) async fn tend(self, scrub_interval: Duration, read_rules: ReadRules) {
        tokio::join!(
            keep_going("fetching missing chunks", || Box::pin(self.pull())),
            keep_going("removing unused chunks", || Box::pin(self.collect_garbage())),
            keep_going("enforcing chunk budgets", || Box::pin(self.sweep_on_request())),
            keep_going("expiring objects", || Box::pin(self.tend_lifecycles(read_rules))),
            keep_going("aborting uploads", || Box::pin(
                self.abort_orphaned_uploads(read_rules)
            )),
            keep_going("scrubbing chunks", || Box::pin(self.scrub(scrub_interval)))
        );
    }

    fn context(&self) -> &NodeContext {
        self.region.context()
    }

    fn partition(&self, bucket: &Namespace, key: &Key) -> PartitionId {
        partition_of(bucket, key, self.context().identity.partitions)
    }
}
