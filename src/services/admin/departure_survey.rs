//! Queries between nodes on behalf of a departure: version vectors behind a fence, chunks that
//! exist only in a leaving region, and the writes that a removed region never shipped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::define_rpcs;
use atoll_cluster::rpc::calls::{self, ChunkIdPage};
use atoll_cluster::rpc::{EncodedRpc, Rpc, RpcResult, broadcast, query};
use atoll_cluster::state::{NodeIdentity, PartitionTable, PeerRegions};
use atoll_coordinator::request::Writer;
use atoll_core::format::DepartureRequest;
use atoll_core::inject_bug;
use atoll_core::model::causality::Dot;
use atoll_core::model::cluster::{Epoch, FinalChanges, MemberState, RegionList, RegionVectors};
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::{RequestError, limits};
use atoll_objects::chunks::{ChunkReplicator, ChunkSource};
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{ChunkPage, Priority};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::partition::{ReadError, commits_from};
use atoll_storage::{Database, NodeChunks};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::admin::departure_scan::{CheckChunks, check_page, rotate_for_page};
use crate::admin::departures::Obstacles;
use crate::admin::durability::Inventory;

/// Timeout for one query. Draining a partition can take as long as a leader election.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a progress query, which an operator is waiting for.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a query to a suspended region, which is usually unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that the latest writes get to reach the other regions during a check.
const SHIPPING_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for gap repair to fetch the changes of a lost region from the other regions.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of encoded commits at which a page of unshipped writes ends. Small changes are about ten
/// times as large in JSON.
const EXPORT_PAGE_BYTES: usize = 256 * 1024;

/// A range of changes that one incarnation of this region made in a partition and never shipped.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnshippedRange {
    pub first: Dot,
    pub last: Dot,
    /// The commits of the range. Empty if they have been truncated from the log.
    pub commits: Vec<EncodedCommit>,
}

define_rpcs! {
    DepartureRequest:
    ReadUnshipped(partition: PartitionId, after: Option<Dot>) -> RpcResult<Option<UnshippedRange>> =
        DepartureRequest::Unshipped(partition, after);
}

/// Returns whether `vectors` include all changes in `required`.
fn covers(vectors: &RegionVectors, required: &RegionVectors) -> bool {
    required.iter().all(|(partition, required)| {
        required.is_empty()
            || vectors
                .get(partition)
                .is_some_and(|vector| vector.covers_all(required))
    })
}

/// Checks that every region in `reports` has applied `changes`, which originated in `origin`.
pub(super) fn check_applied(
    reports: &[(RegionId, RegionVectors)],
    origin: RegionId,
    changes: &FinalChanges,
) -> Result<(), RequestError> {
    for (region, vectors) in reports {
        let missing = changes.count_beyond(&FinalChanges::of(origin, [vectors]));
        if missing > 0 {
            let reason = format!("{region} has yet to apply {missing} changes from {origin}");
            return Err(RequestError::unavailable(reason));
        }
    }
    Ok(())
}

/// Checks that the remaining voters have the changes that `leaving` has received, which `held`
/// covers. It can have the last copy of a change whose origin was lost or restored from a snapshot.
pub(super) fn check_no_last_copy(
    list: &RegionList,
    leaving: RegionId,
    held: &RegionVectors,
    reports: &[(RegionId, RegionVectors)],
) -> Result<(), RequestError> {
    let remaining: Vec<&RegionVectors> = reports
        .iter()
        .filter(|(region, _)| *region != leaving && list.is_voter(region))
        .map(|(_, vectors)| vectors)
        .collect();
    let held = list.without_abandoned(held);
    let regions = list.entries().iter().map(|entry| entry.id);
    for origin in regions.filter(|origin| *origin != leaving) {
        let kept = FinalChanges::of(origin, remaining.iter().copied());
        let missing = FinalChanges::of(origin, [&held]).count_beyond(&kept);
        if missing > 0 {
            let reason = format!("no other region has fetched {missing} changes from {origin} yet");
            return Err(RequestError::unavailable(reason));
        }
    }
    Ok(())
}

