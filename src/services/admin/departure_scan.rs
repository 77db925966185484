//! Checks that the other voters have the chunks of a leaving region (decision 0066).
//!
//! In a large region, each node checks the chunks that it stores or that its rows reference. A
//! reference stays in place while its chunk moves between replicas, packs and catalog slots, so the
//! check is complete once a majority of each partition's replicas has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_cluster::define_rpcs;
use atoll_cluster::rpc::{Rpc as _, RpcResult, broadcast};
use atoll_core::format::DepartureRequest;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{Epoch, FeatureLevel, RegionList};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::ChunkId;
use atoll_core::model::partitions::PartitionSet;
use atoll_objects::chunks::ChunkSource;
use atoll_runtime::supervision::Activity;
use atoll_storage::{CatalogSlots, needed_after};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::admin::departure_survey::{DepartureSurvey, merge_pages};

/// Timeout for checking one page, which can take two requests to each node of the other regions.
const PAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The result of checking one page of a node's chunks.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckedPage {
    /// The partitions of which the node had a current replica while it listed the page.
    partitions: PartitionSet,
    checked: u64,
    /// The chunks that another voter may be missing.
    pending: Vec<ChunkId>,
    next: Option<ChunkId>,
}

define_rpcs! {
    DepartureRequest:
    CheckChunks(epoch: Epoch, after: Option<ChunkId>) -> RpcResult<CheckedPage> =
        DepartureRequest::CheckChunks(epoch, after);
}

/// Checks the page of this node's chunks that follows `after`.
pub(super) async fn check_page(
    survey: &DepartureSurvey,
    epoch: Epoch,
    after: Option<ChunkId>,
) -> RpcResult<CheckedPage> {
    survey.check_epoch(epoch)?;
    // A write's chunks are in doubt until its row exists, so they are listed before the references.
    let mut in_doubt = survey.chunks.sweeps.in_doubt(|_, _| false);
    in_doubt.retain(|id| Some(*id) > after);
    let stored = survey.chunks.stored().list(after).await;
    let stored = stored.map_err(|error| RequestError::unavailable(error.to_string()))?;
    let before = generations(survey);
    let replicas = survey.inventory.local_partitions().await;
    let referenced = survey
        .inventory
        .read(move |store| needed_after(store, after))
        .await?;
    if replicas.current != replicas.held || generations(survey) != before {
        let node = survey.identity.node;
        return Err(RequestError::unavailable(format!(
            "the replicas on {node} are not up to date"
        )));
    }
    let page = merge_pages(vec![
        (Vec::from_iter(in_doubt), None),
        (stored.ids, stored.next),
        referenced,
    ]);
    let mut missing = BTreeSet::new();
    let mut voters: Vec<_> = survey.peers.list().voters().collect();
    voters.retain(|region| *region != survey.identity.region);
    for region in voters {
        missing.extend(survey.missing_in(region, page.ids.clone()).await);
    }
    Ok(CheckedPage {
        partitions: replicas.current,
        checked: page.ids.len() as u64,
        pending: Box::pin(shippable(survey, Vec::from_iter(missing))).await?,
        next: page.next,
    })
}

/// Rotates the first `responsive` nodes, so that each page of chunks starts at a different node. Any
/// node confirms a packed chunk, so the first two nodes would otherwise receive all queries.
pub(super) fn rotate_for_page<T>(nodes: &mut [T], responsive: usize, page: &[ChunkId]) {
    let count = responsive.min(nodes.len());
    // Consecutive pages have the same leading bytes.
    let [.., seed] = page.first().map(ChunkId::hash).unwrap_or_default();
    nodes[..count].rotate_left(usize::from(seed) % count.max(1));
}

fn generations(survey: &DepartureSurvey) -> Vec<Option<u64>> {
    let partitions = survey.identity.partitions.ids();
    partitions
        .map(|id| survey.inventory.groups.replica_generation(id))
        .collect()
}

