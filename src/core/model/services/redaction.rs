//! The replicated state of an erasure, and the decisions that follow from it (decision 0071).
//!
//! 1. Each region records a *cutoff*: the version vectors that cover its writes so far.
//! 2. One region deletes every value in the scope whose dot a cutoff covers. For each partition, it
//!    records a version vector that covers those deletes, called the *barrier*.
//! 3. Each node applies the barriers and clears its logs. It then removes unreferenced chunks and
//!    compacts its files, once every node of its region has been cleared.
//!
//! A global erasure of all keys of a tenant or namespace is repeated in every placement under the
//! same ID, and completes only after every placement has reported its receipt.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::VersionVector;
use crate::model::cluster::placement::PlacementId;
use crate::model::ids::{Key, Namespace, NodeId, PartitionCount, PartitionId, RegionId};
use crate::model::partitions::partition_of;
use crate::model::records::RecordId;
use crate::model::security::Grant;
use crate::model::services::{SlotReport, SlotReports};
use crate::model::time::WallTime;

/// Identifies an erasure. IDs sort by the time of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{_0:020x}")]
pub struct ErasureId(u128);

impl ErasureId {
    #[must_use]
    pub fn new(now: WallTime, random: u64) -> Self {
        Self(u128::from(now.as_millis()) << 32 | u128::from(random >> 32))
    }
}

/// A malformed erasure ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an erasure ID: use an ID from `atoll erase list`")]
pub struct ErasureIdError(String);

impl FromStr for ErasureId {
    type Err = ErasureIdError;

    fn from_str(text: &str) -> Result<Self, ErasureIdError> {
        let id = u128::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text)
            .ok_or_else(|| ErasureIdError(text.to_owned()))
    }
}

/// The keys that an erasure covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErasureKeys {
    All,
    Prefix(Key),
    Exact(Key),
}

/// The records that an erasure covers, regardless of their type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureScope {
    /// A namespace, or a whole tenant such as `acme/`.
    pub namespace: Namespace,
    pub keys: ErasureKeys,
}

impl ErasureScope {
    #[must_use]
    pub fn covers(&self, record: &RecordId) -> bool {
        self.namespace.covers(&record.namespace)
            && match &self.keys {
                ErasureKeys::All => true,
                ErasureKeys::Prefix(prefix) => record.key.as_str().starts_with(prefix.as_str()),
                ErasureKeys::Exact(key) => record.key == *key,
            }
    }

    /// Returns the partitions that can store records in the scope, in ascending order.
    #[must_use]
    pub fn partitions(&self, count: PartitionCount) -> Vec<PartitionId> {
        match &self.keys {
            ErasureKeys::Exact(key) if !self.namespace.is_whole_tenant() => {
                vec![partition_of(&self.namespace, key, count)]
            }
            _ => count.ids().collect(),
        }
    }
}

/// A version vector for each partition. An absent partition has an empty version vector.
pub type ErasureVectors = BTreeMap<PartitionId, VersionVector>;

/// A request to erase a scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureJob {
    pub scope: ErasureScope,
    /// The region that received the request.
    pub origin: RegionId,
    pub requested_at: WallTime,
    /// The regions that may have accepted writes before the request. Each of them needs a cutoff.
    /// Empty for a [repeat](Self::is_repeat).
    pub regions: BTreeSet<RegionId>,
}

impl ErasureJob {
    /// Returns whether the job repeats an erasure after a disk snapshot was restored. A repeat has no
    /// cutoffs, so it deletes no rows and only purges logs and files.
    #[must_use]
    pub fn is_repeat(&self) -> bool {
        self.regions.is_empty()
    }

    #[must_use]
    pub fn is_visible_to(&self, admin: &Grant) -> bool {
        admin.name_of(&self.scope.namespace).is_some()
    }
}

/// The completed deletes in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The regions whose cutoffs have been processed.
    pub regions: BTreeSet<RegionId>,
    /// A version vector that covers those cutoffs and the deletes.
    pub through: VersionVector,
    /// Number of deleted rows.
    pub rows: u64,
    /// Whether all cutoffs have been processed and the reset counters have been purged. If so,
    /// `through` is the barrier.
    pub is_final: bool,
}

/// The last step that a node has finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    Started,
    /// The node can no longer read the erased values or send them to another node.
    Cleared,
    /// The node's files no longer contain the erased values.
    Compacted,
}

/// The progress of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProgress {
    pub stage: Stage,
    /// Description of the node's current activity, or of the condition that it is waiting for.
    pub detail: String,
}