/// Merges pages that follow the same cursor. The result ends where the first of them ends.
pub(super) fn merge_pages(pages: Vec<ChunkIdPage>) -> ChunkPage {
    let next = pages.iter().filter_map(|(_, next)| *next).min();
    let ids: BTreeSet<ChunkId> = pages
        .into_iter()
        .flat_map(|(ids, _)| ids)
        .filter(|id| next.is_none_or(|next| *id <= next))
        .collect();
    let is_truncated = ids.len() > limits::CHUNK_PAGE_MAX;
    let ids: Vec<ChunkId> = ids.into_iter().take(limits::CHUNK_PAGE_MAX).collect();
    let next = if is_truncated { ids.last().copied() } else { next };
    ChunkPage { ids, next }
}

/// Sends and serves [`DepartureRequest`]s.
pub struct DepartureSurvey {
    pub identity: NodeIdentity,
    pub database: Database,
    pub chunks: Arc<NodeChunks>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub writer: Arc<Writer>,
    pub chunk_replicator: Arc<ChunkReplicator>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) obstacles: Arc<Obstacles>,
}

impl DepartureSurvey {
    /// Serves a request whose scope has been checked.
    pub async fn handle(&self, request: DepartureRequest) -> Bytes {
        match request {
            DepartureRequest::Vectors(epoch) => {
                calls::GetDrainedVectors::respond(&self.drained_vectors(epoch).await)
            }
            DepartureRequest::Epoch(epoch) => calls::CheckEpoch::respond(&self.check_epoch(epoch)),
            DepartureRequest::Obstacle(region) => {
                calls::GetObstacle::respond(&Ok(self.obstacles.lock().get(&region).cloned()))
            }
            DepartureRequest::Chunks(after) => calls::ListChunks::respond(&self.list_chunks(after).await),
            DepartureRequest::CheckChunks(epoch, after) => {
                CheckChunks::respond(&Box::pin(check_page(self, epoch, after)).await)
            }
            DepartureRequest::Unshipped(partition, after) => {
                ReadUnshipped::respond(&self.read_unshipped(partition, after).await)
            }
        }
    }

