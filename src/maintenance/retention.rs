//! Retention: truncates log entries that are no longer needed, purges expired outcomes of writes
//! with an idempotency key, and trims the conflict log to its limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::context::NodeContext;
use crate::maintenance::conflict_log::ConflictLogTrimmer;
use crate::model::ids::PartitionId;
use crate::model::replication::retention::{LogTruncation, TruncationPlanner, truncation_bytes_min};
use crate::model::vector::VersionVector;
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::ports::error_chain;
use crate::storage::partition::{ReadError, expired_outcomes, marks_from};

/// Interval between retention passes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Logs over their size limit are truncated to this percentage of it, so that they do not hit the
/// limit again immediately.
const TRUNCATE_TO_PERCENT: u64 = 90;
/// Maximum number of entries scanned per log in one pass. The next pass continues with the rest.
const ENTRIES_PER_PASS_MAX: u32 = 100_000;

/// A message to the retention actor.
#[derive(Debug)]
pub enum RetentionMessage {
    /// Runs one retention pass.
    RunPass,
}

/// Startup arguments for the retention actor.
#[derive(Debug)]
pub struct RetentionArguments {
    pub context: Arc<NodeContext>,
    /// Partition handles, indexed by partition ID.
    pub partitions: Arc<[PartitionHandle]>,
}

/// Actor that runs periodic retention passes.
#[derive(Debug)]
pub struct RetentionActor;

/// State of the retention actor.
#[derive(Debug)]
pub struct Retention {
    context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    pass: u32,
    conflict_log: ConflictLogTrimmer,
    was_over_limit: bool,
    /// Local changes that were truncated from each partition's log before all peers acknowledged
    /// them.
    truncated: BTreeMap<PartitionId, VersionVector>,
}

impl Actor for RetentionActor {
    type Msg = RetentionMessage;
    type State = Retention;
    type Arguments = RetentionArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<RetentionMessage>,
        arguments: RetentionArguments,
    ) -> Result<Retention, ActorProcessingErr> {
        drop(myself.send_interval(INTERVAL, || RetentionMessage::RunPass));
        let RetentionArguments { context, partitions } = arguments;
        Ok(Retention {
            context,
            partitions,
            pass: 0,
            conflict_log: ConflictLogTrimmer::default(),
            was_over_limit: false,
            truncated: BTreeMap::new(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<RetentionMessage>,
        message: RetentionMessage,
        retention: &mut Retention,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            RetentionMessage::RunPass => retention.run_pass().await,
        }
        Ok(())
    }
}

impl Retention {
    async fn run_pass(&mut self) {
        self.log_limit_transition();
        let (context, pass) = (Arc::clone(&self.context), self.pass);
        // Scans may block on disk I/O.
        let plan = self.context.database.blocking.run(move || {
            let ids = context.identity.partitions.ids();
            ids.map(|partition| (partition, plan_truncation(&context, partition, pass)))
                .collect::<Vec<_>>()
        });
        let Ok(planned) = plan.await else { return }; // The runtime is shutting down.
        for (partition, truncation) in planned {
            match truncation {
                Ok(Some(truncation)) => {
                    self.record_truncated(partition, &truncation);
                    let truncation = PartitionMessage::Maintain(Maintenance::TruncateLog(truncation), None);
                    self.partitions[usize::from(partition.0)].send(truncation);
                }
                Ok(None) => {}
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::error!(region = %self.context.identity.region, %partition, %error, "failed to scan the log for truncation");
                }
            }
        }
        self.flag_log_gaps();
        self.purge_expired_outcomes().await;
        self.pass = self.pass.wrapping_add(1);
        self.conflict_log.trim_if_due(&self.context).await;
    }

    /// Records the local changes that a truncation removes. Remote changes are ignored, because
    /// peers receive them from their origin regions.
    fn record_truncated(&mut self, partition: PartitionId, truncation: &LogTruncation) {
        let local_region = self.context.identity.region;
        let truncated = truncation
            .last_removed
            .iter()
            .filter(|dot| dot.replica.region == local_region);
        let recorded = self.truncated.entry(partition).or_default();
        recorded.merge(&truncated.collect());
    }

    /// Flags the peers that need a resync because they are missing truncated changes.
    ///
    /// The flag is set immediately, even for unreachable peers, and is cleared once a peer has
    /// obtained the changes elsewhere. The log shipper alone would not detect the gap until it
    /// tried to read the unsent entries.
    fn flag_log_gaps(&mut self) {
        let peers = &self.context.peers;
        for peer in peers.iter() {
            let is_acknowledged = |(partition, vector): (&PartitionId, &VersionVector)| {
                peer.watermark(*partition).covers_all(vector)
            };
            peer.set_log_gap(!self.truncated.iter().all(is_acknowledged));
        }
        self.truncated.retain(|partition, vector| {
            let mut peers = peers.iter();
            !peers.all(|peer| peer.watermark(*partition).covers_all(vector))
        });
    }

    /// Finds expired idempotency records and sends each partition a batch of them. The partition
    /// purges the records when it is idle.
    async fn purge_expired_outcomes(&self) {
        let context = Arc::clone(&self.context);
        let plan = self.context.database.blocking.run(move || {
            let now = context.clock.earlier_time();
            let ids = context.identity.partitions.ids();
            ids.map(|partition| {
                let expired = expired_outcomes(context.database.store.as_ref(), partition, now);
                (partition, expired)
            })
            .collect::<Vec<_>>()
        });
        let Ok(planned) = plan.await else { return }; // The runtime is shutting down.
        for (partition, expired) in planned {
            match expired {
                Ok(expired) if expired.is_empty() => {}
                Ok(expired) => {
                    let purge = PartitionMessage::Maintain(Maintenance::PurgeOutcomes(expired), None);
                    self.partitions[usize::from(partition.0)].send(purge);
                }
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::error!(region = %self.context.identity.region, %partition, %error, "failed to scan for expired idempotency outcomes");
                }
            }
        }
    }

    /// Emits one message when the partition logs exceed their size limit, and another when they
    /// drop back within the limit.
    fn log_limit_transition(&mut self) {
        let (bytes, limit) = (
            self.context.partitions.log_bytes(),
            self.context.replication.log_retention_bytes,
        );
        let is_over = bytes > limit;
        if is_over != self.was_over_limit {
            let region = self.context.identity.region;
            if is_over {
                tracing::warn!(%region, bytes, limit, "the logs are over log_retention_bytes: truncating the oldest entries; peers \
                     that have not received them will need a resync");
            } else {
                tracing::info!(%region, bytes, limit, "the logs are under log_retention_bytes again");
            }
            self.was_over_limit = is_over;
        }
    }
}

