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

use bytes::Bytes;

use crate::maintenance::scrubber::{ScrubError, Scrubber};
use crate::model::digest::LeafId;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::reconciliation::{OtherRows, Reconciliation, reconcile};
use crate::model::repair::{RowRepair, Undecided};
use crate::model::vector::VersionVector;
use crate::partition::Maintenance;
use crate::peers::ask_rows::{ask_compared, ask_digest};
use crate::ports::error_chain;
use crate::ports::link::Connection;
use crate::ports::store::{Family, Store};
use crate::storage::partition::{ReadError, Scrub, rows_changed};
use crate::wire::keys::row::RowKey;

/// Time allowed for in-flight changes to arrive before the next step of a comparison.
const BETWEEN_LOOKS: Duration = Duration::from_millis(500);

/// Maximum number of rows replaced in one write.
const ADOPTED_ROWS_MAX: usize = 16;

/// Identifies a replica in a comparison: a region, or a node within this region.
pub(super) trait CopyId: Copy + Ord + Display + Send + Sync + 'static {
    /// Whether the comparison is between regions, so that adopted rows apply to all nodes of this
    /// region.
    const IS_REGION: bool;
}

impl CopyId for RegionId {
    const IS_REGION: bool = true;
}

impl CopyId for NodeId {
    const IS_REGION: bool = false;
}

/// A currently connected replica of a partition.
pub(super) struct OtherCopy<Id> {
    id: Id,
    pub(super) connection: Arc<dyn Connection>,
    /// Whether the replica differed from the local one in the last comparison.
    has_differed: bool,
}

/// The replicas that vote on a partition's rows.
pub(super) struct Copies<Id> {
    own: Id,
    pub(super) others: Vec<OtherCopy<Id>>,
    /// All other replicas, including unreachable ones.
    expected: Vec<Id>,
    trusted: Option<Id>,
}

/// The outcome of comparing a partition with other replicas.
struct Compared<Id> {
    /// Replicas for which the comparison was conclusive.
    known: BTreeSet<Id>,
    /// Replicas that were unreachable, or too far behind or ahead to compare.
    unknown: Vec<Id>,
    differing: BTreeSet<Id>,
    undecided_rows: usize,
}

impl Scrubber {
    /// Returns the partition's replicas on the nodes of this region.
    pub(super) fn nodes(&self, partition: PartitionId) -> Copies<NodeId> {
        let (context, own) = (&self.context, self.context.identity.node);
        let groups = self.groups.as_deref();
        let mut nodes = groups.map_or_else(Vec::new, |groups| groups.planned_voters(partition));
        nodes.retain(|node| *node != own);
        let differs = context
            .partitions
            .read(partition, |view| view.differs_from_leader);
        let other = |node: &NodeId| {
            Some(OtherCopy {
                id: *node,
                connection: groups?.connection(*node).ok()?,
                has_differed: differs && context.groups.leader(partition) == Some(*node),
            })
        };
        Copies {
            own,
            others: nodes.iter().filter_map(other).collect(),
            expected: nodes,
            trusted: None,
        }
    }

    /// Returns the partition's replicas across regions, each represented by that region's leader.
    pub(super) fn regions(&self, partition: PartitionId) -> Copies<RegionId> {
        let context = &self.context;
        let others = context.peers.iter().filter_map(|peer| {
            // Two nodes may claim leadership during a failover, but a region gets only one vote.
            let mut leaders = peer
                .links()
                .iter()
                .filter(|link| link.leads().contains(partition));
            leaders.find_map(|link| {
                Some(OtherCopy {
                    id: link.peer().region,
                    connection: link.outbound()?,
                    has_differed: link.differing().contains(&partition),
                })
            })
        });
        let others = others.collect();
        Copies {
            own: context.identity.region,
            others,
            expected: context.peers.iter().map(|peer| peer.region()).collect(),
            trusted: context.scrub().trusted,
        }
    }