impl NodeProgress {
    /// Part of the stored format, so the text must not change. This state is not a [`Stage`] because
    /// it also occurs below feature level 3, where version 1.0.0 must be able to decode the record.
    const QUARANTINE_PREFIX: &str = "waiting for object data in quarantine";

    /// Returns the detail of a node on which only unknown object data remains.
    #[must_use]
    pub fn quarantine_detail(advice: &str) -> String {
        format!(
            "{}, which may include erased values: {advice}",
            Self::QUARANTINE_PREFIX
        )
    }

    /// Returns whether the node has finished, or waits only for its quarantine.
    #[must_use]
    pub fn has_compacted(&self) -> bool {
        self.stage == Stage::Compacted || self.detail.starts_with(Self::QUARANTINE_PREFIX)
    }
}

/// The progress of one region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionProgress {
    /// Time at which the region received the request.
    pub confirmed_at: WallTime,
    /// The region's members.
    pub nodes: BTreeSet<NodeId>,
    /// Time at which all members had reached [`Stage::Compacted`].
    pub completed_at: Option<WallTime>,
}

/// The permanent record of a completed erasure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub job: ErasureJob,
    /// Completion time in each region.
    pub regions: BTreeMap<RegionId, WallTime>,
    /// Number of deleted rows.
    pub rows: u64,
}

/// One separately stored part of an erasure's state. Each part has a single writer, so concurrent
/// updates do not conflict. Variant order is persisted, so only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErasurePart {
    Job(ErasureJob),
    Cutoff(RegionId, ErasureVectors),
    Deletions(NodeId, BTreeMap<PartitionId, Deletion>),
    Node(NodeId, NodeProgress),
    Region(RegionId, RegionProgress),
    Receipt(Receipt),
    /// A placement that must repeat the erasure. The placement later adds its receipt.
    Placement(PlacementId, Option<Receipt>),
    /// Exists only for a sharded pack catalog, which requires feature level 3.
    Slots(NodeId, SlotReport),
}

/// The state of an erasure in one region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RegionErasureState {
    /// The region has not confirmed the request. Its writes to the scope are still being erased.
    Unconfirmed,
    /// The region has recorded its cutoff, and values are being deleted.
    Deleting,
    /// The values are deleted, and the region's nodes are removing them from logs and files.
    Purging,
    /// No file of any node in the region contains the values.
    Complete,
}

/// The status of an erasure in one region, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionStatus {
    pub region: RegionId,
    pub state: RegionErasureState,
    pub completed_at: Option<WallTime>,
    /// Descriptions of the regions and nodes that have not finished their current step.
    pub waiting_for: Vec<String>,
}

/// A pending erasure, assembled from its parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingErasure {
    pub id: ErasureId,
    pub job: ErasureJob,
    pub cutoffs: BTreeMap<RegionId, ErasureVectors>,
    /// Completed deletes, by the partition leader that wrote them.
    pub deletions: BTreeMap<NodeId, BTreeMap<PartitionId, Deletion>>,
    pub nodes: BTreeMap<NodeId, NodeProgress>,
    pub slots: BTreeMap<NodeId, SlotReport>,
    pub regions: BTreeMap<RegionId, RegionProgress>,
    pub placements: BTreeMap<PlacementId, Option<Receipt>>,
    /// The result of [`ErasureScope::partitions`].
    pub partitions: Vec<PartitionId>,
}

impl PendingErasure {
    /// Assembles erasures from their stored parts, which must be in key order. Also returns the
    /// parts that belong to no job.
    #[must_use]
    pub fn assemble(
        parts: Vec<(ErasureId, ErasurePart)>,
        count: PartitionCount,
    ) -> (Vec<Self>, Vec<(ErasureId, ErasurePart)>) {
        let mut erasures: Vec<Self> = Vec::new();
        let mut orphans = Vec::new();
        for (id, part) in parts {
            let current = erasures.last_mut().filter(|erasure| erasure.id == id);
            match (part, current) {
                (ErasurePart::Job(job), _) => erasures.push(Self::new(id, job, count)),
                (part, Some(erasure)) => erasure.add(part),
                (part, None) => orphans.push((id, part)),
            }
        }
        (erasures, orphans)
    }

