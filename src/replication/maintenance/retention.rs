//! Retention: truncates log entries that are no longer needed, purges expired outcomes of writes
//! with an idempotency key, and trims the conflict log to its limits. Also stores the steady time,
//! by which all retention periods end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::keys::meta;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::replication::{LogTruncation, TruncationPlanner, excess_bytes, truncation_bytes_min};
use atoll_core::model::time::{CHECKPOINT_INTERVAL, STEP_MAX};
use atoll_runtime::env::ClusterClock;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, expired_outcomes, marks_from};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::maintenance::conflict_log::ConflictLogTrimmer;
use crate::maintenance::error::ScanError;
use crate::maintenance::holds::{Holds, Positions};
use crate::maintenance::log_allowances::LogAllowances;
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};

/// Interval between retention passes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of entries scanned per log in one pass. The next pass continues with the rest.
const ENTRIES_PER_PASS_MAX: u32 = 100_000;

/// The result of scanning one partition: an operation, or `None` if there is nothing to remove.
type Plan = Result<Option<Maintenance>, ReadError>;

/// Determines the log entries and idempotency records that partitions can remove.
pub struct RetentionPlanner {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
    /// Limit on the total size of the partition logs.
    pub log_retention_bytes: u64,
    pub idempotency_retention: Duration,
    pub holds: Holds,
}

impl RetentionPlanner {
    pub fn start(self, conflict_log: ConflictLogTrimmer, allowances: LogAllowances, supervisor: &Supervisor) {
        let retention = Arc::new(self);
        let truncated = Arc::default();
        let schedule = Schedule::every(INTERVAL).fixed_rate();
        supervisor.spawn_worker(Spec::new("retention"), schedule, move || RetentionWorker {
            retention: Arc::clone(&retention),
            pass: 0,
            next_checkpoint: Instant::now(),
            was_time_uncertain: false,
            conflict_log: conflict_log.clone(),
            allowances: allowances.clone(),
            was_over_limit: false,
            truncated: Arc::clone(&truncated),
        });
    }

    /// Finds a batch of expired idempotency records, which the partition purges when it is idle.
    fn plan_purge(&self, partition: PartitionId) -> Plan {
        let store = self.database.store.as_ref();
        let now = self.clock.passed_time();
        let expired = expired_outcomes(store, partition, now, self.idempotency_retention)?;
        Ok((!expired.is_empty()).then_some(Maintenance::PurgeOutcomes(expired)))
    }

    /// `total_bytes` is the size of all logs at the start of the pass.
    fn plan_truncation(
        &self,
        partition: PartitionId,
        pass: u32,
        total_bytes: u64,
        positions: Positions,
    ) -> Plan {
        let view = self.partitions.view(partition);
        let excess_bytes = excess_bytes(view.log_bytes, total_bytes, self.log_retention_bytes);
        let bytes_min = match excess_bytes {
            0 => truncation_bytes_min(partition, self.identity.partitions, pass),
            _ => 1,
        };
        // Skip logs that are too small to be worth truncating.
        if view.log_bytes < bytes_min {
            return Ok(None);
        }
        let holds = self.holds.of(partition, &view, total_bytes, positions);
        // An unreadable consumer record must not let the log fill the disk.
        let holds = if excess_bytes > 0 {
            holds.unwrap_or_default()
        } else {
            holds?
        };
        if excess_bytes == 0 && holds.iter().any(|hold| hold.retains_all(view.first_index)) {
            return Ok(None);
        }
        let watermarks: Vec<VersionVector> =
            self.peers.iter().map(|peer| peer.watermark(partition)).collect();
        let mut planner = TruncationPlanner::new(view.first_index, &watermarks, &view.vector, excess_bytes)
            .with_holds(holds);
        let mut scanned = 0;
        marks_from(
            self.database.store.as_ref(),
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
            .filter(|truncation| truncation.size_bytes >= bytes_min)
            .map(Maintenance::TruncateLog))
    }
}

struct RetentionWorker {
    retention: Arc<RetentionPlanner>,
    pass: u32,
    next_checkpoint: Instant,
    was_time_uncertain: bool,
    conflict_log: ConflictLogTrimmer,
    allowances: LogAllowances,
    was_over_limit: bool,
    /// Local changes that were truncated from each partition's log before all peers acknowledged
    /// them. Survives restarts of the worker, because it is not stored on disk.
    truncated: Arc<Mutex<BTreeMap<PartitionId, VersionVector>>>,
}

