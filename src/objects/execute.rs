//! Executes record reads and writes for object clients, which have no session token but expect
//! read-after-write consistency.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::Admission;
use crate::coordinator::ChunkSource;
use crate::model::errors::{Committed, RegionError};
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::limits;
use crate::model::object::{ChunkId, ObjectVersion};
use crate::model::request::{Action, Operation, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::objects::Objects;
use crate::ports::clock::Clock as _;
use crate::storage::chunk_sweeps::InDoubt;
use crate::topology::peer_region::PeerRegion;

/// Interval between checks for whether another region has received an object's chunks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum time for which a write that has already timed out may still arrive at a partition
/// leader.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(5);

/// Guard for the chunks of an in-flight write. If the guard is dropped before the write's outcome
/// is known, it protects the chunks from garbage collection sweeps. This can happen when the client
/// disconnects, for example.
struct PendingChunks<'a> {
    objects: &'a Objects,
    chunks: Vec<InDoubt>,
    timeout: Duration,
}

impl Drop for PendingChunks<'_> {
    fn drop(&mut self) {
        if self.chunks.is_empty() {
            return;
        }
        // Called for its side effect: purges the in-doubt entries of earlier writes that have since
        // settled.
        self.objects.region.chunks_in_doubt();
        let context = self.objects.context();
        let deadline = context.clock.tick().plus(self.timeout + DELIVERY_TIME_MAX);
        context
            .chunks
            .sweeps
            .add_in_doubt(self.chunks.drain(..), deadline);
    }
}

/// Returns whether a write that failed with this error may still take effect in this region.
fn may_still_commit(error: &RegionError) -> bool {
    match error {
        RegionError::Unavailable { outcome_unknown, .. } => *outcome_unknown,
        RegionError::TimedOut { committed, .. } => !matches!(committed, Committed::No),
        RegionError::Internal(_) => true,
        _ => false,
    }
}

impl Objects {
    /// Executes a record read or write. Conditional writes go to the bucket's home region. Other
    /// requests use their own consistency level, or else the bucket's default. At `global_quorum`,
    /// a region counts toward the quorum only once it also has the object data.
    pub(crate) async fn execute(
        &self,
        request: Request,
        admission: &Admission,
    ) -> Result<QueryResult, RegionError> {
        match self.sweepable_version(&request) {
            Some((key, version)) => Box::pin(self.write_sweepable(request, &key, &version, admission)).await,
            None => self.execute_request(request, admission).await,
        }
    }

    /// Returns the object version or upload part that a request writes, if its chunks are subject
    /// to a quota. Sweeps can garbage-collect such chunks before the grace period ends.
    fn sweepable_version(&self, request: &Request) -> Option<(Key, Arc<ObjectVersion>)> {
        let Action::Write(transaction) = &request.action else {
            return None;
        };
        transaction.writes.iter().find_map(|write| {
            let version = match &write.operation {
                Operation::PutObject { version, .. } => version,
                Operation::UpdateUpload { set, .. } => &set.first()?.1,
                _ => return None,
            };
            let has_budget = |id: &ChunkId| self.context().quotas.chunk_budget(id.owner()).is_some();
            version
                .chunks()
                .iter()
                .any(has_budget)
                .then(|| (write.key.clone(), Arc::clone(version)))
        })
    }

    /// Writes an object or upload row whose chunks may be garbage-collected before the grace period
    /// ends (decision 0049).
    ///
    /// A node that cannot reach this node ignores this node's chunk pins when it sweeps. This
    /// function therefore checks twice that a majority of replicas has the chunks. The check before
    /// the write avoids writing a row whose data is gone. The check after the write ensures that
    /// such a row is never acknowledged.
    async fn write_sweepable(
        &self,
        request: Request,
        key: &Key,
        version: &ObjectVersion,
        admission: &Admission,
    ) -> Result<QueryResult, RegionError> {
        let partition = self.partition(&request.namespace, key);
        self.restore_majority(partition, version, admission).await?;
        let home = self.region.namespace(&request.namespace).home_region;
        let regions = [Some(self.region.region()), request.region, home];
        let in_doubt = |chunk| {
            regions.into_iter().flatten().map(move |region| InDoubt {
                chunk,
                partition,
                region,
            })
        };
        let mut pending = PendingChunks {
            objects: self,
            chunks: version.chunks().into_iter().flat_map(in_doubt).collect(),
            timeout: request.timeout,
        };
        let result = self.execute_request(request, admission).await;
        if !result.as_ref().is_err_and(may_still_commit) {
            pending.chunks.clear();
        }
        if matches!(&result, Ok(QueryResult::Written(written)) if written.outcome.is_ok()) {
            let restored = self.restore_majority(partition, version, admission).await;
            restored.map_err(|error| RegionError::Unavailable {
                reason: format!(
                    "the object was written, but too few nodes confirm its data ({error}); upload it again"
                ),
                outcome_unknown: true,
            })?;
        }
        result
    }