    #[must_use]
    pub fn new(id: ErasureId, job: ErasureJob, count: PartitionCount) -> Self {
        Self {
            id,
            partitions: job.scope.partitions(count),
            job,
            cutoffs: BTreeMap::new(),
            deletions: BTreeMap::new(),
            nodes: BTreeMap::new(),
            slots: BTreeMap::new(),
            regions: BTreeMap::new(),
            placements: BTreeMap::new(),
        }
    }

    /// Adds a part to the state. Jobs and receipts are ignored.
    pub fn add(&mut self, part: ErasurePart) {
        match part {
            ErasurePart::Cutoff(region, vectors) => {
                self.cutoffs.insert(region, vectors);
            }
            ErasurePart::Deletions(node, deletions) => {
                self.deletions.insert(node, deletions);
            }
            ErasurePart::Node(node, progress) => {
                self.nodes.insert(node, progress);
            }
            ErasurePart::Region(region, progress) => {
                self.regions.insert(region, progress);
            }
            ErasurePart::Placement(id, receipt) => {
                self.placements.insert(id, receipt);
            }
            ErasurePart::Slots(node, report) => {
                self.slots.insert(node, report);
            }
            ErasurePart::Job(_) | ErasurePart::Receipt(_) => {}
        }
    }

    /// Returns the region that writes the deletes and the receipt. It is the origin, or the first
    /// of `members` if the origin has left the cluster.
    ///
    /// If every region wrote deletes, counters would be reset repeatedly.
    #[must_use]
    pub fn executor(&self, members: &BTreeSet<RegionId>) -> Option<RegionId> {
        members.get(&self.job.origin).or(members.first()).copied()
    }

    /// Returns the cutoff to record for `region`, given the partitions' current version vectors.
    ///
    /// The origin's cutoff covers everything that the origin has applied. Any other cutoff covers
    /// only the writes of its own region, because that region may already have received writes that
    /// followed the request.
    #[must_use]
    pub fn cutoff_from(&self, region: RegionId, mut vectors: ErasureVectors) -> ErasureVectors {
        inject_bug!(EraseLaterWrites, return vectors);
        vectors.retain(|partition, vector| {
            if region != self.job.origin {
                *vector = vector.iter().filter(|dot| dot.replica.region == region).collect();
            }
            !vector.is_empty() && self.partitions.binary_search(partition).is_ok()
        });
        vectors
    }

