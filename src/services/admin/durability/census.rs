//! One survey of an engine's partitions and referenced chunks. Only copies that a node confirms
//! during the survey are counted. Chunks are examined in pages, which bounds memory use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_cluster::rpc::calls::{self, ChunkIdPage};
use atoll_cluster::rpc::{Rpc, RpcResult, broadcast};
use atoll_core::format::{HeldPartitions, SurveyResult};
use atoll_core::inject_bug;
use atoll_core::model::durability::{Check, DurabilityFindings, Elsewhere, Holders, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::{ChunkId, Coding, DiskState, StorageReport};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::RowId;
use atoll_core::model::{RequestError, limits};
use atoll_objects::chunks::{ChunkReplicator, ChunkSource};
use atoll_objects::erasure_coding::{PackInspector, PackedCopy};
use tokio::time::{sleep, timeout};

use crate::admin::durability::inventory::{Inventory, NAMES_MAX};
use crate::admin::durability::verifier::DurabilityVerifier;

/// Time for which a survey waits for a node that is not a member. Such a node is usually stopped.
const NON_MEMBER_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of incomplete chunks that are examined again at the end of a survey. Further chunks
/// indicate a failure rather than uploads in flight.
const DEFERRED_MAX: usize = 4 * limits::CHUNK_PAGE_MAX;
/// Time that the last replicas of recent uploads get to arrive.
const RECHECK_DELAY: Duration = Duration::from_millis(400);
/// Maximum number of such delays. They end as soon as one passes without progress.
const RECHECKS_MAX: usize = 8;

/// The reason why a survey was abandoned.
#[derive(Debug, thiserror::Error)]
pub(super) enum CensusError {
    /// The copies that were counted on the node may be gone.
    #[error("{0} stopped responding during the survey")]
    NodeFailed(NodeId),
    #[error(transparent)]
    Local(#[from] RequestError),
}

/// Queries nodes concurrently, and fails unless all of them respond.
async fn query<T, F: Future<Output = Option<T>>>(
    nodes: &BTreeSet<NodeId>,
    call: impl Fn(NodeId) -> F,
) -> Result<Vec<(NodeId, T)>, CensusError> {
    let responses = broadcast(nodes.iter().copied(), call).all().await;
    responses
        .into_iter()
        .map(|(node, response)| Ok((node, response.ok_or(CensusError::NodeFailed(node))?)))
        .collect()
}

/// Describes replicas that no leader has confirmed as current. After a rollback, any one of them can
/// have the only copy of committed entries.
fn unconfirmed_replicas(nodes: Vec<NodeId>) -> Holders {
    let needed = nodes.len().max(1);
    Holders { nodes, needed }
}

/// The nodes that take part in a survey.
#[derive(Default)]
struct Roster {
    /// The storage of each member, or `None` if it did not respond.
    reports: Vec<(NodeId, Option<StorageReport>)>,
    partitions: BTreeMap<NodeId, HeldPartitions>,
    /// The members that responded.
    members: BTreeSet<NodeId>,
    /// `members`, and the removed nodes that still supply chunks.
    sources: BTreeSet<NodeId>,
    staying: BTreeSet<NodeId>,
    /// The responding members that stay and have room for more data.
    receivers: BTreeSet<NodeId>,
}

impl Roster {
    async fn load(inventory: &Inventory, excluded: &BTreeSet<NodeId>) -> Self {
        let reachable = &inventory.reachable();
        let mut members = reachable.clone();
        members.extend(inventory.raft.iter().flat_map(|raft| raft.router.region_nodes()));
        let members = &members;
        let mut nodes = members.clone();
        nodes.extend(inventory.health_checker.nodes.ids());
        let contact = |node: NodeId| async move {
            if excluded.contains(&node) {
                None
            } else if !members.contains(&node) {
                let storage = timeout(NON_MEMBER_TIMEOUT, inventory.storage(node))
                    .await
                    .ok()??;
                Some((storage, HeldPartitions::default()))
            } else if reachable.contains(&node) {
                Some((inventory.storage(node).await?, inventory.partitions(node).await?))
            } else {
                None
            }
        };
        let calls = broadcast(nodes, contact);
        let mut roster = Self {
            staying: inventory.staying(),
            ..Self::default()
        };
        for (node, response) in calls.all().await {
            roster.sources.extend(response.is_some().then_some(node));
            if !members.contains(&node) {
                continue;
            }
            if let Some((storage, partitions)) = &response {
                roster.members.insert(node);
                roster.partitions.insert(node, *partitions);
                let has_room = storage.disks.iter().any(|disk| disk.state == DiskState::Healthy);
                roster
                    .receivers
                    .extend((has_room && roster.staying.contains(&node)).then_some(node));
            }
            roster.reports.push((node, response.map(|(storage, _)| storage)));
        }
        roster
    }

    fn nodes_where(&self, is_selected: impl Fn(&NodeId, &HeldPartitions) -> bool) -> Vec<NodeId> {
        let selected = self
            .partitions
            .iter()
            .filter(|(node, held)| is_selected(node, held));
        selected.map(|(node, _)| *node).collect()
    }

    /// Returns the nodes whose rows determine the chunks in use. An outdated replica can reference
    /// deleted objects, so it is included only if a partition has no better replica.
    fn referrers(&self) -> BTreeSet<NodeId> {
        let up_to_date = self.partitions.values().filter(|node| node.held == node.current);
        let covered = up_to_date.flat_map(|node| node.current.iter()).collect();
        let selected = self
            .nodes_where(|_, node| node.held == node.current || !node.held.difference(&covered).is_empty());
        selected.into_iter().collect()
    }
}

/// A survey in progress.
pub(super) struct Census<'a> {
    inventory: &'a Inventory,
    replicator: &'a ChunkReplicator,
    roster: Roster,
    /// The region's replication factor.
    factor: usize,
    /// Nodes of other regions that have failed to respond.
    unresponsive: BTreeSet<NodeId>,
    findings: DurabilityFindings,
    check: Option<Check>,
    lost: Vec<ChunkId>,
    unavailable: Vec<ChunkId>,
}

impl<'a> Census<'a> {
    /// Surveys the region without the `excluded` nodes. Also returns the reasons against `check`.
    pub(super) async fn run(
        inventory: &'a Inventory,
        replicator: &'a ChunkReplicator,
        excluded: &BTreeSet<NodeId>,
        mut check: Option<Check>,
    ) -> Result<(SurveyResult, Vec<String>), CensusError> {
        let roster = Roster::load(inventory, excluded).await;
        if let Some(check) = &mut check {
            check.set_nodes(&roster.members, &roster.sources - &roster.staying);
        }
        let config = &inventory.pack_region.config;
        let mut census = Self {
            inventory,
            replicator,
            roster,
            factor: config.replication_factor().get().min(config.nodes().len()),
            unresponsive: BTreeSet::new(),
            findings: DurabilityFindings::default(),
            check,
            lost: Vec::new(),
            unavailable: Vec::new(),
        };
        census.count_partitions().await;
        Box::pin(census.count_chunks()).await?;
        census.limit_to_scheme();
        let lost = census.name(&census.lost).await;
        let unavailable = &census.name(&census.unavailable).await - &lost;
        let result = SurveyResult {
            findings: census.findings,
            nodes: census.roster.members,
            staying: census.roster.staying,
            lost,
            unavailable,
        };
        Ok((result, census.check.iter().flat_map(Check::reasons).collect()))
    }

    /// Limits the tolerance of object data to the parity of an explicit scheme. The region can
    /// encode the data and release its other copies at any time after the survey.
    fn limit_to_scheme(&mut self) {
        inject_bug!(IgnorePendingEncoding, return);
        let Coding::Fixed(scheme) = self.inventory.pack_region.config.coding else {
            return;
        };
        let parity = usize::from(scheme.parity);
        for (subject, tally) in &mut self.findings.tallies {
            if *subject != Subject::Rows {
                tally.tolerance = tally.tolerance.map(|tolerance| tolerance.min(parity));
            }
        }
    }

    fn count(&mut self, data: &Redundancy) {
        self.findings.add(data);
        if let Some(check) = &mut self.check {
            check.add(data);
        }
    }

    async fn count_partitions(&mut self) {
        let groups = match &self.inventory.raft {
            Some(raft) => raft.membership.nodes_view().await.groups,
            None => Vec::new(),
        };
        for partition in self.inventory.identity.partitions.ids() {
            let planned = self.replicator.chunk_holders(partition);
            let group = groups.iter().find(|view| view.group.contains(partition));
            let voters = group.map_or(&planned, |view| &view.voters);
            let voting = self
                .roster
                .nodes_where(|node, replicas| voters.contains(node) && replicas.current.contains(partition));
            let is_behind = |node| self.roster.members.contains(node) && !voting.contains(node);
            let is_rebuilding = !voting.is_empty() && planned.iter().any(is_behind);
            // Outdated replicas count only if the group has no quorum that could be ahead of them.
            let holders = if voting.is_empty() {
                self.roster
                    .nodes_where(|_, replicas| replicas.held.contains(partition))
            } else {
                self.roster
                    .nodes_where(|_, replicas| replicas.current.contains(partition))
            };
            let unconfirmed = voting.is_empty().then(|| unconfirmed_replicas(holders.clone()));
            let unmerged = self.unmerged_replicas(partition).filter(|_| !voting.is_empty());
            let mut data = Redundancy {
                subject: Subject::Rows,
                forms: vec![unmerged.unwrap_or_else(|| Holders::replicas(holders))],
                quorum: Some(Holders {
                    nodes: voting,
                    needed: voters.len() / 2 + 1,
                }),
                elsewhere: Elsewhere::Unknown,
                target: self.factor - 1,
                is_rebuilding,
            };
            // A check evaluates the lost quorum separately.
            if let Some(check) = &mut self.check {
                check.add(&data);
            }
            if let Some(unconfirmed) = unconfirmed {
                data.forms = vec![unconfirmed];
            }
            self.findings.add(&data);
        }
    }

    /// Returns all replicas as indispensable if a replica that does not follow the leader may have
    /// the only copy of writes that were rolled back.
    fn unmerged_replicas(&self, partition: PartitionId) -> Option<Holders> {
        self.inventory.local_replica.unverified_incarnation(partition)?;
        let nodes = self
            .roster
            .nodes_where(|_, replicas| replicas.held.contains(partition));
        let current = self
            .roster
            .nodes_where(|_, replicas| replicas.current.contains(partition));
        let needed = nodes.len();
        (current.len() < needed).then_some(Holders { nodes, needed })
    }

    fn pack_inspector(&self) -> PackInspector<'a> {
        let packs = &self.inventory.packs;
        PackInspector::new(packs, packs.region.layout(&self.roster.reports))
    }

    async fn count_chunks(&mut self) -> Result<(), CensusError> {
        let mut packs = self.pack_inspector();
        let mut verifier = DurabilityVerifier::default();
        let mut deferred = Vec::new();
        let mut after = None;
        loop {
            let (ids, next) = self.next_page(after).await?;
            for page in ids.chunks(limits::CHUNK_PAGE_MAX) {
                let examined = self.examine(page.to_vec(), &mut packs).await?;
                if let Some(check) = &mut self.check {
                    verifier.verify(self.inventory, check, &examined).await?;
                }
                let incomplete = self.count_complete(examined);
                if deferred.len() < DEFERRED_MAX {
                    deferred.extend(incomplete);
                } else {
                    let confirmed = self.recheck(&incomplete).await?;
                    self.count_incomplete(confirmed).await;
                }
            }
            after = next;
            if after.is_none() {
                break;
            }
        }
        for _ in 0..RECHECKS_MAX {
            if deferred.iter().any(|(_, data)| data.is_rebuilding) {
                sleep(RECHECK_DELAY).await;
            }
            let before = deferred.len();
            deferred = self.recheck(&deferred).await?;
            if deferred.len() == before {
                break;
            }
        }
        self.count_incomplete(deferred).await;
        Ok(())
    }

    /// Merges the next pages of the nodes' references. The result can be longer than a page.
    async fn next_page(&self, after: Option<ChunkId>) -> Result<ChunkIdPage, CensusError> {
        let pages = query(&self.roster.referrers(), |node| {
            self.inventory.references(node, after)
        })
        .await?;
        let end = pages.iter().filter_map(|(_, (_, next))| *next).min();
        let listed = pages.into_iter().flat_map(|(_, (ids, _))| ids);
        let merged: BTreeSet<ChunkId> = listed.filter(|id| end.is_none_or(|end| *id <= end)).collect();
        Ok((merged.into_iter().collect(), end))
    }

    /// Returns the union of the chunks with which `nodes` respond to a request.
    async fn union<R: Rpc<Response = RpcResult<Vec<ChunkId>>>>(
        &self,
        nodes: &BTreeSet<NodeId>,
        rpc: fn(Vec<ChunkId>) -> R,
        ids: Vec<ChunkId>,
    ) -> Result<BTreeSet<ChunkId>, CensusError> {
        let responses = query(nodes, |node| self.inventory.call(node, rpc(ids.clone()))).await?;
        Ok(responses.into_iter().flat_map(|(_, ids)| ids).collect())
    }

    /// Finds the copies of one page of chunks in this region.
    async fn examine(
        &self,
        ids: Vec<ChunkId>,
        packs: &mut PackInspector<'_>,
    ) -> Result<Vec<(ChunkId, Redundancy)>, CensusError> {
        let packed = packs.inspect(&ids).await?;
        let unpacked = ids
            .iter()
            .zip(&packed)
            .filter(|(_, pack)| !pack.as_ref().is_some_and(|pack| pack.is_active));
        let unpacked_ids = unpacked.map(|(id, _)| *id).collect();
        let wanted = self
            .union(&self.roster.receivers, calls::FindMissing, unpacked_ids)
            .await?;
        let has = |node| self.inventory.call(node, calls::HasChunks(ids.clone()));
        let stored = query(&self.roster.sources, has).await?;
        let examined = ids
            .into_iter()
            .zip(packed)
            .enumerate()
            .map(|(index, (id, pack))| {
                let holders = stored.iter().filter(|(_, has)| has.get(index) == Some(&true));
                let mut data = self.combine(holders.map(|(node, _)| *node).collect(), pack);
                data.is_rebuilding |= wanted.contains(&id);
                (id, data)
            });
        Ok(examined.collect())
    }

    /// Combines the replicas of a chunk with its pack.
    fn combine(&self, holders: Vec<NodeId>, pack: Option<PackedCopy>) -> Redundancy {
        let Roster {
            staying,
            receivers,
            members,
            reports,
            ..
        } = &self.roster;
        let lasting = holders.iter().filter(|node| staying.contains(node)).count();
        let mut data = Redundancy {
            subject: Subject::Chunks,
            forms: Vec::new(),
            quorum: None,
            elsewhere: Elsewhere::Nowhere,
            target: self.factor - 1,
            // A new replica reports a chunk as missing only after its row and manifest arrive.
            is_rebuilding: receivers == staying && lasting < self.factor.min(staying.len()),
        };
        match pack {
            Some(pack) if pack.is_active || holders.is_empty() => data = pack.redundancy,
            Some(pack) => data.forms = pack.redundancy.forms,
            None => {}
        }
        data.forms.push(Holders::replicas(holders));
        if data.elsewhere == Elsewhere::Nowhere
            && (members.len() < reports.len() || self.findings.has_lost_quorum)
        {
            data.elsewhere = Elsewhere::Unknown;
        }
        data
    }

    /// Counts the chunks that have all their copies, and returns the other chunks.
    fn count_complete(&mut self, mut chunks: Vec<(ChunkId, Redundancy)>) -> Vec<(ChunkId, Redundancy)> {
        for (_, data) in chunks.extract_if(.., |(_, data)| !data.is_degraded() && !data.is_rebuilding) {
            self.count(&data);
        }
        chunks
    }

    /// Examines chunks again, because they may have been uploaded, packed, moved or deleted during
    /// the previous examination. Returns the chunks that are still incomplete.
    async fn recheck(
        &mut self,
        chunks: &[(ChunkId, Redundancy)],
    ) -> Result<Vec<(ChunkId, Redundancy)>, CensusError> {
        let mut incomplete = Vec::new();
        for page in chunks.chunks(limits::CHUNK_PAGE_MAX) {
            if !self.findings.has_lost_quorum {
                self.inventory.catch_up(SYSTEM_PARTITION).await;
            }
            let ids: Vec<ChunkId> = page.iter().map(|(id, _)| *id).collect();
            let mut examined = self.examine(ids.clone(), &mut self.pack_inspector()).await?;
            let referenced = self
                .union(&self.roster.referrers(), calls::FindReferenced, ids)
                .await?;
            examined.retain(|(id, _)| referenced.contains(id));
            incomplete.extend(self.count_complete(examined));
        }
        Ok(incomplete)
    }

    async fn count_incomplete(&mut self, mut chunks: Vec<(ChunkId, Redundancy)>) {
        for page in chunks.chunks_mut(limits::CHUNK_PAGE_MAX) {
            self.search_other_regions(page).await;
        }
        for (id, data) in chunks {
            self.count(&data);
            let examples = if data.elsewhere == Elsewhere::Nowhere {
                &mut self.lost
            } else {
                &mut self.unavailable
            };
            if data.is_unreadable() && examples.len() < limits::CHUNK_PAGE_MAX {
                examples.push(id);
            }
        }
    }

    /// Looks up the chunks that may be lost, or may still be arriving from another region.
    async fn search_other_regions(&mut self, chunks: &mut [(ChunkId, Redundancy)]) {
        let mut pending: Vec<_> = chunks.iter_mut().collect();
        pending.retain(|(_, data)| {
            data.is_unreadable() || (data.subject == Subject::Chunks && data.tolerance() == Some(0))
        });
        inject_bug!(
            ReportLostAsRemote,
            for (_, data) in &mut pending {
                data.elsewhere = Elsewhere::OtherRegion;
            }
        );
        let nodes: Vec<_> = self
            .replicator
            .all_sources()
            .into_iter()
            .skip(1)
            .flatten()
            .collect();
        for (node, source) in nodes {
            if pending.is_empty() {
                return;
            }
            let ids: Vec<ChunkId> = pending.iter().map(|(id, _)| *id).collect();
            let found = self.probe(node, source, &ids).await;
            for (index, (_, data)) in pending.iter_mut().enumerate() {
                match found.get(index) {
                    Some(true) => data.elsewhere = Elsewhere::OtherRegion,
                    Some(false) => {}
                    None => data.elsewhere = Elsewhere::Unknown,
                }
            }
            pending.retain(|(_, data)| data.elsewhere != Elsewhere::OtherRegion);
        }
    }

    /// Returns whether a node of another region has each chunk, or nothing if it does not respond.
    async fn probe(&mut self, node: NodeId, source: Option<ChunkSource>, ids: &[ChunkId]) -> Vec<bool> {
        if let Some(source) = source
            && !self.unresponsive.contains(&node)
            && !self.is_suspended(&source)
            && let Ok(found) = Box::pin(self.replicator.probe_chunks(&source, ids)).await
        {
            return found;
        }
        self.unresponsive.insert(node);
        Vec::new()
    }

    /// Returns whether the copies on `source` may be about to be lost in an eviction.
    fn is_suspended(&self, source: &ChunkSource) -> bool {
        let peers = &self.inventory.peers;
        matches!(source, ChunkSource::Link(connection) if peers.is_suspended(&connection.peer().region))
    }

    /// Returns some of the object versions that need `chunks`.
    async fn name(&self, chunks: &[ChunkId]) -> BTreeSet<RowId> {
        let mut rows = BTreeSet::new();
        if !chunks.is_empty() {
            for node in self.roster.referrers() {
                rows.extend(
                    self.inventory
                        .referrers(node, chunks.to_vec())
                        .await
                        .unwrap_or_default(),
                );
            }
        }
        rows.into_iter().take(NAMES_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_without_a_leader_tolerate_no_failure() {
        for (responding, needed) in [(0, 1), (1, 1), (3, 3), (5, 5)] {
            let nodes = (0..responding).map(|number| format!("n{number}").parse().unwrap());
            assert_eq!(unconfirmed_replicas(nodes.collect()).needed, needed);
        }
    }
}
