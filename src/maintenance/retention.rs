//! Retention: forgets log entries that nobody needs, outcomes of writes with an idempotency key that have expired, and the
//! oldest ledger entries over their limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::context::NodeContext;
use crate::maintenance::conflict_log::ConflictLogTrimmer;
use crate::model::ids::PartitionId;
use crate::model::replication::retention::{Cut, Cutter, cut_bytes_min};
use crate::model::vector::VersionVector;
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::ports::error_chain;
use crate::storage::partition::{ReadError, expired_outcomes, marks_from};

/// How often logs are looked through.
const INTERVAL: Duration = Duration::from_secs(1);
/// Over the limit, logs are cut to this share of it, so that it is not met again at once.
const CUT_TO_PERCENT: u64 = 90;
/// Entries that one look at a log goes through: the next look goes on.
const ENTRIES_PER_LOOK_MAX: u32 = 100_000;

/// A message to the actor.
#[derive(Debug)]
pub enum RetentionMessage {
    /// Look through logs and ledger.
    Look,
}

/// What the actor starts from.
#[derive(Debug)]
pub struct RetentionArguments {
    /// The node it is on.
    pub context: Arc<NodeContext>,
    /// Its partitions, in order.
    pub partitions: Arc<[PartitionHandle]>,
}

/// The actor.
#[derive(Debug)]
pub struct RetentionActor;

/// The actor's state.
#[derive(Debug)]
pub struct Retention {
    context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    turn: u32,
    conflict_log: ConflictLogTrimmer,
    was_over_limit: bool,
    /// This region's own changes that a log has forgotten and not all peers have acknowledged, by partition.
    forgotten: BTreeMap<PartitionId, VersionVector>,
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
        drop(myself.send_interval(INTERVAL, || RetentionMessage::Look));
        let RetentionArguments { context, partitions } = arguments;
        Ok(Retention {
            context,
            partitions,
            turn: 0,
            conflict_log: ConflictLogTrimmer::default(),
            was_over_limit: false,
            forgotten: BTreeMap::new(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<RetentionMessage>,
        message: RetentionMessage,
        retention: &mut Retention,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            RetentionMessage::Look => retention.look().await,
        }
        Ok(())
    }
}

impl Retention {
    async fn look(&mut self) {
        self.note_limit();
        let (context, turn) = (Arc::clone(&self.context), self.turn);
        // Scans may wait for the disk.
        let plan = self.context.blocking.run(move || {
            let ids = context.identity.partitions.ids();
            ids.map(|partition| (partition, plan_cut(&context, partition, turn)))
                .collect::<Vec<_>>()
        });
        let Ok(planned) = plan.await else { return }; // The runtime stops.
        for (partition, cut) in planned {
            match cut {
                Ok(Some(cut)) => {
                    self.note_forgotten(partition, &cut);
                    let cut = PartitionMessage::Maintain(Maintenance::CutLog(cut), None);
                    self.partitions[usize::from(partition.0)].send(cut);
                }
                Ok(None) => {}
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::error!(region = %self.context.identity.region, %partition, %error, "failed to scan the log for truncation");
                }
            }
        }
        self.show_missing();
        self.forget_outcomes().await;
        self.turn = self.turn.wrapping_add(1);
        self.conflict_log.trim_if_due(&self.context).await;
    }

    /// Other regions' changes reach the peers from their own regions.
    fn note_forgotten(&mut self, partition: PartitionId, cut: &Cut) {
        let own = self.context.identity.region;
        let forgotten = cut.forgotten.iter().filter(|dot| dot.replica.region == own);
        let noted = self.forgotten.entry(partition).or_default();
        noted.merge(&forgotten.collect());
    }

    /// Which peers need a resync: shown at once, also while they are away, and until they have what the log has forgotten
    /// from elsewhere. The shipper finds out the same of what it has not shipped yet, when it comes to it.
    fn show_missing(&mut self) {
        let peers = &self.context.peers;
        for peer in peers {
            let has = |(partition, vector): (&PartitionId, &VersionVector)| {
                peer.watermark(*partition).covers_all(vector)
            };
            peer.set_log_lacks(!self.forgotten.iter().all(has));
        }
        self.forgotten.retain(|partition, vector| {
            let mut peers = peers.iter();
            !peers.all(|peer| peer.watermark(*partition).covers_all(vector))
        });
    }

    /// Names each partition a portion of the outcomes that have expired; it forgets them when it has nothing else to do.
    async fn forget_outcomes(&self) {
        let context = Arc::clone(&self.context);
        let plan = self.context.blocking.run(move || {
            let now = context.clock.earlier_time();
            let ids = context.identity.partitions.ids();
            ids.map(|partition| {
                let expired = expired_outcomes(context.store.as_ref(), partition, now);
                (partition, expired)
            })
            .collect::<Vec<_>>()
        });
        let Ok(planned) = plan.await else { return }; // The runtime stops.
        for (partition, expired) in planned {
            match expired {
                Ok(expired) if expired.is_empty() => {}
                Ok(expired) => {
                    let forget = PartitionMessage::Maintain(Maintenance::ForgetOutcomes(expired), None);
                    self.partitions[usize::from(partition.0)].send(forget);
                }
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::error!(region = %self.context.identity.region, %partition, %error, "failed to scan for expired idempotency outcomes");
                }
            }
        }
    }

    /// Says once when the logs pass their limit, and once when they are back under it.
    fn note_limit(&mut self) {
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

fn plan_cut(context: &NodeContext, partition: PartitionId, turn: u32) -> Result<Option<Cut>, ReadError> {
    let view = context.partitions.view(partition);
    let excess_bytes = excess_bytes(context, view.log_bytes);
    let bytes_min = match excess_bytes {
        0 => cut_bytes_min(partition, context.identity.partitions, turn),
        _ => 1,
    };
    // `<`: so many are enough.
    if view.log_bytes < bytes_min {
        return Ok(None);
    }
    let watermarks: Vec<VersionVector> = context
        .peers
        .iter()
        .map(|peer| peer.watermark(partition))
        .collect();
    let mut cutter = Cutter::new(view.first_index, &watermarks, &view.vector, excess_bytes);
    let mut looked_at = 0;
    marks_from(context.store.as_ref(), partition, view.first_index, |mark| {
        looked_at += 1;
        // `<=`: what is not applied yet stays, whoever has it.
        mark.index <= view.applied_index && looked_at <= ENTRIES_PER_LOOK_MAX && cutter.consider(&mark)
    })?;
    Ok(cutter.finish().filter(|cut| cut.size_bytes >= bytes_min))
}

/// The share of a partition in what all logs have over their limit.
fn excess_bytes(context: &NodeContext, log_bytes: u64) -> u64 {
    let (total, limit) = (
        context.partitions.log_bytes(),
        context.replication.log_retention_bytes,
    );
    // `<=`: the limit itself may be reached.
    if total <= limit {
        return 0;
    }
    let target = u128::from(limit) * u128::from(CUT_TO_PERCENT) / 100;
    let excess = u128::from(total).saturating_sub(target);
    u64::try_from(excess * u128::from(log_bytes) / u128::from(total)).unwrap_or(u64::MAX)
}
