//! Anti-entropy: compares a partition's digest leaves with those of other replicas, first within
//! the region and then across regions.
//!
//! Replicas that have applied the same changes have the same rows unless a fault altered them. In
//! that case the majority's rows are adopted ([`reconcile`]).
//!
//! Under concurrent writes, replicas rarely have exactly the same changes. Rows with changes still
//! in flight are identified from the log and excluded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::ScrubState;
use atoll_cluster::rpc::{RowFetcher, fetch_digest};
use atoll_cluster::state::{GroupTable, PartitionTable, PeerRegions};
use atoll_core::format::keys::RowKey;
use atoll_core::format::values::decode_row;
use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::objects::lock::Lock;
use atoll_core::model::partitions::repair::{EncodedRows, RowRepair, UnresolvedDivergence};
use atoll_core::model::partitions::{LeafId, Reconciliation, ReplicaRows, reconcile};
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::Database;
use atoll_storage::partition::{PartitionScrubber, ReadError, rows_changed};
use bytes::Bytes;

use crate::maintenance::error::ScanError;
use crate::maintenance::repair::{describe_row_key, run_maintenance};
use crate::maintenance::replicas::{ReplicaFinder, ReplicaSet};
use crate::partition::{Maintenance, PartitionHandle};

/// Time allowed for in-flight changes to arrive before the next step of a comparison.
const SETTLE_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of rows replaced in one write.
const ADOPTED_ROWS_MAX: usize = 16;

/// Identifies a replica in a comparison: a region, or a node within this region.
trait ComparisonId: Copy + Ord + Display + Send + Sync + 'static {
    /// Whether the comparison is between regions. If so, the resulting row repairs apply to every
    /// node of this region.
    const IS_REGION: bool;
}

impl ComparisonId for RegionId {
    const IS_REGION: bool = true;
}

impl ComparisonId for NodeId {
    const IS_REGION: bool = false;
}

/// The outcome of comparing a partition with other replicas.
struct ComparisonOutcome<Id> {
    /// Replicas for which the comparison was conclusive.
    conclusive: BTreeSet<Id>,
    /// Replicas that were unreachable, or too far behind or ahead to compare.
    inconclusive: Vec<Id>,
    differing: BTreeSet<Id>,
    undecided_rows: usize,
}

/// Compares partitions with their other replicas and adopts the majority's rows.
pub struct Comparer {
    pub region: RegionId,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
    pub scrub: Arc<ScrubState>,
    pub replicas: Arc<ReplicaFinder>,
    pub fetcher: RowFetcher,
}

impl Comparer {
    /// Compares a partition with its other replicas. Only the leader compares with other regions,
    /// because the outcome applies to all nodes of the region.
    pub(super) async fn compare(&self, partition: PartitionId) -> Result<(), ScanError> {
        if self.groups.holds(partition) {
            let found = self
                .compare_with(partition, &self.replicas.nodes(partition))
                .await?;
            self.scrub
                .progress()
                .nodes_not_compared
                .insert(partition, found.inconclusive);
            // Refresh `differs_from_leader` now. It is otherwise only updated by the next Raft
            // entry, which may never come.
            if let Some(leader) = self.groups.leader(partition)
                && found.conclusive.contains(&leader)
            {
                let differs = found.differing.contains(&leader);
                self.partitions
                    .update(partition, |view| view.differs_from_leader = differs);
            }
        } else {
            self.scrub.progress().nodes_not_compared.remove(&partition);
        }
        if !self.groups.leads(partition) {
            // The leader reports differences between regions.
            self.scrub.progress().undecided.remove(&partition);
            self.scrub.progress().regions_not_compared.remove(&partition);
            for link in self.peers.links() {
                link.record_digest_match(partition);
            }
            return Ok(());
        }
        let found = self
            .compare_with(partition, &self.replicas.regions(partition))
            .await?;
        self.scrub
            .progress()
            .regions_not_compared
            .insert(partition, found.inconclusive);
        for link in self.peers.links() {
            let region = link.peer().region;
            if found.conclusive.contains(&region) {
                if found.differing.contains(&region) {
                    link.record_digest_mismatch(partition);
                } else {
                    link.record_digest_match(partition);
                }
            }
        }
        let undecided = UnresolvedDivergence {
            rows: found.undecided_rows,
            regions: found.differing,
        };
        self.scrub
            .progress()
            .record_comparison(partition, &found.conclusive, undecided);
        Ok(())
    }