/// Returns the chunks among `ids` that this region both uses and stores.
async fn shippable(survey: &DepartureSurvey, ids: Vec<ChunkId>) -> RpcResult<Vec<ChunkId>> {
    if ids.is_empty() {
        return Ok(ids);
    }
    let replicator = &survey.chunk_replicator;
    let region = &survey.inventory.pack_region;
    let ids = Vec::from_iter(replicator.in_use_in_region(&ids).await?);
    // Reading the catalog before and after the replicas finds a chunk that moves in either direction.
    let mut stored = packed(survey, ids.clone()).await?;
    let sources: Vec<ChunkSource> = region.reachable().into_iter().map(ChunkSource::Node).collect();
    let probes = broadcast(&sources, |source| replicator.probe_chunks(source, &ids));
    for present in probes.responses().await {
        for (id, is_present) in ids.iter().zip(present?) {
            stored.extend(is_present.then_some(*id));
        }
    }
    stored.extend(packed(survey, ids).await?);
    Ok(Vec::from_iter(stored))
}

/// Returns the chunks among `ids` that the current catalog lists.
async fn packed(survey: &DepartureSurvey, ids: Vec<ChunkId>) -> RpcResult<BTreeSet<ChunkId>> {
    survey.inventory.pack_region.catch_up().await?;
    check_catalog(survey)?;
    let read = survey.chunks.catalog.read(move |catalog| {
        let mut packed = BTreeSet::new();
        for id in ids {
            packed.extend(catalog.locate(&id)?.map(|_| id));
        }
        Ok(packed)
    });
    let listed = read
        .await
        .map_err(|error| RequestError::unavailable(error.to_string()))?;
    check_catalog(survey).map(|()| listed)
}

/// Fails while the catalog may omit chunks that the region stores.
fn check_catalog(survey: &DepartureSurvey) -> RpcResult<()> {
    if CatalogSlots(survey.database.store.as_ref()).is_rebuilding()? {
        return Err(RequestError::unavailable("the pack catalog is being rebuilt"));
    }
    Ok(())
}

/// The chunks that one cursor visits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Share {
    /// All chunks, which this node checks alone.
    Region,
    Node(NodeId),
}

impl Share {
    fn all(survey: &DepartureSurvey) -> Vec<Self> {
        let region = &survey.inventory.pack_region;
        let members = survey
            .raft
            .as_ref()
            .map_or(1, |raft| raft.router.region_nodes().len());
        // Every replica checks a chunk, which would multiply the downloads of a last copy.
        let is_divided = survey.peers.levels.active() >= FeatureLevel::V3
            && members > region.config.replication_factor().get()
            && !survey
                .peers
                .list()
                .voters()
                .any(|voter| survey.keeps_last_copy(voter));
        if is_divided {
            region.reachable().into_iter().map(Self::Node).collect()
        } else {
            vec![Self::Region]
        }
    }

    async fn page(
        self,
        survey: &DepartureSurvey,
        epoch: Epoch,
        after: Option<ChunkId>,
    ) -> RpcResult<CheckedPage> {
        match self {
            Self::Node(node) if node == survey.identity.node => {
                Box::pin(check_page(survey, epoch, after)).await
            }
            Self::Node(node) => {
                let rpc = CheckChunks(epoch, after).encode();
                survey.call_within(node, rpc, PAGE_TIMEOUT).await
            }
            Self::Region => {
                check_catalog(survey)?;
                let page = survey.stored_chunks(after).await?;
                check_catalog(survey)?;
                Ok(CheckedPage {
                    partitions: PartitionSet::default(),
                    checked: page.ids.len() as u64,
                    pending: page.ids,
                    next: page.next,
                })
            }
        }
    }
}

/// The progress of one share.
#[derive(Default)]
struct Cursor {
    /// The last page, with `partitions` and `checked` accumulated over all pages. Chunks that arrive
    /// later are not added to it, so writes in other regions cannot prolong the wait.
    page: Option<CheckedPage>,
}

impl Cursor {
    /// Returns the covered partitions if the share is finished.
    fn covered(&self) -> Option<PartitionSet> {
        let page = self.page.as_ref()?;
        (page.next.is_none() && page.pending.is_empty()).then_some(page.partitions)
    }

    fn add(&mut self, mut page: CheckedPage) {
        if let Some(previous) = &self.page {
            page.partitions = page.partitions.intersection(&previous.partitions);
            page.checked += previous.checked;
        }
        self.page = Some(page);
    }

    /// Moves to the next page, unless another region is missing chunks of the current page.
    async fn advance(
        &mut self,
        share: Share,
        survey: &DepartureSurvey,
        list: &RegionList,
        checked: u64,
    ) -> RpcResult<()> {
        let mut after = None;
        if let Some(page) = &mut self.page {
            if let Some((region, missing)) = survey.retain_unshipped(list, &mut page.pending).await? {
                return Err(RequestError::unavailable(format!(
                    "{region} has yet to fetch at least {missing} object chunks ({checked} checked)"
                )));
            }
            after = page.next;
        }
        if self.covered().is_none() {
            self.add(share.page(survey, list.epoch(), after).await?);
        }
        Ok(())
    }
}

