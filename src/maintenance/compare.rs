//! Compares a partition with its other copies, leaf by leaf of its digest: first with those of this region's nodes, then with those of
//! other regions. Copies with the same changes have the same rows, unless a fault has changed them. What most have is taken over then
//! ([`reconcile`]).
//!
//! Clients write meanwhile, so that copies hardly ever have the same changes at one moment. Rows for which a change is still on its way
//! are left out: the log names them.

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

/// Until what was on its way between two copies has arrived.
const BETWEEN_LOOKS: Duration = Duration::from_millis(500);

/// Rows that are replaced in one write.
const ADOPTED_ROWS_MAX: usize = 16;

/// What a copy is called: by its region, or by its node inside this one.
pub(super) trait CopyId: Copy + Ord + Display + Send + Sync + 'static {
    /// Whether what is taken over is for all nodes of this region.
    const IS_REGION: bool;
}

impl CopyId for RegionId {
    const IS_REGION: bool = true;
}

impl CopyId for NodeId {
    const IS_REGION: bool = false;
}

/// Another copy of a partition that can be asked now.
pub(super) struct OtherCopy<Id> {
    id: Id,
    pub(super) connection: Arc<dyn Connection>,
    /// It had other rows than this one the last time.
    has_differed: bool,
}

/// The copies of a partition that vote on its rows.
pub(super) struct Copies<Id> {
    own: Id,
    pub(super) others: Vec<OtherCopy<Id>>,
    /// All but this one, also those that cannot be asked.
    expected: Vec<Id>,
    trusted: Option<Id>,
}

/// What a comparison has left.
struct Compared<Id> {
    /// Those of which it is known whether they differ.
    known: BTreeSet<Id>,
    /// Those that were away, or too far behind or ahead.
    unknown: Vec<Id>,
    differing: BTreeSet<Id>,
    undecided_rows: usize,
}

impl Scrubber {
    /// The copies of the nodes of this region.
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

    /// The copies of all regions, each by the node that leads the partition there.
    pub(super) fn regions(&self, partition: PartitionId) -> Copies<RegionId> {
        let context = &self.context;
        let others = context.peers.iter().filter_map(|peer| {
            // Two of its nodes may say that they lead while one takes over from the other: one votes.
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

    /// Does it for a partition. With other regions only its leader does: what comes of that is for all nodes of the region.
    pub(super) async fn compare(&self, partition: PartitionId) -> Result<(), ScrubError> {
        let context = &self.context;
        if context.groups.holds(partition) {
            let found = self.compare_with(partition, &self.nodes(partition)).await?;
            context
                .scrub()
                .nodes_not_compared
                .insert(partition, found.unknown);
            // Else only the next entry would tell, which may never come.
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
            // It is another node's to say.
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

    /// In which of the wanted leaves the digests of other copies differ from the own one. Who is far ahead or behind gets what it lacks first.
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

    /// Compares the rows in some leaves, and makes them those that most copies have.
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
        // The log names what has changed in between, once it is here.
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
        // Rows that are on their way into their place do not agree yet.
        if held.is_none() || context.groups.holding_since(partition) != held {
            return Ok(Reconciliation::default());
        }
        self.take_over(partition, own, &mut found, &seen).await?;
        Ok(found)
    }

    /// Replaces own rows, as they were `seen`, by those that are right.
    async fn take_over<Id: CopyId>(
        &self,
        partition: PartitionId,
        own: Id,
        found: &mut Reconciliation<Id>,
        seen: &VersionVector,
    ) -> Result<(), ScrubError> {
        let wrong_rows = found.adopted.len();
        if Id::IS_REGION && !self.context.groups.is_alone() {
            // An entry of the group has to reach its other nodes.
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
                // Clients have written them meanwhile, or the disk has not taken them.
                self.context.scrub().doubted.insert(partition);
            }
        }
        if replaced < wrong_rows {
            // They have what was not taken over.
            found.differing.append(&mut found.agreeing);
        }
        Ok(())
    }

    /// Returns those at the end that were not written.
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
            // What they have now goes into the ledger with the same write, and may be large.
            let fits = rest.iter().take(ADOPTED_ROWS_MAX).take_while(|row| {
                bytes += size(row);
                bytes <= limits::COMMIT_BYTES_MAX
            });
            // One row always fits.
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

    /// How many of these rows the store has as they should be.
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

/// Whether few changes are missing on either side.
fn are_near(one: &VersionVector, other: &VersionVector) -> bool {
    // `<=`: so many are few.
    one.changes_beyond(other).max(other.changes_beyond(one)) <= limits::COMPARED_CHANGES_MAX
}

/// The keys of all rows for which one side has a change that the other one lacks; none if the own log does not have all of these.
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

/// The record of a row, for people.
pub(super) fn name_of(key: &[u8]) -> String {
    RowKey::decode(key).map_or_else(
        |_| "an undecodable key".to_owned(),
        |key| format!("{}/{}", key.row.record.namespace, key.row.record.key.as_str()),
    )
}