    async fn execute_request(
        &self,
        mut request: Request,
        admission: &Admission,
    ) -> Result<QueryResult, RegionError> {
        if let Action::Write(transaction) = &request.action
            && transaction.is_conditional()
        {
            request.consistency = Some(Consistency::Strong);
        }
        let deadline = Instant::now() + request.timeout;
        let response = self.region.execute(&request, admission).await;
        let output = response.result?;
        let (Action::Write(transaction), QueryResult::Written(written)) = (&request.action, &output.value)
        else {
            return Ok(output.value);
        };
        if written.outcome.is_err() || !self.region.needs_majority(&request, response.level) {
            return Ok(output.value);
        }
        for write in &transaction.writes {
            let Operation::PutObject { version, .. } = &write.operation else {
                continue;
            };
            let partition = self.partition(&write.namespace, &write.key);
            // Boxed, because most requests do not need this large future.
            let replicated = Box::pin(self.wait_for_replication(partition, version, deadline)).await;
            replicated.map_err(|reason| RegionError::TimedOut {
                reason,
                committed: Committed::Locally {
                    version: written.version(),
                    session: self.region.encode_session(&output.session),
                },
            })?;
        }
        Ok(output.value)
    }

    /// Waits until the data of a previously written version is replicated as the bucket's
    /// consistency level requires. This is the guarantee that [`Self::execute`] gives for a new
    /// write.
    pub(crate) async fn confirm_replication(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
        timeout: Duration,
    ) -> Result<(), RegionError> {
        let level = Consistency::parse(&self.region.namespace(bucket).default_consistency);
        if level != Some(Consistency::GlobalQuorum) {
            return Ok(());
        }
        let (partition, deadline) = (self.partition(bucket, key), Instant::now() + timeout);
        let waiting = self.wait_for_replication(partition, version, deadline);
        waiting.await.map_err(RegionError::unavailable)
    }

    /// Waits until a majority of regions has the chunks of an object version. The version's
    /// metadata record must already be replicated.
    async fn wait_for_replication(
        &self,
        partition: PartitionId,
        version: &ObjectVersion,
        deadline: Instant,
    ) -> Result<(), String> {
        let chunks = self.all_chunks(partition, version).await;
        let chunks = chunks.map_err(|error| error.to_string())?;
        let waiting = self.wait_for_regions(partition, &chunks);
        timeout_at(deadline, waiting).await.map_err(|_| {
            "the object is durable in this region and will replicate to all other regions, but \
             its data did not reach a majority in time"
                .to_owned()
        })
    }

    async fn wait_for_regions(&self, partition: PartitionId, chunks: &[ChunkId]) {
        let peers = &self.context().peers;
        let waits = peers
            .iter()
            .map(|peer| self.wait_for_region(peer, partition, chunks));
        let mut waits: FuturesUnordered<_> = waits.collect();
        // The local region counts toward the majority.
        for _ in 1..peers.majority() {
            waits.next().await;
        }
    }

    /// Waits until the partition's leader in a peer region has all of `chunks`.
    async fn wait_for_region(&self, peer: &Arc<PeerRegion>, partition: PartitionId, chunks: &[ChunkId]) {
        for ids in chunks.chunks(limits::CHUNK_PAGE_MAX) {
            loop {
                let mut links = peer.links().iter();
                let leader = links.find(|link| link.leads().contains(partition));
                if let Some(connection) = leader.and_then(|link| link.outbound()) {
                    let presence = self
                        .region
                        .probe_chunks(&ChunkSource::Link(connection), ids)
                        .await;
                    // A response of the wrong length is invalid.
                    if presence.is_ok_and(|presence| {
                        presence.len() == ids.len() && presence.iter().all(|presence| *presence)
                    }) {
                        break;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}