    /// Compares a partition with its other replicas. Only the leader compares with other regions,
    /// because the outcome applies to all nodes of the region.
    pub(super) async fn compare(&self, partition: PartitionId) -> Result<(), ScrubError> {
        let context = &self.context;
        if context.groups.holds(partition) {
            let found = self.compare_with(partition, &self.nodes(partition)).await?;
            context
                .scrub()
                .nodes_not_compared
                .insert(partition, found.unknown);
            // Otherwise the flag would stay stale until the next entry, which may never come.
            if let Some(leader) = context.groups.leader(partition)
                && found.known.contains(&leader)
            {
                let differs = found.differing.contains(&leader);
                let partitions = &context.partitions;
                partitions.update(partition, |view| view.differs_from_leader = differs);
            }
        } else {
            context.scrub().nodes_not_compared.remove(&partition);
        }
        let links = || context.peers.iter().flat_map(|peer| peer.links());
        if !context.groups.leads(partition) {
            // The leader reports differences between regions.
            context.scrub().undecided.remove(&partition);
            context.scrub().regions_not_compared.remove(&partition);
            for link in links() {
                link.compared(partition, true);
            }
            return Ok(());
        }
        let found = self.compare_with(partition, &self.regions(partition)).await?;
        context
            .scrub()
            .regions_not_compared
            .insert(partition, found.unknown);
        for link in links() {
            let region = link.peer().region;
            if found.known.contains(&region) {
                link.compared(partition, !found.differing.contains(&region));
            }
        }
        let undecided = Undecided {
            rows: found.undecided_rows,
            regions: found.differing,
        };
        context.scrub().note_compared(partition, &found.known, undecided);
        Ok(())
    }

    async fn compare_with<Id: CopyId>(
        &self,
        partition: PartitionId,
        copies: &Copies<Id>,
    ) -> Result<Compared<Id>, ScrubError> {
        let mut found = self.differing_leaves(partition, copies, |_, _| true).await?;
        if found.values().any(|leaves| !leaves.is_empty()) {
            tokio::time::sleep(BETWEEN_LOOKS).await;
            let first = std::mem::take(&mut found);
            let has_differed = |id: Id, leaf| first.get(&id).is_some_and(|leaves| leaves.contains(&leaf));
            found = self.differing_leaves(partition, copies, has_differed).await?;
            found.retain(|id, _| first.contains_key(id));
        }
        let mut known: BTreeSet<Id> = found.keys().copied().collect();
        let leaves: BTreeSet<LeafId> = found.into_values().flatten().collect();
        let leaves: Vec<LeafId> = leaves.into_iter().collect();
        let (mut undecided_rows, mut differing) = (0, BTreeSet::new());
        for leaves in leaves.chunks(limits::COMPARED_LEAVES_MAX) {
            let leaves: BTreeSet<LeafId> = leaves.iter().copied().collect();
            let found = self.compare_rows(partition, copies, leaves).await?;
            undecided_rows += found.undecided.len();
            known.retain(|id| found.agreeing.contains(id));
            differing.extend(found.differing);
        }
        known.extend(&differing);
        let unknown = copies.expected.iter().filter(|id| !known.contains(id));
        Ok(Compared {
            unknown: unknown.copied().collect(),
            known,
            differing,
            undecided_rows,
        })
    }

    /// Returns, for each replica, the selected digest leaves that differ from the local ones. Skips
    /// replicas that are far ahead or behind, because replication must catch up first.
    async fn differing_leaves<Id: CopyId>(
        &self,
        partition: PartitionId,
        copies: &Copies<Id>,
        is_wanted: impl Fn(Id, LeafId) -> bool + Sync,
    ) -> Result<BTreeMap<Id, BTreeSet<LeafId>>, ScrubError> {
        let mut found = BTreeMap::new();
        if copies.others.is_empty() {
            return Ok(found);
        }
        let store = Arc::clone(&self.context.store);
        let read = move || Scrub::open(store.as_ref(), partition).map(|own| (own.vector, own.digest));
        let (own, digest) = self.context.blocking.run(read).await??;
        for other in &copies.others {
            let sums = digest.sums(|leaf| is_wanted(other.id, leaf));
            match ask_digest(&other.connection, partition, sums, other.has_differed).await {
                Ok((vector, leaves)) if are_near(&own, &vector) => {
                    let differs =
                        |(leaf, sum): &(LeafId, u64)| is_wanted(other.id, *leaf) && !digest.has(*leaf, *sum);
                    let differing = leaves.into_iter().filter(differs);
                    found.insert(other.id, differing.map(|(leaf, _)| leaf).collect());
                }
                Ok(_) => {}
                Err(error) => {
                    let (own, peer, error) = (copies.own, other.id, error_chain(&error));
                    tracing::info!(%own, %partition, %peer, %error, "failed to fetch the peer's digest for comparison");
                }
            }
        }
        Ok(found)
    }

