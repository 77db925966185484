//! Determines the region's demand for chunks from the reference indexes of its nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::format::packs::{ReferenceSurvey, ReleaseSurvey};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, ChunkOwner, ChunkRelease, Demand};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::Clock as _;
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::DemandReader;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::erasure_coding::region::{PackRegion, TIMEOUT, unavailable};

const RETRY: RetryPolicy = RetryPolicy::every(Duration::from_millis(500));

/// The writes that a survey must observe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SurveyConsistency {
    /// The writes that each node has applied. Sufficient for planning.
    Eventual,
    /// Every write that has committed or may still commit. Required before data is deleted.
    Linearizable,
}

/// The combined responses for one chunk.
#[derive(Clone, Copy, Default)]
pub(crate) struct Finding {
    pub(crate) demand: Demand,
    pub(crate) release: Option<ChunkRelease>,
    /// Whether the chunk is kept only because a lost manifest may list it.
    pub(crate) may_be_listed: bool,
}

impl Finding {
    fn keep_if_possibly_listed(
        &mut self,
        owner: ChunkOwner,
        lost: &BTreeSet<ChunkOwner>,
        quarantined: &BTreeSet<ChunkOwner>,
    ) {
        let is_deleted = self.release.is_some_and(|release| release.is_deleted);
        let kept_owners = if is_deleted { quarantined } else { lost };
        self.may_be_listed = !self.demand.is_referenced() && kept_owners.contains(&owner);
        self.demand.needs_pack |= self.may_be_listed;
    }
}

/// Returns one finding per chunk. A chunk that a lost manifest may list needs its pack.
///
/// # Errors
/// Fails unless all reachable nodes respond, and together have the rows of all partitions.
pub(crate) async fn run(
    region: &PackRegion,
    ids: &[ChunkId],
    consistency: SurveyConsistency,
) -> Result<Vec<Finding>, RequestError> {
    let is_linearizable = consistency == SurveyConsistency::Linearizable;
    // In key order, consecutive lookups share the blocks of the reference index.
    let mut order: Vec<(ChunkId, usize)> = ids.iter().copied().zip(0..).collect();
    order.sort_unstable();
    let mut findings = vec![Finding::default(); ids.len()];
    for page in order.chunks(limits::CHUNK_PAGE_MAX) {
        let sorted: Vec<ChunkId> = page.iter().map(|(id, _)| *id).collect();
        let found = run_page(region, &sorted, is_linearizable).await?;
        for ((_, index), finding) in page.iter().zip(found) {
            findings[*index] = finding;
        }
    }
    Ok(findings)
}

/// Repeats a survey until each partition has been settled on some node. A partition is unsettled
/// while a manifest is in transit, which is common during uploads to other regions.
async fn run_page(
    region: &PackRegion,
    ids: &[ChunkId],
    is_linearizable: bool,
) -> Result<Vec<Finding>, RequestError> {
    let started = Instant::now();
    let mut findings = vec![Finding::default(); ids.len()];
    let mut unsettled = PartitionSet::all(region.identity.partitions);
    let mut incomplete = unsettled;
    let mut lost_owners = BTreeSet::new();
    let mut quarantined_owners = BTreeSet::new();
    let mut retrier = RETRY.start();
    loop {
        let calls = broadcast(region.reachable(), |node| {
            query(region, node, ids.to_vec(), is_linearizable)
        });
        for (_, response) in calls.try_all().await? {
            if response.survey.demands.len() != ids.len() || response.releases.len() != ids.len() {
                return Err(RequestError::internal(
                    "a node reported on the wrong number of chunks",
                ));
            }
            unsettled = unsettled.difference(&response.settled);
            incomplete = incomplete.difference(&response.survey.complete);
            lost_owners.extend(response.lost_owners);
            quarantined_owners.extend(response.quarantined_owners);
            for ((finding, demand), release) in findings
                .iter_mut()
                .zip(response.survey.demands)
                .zip(response.releases)
            {
                finding.demand.merge(demand);
                finding.release = finding
                    .release
                    .into_iter()
                    .chain(release)
                    .reduce(ChunkRelease::merge);
            }
        }
        let Some(partition) = unsettled.iter().next() else {
            break;
        };
        if started.elapsed() >= TIMEOUT {
            return Err(RequestError::unavailable(format!(
                "no reachable node has all rows and chunk lists of partition {partition}: if this \
                 persists, start the region's nodes and finalize any pending upgrade"
            )));
        }
        // The next responses count the same rows again.
        for finding in &mut findings {
            finding.demand.rows = 0;
        }
        retrier.pause().await;
    }
    if !incomplete.is_empty() {
        quarantined_owners.retain(|owner| !region.chunks.sweeps.is_erased(*owner));
        for (id, finding) in ids.iter().zip(&mut findings) {
            finding.keep_if_possibly_listed(id.owner(), &lost_owners, &quarantined_owners);
        }
    }
    Ok(findings)
}

