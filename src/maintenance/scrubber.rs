//! Continuously rereads this node's rows and repairs silent corruption
//! ([`repair`](crate::model::repair)).
//!
//! RocksDB detects corrupt blocks, but not incorrect rows written by a fault. After its scrub, each
//! partition is [compared](super::compare) with its other replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::maintenance::compare::describe_row_key;
use crate::model::digest::LeafId;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::repair::{LeafCorruption, Repair, repair};
use crate::model::tick::Tick;
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::peers::fetch_rows::fetch_differing_rows;
use crate::ports::blocking::BlockingTaskError;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::store::StoreError;
use crate::region::MultiRaft;
use crate::storage::partition::{ReadError, Scrub, counters_in};

#[derive(Debug, thiserror::Error)]
pub(super) enum ScrubError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Interrupted(#[from] BlockingTaskError),
}

impl ScrubError {
    /// Returns whether stored data is unreadable, either because it is corrupt or because the disk
    /// returns an error.
    fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::Read(
                ReadError::Decode(_)
                    | ReadError::Store(StoreError::Corrupted { .. } | StoreError::Engine { .. })
            )
        )
    }
}

/// Interval between checks for partitions that differ from other replicas.
const DIVERGENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum repair attempts per partition and round. Another attempt is needed when clients
/// overwrite a corrupt row concurrently, which leaves the digest sum wrong.
const REPAIRS_MAX: usize = 3;

/// Backoff state for comparing a diverged partition again. The delay doubles each time, because a
/// comparison reads all rows and the divergence may need an operator's decision.
#[derive(Default)]
struct ComparisonBackoff {
    at: Tick,
    pause: Duration,
}

impl ComparisonBackoff {
    fn has_elapsed(&self, now: Tick) -> bool {
        now >= self.at.plus(self.pause)
    }
}

/// Scrubs and repairs the partitions of a node.
pub(crate) struct Scrubber {
    pub(super) context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub(super) groups: Option<Arc<MultiRaft>>,
    /// Target duration of one round over all partitions.
    interval: Duration,
}

