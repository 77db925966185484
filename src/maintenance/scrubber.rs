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
use crate::maintenance::compare::name_of;
use crate::model::digest::LeafId;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::repair::{Damage, Repair, repair};
use crate::model::tick::Tick;
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::peers::ask_rows::ask_compared;
use crate::ports::blocking::EndedEarly;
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
    Ended(#[from] EndedEarly),
}

impl ScrubError {
    /// Returns whether stored data is unreadable, either because it is corrupt or because the disk
    /// returns an error.
    fn is_damage(&self) -> bool {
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
const LOOK: Duration = Duration::from_secs(1);
/// Maximum repair attempts per partition and round. Another attempt is needed when clients
/// overwrite a corrupt row concurrently, which leaves the digest sum wrong.
const REPAIRS_MAX: usize = 3;

/// Backoff state for comparing a diverged partition again. The delay doubles each time, because a
/// comparison reads all rows and the divergence may need an operator's decision.
#[derive(Default)]
struct Comparison {
    at: Tick,
    pause: Duration,
}

impl Comparison {
    fn is_over(&self, now: Tick) -> bool {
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
                self.rest(pause, &mut comparisons).await;
                self.scrub(partition).await;
            }
            self.context.scrub().end_round(self.context.clock.now());
        }
    }

    /// Verifies a partition's local rows and then compares it with other replicas. This order keeps
    /// corrupt rows from voting.
    async fn scrub(&self, partition: PartitionId) {
        let looked = async {
            self.look(partition).await?;
            self.compare(partition).await
        };
        let Err(error) = Box::pin(looked).await else {
            self.context.scrub().unread.remove(&partition);
            return;
        };
        let (region, why) = (self.context.identity.region, error_chain(&error));
        tracing::warn!(%region, %partition, error = %why, "failed to read a partition during scrub; retrying shortly");
        let mut progress = self.context.scrub();
        if error.is_damage() {
            progress.note_damaged(partition, 1);
        }
        progress.unread.insert(partition, why);
        // The error may be transient, and the next round may be an hour away.
        progress.doubted.insert(partition);
    }

    /// Waits until the next partition is due or an operator requests a scrub. While waiting,
    /// rescrubs partitions that differ from other replicas.
    async fn rest(&self, pause: Duration, comparisons: &mut BTreeMap<PartitionId, Comparison>) {
        let context = &self.context;
        let due = context.clock.tick().plus(pause);
        loop {
            let left = due.after(context.clock.tick());
            if left.is_zero() || context.scrub().is_hurried() {
                return;
            }
            let _ = timeout(left.min(LOOK), context.scrub_wanted.notified()).await;
            let links = context.peers.iter().flat_map(|peer| peer.links());
            let links = links.filter(|link| link.outbound().is_some());
            let mut differing: BTreeSet<PartitionId> = links.flat_map(|link| link.differing()).collect();
            differing.extend(&context.scrub().doubted);
            differing.extend(context.partitions.differing_from_leaders());
            let now = context.clock.tick();
            // Keep the backoff for a full round, because a divergence that recurs within it was not
            // resolved.
            let is_recent = |last: &Comparison| now < last.at.plus(self.interval);
            comparisons.retain(|partition, last| differing.contains(partition) || is_recent(last));
            for partition in differing {
                let last = comparisons.entry(partition).or_default();
                if last.is_over(now) {
                    *last = Comparison {
                        at: now,
                        pause: (last.pause * 2).clamp(LOOK, self.interval.max(LOOK)),
                    };
                    context.scrub().doubted.remove(&partition);
                    self.scrub(partition).await;
                }
            }
        }
    }

    /// Scans a partition and repairs corrupt rows. A repair counts only after another scan confirms
    /// it.
    async fn look(&self, partition: PartitionId) -> Result<(), ScrubError> {
        let (context, region) = (&self.context, self.context.identity.region);
        let mut written: BTreeSet<LeafId> = BTreeSet::new();
        for repairs in 0..=REPAIRS_MAX {
            let Some(mut scrub) = self.read(partition).await? else {
                return Ok(());
            };
            let damages = scrub.damages();
            if repairs == 0 {
                context.scrub().note_rows(scrub.rows);
            }
            if !mutation::is_on(Mutation::RepairUnread) {
                written.retain(|leaf| damages.iter().all(|damage| damage.leaf != *leaf));
            }
            if !written.is_empty() {
                let leaves = std::mem::take(&mut written).len();
                tracing::warn!(%region, %partition, leaves, "corrupt rows were repaired; the previous values are in the conflict log");
                context.scrub().note_repaired(leaves);
            }
            if !damages.is_empty() && repairs < REPAIRS_MAX {
                let leaves = damages.len();
                tracing::error!(%region, %partition, leaves, "rows are corrupt: the disk or another program altered them; fetching them \
                     from other nodes");
                for damages in damages.chunks(limits::COMPARED_LEAVES_MAX) {
                    scrub = Box::pin(self.repair(partition, scrub, damages.to_vec(), &mut written)).await?;
                }
            }
            if written.is_empty() {
                context.scrub().note_damaged(partition, damages.len());
                break;
            }
        }
        Ok(())
    }