    async fn compare_with<Id: ComparisonId>(
        &self,
        partition: PartitionId,
        replicas: &ReplicaSet<Id>,
    ) -> Result<ComparisonOutcome<Id>, ScanError> {
        let mut found = self.differing_leaves(partition, replicas, |_, _| true).await?;
        if found.values().any(|leaves| !leaves.is_empty()) {
            tokio::time::sleep(SETTLE_DELAY).await;
            let first = std::mem::take(&mut found);
            let has_differed = |id: Id, leaf| first.get(&id).is_some_and(|leaves| leaves.contains(&leaf));
            found = self.differing_leaves(partition, replicas, has_differed).await?;
            found.retain(|id, _| first.contains_key(id));
        }
        let mut conclusive: BTreeSet<Id> = found.keys().copied().collect();
        let leaves: BTreeSet<LeafId> = found.into_values().flatten().collect();
        let leaves: Vec<LeafId> = leaves.into_iter().collect();
        let mut undecided_rows = 0;
        let mut differing = BTreeSet::new();
        for leaves in leaves.chunks(limits::COMPARED_LEAVES_MAX) {
            let leaves: BTreeSet<LeafId> = leaves.iter().copied().collect();
            let found = self.compare_rows(partition, replicas, leaves).await?;
            undecided_rows += found.undecided.len();
            conclusive.retain(|id| found.agreeing.contains(id));
            differing.extend(found.differing);
        }
        conclusive.extend(&differing);
        let inconclusive = replicas.expected.iter().filter(|id| !conclusive.contains(id));
        Ok(ComparisonOutcome {
            inconclusive: inconclusive.copied().collect(),
            conclusive,
            differing,
            undecided_rows,
        })
    }

    /// Returns, for each replica, the digest leaves that match `is_wanted` and differ from the
    /// local leaves. Skips replicas that are far ahead or behind, because replication must catch up
    /// first.
    async fn differing_leaves<Id: ComparisonId>(
        &self,
        partition: PartitionId,
        replicas: &ReplicaSet<Id>,
        is_wanted: impl Fn(Id, LeafId) -> bool + Sync,
    ) -> Result<BTreeMap<Id, BTreeSet<LeafId>>, ScanError> {
        let mut found = BTreeMap::new();
        if replicas.others.is_empty() {
            return Ok(found);
        }
        let read = move |store: &dyn Store| {
            PartitionScrubber::open(store, partition).map(|local| (local.vector, local.digest))
        };
        let (local, digest) = self.database.run(read).await??;
        for other in &replicas.others {
            let sums = digest.sums(|leaf| is_wanted(other.id, leaf));
            match fetch_digest(&other.connection, partition, sums, other.has_differed).await {
                Ok((vector, leaves)) if are_comparable(&local, &vector) => {
                    let differs = |(leaf, sum): &(LeafId, u64)| {
                        is_wanted(other.id, *leaf) && !digest.leaf_matches(*leaf, *sum)
                    };
                    let differing = leaves.into_iter().filter(differs);
                    found.insert(other.id, differing.map(|(leaf, _)| leaf).collect());
                }
                Ok(_) => {}
                Err(error) => {
                    let local = replicas.local;
                    let peer = other.id;
                    let error = error_chain(&error);
                    tracing::info!(%local, %partition, %peer, %error, "failed to fetch the peer's digest for comparison");
                }
            }
        }
        Ok(found)
    }