impl Scrubber {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        partitions: Arc<[PartitionHandle]>,
        groups: Option<Arc<MultiRaft>>,
        interval: Duration,
    ) -> Self {
        Self {
            context,
            partitions,
            groups,
            interval,
        }
    }

    /// Runs scrub rounds until aborted.
    pub(crate) async fn run(self) {
        let pause = self.interval / u32::from(self.context.identity.partitions.get());
        let mut comparisons = BTreeMap::new();
        loop {
            for partition in self.context.partitions.ids() {
                self.wait_for_next_partition(pause, &mut comparisons).await;
                self.scrub(partition).await;
            }
            self.context.scrub.progress().end_round(self.context.clock.now());
        }
    }

    /// Verifies a partition's local rows, then compares them with other replicas. Verifying first
    /// keeps corrupt rows from counting toward a majority in the comparison.
    async fn scrub(&self, partition: PartitionId) {
        let scrubbing = async {
            self.verify_and_repair(partition).await?;
            self.compare(partition).await
        };
        let Err(error) = Box::pin(scrubbing).await else {
            self.context.scrub.progress().unreadable.remove(&partition);
            return;
        };
        let (region, reason) = (self.context.identity.region, error_chain(&error));
        tracing::warn!(%region, %partition, error = %reason, "failed to read a partition during scrub; retrying shortly");
        let mut progress = self.context.scrub.progress();
        if error.is_corruption() {
            progress.record_corrupt(partition, 1);
        }
        progress.unreadable.insert(partition, reason);
        // The error may be transient, and the next round may be an hour away.
        progress.suspect.insert(partition);
    }

    /// Waits until the next partition is due or an operator requests a scrub. While waiting,
    /// rescrubs partitions that differ from other replicas.
    async fn wait_for_next_partition(
        &self,
        pause: Duration,
        comparisons: &mut BTreeMap<PartitionId, ComparisonBackoff>,
    ) {
        let context = &self.context;
        let due = context.clock.tick().plus(pause);
        loop {
            let remaining = due.duration_since(context.clock.tick());
            if remaining.is_zero() || context.scrub.progress().is_expedited() {
                return;
            }
            let _ = timeout(remaining.min(DIVERGENCE_POLL_INTERVAL), context.scrub.requested()).await;
            let links = context.peers.links();
            let links = links.filter(|link| link.outbound().is_some());
            let mut differing: BTreeSet<PartitionId> = links.flat_map(|link| link.differing()).collect();
            differing.extend(&context.scrub.progress().suspect);
            differing.extend(context.partitions.differing_from_leaders());
            let now = context.clock.tick();
            // Keep the backoff for a full round, because a divergence that recurs within it was not
            // resolved.
            let is_recent = |last: &ComparisonBackoff| now < last.at.plus(self.interval);
            comparisons.retain(|partition, last| differing.contains(partition) || is_recent(last));
            for partition in differing {
                let last = comparisons.entry(partition).or_default();
                if last.has_elapsed(now) {
                    *last = ComparisonBackoff {
                        at: now,
                        pause: (last.pause * 2).clamp(
                            DIVERGENCE_POLL_INTERVAL,
                            self.interval.max(DIVERGENCE_POLL_INTERVAL),
                        ),
                    };
                    context.scrub.progress().suspect.remove(&partition);
                    self.scrub(partition).await;
                }
            }
        }
    }

    /// Scans a partition and repairs corrupt rows. A repair is reported as successful only after
    /// another scan confirms it.
    async fn verify_and_repair(&self, partition: PartitionId) -> Result<(), ScrubError> {
        let (context, region) = (&self.context, self.context.identity.region);
        let mut written: BTreeSet<LeafId> = BTreeSet::new();
        for repairs in 0..=REPAIRS_MAX {
            let Some(mut scrub) = self.read(partition).await? else {
                return Ok(());
            };
            let corruptions = scrub.mismatches();
            if repairs == 0 {
                context.scrub.progress().record_rows(scrub.rows);
            }
            if !mutation::is_on(Mutation::SkipRepairVerification) {
                written.retain(|leaf| corruptions.iter().all(|corruption| corruption.leaf != *leaf));
            }
            if !written.is_empty() {
                let leaves = std::mem::take(&mut written).len();
                tracing::warn!(%region, %partition, leaves, "corrupt rows were repaired; the previous values are in the conflict log");
                context.scrub.progress().record_repaired(leaves);
            }
            if !corruptions.is_empty() && repairs < REPAIRS_MAX {
                let leaves = corruptions.len();
                tracing::error!(%region, %partition, leaves, "rows are corrupt: the disk or another program altered them; fetching them \
                     from other nodes");
                for corruptions in corruptions.chunks(limits::COMPARED_LEAVES_MAX) {
                    scrub =
                        Box::pin(self.repair(partition, scrub, corruptions.to_vec(), &mut written)).await?;
                }
            }
            if written.is_empty() {
                context
                    .scrub
                    .progress()
                    .record_corrupt(partition, corruptions.len());
                break;
            }
        }
        Ok(())
    }

    /// Scans all rows of a partition. Returns `None` if this node does not currently hold it.
    async fn read(&self, partition: PartitionId) -> Result<Option<Scrub>, ScrubError> {
        let context = &self.context;
        let generation = context.groups.replica_generation(partition);
        if generation.is_none() {
            // The replica may have moved to another node.
            context.scrub.progress().record_corrupt(partition, 0);
            return Ok(None);
        }
        let store = Arc::clone(&context.database.store);
        let open = move || Scrub::open(store.as_ref(), partition);
        let mut scrub = context.database.blocking.run(open).await??;
        // The rows of a replica that is being installed do not match its digest yet.
        if context.groups.replica_generation(partition) != generation {
            return Ok(None);
        }
        loop {
            let started_at = context.clock.tick();
            let read = move || {
                let has_more = scrub.read_page();
                (scrub, has_more)
            };
            let has_more;
            (scrub, has_more) = context.database.blocking.run(read).await?;
            if !has_more? {
                return Ok(Some(scrub));
            }
            // Sleep for as long as the read took, leaving at least half of the disk and of one core
            // to clients.
            tokio::time::sleep(context.clock.tick().duration_since(started_at)).await;
        }
    }

    /// Repairs the rows of corrupt digest leaves by fetching them from other nodes in this region,
    /// or else from other regions. Adds the rewritten leaves to `written`.
    async fn repair(
        &self,
        partition: PartitionId,
        scrub: Scrub,
        mut corruptions: Vec<LeafCorruption>,
        written: &mut BTreeSet<LeafId>,
    ) -> Result<Scrub, ScrubError> {
        let (context, region) = (&self.context, self.context.identity.region);
        let leaves: BTreeSet<LeafId> = corruptions.iter().map(|corruption| corruption.leaf).collect();
        let has_trusted_region = context.scrub.progress().trusted.is_some();
        let wanted = leaves.clone();
        let read = move || {
            let rows = scrub.rows_in(&wanted);
            (scrub, rows)
        };
        let (scrub, local_rows) = context.database.blocking.run(read).await?;
        let local_rows = Arc::new(local_rows?);
        let counters = counters_in(&local_rows);
        let nodes = self
            .node_replicas(partition)
            .others
            .into_iter()
            .map(|node| node.connection);
        let regions = self.region_replicas(partition).others.into_iter();
        for connection in nodes
            .chain(regions.map(|region| region.connection))
            .collect::<Vec<_>>()
        {
            let source = connection.peer().node;
            let fetched = fetch_differing_rows(context, &connection, partition, &leaves, &local_rows).await;
            let (vector, peer_rows) = match fetched {
                Ok(peer_rows) => peer_rows,
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::info!(%region, %partition, %source, %error, "failed to fetch rows for repair");
                    continue;
                }
            };
            // Matching rows prove the local rows correct only if the peer has applied all local
            // changes.
            let is_caught_up = vector.covers_all(&scrub.vector);
            let plan_repair = |corruption: &LeafCorruption| {
                let trusts_rows =
                    is_caught_up && (has_trusted_region || !counters.contains_key(&corruption.leaf));
                let found = repair(*corruption, &local_rows, &peer_rows);
                let found = found.filter(|found| trusts_rows || !matches!(found, Repair::Sum(_)));
                Some((corruption.leaf, found?))
            };
            let repairs = corruptions.iter().filter_map(plan_repair).collect();
            written.extend(self.replace(partition, source, repairs).await);
            corruptions.retain(|corruption| !written.contains(&corruption.leaf));
            if corruptions.is_empty() {
                break;
            }
        }
        if let Some(example) = corruptions
            .iter()
            .find_map(|corruption| counters.get(&corruption.leaf))
        {
            let example = describe_row_key(example);
            tracing::error!(%region, %partition, %example, "a corrupt counter may have been incremented, which would make it wrong in all \
                 regions: see `atoll repair --help`");
        }
        Ok(scrub)
    }

    /// Writes the repairs and returns the affected leaves, or an empty list on failure.
    async fn replace(
        &self,
        partition: PartitionId,
        source: NodeId,
        repairs: Vec<(LeafId, Repair)>,
    ) -> Vec<LeafId> {
        let (leaves, repairs): (Vec<LeafId>, Vec<Repair>) = repairs.into_iter().unzip();
        if !leaves.is_empty()
            && let Err(reason) = self
                .run_maintenance(partition, Maintenance::Repair(repairs))
                .await
        {
            let region = self.context.identity.region;
            tracing::warn!(%region, %partition, %source, %reason, "failed to repair corrupt rows; retrying in the next round");
            return Vec::new();
        }
        leaves
    }

    /// Sends a maintenance operation to a partition and waits until it is durable.
    pub(super) async fn run_maintenance(
        &self,
        partition: PartitionId,
        maintenance: Maintenance,
    ) -> Result<(), String> {
        let (done, repaired) = oneshot::channel();
        let handle = &self.partitions[usize::from(partition.0)];
        let failed = || "the partition has failed, or another node leads it now".to_owned();
        if !handle.send(PartitionMessage::Maintain(maintenance, Some(done))) {
            return Err(failed());
        }
        // The partition may be waiting for a quorum, which must not stall the scrub of other
        // partitions.
        let repaired = timeout(Duration::from_millis(limits::RESYNC_TIMEOUT_MS), repaired).await;
        repaired
            .map_err(|_| "the operation timed out".to_owned())?
            .unwrap_or_else(|_| Err(failed()))
    }
}