impl Worker for RetentionWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        self.store_steady_time();
        self.log_limit_transition();
        self.retention.holds.sample();
        let pass = self.pass;
        self.pass = pass.wrapping_add(1);
        let positions = self.retention.holds.catch_up().await;
        let total_bytes = self.retention.partitions.log_bytes();
        let plan = move |retention: &RetentionPlanner, partition| {
            retention.plan_truncation(partition, pass, total_bytes, positions)
        };
        let truncated = self.maintain("the log", plan).await;
        self.flag_log_gaps();
        let purged = self
            .maintain("the idempotency records", RetentionPlanner::plan_purge)
            .await;
        let expired = self.conflict_log.expire(self.retention.clock.passed_time()).await;
        let trimmed = self.conflict_log.trim_if_due().await.and(expired);
        activity.set_retry_pending(self.conflict_log.has_failed);
        let enforced = Box::pin(self.allowances.enforce(&self.retention.holds)).await;
        truncated
            .and(purged)
            .and(trimmed)
            .and(enforced.map_err(external))
            .map(|()| Next::Scheduled)
    }
}

impl RetentionWorker {
    /// Stores the steady time if that is due, and logs when it starts to differ from the clock.
    fn store_steady_time(&mut self) {
        let RetentionPlanner {
            clock,
            database,
            peers,
            ..
        } = &*self.retention;
        if Instant::now() < self.next_checkpoint || peers.levels.active() < FeatureLevel::V3 {
            return;
        }
        self.next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
        let mut set = WriteSet::new();
        set.put(
            Family::Meta,
            &meta::steady_time(),
            &meta::encode_steady_time(clock.checkpoint()),
        );
        set.mark_urgent();
        // A lost checkpoint only delays expirations after the next restart.
        drop(database.submit(set, Durability::Deferred));
        let is_uncertain = clock.uncertainty() > STEP_MAX;
        if is_uncertain && !self.was_time_uncertain {
            let seconds = clock.uncertainty().as_secs();
            tracing::warn!(
                seconds,
                "the clock has jumped or the node was stopped, and no other node confirms the time: \
                 expired data is kept longer; check the clock"
            );
        }
        self.was_time_uncertain = is_uncertain;
    }

    /// Runs `plan` for every partition on the blocking pool, and sends each partition its
    /// operation. Returns the last error, which names `subject` as the scanned data.
    async fn maintain(
        &self,
        subject: &str,
        plan: impl Fn(&RetentionPlanner, PartitionId) -> Plan + Send + 'static,
    ) -> Result<(), Failure> {
        let retention = Arc::clone(&self.retention);
        let plan_all = move || -> Vec<(PartitionId, Plan)> {
            let ids = retention.partitions.ids();
            ids.map(|partition| (partition, plan(&retention, partition)))
                .collect()
        };
        let plans = self.retention.database.blocking.run(plan_all).await?;
        let mut result = Ok(());
        for (partition, planned) in plans {
            match planned {
                Ok(Some(maintenance)) => {
                    if let Maintenance::TruncateLog(truncation) = &maintenance {
                        self.record_truncated(partition, truncation);
                    }
                    let message = PartitionMessage::Maintain(maintenance, None);
                    self.retention.handles[usize::from(partition.0)].send(message);
                }
                Ok(None) => {}
                Err(error) => {
                    let action = format!("scan {subject} of partition {partition}");
                    result = Err(ScanError::from(error).into_failure(action));
                }
            }
        }
        result
    }

    /// Records the local changes that a truncation removes. Remote changes are ignored, because
    /// peers receive them from their origin regions.
    fn record_truncated(&self, partition: PartitionId, truncation: &LogTruncation) {
        let local_region = self.retention.identity.region;
        let truncated = truncation
            .last_removed
            .iter()
            .filter(|dot| dot.replica.region == local_region);
        let mut recorded = self.truncated.lock();
        recorded.entry(partition).or_default().merge(&truncated.collect());
    }

    /// Flags the peers that need a resync because they are missing truncated changes.
    ///
    /// The flag is set immediately, even for unreachable peers, and is cleared once a peer has
    /// obtained the changes elsewhere. The log shipper alone would not detect the gap until it
    /// tried to read the unsent entries.
    fn flag_log_gaps(&self) {
        let peers = &self.retention.peers;
        let mut truncated = self.truncated.lock();
        for peer in peers.iter() {
            let is_acknowledged = |(partition, vector): (&PartitionId, &VersionVector)| {
                peer.watermark(*partition).covers_all(vector)
            };
            peer.set_log_gap(!truncated.iter().all(is_acknowledged));
        }
        truncated.retain(|partition, vector| {
            let mut peers = peers.iter();
            !peers.all(|peer| peer.watermark(*partition).covers_all(vector))
        });
    }

    /// Emits one message when the partition logs exceed their size limit, and another when they
    /// drop back within the limit.
    fn log_limit_transition(&mut self) {
        let bytes = self.retention.partitions.log_bytes();
        let limit = self.retention.log_retention_bytes;
        let is_over = bytes > limit;
        if is_over != self.was_over_limit {
            let region = self.retention.identity.region;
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