/// Position of the check that other regions have this region's chunks.
#[derive(Default)]
pub(super) struct ChunkScan {
    /// Epoch in which the scan started.
    epoch: Option<Epoch>,
    cursors: BTreeMap<Share, Cursor>,
}

impl ChunkScan {
    /// Continues the check. Succeeds once every other voter has the chunks that this region uses.
    pub(super) async fn run(
        &mut self,
        survey: &DepartureSurvey,
        list: &RegionList,
        activity: &Activity,
    ) -> RpcResult<()> {
        if self.epoch.replace(list.epoch()) != Some(list.epoch()) {
            self.cursors.clear();
        }
        loop {
            let shares = Share::all(survey);
            for share in &shares {
                self.cursors.entry(*share).or_default();
            }
            if shares.iter().all(|share| self.cursors[share].covered().is_some()) {
                return if shares == [Share::Region] {
                    Ok(())
                } else {
                    self.check_coverage(survey)
                };
            }
            let checked = self.checked();
            activity.set_progress(checked, None);
            let mut steps = Vec::new();
            for (share, cursor) in &mut self.cursors {
                if shares.contains(share) {
                    steps.push(Box::pin(cursor.advance(*share, survey, list, checked)));
                }
            }
            for result in join_all(steps).await {
                result?;
            }
            let progress = format!(
                "checking that other regions have all object chunks ({} checked)",
                self.checked()
            );
            survey.obstacles.lock().insert(survey.identity.region, progress);
        }
    }

    fn checked(&self) -> u64 {
        let pages = self.cursors.values().filter_map(|cursor| cursor.page.as_ref());
        pages.map(|page| page.checked).sum()
    }

    /// Returns whether a majority of a partition's `replicas` has finished. A minority may be
    /// missing a manifest, and thus the references to its chunks.
    fn covers(&self, partition: PartitionId, replicas: usize) -> bool {
        let finished = self.cursors.values().filter_map(Cursor::covered);
        finished.filter(|covered| covered.contains(partition)).count() > replicas / 2
    }

    /// Starts over unless the finished shares cover all partitions.
    fn check_coverage(&mut self, survey: &DepartureSurvey) -> RpcResult<()> {
        for partition in survey.identity.partitions.ids() {
            if !self.covers(partition, survey.chunk_replicator.chunk_holders(partition).len()) {
                self.cursors.clear();
                return Err(RequestError::unavailable(format!(
                    "too few replicas of partition {partition} have checked their object chunks: if this \
                     persists, start the region's nodes"
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_start_at_every_responsive_node() {
        for (responsive, expected) in [(0, 1), (3, 3), (9, 5)] {
            let mut first = BTreeSet::new();
            for number in 0..100_u8 {
                let mut nodes = [0, 1, 2, 3, 4];
                rotate_for_page(&mut nodes, responsive, &[ChunkId::in_default_scope(&[number])]);
                first.insert(nodes[0]);
            }
            assert!(first.into_iter().eq(0..expected));
        }
    }

    #[test]
    fn replica_counts_only_if_it_was_present_for_every_page() {
        let partition = PartitionId(1);
        let chunk = ChunkId::in_default_scope(b"chunk");
        let mut scan = ChunkScan::default();
        for (node, is_held, is_pending, is_covered) in [
            ("first", [true, true], false, false),
            ("gained", [false, true], false, false),
            ("dropped", [true, false], false, false),
            ("waiting", [true, true], true, false),
            ("second", [true, true], false, true),
        ] {
            let cursor = scan
                .cursors
                .entry(Share::Node(node.parse().unwrap()))
                .or_default();
            for (is_held, next) in is_held.into_iter().zip([Some(chunk), None]) {
                assert_eq!(cursor.covered(), None);
                cursor.add(CheckedPage {
                    partitions: is_held.then_some(partition).into_iter().collect(),
                    checked: 1,
                    pending: Vec::from_iter(is_pending.then_some(chunk)),
                    next,
                });
            }
            assert_eq!(scan.covers(partition, 3), is_covered, "{node}");
        }
    }
}