    /// Returns the version vectors of a linked region. They include every change that the region
    /// accepted under a list older than `epoch`.
    pub async fn vectors(&self, region: RegionId, epoch: Epoch) -> Result<RegionVectors, RequestError> {
        if region == self.identity.region {
            return self.drained_vectors(epoch).await;
        }
        let mut reason = "it is unreachable; start it, or evict it if it is permanently lost".to_owned();
        for connection in self.peers.connections(&region) {
            let rpc = calls::GetDrainedVectors(epoch).encode();
            let response = query::call(connection.as_ref(), rpc, QUERY_TIMEOUT).await;
            match response.unwrap_or_else(|error| Err(error.into())) {
                Ok(vectors) => return Ok(vectors),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(RequestError::unavailable(format!(
            "{region} has not reported its changes: {reason}"
        )))
    }

    async fn drained_vectors(&self, epoch: Epoch) -> Result<RegionVectors, RequestError> {
        self.check_epoch(epoch)?;
        let Some(raft) = &self.raft else {
            self.writer.drain().await.map_err(RequestError::unavailable)?;
            return Ok(self.partitions.vectors().into_iter().collect());
        };
        let nodes = self.other_nodes();
        let confirmations = broadcast(&nodes, |node| {
            self.call_node(*node, calls::CheckEpoch(epoch).encode())
        });
        confirmations.try_all().await?;
        let vectors = raft
            .writes
            .drained_vectors(self.partitions.ids().collect())
            .await?;
        // A node that became reachable in the meantime may lead a partition under an older list.
        if self.other_nodes().iter().any(|node| !nodes.contains(node)) {
            return Err(RequestError::unavailable("a node has just rejoined the region"));
        }
        Ok(vectors.into_iter().collect())
    }

    /// Returns whether any node of another region confirms that it has adopted `epoch`.
    pub(crate) async fn has_adopted(&self, region: RegionId, epoch: Epoch) -> bool {
        let queries = broadcast(self.peers.connections(&region), |connection| async move {
            let rpc = calls::CheckEpoch(epoch).encode();
            matches!(
                query::call(connection.as_ref(), rpc, PROBE_TIMEOUT).await,
                Ok(Ok(()))
            )
        });
        queries
            .responses()
            .await
            .into_iter()
            .any(|has_adopted| has_adopted)
    }

    pub(super) fn check_epoch(&self, epoch: Epoch) -> Result<(), RequestError> {
        if self.peers.list().epoch() >= epoch {
            return Ok(());
        }
        Err(RequestError::unavailable(format!(
            "{} has not received epoch {epoch} of the region list yet",
            self.identity.node
        )))
    }

    /// Returns the reason why the departure of `region` has not finished, according to the nodes of
    /// the region `driver`.
    pub async fn obstacle(&self, driver: RegionId, region: RegionId) -> Option<String> {
        if let Some(obstacle) = self.obstacles.lock().get(&region) {
            return Some(obstacle.clone());
        }
        let connections = match &self.raft {
            Some(raft) if driver == self.identity.region => {
                let nodes = self.other_nodes().into_iter();
                nodes
                    .filter_map(|node| raft.client.connection(node).ok())
                    .collect()
            }
            _ => self.peers.connections(&driver),
        };
        if connections.is_empty() && driver != self.identity.region {
            return Some(format!("{driver} is unreachable from this node"));
        }
        let queries = broadcast(connections, |connection| async move {
            let rpc = calls::GetObstacle(region).encode();
            let response = query::call(connection.as_ref(), rpc, PROGRESS_TIMEOUT).await;
            response.ok()?.ok()?
        });
        queries.responses().await.into_iter().flatten().next()
    }

    /// Returns the next page of the chunks that the reachable nodes of this region store. Every
    /// uploaded chunk is on a majority of its partition's nodes, so a quorum misses none.
    pub(crate) async fn stored_chunks(&self, after: Option<ChunkId>) -> Result<ChunkPage, RequestError> {
        let queries = broadcast(self.other_nodes(), |node| {
            self.call_node(node, calls::ListChunks(after).encode())
        });
        let responses = queries.try_all().await?;
        let mut pages: Vec<ChunkIdPage> = responses.into_iter().map(|(_, page)| page).collect();
        pages.push(self.list_chunks(after).await?);
        Ok(merge_pages(pages))
    }

    async fn list_chunks(&self, after: Option<ChunkId>) -> Result<ChunkIdPage, RequestError> {
        let page = self.chunks.list_with_packs(after).await;
        let page = page.map_err(|error| RequestError::unavailable(error.to_string()))?;
        Ok((page.ids, page.next))
    }

    /// Reduces `chunks` to the chunks that are in use in this region and missing in another voter.
    /// Returns such a voter and the number of chunks that it is missing, if any remain.
    pub(crate) async fn retain_unshipped(
        &self,
        list: &RegionList,
        chunks: &mut Vec<ChunkId>,
    ) -> Result<Option<(RegionId, usize)>, RequestError> {
        if chunks.is_empty() {
            return Ok(None);
        }
        let in_use = self.chunk_replicator.in_use_in_region(chunks).await?;
        let mut unshipped = BTreeSet::new();
        let mut behind = None;
        for region in list.voters().filter(|region| *region != self.identity.region) {
            let missing = self.missing_in(region, in_use.iter().copied().collect()).await;
            if !missing.is_empty() {
                behind = Some((region, missing.len()));
            }
            unshipped.extend(missing);
        }
        *chunks = unshipped.into_iter().collect();
        Ok(behind)
    }

    /// Returns whether the departure leaves a single copy in `region`, which no scrub could repair.
    pub(super) fn keeps_last_copy(&self, region: RegionId) -> bool {
        self.peers.local_state() == Some(MemberState::Leaving)
            && self.peers.voters().len() == 1
            && self.peers.connections(&region).len() == 1
    }

    /// Returns the chunks of which `region` has no copy, or only the first of several copies.
    pub(super) async fn missing_in(&self, region: RegionId, mut chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        let mut copies = BTreeMap::<ChunkId, usize>::new();
        let mut wanted = BTreeSet::new();
        let mut connections = self.peers.connections(&region);
        let links = self.peers.links();
        let responsive = links
            .filter(|link| link.peer().region == region && self.peers.is_responsive(link))
            .count();
        rotate_for_page(&mut connections, responsive, &chunks);
        let is_last_copy = self.keeps_last_copy(region);
        for connection in connections {
            if chunks.is_empty() {
                break;
            }
            let source = ChunkSource::Link(connection);
            let request = calls::FindMissing(chunks.clone()).encode();
            let missing = self.chunk_replicator.call(&source, request);
            // A node that does not respond counts as having none of the chunks.
            let Ok(missing) = missing.await else { continue };
            wanted.extend(missing);
            let present = if is_last_copy {
                Box::pin(self.read_back(&source, &chunks)).await
            } else {
                self.chunk_replicator
                    .probe_chunks(&source, &chunks)
                    .await
                    .unwrap_or_default()
            };
            for (id, is_present) in chunks.iter().zip(present) {
                *copies.entry(*id).or_default() += usize::from(is_present);
            }
            chunks.retain(|id| copies.get(id).is_none_or(|count| *count < 2));
        }
        chunks.retain(|id| copies.get(id) != Some(&1) || wanted.contains(id));
        chunks
    }

    /// Downloads chunks, and returns whether each is intact. The result ends at a failed request.
    async fn read_back(&self, source: &ChunkSource, ids: &[ChunkId]) -> Vec<bool> {
        let mut intact = Vec::new();
        while intact.len() < ids.len() {
            let remaining = &ids[intact.len()..];
            let Ok(chunks) = self
                .chunk_replicator
                .get_chunks(source, remaining, Priority::Background)
                .await
            else {
                break;
            };
            intact.extend(chunks.iter().map(Option::is_some));
        }
        intact
    }

    /// Waits until this region has every change from `lost` that any other region has. An eviction
    /// keeps these changes, so a survey of the objects that it would abandon must include them.
    pub(crate) async fn catch_up_on(&self, lost: RegionId) -> Result<(), RequestError> {
        inject_bug!(EvictBeforeCatchUp, return Ok(()));
        let list = self.peers.list();
        let others: Vec<RegionId> = list.linked().filter(|region| *region != lost).collect();
        if !list.is_linked(&lost) {
            return Ok(());
        }
        let mut reports = Vec::new();
        for region in others {
            reports.push(self.vectors(region, list.epoch()).await?);
        }
        let changes = FinalChanges::of(lost, &reports);
        let deadline = Instant::now() + RELAY_TIMEOUT;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            // Draining also applies the changes that are still waiting for the local disk.
            let local = self.drained_vectors(list.epoch()).await?;
            let missing = changes.count_beyond(&FinalChanges::of(lost, [&local]));
            if missing == 0 {
                return Ok(());
            }
            if !retrier.pause_before(deadline).await {
                return Err(RequestError::unavailable(format!(
                    "this region has yet to receive {missing} changes of {lost} from other regions"
                )));
            }
        }
    }

    /// Checks that every other voter has the changes and the chunks that this region has now.
    pub(crate) async fn check_shipped(&self) -> Result<(), RequestError> {
        let list = self.peers.list();
        let held = self.drained_vectors(list.epoch()).await?;
        let local = list.without_abandoned(&held);
        let voters: Vec<RegionId> = list.voters().collect();
        for region in voters {
            let deadline = Instant::now() + SHIPPING_TIMEOUT;
            let mut retrier = RetryPolicy::BACKGROUND.start();
            while !covers(&self.vectors(region, list.epoch()).await?, &local) {
                if !retrier.pause_before(deadline).await {
                    return Err(RequestError::unavailable(format!(
                        "{region} has yet to apply changes that this region has"
                    )));
                }
            }
        }
        let mut after = None;
        loop {
            let mut page = self.stored_chunks(after).await?;
            let deadline = Instant::now() + SHIPPING_TIMEOUT;
            let mut retrier = RetryPolicy::BACKGROUND.start();
            while let Some((region, count)) = self.retain_unshipped(list, &mut page.ids).await? {
                if !retrier.pause_before(deadline).await {
                    return Err(RequestError::unavailable(format!(
                        "{region} has yet to fetch at least {count} object chunks"
                    )));
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the first range of unshipped changes in `partition` that follows `after`, from the
    /// node that has the most of it. Also returns the nodes of this region that did not respond.
    ///
    /// # Errors
    /// Fails unless this node has learned that its region was removed.
    pub async fn unshipped(
        &self,
        partition: PartitionId,
        after: Option<Dot>,
    ) -> Result<(Option<UnshippedRange>, Vec<NodeId>), RequestError> {
        let mut ranges: Vec<_> = self.read_unshipped(partition, after).await?.into_iter().collect();
        let mut nodes = self
            .raft
            .as_ref()
            .map_or_else(Vec::new, |raft| raft.router.region_nodes());
        nodes.retain(|node| *node != self.identity.node);
        let queries = broadcast(nodes, |node| {
            self.call_node(node, ReadUnshipped(partition, after).encode())
        });
        let mut unreachable = Vec::new();
        for (node, response) in queries.all().await {
            match response {
                Ok(range) => ranges.extend(range),
                Err(_) => unreachable.push(node),
            }
        }
        // Among truncated logs, the shortest gap leads to the earliest commit that still exists.
        let best = ranges.into_iter().min_by_key(|range| {
            let is_gap = range.commits.is_empty();
            let rank = if is_gap {
                range.last.seq
            } else {
                u64::MAX - range.last.seq
            };
            (range.first, is_gap, rank)
        });
        Ok((best, unreachable))
    }

    /// Reads a chunk from any node of this region, which must have been removed.
    pub async fn read_chunk(&self, id: ChunkId) -> Result<Bytes, RequestError> {
        self.final_changes()?;
        if let Some(bytes) = self.chunk_replicator.read_local_chunk(id).await {
            return Ok(bytes);
        }
        for source in self
            .other_nodes()
            .into_iter()
            .map(ChunkSource::Node)
            .chain([ChunkSource::Packs])
        {
            let found = self
                .chunk_replicator
                .get_chunks(&source, &[id], Priority::Foreground)
                .await;
            if let Some(chunk) = found.into_iter().flatten().flatten().next() {
                return Ok(chunk.bytes().clone());
            }
        }
        Err(RequestError::NotFound(format!(
            "no reachable node of this region has chunk {id}"
        )))
    }

    /// Returns this region's final changes.
    ///
    /// # Errors
    /// Fails unless this node has learned that its region was removed.
    fn final_changes(&self) -> Result<FinalChanges, RequestError> {
        let region = self.identity.region;
        let entry = self.peers.list().entry(&region);
        let removed = entry.filter(|entry| entry.state == MemberState::Removed);
        removed
            .and_then(|entry| entry.final_changes.clone())
            .ok_or_else(|| {
                RequestError::Conflict(format!(
                    "{} has not learned that region {region} was removed: wait until the eviction has \
                 finished and the node has reached another region (see `atoll region list`)",
                    self.identity.node
                ))
            })
    }

    async fn read_unshipped(
        &self,
        partition: PartitionId,
        after: Option<Dot>,
    ) -> Result<Option<UnshippedRange>, RequestError> {
        let changes = self.final_changes()?;
        let region = self.identity.region;
        if partition.0 >= self.identity.partitions.get() {
            return Err(RequestError::Invalid(format!(
                "partition {partition} does not exist"
            )));
        }
        let vector = self.partitions.read(partition, |view| view.vector.clone());
        let Some(first) = changes.first_beyond(region, partition, &vector, after) else {
            return Ok(None);
        };
        let last = Dot {
            seq: vector.get(&first.replica),
            ..first
        };
        let read = move |store: &dyn Store| read_range(store, partition, first, last);
        let range = self.database.run(read).await;
        let range = range.map_err(|_| RequestError::unavailable("the node is shutting down"))?;
        Ok(Some(range?))
    }

    fn other_nodes(&self) -> Vec<NodeId> {
        let raft = self.raft.as_ref();
        raft.map_or_else(Vec::new, |raft| raft.router.reachable_peers())
    }

    async fn call_node<T>(&self, node: NodeId, rpc: EncodedRpc<RpcResult<T>>) -> RpcResult<T> {
        self.call_within(node, rpc, QUERY_TIMEOUT).await
    }

    pub(super) async fn call_within<T>(
        &self,
        node: NodeId,
        rpc: EncodedRpc<RpcResult<T>>,
        limit: Duration,
    ) -> RpcResult<T> {
        let raft = self
            .raft
            .as_ref()
            .ok_or_else(|| RequestError::internal("the region has no other nodes"))?;
        let connection = raft
            .client
            .connection(node)
            .map_err(|error| RequestError::unavailable(error.reason))?;
        query::call(connection.as_ref(), rpc, limit).await?
    }
}

/// Reads one batch of consecutive commits that starts at `first` and ends at `last` or earlier. If
/// `first` is no longer in the log, returns the range of the truncated changes instead.
fn read_range(
    store: &dyn Store,
    partition: PartitionId,
    first: Dot,
    last: Dot,
) -> Result<UnshippedRange, ReadError> {
    let mut encoded = Vec::new();
    let mut bytes = 0;
    let mut last = last;
    let mut next = first.seq;
    commits_from(store, partition, first, |entry| {
        if entry.header.first_seq != next {
            if encoded.is_empty() {
                last.seq = entry.header.first_seq - 1;
            }
            return ControlFlow::Break(());
        }
        last = entry.header.last();
        next = last.seq + 1;
        bytes += entry.commit.len();
        encoded.push(entry.commit);
        if bytes < EXPORT_PAGE_BYTES {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let commits = encoded
        .into_iter()
        .map(EncodedCommit::try_from)
        .collect::<Result<_, _>>()?;
    Ok(UnshippedRange { first, last, commits })
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::{Incarnation, ReplicaId, Seq};

    use super::*;

    fn region(name: &str) -> RegionId {
        name.parse().unwrap()
    }

    fn changes_from(origin: &str, seq: Seq) -> RegionVectors {
        let replica = ReplicaId {
            region: region(origin),
            incarnation: Incarnation::FIRST,
        };
        RegionVectors::from([(PartitionId(1), [Dot { replica, seq }].into_iter().collect())])
    }

    #[test]
    fn leaving_region_waits_while_it_has_the_last_copy_of_a_change() {
        let list = RegionList::provisional(["ap", "eu", "us"].map(|name| (region(name), Vec::new())));
        for (origin, in_ap, in_us, may_leave) in [
            ("ap", 3, 3, false),
            ("ap", 5, 3, true),
            ("ap", 3, 5, true),
            // The votes of a sealed region are not needed.
            ("eu", 3, 3, true),
        ] {
            let held = changes_from(origin, 5);
            let reports = [
                (region("ap"), changes_from(origin, in_ap)),
                (region("eu"), held.clone()),
                (region("us"), changes_from(origin, in_us)),
            ];
            let result = check_no_last_copy(&list, region("eu"), &held, &reports);
            assert_eq!(
                result.is_ok(),
                may_leave,
                "{origin}: {in_ap} in ap, {in_us} in us"
            );
        }
    }

    #[test]
    fn leaving_region_waits_only_for_the_final_changes_of_a_removed_region() {
        let initial = RegionList::provisional(["ap", "eu", "us"].map(|name| (region(name), Vec::new())));
        let evicting = initial.recorded().evict(region("ap"), region("us")).unwrap();
        let changes = FinalChanges::of(region("ap"), [&changes_from("ap", 3)]);
        let list = evicting.remove(region("ap"), &changes).unwrap();
        let held = changes_from("ap", 5);
        for (in_us, may_leave) in [(3, true), (2, false)] {
            let reports = [(region("us"), changes_from("ap", in_us))];
            let result = check_no_last_copy(&list, region("eu"), &held, &reports);
            assert_eq!(result.is_ok(), may_leave, "{in_us} in us");
        }
    }
}