fn plan_truncation(
    context: &NodeContext,
    partition: PartitionId,
    pass: u32,
) -> Result<Option<LogTruncation>, ReadError> {
    let view = context.partitions.view(partition);
    let excess_bytes = excess_bytes(context, view.log_bytes);
    let bytes_min = match excess_bytes {
        0 => truncation_bytes_min(partition, context.identity.partitions, pass),
        _ => 1,
    };
    // Skip logs that are too small to be worth truncating.
    if view.log_bytes < bytes_min {
        return Ok(None);
    }
    let watermarks: Vec<VersionVector> = context
        .peers
        .iter()
        .map(|peer| peer.watermark(partition))
        .collect();
    let mut planner = TruncationPlanner::new(view.first_index, &watermarks, &view.vector, excess_bytes);
    let mut scanned = 0;
    marks_from(
        context.database.store.as_ref(),
        partition,
        view.first_index,
        |mark| {
            scanned += 1;
            // Never truncate entries that are not applied locally, even if all peers have them.
            mark.index <= view.applied_index && scanned <= ENTRIES_PER_PASS_MAX && planner.consider(&mark)
        },
    )?;
    Ok(planner
        .finish()
        .filter(|truncation| truncation.size_bytes >= bytes_min))
}

/// Returns how many bytes to truncate from one partition's log when all logs together exceed their
/// size limit. Each partition contributes in proportion to the size of its log.
fn excess_bytes(context: &NodeContext, log_bytes: u64) -> u64 {
    let (total, limit) = (
        context.partitions.log_bytes(),
        context.replication.log_retention_bytes,
    );
    // The limit is inclusive.
    if total <= limit {
        return 0;
    }
    let target = u128::from(limit) * u128::from(TRUNCATE_TO_PERCENT) / 100;
    let excess = u128::from(total).saturating_sub(target);
    u64::try_from(excess * u128::from(log_bytes) / u128::from(total)).unwrap_or(u64::MAX)
}