    /// Compares the rows in `leaves` and adopts the majority's rows where they differ.
    async fn compare_rows<Id: CopyId>(
        &self,
        partition: PartitionId,
        copies: &Copies<Id>,
        leaves: BTreeSet<LeafId>,
    ) -> Result<Reconciliation<Id>, ScrubError> {
        let (context, own, trusted) = (&self.context, copies.own, copies.trusted);
        let count = copies.expected.len() + 1;
        let held = context.groups.holding_since(partition);
        let (store, wanted) = (Arc::clone(&context.store), leaves.clone());
        let read = move || -> Result<_, ReadError> {
            let own = Scrub::open(store.as_ref(), partition)?;
            let rows = own.rows_in(&wanted)?;
            Ok((own.vector, Arc::new(rows)))
        };
        let (seen, rows) = context.blocking.run(read).await??;
        let mut sent = Vec::new();
        for other in &copies.others {
            match ask_compared(context, &other.connection, partition, &leaves, &rows).await {
                Ok((vector, rows)) => sent.push((other.id, vector, rows)),
                Err(error) => {
                    let (peer, error) = (other.id, error_chain(&error));
                    tracing::info!(%own, %partition, %peer, %error, "failed to fetch the peer's rows for comparison");
                }
            }
        }
        // Wait for in-flight changes to reach the local log, which identifies the rows to exclude.
        tokio::time::sleep(BETWEEN_LOOKS).await;
        let (store, own_vector) = (Arc::clone(&context.store), seen.clone());
        let compare = move || -> Result<Reconciliation<Id>, ReadError> {
            let mut others = Vec::new();
            for (id, vector, rows) in sent {
                if let Some(changed) = changed_between(store.as_ref(), partition, &own_vector, &vector)? {
                    others.push(OtherRows { id, rows, changed });
                }
            }
            Ok(reconcile(own, &rows, &others, count, trusted))
        };
        let mut found = context.blocking.run(compare).await??;
        // The result is invalid if the replica was being installed or replaced during the
        // comparison.
        if held.is_none() || context.groups.holding_since(partition) != held {
            return Ok(Reconciliation::default());
        }
        self.take_over(partition, own, &mut found, &seen).await?;
        Ok(found)
    }

