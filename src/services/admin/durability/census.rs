//! One survey of an engine's partitions and referenced chunks. Only copies that a node confirms
//! during the survey are counted. Chunks are examined in pages, which bounds memory use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_cluster::rpc::calls::{self, ChunkIdPage};
use atoll_cluster::rpc::{Rpc, RpcResult, broadcast};
use atoll_core::format::{StripeStep, SurveyCounts, SurveyResult, SurveyRoster, SurveyScope};
use atoll_core::inject_bug;
use atoll_core::model::durability::{Check, Elsewhere, Holders, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::{ChunkId, Coding, SlotSet};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::RowId;
use atoll_core::model::{RequestError, limits};
use atoll_objects::chunks::ChunkReplicator;
use atoll_objects::erasure_coding::{PackInspector, PackedCopy};
use atoll_runtime::env::ChunkError;
use tokio::time::{Instant, sleep};

use crate::admin::durability::baseline::{Layout, SurveyHistory};
use crate::admin::durability::inventory::{Inventory, NAMES_MAX};
use crate::admin::durability::outages::{Attempts, can_resume};
use crate::admin::durability::remote::RemoteSearch;
use crate::admin::durability::{roster, shares, verifier};

/// Time that the nodes get to queue incomplete chunks. A failure makes the next survey full.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of incomplete chunks that are examined again at the end of a survey. Further chunks
/// indicate a failure rather than uploads in flight.
const DEFERRED_MAX: usize = 4 * limits::CHUNK_PAGE_MAX;
/// Time that the last replicas of recent uploads get to arrive.
const RECHECK_DELAY: Duration = Duration::from_millis(400);
/// Maximum number of such delays. They end as soon as one passes without progress.
const RECHECKS_MAX: usize = 8;
/// Number of failed attempts to divide a survey, after which this node examines all chunks itself.
const SHARED_ATTEMPTS_MAX: u32 = 3;

/// The reason why a survey was abandoned.
#[derive(Debug, thiserror::Error)]
pub(super) enum CensusError {
    /// The copies that were counted on the node may be gone.
    #[error("{0} stopped responding during the survey")]
    NodeFailed(NodeId),
    #[error("{0} could not complete its share of the survey")]
    ShareFailed(NodeId),
    #[error("nodes returned, restarted or lost a copy during the survey")]
    Obsolete(BTreeSet<NodeId>),
    #[error("the survey of changes is waiting for a node")]
    Postponed,
    #[error(transparent)]
    Queue(#[from] ChunkError),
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

/// The replicas of the partitions that reference each chunk.
pub(super) type ExpectedHolders = BTreeMap<ChunkId, BTreeSet<NodeId>>;

/// Returns the chunks for which to query each of `nodes`. Omits the nodes without any.
fn address(
    nodes: &BTreeSet<NodeId>,
    ids: &[ChunkId],
    expected: Option<&ExpectedHolders>,
) -> BTreeMap<NodeId, Vec<ChunkId>> {
    let mut requests = BTreeMap::<NodeId, Vec<ChunkId>>::new();
    for id in ids {
        let holders = expected.and_then(|expected| expected.get(id)).unwrap_or(nodes);
        for node in holders.intersection(nodes) {
            requests.entry(*node).or_default().push(*id);
        }
    }
    requests
}

/// A survey, or one step of a survey, in progress.
pub(super) struct Census<'a> {
    pub(super) inventory: &'a Inventory,
    replicator: &'a ChunkReplicator,
    pub(super) roster: SurveyRoster,
    /// The region's replication factor.
    pub(super) factor: usize,
    remote: RemoteSearch<'a>,
    /// The incomplete chunks that await their second examination.
    deferred: Vec<(ChunkId, Redundancy)>,
    pub(super) counts: SurveyCounts,
}

impl<'a> Census<'a> {
    pub(super) fn new(inventory: &'a Inventory, roster: SurveyRoster, check: Option<Check>) -> Self {
        let config = &inventory.pack_region.config;
        Self {
            inventory,
            replicator: &inventory.chunk_replicator,
            roster,
            factor: config.replication_factor().get().min(config.nodes().len()),
            remote: RemoteSearch::new(inventory),
            deferred: Vec::new(),
            counts: SurveyCounts {
                check,
                ..SurveyCounts::default()
            },
        }
    }

    /// Surveys the region. Also returns the reasons against `check`.
    pub(super) async fn run(
        inventory: &'a Inventory,
        attempts: &Attempts,
        mut check: Option<Check>,
        history: &mut SurveyHistory,
    ) -> Result<(SurveyResult, Vec<String>), CensusError> {
        let started_at = Instant::now();
        let roster = roster::load(inventory, &attempts.excluded).await;
        if let Some(check) = &mut check {
            check.set_nodes(&roster.members, &roster.sources - &roster.staying);
            history.invalidate();
        }
        let layout = Layout::new(inventory, &roster);
        let mut census = Self::new(inventory, roster, check);
        census.count_partitions().await;
        let can_share =
            attempts.failed_shares < SHARED_ATTEMPTS_MAX && !census.counts.findings.has_lost_quorum;
        let shares = shares::assign(inventory, &census.roster).filter(|_| can_share);
        let changes = Box::pin(history.survey_changes(&census, &layout, shares.as_ref())).await?;
        if let Some(counts) = changes {
            census.counts.merge(counts);
        } else {
            // Each node of a smaller region has all chunks.
            let shares = shares.filter(|_| census.roster.members.len() > census.factor);
            let members = census.roster.members.clone();
            let obsolete = Box::pin(attempts.wait_until_obsolete(inventory, &members, started_at));
            // A check detects losses itself, and must report them.
            let may_restart = census.counts.check.is_none();
            tokio::select! {
                biased;
                counted = Box::pin(census.count_all(shares)) => counted?,
                nodes = obsolete, if may_restart => return Err(CensusError::Obsolete(nodes)),
            }
            history.on_full_survey(started_at, layout, &census.counts);
        }
        census.limit_to_scheme();
        let lost = census.name(&census.counts.lost).await;
        let unavailable = &census.name(&census.counts.unavailable).await - &lost;
        let result = SurveyResult {
            findings: census.counts.findings,
            nodes: census.roster.members,
            staying: census.roster.staying,
            lost,
            unavailable,
        };
        Ok((
            result,
            census.counts.check.iter().flat_map(Check::reasons).collect(),
        ))
    }

    /// Examines all chunks, and reads the copies on which a check relies.
    async fn count_all(&mut self, shares: Option<shares::Shares>) -> Result<(), CensusError> {
        let last_reset = verifier::last_reset(self.inventory);
        let is_divided = shares.is_some();
        if let Some(shares) = shares {
            let counts = Box::pin(shares::collect(self, shares, SurveyScope::All, BTreeMap::new())).await?;
            self.counts.merge(counts);
        } else {
            Box::pin(self.count_chunks()).await?;
        }
        let has_stripes = self.counts.findings.tallies.contains_key(&Subject::Shards);
        let check = self.counts.check.as_ref();
        let Some(check) = check.filter(|check| has_stripes && check.reads_copies()) else {
            return Ok(());
        };
        let step = StripeStep {
            roster: self.roster.clone(),
            slots: SlotSet::ALL,
            check: check.without_hazards(),
            last_reset: last_reset?,
            after: None,
        };
        let counts = if is_divided {
            Box::pin(verifier::verify_stripes_in_shares(self.inventory, step)).await?
        } else {
            Box::pin(verifier::verify_stripes(self.inventory, step, None))
                .await?
                .0
        };
        self.counts.merge(counts);
        Ok(())
    }

    /// Limits the tolerance of object data to the parity of an explicit scheme. The region can
    /// encode the data and release its other copies at any time after the survey.
    fn limit_to_scheme(&mut self) {
        inject_bug!(IgnorePendingEncoding, return);
        let Coding::Fixed(scheme) = self.inventory.pack_region.config.coding else {
            return;
        };
        let parity = usize::from(scheme.parity);
        for (subject, tally) in &mut self.counts.findings.tallies {
            if *subject != Subject::Rows {
                tally.tolerance = tally.tolerance.map(|tolerance| tolerance.min(parity));
            }
        }
    }

    fn count(&mut self, data: &Redundancy) {
        self.counts.findings.add(data);
        self.counts.record_tolerance(data);
        if let Some(check) = &mut self.counts.check {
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
            if let Some(check) = &mut self.counts.check {
                check.add(&data);
            }
            if let Some(unconfirmed) = unconfirmed {
                data.forms = vec![unconfirmed];
            }
            self.counts.findings.add(&data);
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

    pub(super) fn pack_inspector(&self) -> PackInspector<'a> {
        let packs = &self.inventory.packs;
        PackInspector::new(packs, packs.region.layout(&self.roster.reports))
    }

    /// Examines all chunks of the region from this node.
    async fn count_chunks(&mut self) -> Result<(), CensusError> {
        let started_at = Instant::now();
        let mut packs = self.pack_inspector();
        let mut after = None;
        loop {
            let counts = self.counts.clone();
            let deferred = self.deferred.len();
            let mut next = Box::pin(self.count_after(after, &mut packs)).await;
            if next.is_err()
                && after.is_some()
                && counts.check.is_none()
                && Box::pin(can_resume(self.inventory, &self.roster.members, started_at)).await
            {
                self.counts = counts;
                self.deferred.truncate(deferred);
                // The cached probes may omit the shards of the node that has returned.
                packs = self.pack_inspector();
                next = Box::pin(self.count_after(after, &mut packs)).await;
            }
            after = next?;
            if after.is_none() {
                return self.count_deferred().await;
            }
        }
    }

    /// Examines the next chunks of the region, and returns the next cursor.
    async fn count_after(
        &mut self,
        after: Option<ChunkId>,
        packs: &mut PackInspector<'_>,
    ) -> Result<Option<ChunkId>, CensusError> {
        let (ids, next) = self.next_page(after).await?;
        for page in ids.chunks(limits::CHUNK_PAGE_MAX) {
            let examined = self.examine(page.to_vec(), None, packs).await?;
            verifier::verify_replicas(self, &examined, None).await?;
            self.count_page(examined).await?;
        }
        Ok(next)
    }

    /// Counts examined chunks. Some incomplete chunks are left for [`Self::count_deferred`].
    pub(super) async fn count_page(
        &mut self,
        examined: Vec<(ChunkId, Redundancy)>,
    ) -> Result<(), CensusError> {
        let incomplete = self.count_complete(examined);
        if self.deferred.len() < DEFERRED_MAX {
            self.deferred.extend(incomplete);
        } else {
            let confirmed = self.recheck(&incomplete).await?;
            self.count_incomplete(confirmed).await;
        }
        Ok(())
    }

    pub(super) async fn count_deferred(&mut self) -> Result<(), CensusError> {
        let mut deferred = std::mem::take(&mut self.deferred);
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

    /// Returns the union of the chunks with which the nodes respond to their requests.
    async fn union<R: Rpc<Response = RpcResult<Vec<ChunkId>>>>(
        &self,
        rpc: fn(Vec<ChunkId>) -> R,
        requests: BTreeMap<NodeId, Vec<ChunkId>>,
    ) -> Result<BTreeSet<ChunkId>, CensusError> {
        let nodes: BTreeSet<NodeId> = requests.keys().copied().collect();
        let responses = query(&nodes, |node| {
            self.inventory.call(node, rpc(requests[&node].clone()))
        })
        .await?;
        Ok(responses.into_iter().flat_map(|(_, ids)| ids).collect())
    }

    /// Finds the copies of one page of chunks, on the `expected` nodes or in the whole region.
    pub(super) async fn examine(
        &self,
        ids: Vec<ChunkId>,
        expected: Option<&ExpectedHolders>,
        packs: &mut PackInspector<'_>,
    ) -> Result<Vec<(ChunkId, Redundancy)>, CensusError> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let packed = packs.inspect(&ids).await?;
        let mut unpacked = Vec::new();
        let mut queried = Vec::new();
        for (id, pack) in ids.iter().zip(&packed) {
            let active = pack.as_ref().filter(|pack| pack.is_active);
            unpacked.extend(active.is_none().then_some(*id));
            // Only a check can depend on the surplus replicas of a chunk in a complete pack.
            if self.counts.check.is_some() || !active.is_some_and(|pack| pack.redundancy.is_complete()) {
                queried.push(*id);
            }
        }
        let requests = address(&self.roster.sources, &queried, expected);
        let nodes: BTreeSet<NodeId> = requests.keys().copied().collect();
        let has = |node: NodeId| {
            self.inventory
                .call(node, calls::HasChunks(requests[&node].clone()))
        };
        let mut holders = BTreeMap::<ChunkId, Vec<NodeId>>::new();
        for (node, presence) in query(&nodes, has).await? {
            for (id, is_present) in requests[&node].iter().zip(presence) {
                holders.entry(*id).or_default().extend(is_present.then_some(node));
            }
        }
        let mut absent = address(&self.roster.receivers, &unpacked, expected);
        absent.retain(|node, ids| {
            ids.retain(|id| !holders.get(id).is_some_and(|nodes| nodes.contains(node)));
            !ids.is_empty()
        });
        let wanted = self.union(calls::FindMissing, absent).await?;
        let examined = ids.into_iter().zip(packed).map(|(id, pack)| {
            let mut data = self.combine(holders.remove(&id).unwrap_or_default(), pack);
            data.is_rebuilding |= wanted.contains(&id);
            (id, data)
        });
        Ok(examined.collect())
    }

    /// Combines the replicas of a chunk with its pack.
    fn combine(&self, holders: Vec<NodeId>, pack: Option<PackedCopy>) -> Redundancy {
        let SurveyRoster {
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
            && (members.len() < reports.len() || self.counts.findings.has_lost_quorum)
        {
            data.elsewhere = Elsewhere::Unknown;
        }
        data
    }

    /// Counts the chunks that have all their copies, and returns the other chunks.
    fn count_complete(&mut self, mut chunks: Vec<(ChunkId, Redundancy)>) -> Vec<(ChunkId, Redundancy)> {
        for (_, data) in chunks.extract_if(.., |(_, data)| data.is_complete()) {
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
            let is_catalog_current =
                !self.counts.findings.has_lost_quorum && self.inventory.catch_up(SYSTEM_PARTITION).await;
            let ids: Vec<ChunkId> = page.iter().map(|(id, _)| *id).collect();
            let mut examined = self
                .examine(ids.clone(), None, &mut self.pack_inspector())
                .await?;
            let referenced = self
                .union(
                    calls::FindReferenced,
                    address(&self.roster.referrers(), &ids, None),
                )
                .await?;
            examined.retain(|(id, _)| referenced.contains(id));
            for (_, data) in &mut examined {
                // An outdated catalog can omit the current location, so it proves no loss.
                if !is_catalog_current && data.elsewhere == Elsewhere::Nowhere {
                    data.elsewhere = Elsewhere::Unknown;
                }
            }
            incomplete.extend(self.count_complete(examined));
        }
        Ok(incomplete)
    }

    async fn count_incomplete(&mut self, mut chunks: Vec<(ChunkId, Redundancy)>) {
        for page in chunks.chunks_mut(limits::CHUNK_PAGE_MAX) {
            self.remote.search(page).await;
            let ids: Vec<ChunkId> = page.iter().map(|(id, _)| *id).collect();
            self.counts.has_unqueued = self.counts.has_unqueued || !self.queue_incomplete(&ids).await;
        }
        for (id, data) in chunks {
            self.count(&data);
            let examples = if data.elsewhere == Elsewhere::Nowhere {
                &mut self.counts.lost
            } else {
                &mut self.counts.unavailable
            };
            if data.is_unreadable() && examples.len() < limits::CHUNK_PAGE_MAX {
                examples.push(id);
            }
        }
    }

    /// Makes later surveys of changes examine `ids`. Returns whether all members have queued them.
    async fn queue_incomplete(&self, ids: &[ChunkId]) -> bool {
        let queue = |node| {
            self.inventory
                .call_within(node, calls::QueueIncomplete(ids.to_vec()), QUEUE_TIMEOUT)
        };
        query(&self.roster.members, queue).await.is_ok()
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