    /// Compares the rows in `leaves` and adopts the majority's rows where they differ.
    async fn compare_rows<Id: ComparisonId>(
        &self,
        partition: PartitionId,
        replicas: &ReplicaSet<Id>,
        leaves: BTreeSet<LeafId>,
    ) -> Result<Reconciliation<Id>, ScanError> {
        let local = replicas.local;
        let trusted = replicas.trusted;
        let count = replicas.expected.len() + 1;
        let generation = self.groups.replica_generation(partition);
        let wanted = leaves.clone();
        let read = move |store: &dyn Store| -> Result<_, ReadError> {
            let local = PartitionScrubber::open(store, partition)?;
            let rows = local.rows_in(&wanted)?;
            Ok((local.vector, Arc::new(rows)))
        };
        let (read_vector, rows) = self.database.run(read).await??;
        let mut responses = Vec::new();
        for other in &replicas.others {
            match self
                .fetcher
                .fetch_differing_rows(&other.connection, partition, &leaves, &rows)
                .await
            {
                Ok((vector, rows)) => responses.push((other.id, vector, rows)),
                Err(error) => {
                    let peer = other.id;
                    let error = error_chain(&error);
                    tracing::info!(%local, %partition, %peer, %error, "failed to fetch the peer's rows for comparison");
                }
            }
        }
        // Wait for in-flight changes to reach the local log, which identifies the rows to exclude.
        tokio::time::sleep(SETTLE_DELAY).await;
        let local_vector = read_vector.clone();
        let compare = move |store: &dyn Store| -> Result<Reconciliation<Id>, ReadError> {
            let mut others = Vec::new();
            for (id, vector, rows) in responses {
                if let Some(changed) = changed_between(store, partition, &local_vector, &vector)? {
                    others.push(ReplicaRows { id, rows, changed });
                }
            }
            let mut found = reconcile(local, &rows, &others, count, trusted);
            if trusted.is_some() {
                keep_locked_versions(&mut found, &rows);
            }
            Ok(found)
        };
        let mut found = self.database.run(compare).await??;
        // The result is invalid if the replica was being installed or replaced during the
        // comparison.
        if generation.is_none() || self.groups.replica_generation(partition) != generation {
            return Ok(Reconciliation::default());
        }
        self.apply_reconciliation(partition, local, &mut found, &read_vector)
            .await?;
        Ok(found)
    }

    /// Replaces incorrect local rows with the rows that the comparison chose. `read_vector` is the
    /// version vector at which the local rows were read.
    async fn apply_reconciliation<Id: ComparisonId>(
        &self,
        partition: PartitionId,
        local: Id,
        found: &mut Reconciliation<Id>,
        read_vector: &VersionVector,
    ) -> Result<(), ScanError> {
        let wrong_rows = found.repairs.len();
        if Id::IS_REGION && !self.groups.is_single_node() {
            // Each row must fit in a Raft entry to reach the region's other nodes.
            let is_too_large = |repair: &mut RowRepair| {
                let row = repair.row.as_ref();
                row.is_some_and(|row| row.len() > limits::COMMIT_BYTES_MAX)
            };
            let too_large = found.repairs.extract_if(.., is_too_large);
            found.undecided.extend(too_large.map(|repair| repair.key));
        }
        if let Some(example) = found.undecided.first() {
            let rows = found.undecided.len();
            let example = describe_row_key(example);
            let remedy = if Id::IS_REGION {
                "run `atoll repair --from REGION` to adopt one region's rows"
            } else {
                "start the nodes that are down, or replace the faulty node"
            };
            tracing::error!(%local, %partition, rows, %example, "data has diverged: replicas with the same changes have different rows, and no \
                 majority agrees; {remedy}");
        }
        let mut replaced = 0;
        if let Some(example) = found.repairs.first() {
            let rows = found.repairs.len();
            let example = describe_row_key(&example.key);
            tracing::error!(%local, %partition, rows, %example, "data had diverged: replacing local rows with the majority's; the previous \
                 values are in the conflict log");
            let unwritten = self.adopt::<Id>(partition, &found.repairs, read_vector).await;
            found
                .undecided
                .extend(unwritten.iter().map(|row| row.key.clone()));
            let written = &found.repairs[..rows - unwritten.len()];
            replaced = self.read_back(written.to_vec()).await?;
            self.scrub.progress().record_repaired(replaced);
            if replaced < written.len() {
                // Either clients overwrote the rows concurrently, or the disk did not store them.
                self.scrub.progress().suspect.insert(partition);
            }
        }
        if replaced < wrong_rows {
            // These replicas still differ, because some of their rows were not adopted.
            found.differing.append(&mut found.agreeing);
        }
        Ok(())
    }