    /// Scans all rows of a partition. Returns `None` if this node does not currently hold it.
    async fn read(&self, partition: PartitionId) -> Result<Option<Scrub>, ScrubError> {
        let context = &self.context;
        let held = context.groups.holding_since(partition);
        if held.is_none() {
            // The replica may have moved to another node.
            context.scrub().note_damaged(partition, 0);
            return Ok(None);
        }
        let store = Arc::clone(&context.store);
        let open = move || Scrub::open(store.as_ref(), partition);
        let mut scrub = context.blocking.run(open).await??;
        // The rows of a replica that is being installed do not match its digest yet.
        if context.groups.holding_since(partition) != held {
            return Ok(None);
        }
        loop {
            let begun = context.clock.tick();
            let read = move || {
                let has_more = scrub.read_some();
                (scrub, has_more)
            };
            let has_more;
            (scrub, has_more) = context.blocking.run(read).await?;
            if !has_more? {
                return Ok(Some(scrub));
            }
            // Sleep for as long as the read took, leaving at least half of the disk and of one core
            // to clients.
            tokio::time::sleep(context.clock.tick().after(begun)).await;
        }
    }

    /// Repairs corrupt leaves with rows from this region's nodes, falling back to other regions.
    /// Adds the rewritten leaves to `written`.
    async fn repair(
        &self,
        partition: PartitionId,
        scrub: Scrub,
        mut damages: Vec<Damage>,
        written: &mut BTreeSet<LeafId>,
    ) -> Result<Scrub, ScrubError> {
        let (context, region) = (&self.context, self.context.identity.region);
        let leaves: BTreeSet<LeafId> = damages.iter().map(|damage| damage.leaf).collect();
        let is_decided = context.scrub().trusted.is_some();
        let wanted = leaves.clone();
        let read = move || {
            let rows = scrub.rows_in(&wanted);
            (scrub, rows)
        };
        let (scrub, own) = context.blocking.run(read).await?;
        let own = Arc::new(own?);
        let counters = counters_in(&own);
        let nodes = self
            .nodes(partition)
            .others
            .into_iter()
            .map(|node| node.connection);
        let regions = self.regions(partition).others.into_iter();
        for connection in nodes
            .chain(regions.map(|region| region.connection))
            .collect::<Vec<_>>()
        {
            let source = connection.peer().node;
            let (vector, theirs) = match ask_compared(context, &connection, partition, &leaves, &own).await {
                Ok(theirs) => theirs,
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::info!(%region, %partition, %source, %error, "failed to fetch rows for repair");
                    continue;
                }
            };
            // Matching rows prove the local rows correct only if the peer has applied all local
            // changes.
            let has_all = vector.covers_all(&scrub.vector);
            let repair_of = |damage: &Damage| {
                let are_right = has_all && (is_decided || !counters.contains_key(&damage.leaf));
                let found = repair(*damage, &own, &theirs);
                let found = found.filter(|found| are_right || !matches!(found, Repair::Sum(_)));
                Some((damage.leaf, found?))
            };
            let repairs = damages.iter().filter_map(repair_of).collect();
            written.extend(self.replace(partition, source, repairs).await);
            damages.retain(|damage| !written.contains(&damage.leaf));
            if damages.is_empty() {
                break;
            }
        }
        if let Some(example) = damages.iter().find_map(|damage| counters.get(&damage.leaf)) {
            let example = name_of(example);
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
            && let Err(why) = self.carry_out(partition, Maintenance::Repair(repairs)).await
        {
            let region = self.context.identity.region;
            tracing::warn!(%region, %partition, %source, %why, "failed to repair corrupt rows; retrying in the next round");
            return Vec::new();
        }
        leaves
    }

    /// Sends a maintenance operation to a partition and waits until it is durable.
    pub(super) async fn carry_out(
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
        let repaired = timeout(Duration::from_millis(limits::FILLING_TIMEOUT_MS), repaired).await;
        repaired
            .map_err(|_| "the operation timed out".to_owned())?
            .unwrap_or_else(|_| Err(failed()))
    }
}