    /// Replaces incorrect local rows, which were read at version vector `seen`, with the reconciled
    /// rows.
    async fn take_over<Id: CopyId>(
        &self,
        partition: PartitionId,
        own: Id,
        found: &mut Reconciliation<Id>,
        seen: &VersionVector,
    ) -> Result<(), ScrubError> {
        let wrong_rows = found.adopted.len();
        if Id::IS_REGION && !self.context.groups.is_alone() {
            // Each row must fit in a Raft entry to reach the region's other nodes.
            let is_too_large = |repair: &mut RowRepair| {
                let row = repair.row.as_ref();
                row.is_some_and(|row| row.len() > limits::COMMIT_BYTES_MAX)
            };
            let too_large = found.adopted.extract_if(.., is_too_large);
            found.undecided.extend(too_large.map(|repair| repair.key));
        }
        if let Some(example) = found.undecided.first() {
            let (rows, example) = (found.undecided.len(), name_of(example));
            let remedy = match Id::IS_REGION {
                true => "run `atoll repair --from REGION` to adopt one region's rows",
                false => "start the nodes that are down, or replace the faulty node",
            };
            tracing::error!(%own, %partition, rows, %example, "data has diverged: replicas with the same changes have different rows, and no \
                 majority agrees; {remedy}");
        }
        let mut replaced = 0;
        if let Some(example) = found.adopted.first() {
            let (rows, example) = (found.adopted.len(), name_of(&example.key));
            tracing::error!(%own, %partition, rows, %example, "data had diverged: replacing local rows with the majority's; the previous \
                 values are in the conflict log");
            let left = self.adopt::<Id>(partition, &found.adopted, seen).await;
            found.undecided.extend(left.iter().map(|row| row.key.clone()));
            let written = &found.adopted[..rows - left.len()];
            replaced = self.read_back(written.to_vec()).await?;
            self.context.scrub().note_repaired(replaced);
            if replaced < written.len() {
                // Either clients overwrote the rows concurrently, or the disk did not store them.
                self.context.scrub().doubted.insert(partition);
            }
        }
        if replaced < wrong_rows {
            // These replicas still differ, because some of their rows were not adopted.
            found.differing.append(&mut found.agreeing);
        }
        Ok(())
    }

    /// Writes `rows` in batches until one fails. Returns the rows that were not written.
    async fn adopt<'a, Id: CopyId>(
        &self,
        partition: PartitionId,
        rows: &'a [RowRepair],
        seen: &VersionVector,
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
            let (portion, behind) = rest.split_at(fits.count().max(1));
            let adopt = match Id::IS_REGION {
                true => Maintenance::Adopt(portion.to_vec(), seen.clone()),
                false => Maintenance::AdoptAlone(portion.to_vec(), seen.clone()),
            };
            if let Err(why) = self.carry_out(partition, adopt).await {
                let region = self.context.identity.region;
                tracing::warn!(%region, %partition, %why, "failed to replace rows; retrying shortly");
                break;
            }
            rest = behind;
        }
        rest
    }

    /// Reads repaired rows back and returns how many have the expected value.
    async fn read_back(&self, rows: Vec<RowRepair>) -> Result<usize, ScrubError> {
        let store = Arc::clone(&self.context.store);
        let read = move || -> Result<usize, ReadError> {
            let mut right = 0;
            for RowRepair { key, row, .. } in rows {
                let is_right = store.get(Family::Rows, &key)? == row;
                right += usize::from(is_right || mutation::is_on(Mutation::RepairUnread));
            }
            Ok(right)
        };
        Ok(self.context.blocking.run(read).await??)
    }
}

/// Returns whether two version vectors are close enough for their replicas to be compared.
fn are_near(one: &VersionVector, other: &VersionVector) -> bool {
    // The limit is inclusive.
    one.changes_beyond(other).max(other.changes_beyond(one)) <= limits::COMPARED_CHANGES_MAX
}

/// Returns the keys of the rows touched by changes that only one of the version vectors covers.
/// Returns `None` if the vectors are too far apart or the local log does not contain all of those
/// changes.
fn changed_between(
    store: &dyn Store,
    partition: PartitionId,
    one: &VersionVector,
    other: &VersionVector,
) -> Result<Option<BTreeSet<Bytes>>, ReadError> {
    if !are_near(one, other) {
        return Ok(None);
    }
    if mutation::is_on(Mutation::CompareWithoutMask) {
        return Ok(Some(BTreeSet::new()));
    }
    let here = rows_changed(store, partition, one, other)?;
    let there = rows_changed(store, partition, other, one)?;
    Ok(here
        .zip(there)
        .map(|(here, there)| here.into_iter().chain(there).collect()))
}

/// Formats a row key as `namespace/key` for log messages.
pub(super) fn name_of(key: &[u8]) -> String {
    RowKey::decode(key).map_or_else(
        |_| "an undecodable key".to_owned(),
        |key| format!("{}/{}", key.row.record.namespace, key.row.record.key.as_str()),
    )
}