    /// Writes `rows` in batches until one fails. Returns the rows that were not written.
    async fn adopt<'a, Id: ComparisonId>(
        &self,
        partition: PartitionId,
        rows: &'a [RowRepair],
        read_vector: &VersionVector,
    ) -> &'a [RowRepair] {
        let size = |row: &RowRepair| row.key.len() + row.row.as_ref().map_or(0, |row| row.len());
        let mut rest = rows;
        while !rest.is_empty() {
            let mut bytes = 0;
            // Limit the row count as well, because the old values go to the conflict log in the
            // same write and may be large.
            let fits = rest.iter().take(ADOPTED_ROWS_MAX).take_while(|row| {
                bytes += size(row);
                bytes <= limits::COMMIT_BYTES_MAX
            });
            // Always include at least one row.
            let (batch, remaining) = rest.split_at(fits.count().max(1));
            let adopt = if Id::IS_REGION {
                Maintenance::Adopt(batch.to_vec(), read_vector.clone())
            } else {
                Maintenance::AdoptLocally(batch.to_vec(), read_vector.clone())
            };
            if let Err(reason) = run_maintenance(&self.handles, partition, adopt).await {
                let region = self.region;
                tracing::warn!(%region, %partition, %reason, "failed to replace rows; retrying shortly");
                break;
            }
            rest = remaining;
        }
        rest
    }

    /// Reads repaired rows back and returns how many have the expected value.
    async fn read_back(&self, rows: Vec<RowRepair>) -> Result<usize, ScanError> {
        let read = move |store: &dyn Store| -> Result<usize, ReadError> {
            let mut correct = 0;
            for RowRepair { key, row, .. } in rows {
                let mut is_correct = store.get(Family::Rows, &key)? == row;
                inject_bug!(SkipRepairVerification, is_correct = true);
                correct += usize::from(is_correct);
            }
            Ok(correct)
        };
        Ok(self.database.run(read).await??)
    }
}

/// Withdraws the repairs that would remove or weaken an Object Lock. An operator's choice of region
/// must not end a lock, so the dates are not compared with this node's clock.
fn keep_locked_versions<Id: Ord>(found: &mut Reconciliation<Id>, rows: &EncodedRows) {
    let lock = |key: &Bytes, row: Option<&Bytes>| {
        let record_type = RowKey::decode(key).ok().map(|key| key.row.record.record_type);
        let row = record_type
            .zip(row)
            .and_then(|(record_type, row)| decode_row(record_type, row).ok());
        Lock::of_row(row.as_ref())
    };
    let weakens_lock = |repair: &mut RowRepair| {
        let new = lock(&repair.key, repair.row.as_ref());
        new.merge(lock(&repair.key, rows.get(&repair.key))) != new
    };
    for repair in found.repairs.extract_if(.., weakens_lock) {
        let key = describe_row_key(&repair.key);
        tracing::error!(%key, "did not adopt the chosen region's row, because that would weaken an Object Lock: \
             run `atoll repair --from` with a region that has the lock");
        found.undecided.push(repair.key);
        found.differing.append(&mut found.agreeing);
    }
}

/// Returns whether two version vectors are close enough for their replicas to be compared.
fn are_comparable(local: &VersionVector, other: &VersionVector) -> bool {
    // The limit is inclusive.
    local.changes_beyond(other).max(other.changes_beyond(local)) <= limits::COMPARED_CHANGES_MAX
}

/// Returns the keys of the rows touched by changes that only one of the version vectors covers.
/// Returns `None` if the vectors are too far apart or the local log does not contain all of those
/// changes.
fn changed_between(
    store: &dyn Store,
    partition: PartitionId,
    local: &VersionVector,
    other: &VersionVector,
) -> Result<Option<BTreeSet<Bytes>>, ReadError> {
    if !are_comparable(local, other) {
        return Ok(None);
    }
    inject_bug!(CompareWithoutMask, return Ok(Some(BTreeSet::new())));
    let forward = rows_changed(store, partition, local, other)?;
    let backward = rows_changed(store, partition, other, local)?;
    Ok(forward
        .zip(backward)
        .map(|(forward, backward)| forward.into_iter().chain(backward).collect()))
}