async fn query(
    region: &PackRegion,
    node: NodeId,
    chunks: Vec<ChunkId>,
    is_linearizable: bool,
) -> Result<ReleaseSurvey, RequestError> {
    if region.is_upgraded(node) {
        return region
            .call(node, calls::SurveyReleases(chunks, is_linearizable))
            .await;
    }
    let releases = vec![None; chunks.len()];
    let survey = region
        .call(node, calls::SurveyReferences(chunks, is_linearizable))
        .await?;
    Ok(ReleaseSurvey {
        settled: survey.complete,
        survey,
        lost_owners: BTreeSet::new(),
        quarantined_owners: BTreeSet::new(),
        releases,
    })
}

/// Returns the local demand for each chunk, and the positions of the chunks that may have a release
/// record. Any other chunk costs a single seek in the reference index.
async fn read_demands(
    region: &PackRegion,
    ids: Vec<ChunkId>,
) -> Result<(Vec<Demand>, Vec<usize>), RequestError> {
    let led = region.led_partitions();
    let now = region.clock.now();
    let reading = region.database.run_background(move |store| {
        let reader = DemandReader { store, now };
        let mut demands = Vec::new();
        let mut releasable = Vec::new();
        for (index, id) in ids.iter().enumerate() {
            if let Some(demand) = reader.direct_demand(id, &led)? {
                demands.push(demand);
            } else {
                demands.push(reader.demand(id, &led)?);
                releasable.push(index);
            }
        }
        Ok::<_, RequestError>((demands, releasable))
    });
    reading.await?
}

/// Returns this node's part of a survey.
pub(crate) async fn respond(
    region: &PackRegion,
    ids: Vec<ChunkId>,
    is_linearizable: bool,
) -> Result<ReleaseSurvey, RequestError> {
    let generations = || {
        region
            .identity
            .partitions
            .ids()
            .map(|id| (id, region.groups.replica_generation(id)))
    };
    let held: BTreeSet<_> = generations()
        .filter(|(_, generation)| generation.is_some())
        .collect();
    // A write holds its pins until its row is committed, so pins are checked before rows.
    let stored = region.chunks.stored();
    let mut pinned: Vec<bool> = ids.iter().map(|id| stored.is_pinned(id)).collect();
    if is_linearizable {
        let in_doubt = region.chunks.sweeps.in_doubt(|_, _| false);
        for (is_pinned, id) in pinned.iter_mut().zip(&ids) {
            *is_pinned |= in_doubt.contains(id);
        }
        region.catch_up().await?;
        try_join_all(held.iter().map(|(id, _)| region.catch_up_with(*id))).await?;
    }
    let missing = region.chunks.missing_manifests().await.map_err(unavailable)?;
    let (mut demands, releasable) = read_demands(region, ids.clone()).await?;
    let has_replicas = stored.has(&ids).await.map_err(unavailable)?;
    for ((demand, is_pinned), has_replica) in demands.iter_mut().zip(pinned).zip(has_replicas) {
        demand.needs_pack = (is_pinned || demand.is_referenced()) && !has_replica;
    }
    let now = region.clock.latest_time();
    let wanted: Vec<ChunkId> = releasable.iter().map(|index| ids[*index]).collect();
    let found = region.chunks.releases(wanted, now).await.map_err(unavailable)?;
    let mut releases: Vec<Option<ChunkRelease>> = vec![None; ids.len()];
    for (index, release) in releasable.into_iter().zip(found) {
        releases[index] = release;
    }
    let backup_delay = region.consumers.backup_delay(now);
    for release in releases
        .iter_mut()
        .flatten()
        .filter(|release| release.age() < backup_delay)
    {
        release.age_ms = 0;
    }
    let unchanged: PartitionSet = generations()
        .filter(|entry| held.contains(entry))
        .map(|(id, _)| id)
        .collect();
    let complete = unchanged.difference(&missing.partitions);
    Ok(ReleaseSurvey {
        survey: ReferenceSurvey { complete, demands },
        settled: unchanged.difference(&missing.in_transit),
        lost_owners: missing.lost_owners,
        quarantined_owners: missing.quarantined_owners,
        releases,
    })
}