    /// Returns the regions that have not recorded a cutoff.
    pub fn unconfirmed(&self) -> impl Iterator<Item = RegionId> + '_ {
        let regions = self.job.regions.iter().copied();
        regions.filter(|region| !self.cutoffs.contains_key(region))
    }

    /// Returns the union of the cutoffs of `regions` in a partition.
    #[must_use]
    pub fn cutoff(&self, partition: PartitionId, regions: &BTreeSet<RegionId>) -> VersionVector {
        let mut merged = VersionVector::new();
        let cutoffs = regions.iter().filter_map(|region| self.cutoffs.get(region));
        for vector in cutoffs.filter_map(|vectors| vectors.get(&partition)) {
            merged.merge(vector);
        }
        merged
    }

    /// Returns the deletes that any leader has completed in a partition.
    #[must_use]
    pub fn deletion(&self, partition: PartitionId) -> Deletion {
        let mut merged = Deletion::default();
        for deletion in self.deletions.values().filter_map(|all| all.get(&partition)) {
            merged.regions.extend(&deletion.regions);
            merged.through.merge(&deletion.through);
            merged.is_final |= deletion.is_final;
            merged.rows = merged.rows.saturating_add(deletion.rows);
        }
        merged
    }

    /// Returns the regions whose cutoffs can be processed next in a partition that has applied
    /// `applied`. A cutoff must wait until all writes that it covers have arrived.
    #[must_use]
    pub fn deletable(&self, partition: PartitionId, applied: &VersionVector) -> BTreeSet<RegionId> {
        let done = self.deletion(partition).regions;
        let arrived = self.cutoffs.iter().filter(|(region, vectors)| {
            !done.contains(*region)
                && vectors
                    .get(&partition)
                    .is_none_or(|cutoff| applied.covers_all(cutoff))
        });
        arrived.map(|(region, _)| *region).collect()
    }

    /// Returns the barrier of every partition in the scope, or `None` until the deletes end.
    #[must_use]
    pub fn barriers(&self) -> Option<ErasureVectors> {
        let barriers = self.partitions.iter().map(|partition| {
            let deletion = self.deletion(*partition);
            deletion.is_final.then_some((*partition, deletion.through))
        });
        barriers.collect()
    }

    /// Returns the number of rows deleted so far.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let deletions = self.deletions.values().flat_map(BTreeMap::values);
        let placed = self.placements.values().flatten().map(|receipt| receipt.rows);
        deletions
            .map(|deletion| deletion.rows)
            .chain(placed)
            .fold(0, u64::saturating_add)
    }

    /// Returns whether a placement must repeat the erasure and has not reported its receipt.
    #[must_use]
    pub fn awaits(&self, placement: PlacementId) -> bool {
        self.placements.get(&placement).is_some_and(Option::is_none)
    }

    /// Returns the time at which a region completed the erasure, including in its placements.
    fn completed_at(&self, region: &RegionId) -> Option<WallTime> {
        let receipts = self.placements.values().flatten();
        let placed = receipts.filter_map(|receipt| receipt.regions.get(region).copied());
        Some(placed.fold(self.regions.get(region)?.completed_at?, Ord::max))
    }

    #[must_use]
    pub fn stage(&self, node: NodeId) -> Stage {
        self.nodes
            .get(&node)
            .map_or(Stage::Started, |progress| progress.stage)
    }

    /// Returns whether all of `nodes` have reached `stage`. An empty set has not.
    #[must_use]
    pub fn have_reached(&self, nodes: &BTreeSet<NodeId>, stage: Stage) -> bool {
        !nodes.is_empty() && nodes.iter().all(|node| self.stage(*node) >= stage)
    }

    /// Returns the reports of `nodes`. A node that finished before the catalog was sharded needs none.
    #[must_use]
    pub fn slot_reports(&self, nodes: &BTreeSet<NodeId>) -> SlotReports {
        let reports = nodes.iter().map(|node| (*node, self.slots.get(node).cloned()));
        let needed =
            reports.filter(|(node, report)| report.is_some() || self.stage(*node) < Stage::Compacted);
        SlotReports(needed.collect())
    }

    /// Returns the receipt if all of `members` have completed the erasure.
    #[must_use]
    pub fn receipt(&self, members: &BTreeSet<RegionId>) -> Option<Receipt> {
        let completed = |region: &RegionId| Some((*region, self.completed_at(region)?));
        Some(Receipt {
            regions: members.iter().map(completed).collect::<Option<_>>()?,
            job: self.job.clone(),
            rows: self.rows(),
        })
    }

    /// Returns the status of each region in `members`.
    #[must_use]
    pub fn status(&self, members: &BTreeSet<RegionId>) -> Vec<RegionStatus> {
        let unconfirmed: Vec<RegionId> = self.unconfirmed().collect();
        let is_deleted = self.barriers().is_some();
        let status = |region: &RegionId| {
            let progress = self.regions.get(region).cloned().unwrap_or_default();
            let (state, waiting_for) = if progress.completed_at.is_some() {
                (RegionErasureState::Complete, Vec::new())
            } else if unconfirmed.contains(region) || !self.regions.contains_key(region) {
                let reason = format!("region {region} has not confirmed the request");
                (RegionErasureState::Unconfirmed, vec![reason])
            } else if is_deleted {
                (
                    RegionErasureState::Purging,
                    self.unfinished_nodes(&progress.nodes),
                )
            } else {
                (RegionErasureState::Deleting, self.unfinished_deletes(members))
            };
            RegionStatus {
                region: *region,
                state,
                completed_at: self.completed_at(region),
                waiting_for,
            }
        };
        members.iter().map(status).collect()
    }

    fn unfinished_deletes(&self, members: &BTreeSet<RegionId>) -> Vec<String> {
        let mut reasons: Vec<String> = self
            .unconfirmed()
            .map(|region| format!("waiting for region {region}"))
            .collect();
        if reasons.is_empty()
            && let Some(executor) = self.executor(members)
        {
            reasons.push(format!("region {executor} is collecting and deleting the values"));
        }
        reasons
    }

    /// Describes the nodes that are at the lowest stage, because the other nodes wait for them.
    fn unfinished_nodes(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let lowest = nodes
            .iter()
            .map(|node| self.stage(*node))
            .min()
            .filter(|stage| *stage < Stage::Compacted);
        let behind = nodes.iter().filter(|node| Some(self.stage(**node)) == lowest);
        let describe = |node: &NodeId| match self.nodes.get(node) {
            Some(progress) => format!("node {node}: {}", progress.detail),
            None => format!("node {node} has not reported"),
        };
        behind.map(describe).collect()
    }
}

#[cfg(test)]
#[path = "redaction_test.rs"]
mod tests;
