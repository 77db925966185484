//! Decommissions and evicts regions (decision 0066).
//!
//! An operator's command only changes the region's state in the region list. A worker on the leader
//! of the system partition derives the remaining steps from that state, so it resumes after any
//! crash. The leaving region drives a decommission until nothing is left to lose, and then evicts
//! itself. The successor drives an eviction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_coordinator::cluster::RegionListManager;
use atoll_coordinator::namespaces::Handovers;
use atoll_coordinator::request::Executor;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{
    Epoch, FinalChanges, MemberState, NodeAddress, RegionList, RegionListError, RegionVectors,
};
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor};
use atoll_runtime::wait::{Subscription, wait_until_before};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::admin::departure_scan::ChunkScan;
use crate::admin::departure_survey::{DepartureSurvey, check_applied, check_no_last_copy};
use crate::admin::durability::DurabilitySurveyor;
use crate::jobs::{LeaderWorker, OnLeader};

/// Interval between checks for unfinished departures. A change of the region list wakes the worker
/// earlier.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a step that is waiting for other regions is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for one attempt to commit a step to the region list.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent handovers. Each waits for a round trip to every region.
const HANDOVERS_MAX: usize = 8;

/// The state of a region as it affects its departure.
#[derive(Debug)]
pub struct DepartureView {
    pub state: MemberState,
    pub successor: RegionId,
    /// Namespaces whose home region, or unfinished handover, depends on the region.
    pub homes: Vec<Namespace>,
    /// Time since this node last received a message from the region. `None` if it has received
    /// none since it started, or has no link to the region.
    pub last_contact_ms: Option<u64>,
    /// Number of changes that the region has reported and this node has not applied.
    pub behind_changes: u64,
    /// Explains the step that the departure is waiting for.
    pub waiting_for: Option<String>,
}

/// Starts departures and reports their progress.
pub struct Departures {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub membership: Arc<RegionListManager>,
    pub handovers: Arc<Handovers>,
    pub executor: Arc<Executor>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub surveyor: Arc<DurabilitySurveyor>,
}

/// For each departure that this node drives, the reason why its current step has not finished.
pub(crate) type Obstacles = Mutex<BTreeMap<RegionId, String>>;

impl Departures {
    /// Starts to decommission `region`, unless that has already happened.
    pub async fn decommission(
        &self,
        region: RegionId,
        successor: Option<RegionId>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let is_leaving = |list: &RegionList| list.state(&region) == Some(MemberState::Leaving);
        if self.has_started(is_leaving, deadline).await? {
            return Ok(());
        }
        let transition =
            |list: &RegionList| list.decommission(region, self.successor(list, region, successor));
        let next = transition(self.peers.list())?;
        self.check_spokes(region)?;
        for placement in next
            .placements()
            .iter()
            .filter(|placement| placement.is_linked(&region))
        {
            placement.check_transit(self.peers.hub_layout())?;
        }
        if !self.membership.is_reachable(&region) {
            return Err(RequestError::unavailable(format!(
                "region {region} is unreachable, so it cannot ship its data and nothing was changed: \
                 start it, or use `atoll region evict {region}` if it is permanently lost"
            )));
        }
        self.membership.change(deadline, transition).await.map(drop)
    }

    /// Returns whether a procedure is already in progress. This node may have missed its
    /// cancellation, so a majority of regions must confirm a positive result.
    async fn has_started(
        &self,
        is_in_progress: impl Fn(&RegionList) -> bool + Send + Sync,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        if !is_in_progress(self.peers.list()) {
            return Ok(false);
        }
        let latest = Box::pin(self.membership.latest_list(deadline)).await?;
        Ok(is_in_progress(&latest))
    }

    /// Rejects the removal of a region's last hub.
    fn check_spokes(&self, hub: RegionId) -> Result<(), RequestError> {
        let members: Vec<RegionId> = self.peers.list().linked().collect();
        match self.peers.hub_layout().dependent_on(hub, &members) {
            None => Ok(()),
            Some(spoke) => Err(RequestError::Conflict(format!(
                "region {hub} is the only hub of {spoke}, which would become unreachable: change the \
                 `hubs` of {spoke} in regions.toml and run `atoll config reload` first"
            ))),
        }
    }

    /// Returns a leaving region to service. Homes that it has handed over stay where they are.
    pub async fn cancel(
        &self,
        region: RegionId,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let transition = |list: &RegionList| list.cancel_decommission(region);
        if is_forced {
            self.membership.force_change(deadline, transition).await.map(drop)
        } else {
            self.membership.change(deadline, transition).await.map(drop)
        }
    }

    /// Checks that `region` can be evicted from this region, and changes nothing.
    pub async fn check_eviction(
        &self,
        region: RegionId,
        successor: Option<RegionId>,
        is_forced: bool,
    ) -> Result<(), RequestError> {
        let list = self.peers.list();
        let local = self.identity.region;
        if list.state(&region) == Some(MemberState::Evicting) {
            return Ok(());
        }
        list.evict(region, self.successor(list, region, successor))?;
        if region == local {
            return Err(RequestError::Conflict(format!(
                "this node belongs to region {region}, which cannot evict itself: send the request \
                 to a region that remains, or use `atoll region decommission {region}`"
            )));
        }
        if is_forced {
            return Ok(());
        }
        list.require_other_copies(region)?;
        self.check_spokes(region)?;
        // A region that has just failed counts as reachable until it has missed several heartbeats.
        let detected_at = Instant::now() + Duration::from_millis(self.peers.timeout_ms()) + RETRY_DELAY;
        let changes = || self.peers.subscribe_to_liveness_of(region);
        let has_failed = || !self.membership.is_reachable(&region);
        if list.is_voter(&region) && !wait_until_before(detected_at, changes, has_failed).await {
            return Err(RequestError::Conflict(format!(
                "region {region} is reachable, and evicting it could lose its latest writes: \
                 use `atoll region decommission {region}`, or --force to evict it anyway"
            )));
        }
        let is_available = |voter: &RegionId| self.membership.is_reachable(voter);
        let available = list.voters().filter(is_available).count();
        let voters = list.voters().count();
        if available < list.majority() {
            return Err(RequestError::Conflict(format!(
                "only {available} of {voters} regions are reachable, which is not a majority: make \
                 sure that the other regions are shut down, then evict {region} with --force"
            )));
        }
        Ok(())
    }

    /// Fences `region` and starts its eviction, unless that has already happened.
    pub async fn evict(
        &self,
        region: RegionId,
        successor: Option<RegionId>,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.check_eviction(region, successor, is_forced).await?;
        if self.peers.list().state(&region) == Some(MemberState::Evicting) {
            return Ok(());
        }
        let transition = |list: &RegionList| {
            if !is_forced {
                list.require_other_copies(region)?;
            }
            list.evict(region, self.successor(list, region, successor))
        };
        if is_forced {
            self.membership.force_change(deadline, transition).await.map(drop)
        } else {
            self.membership.change(deadline, transition).await.map(drop)
        }
    }

    /// Evicts `region` unless that would abandon objects (decision 0136). `commit_timeout` applies to
    /// each change of the region list, but not to the survey.
    pub async fn evict_after_survey(
        &self,
        region: RegionId,
        successor: Option<RegionId>,
        commit_timeout: Duration,
    ) -> Result<(), RequestError> {
        let deadline = Instant::now() + commit_timeout;
        inject_bug!(
            EvictWithoutSuspension,
            return self.evict(region, successor, false, deadline).await
        );
        self.check_eviction(region, successor, false).await?;
        // A learner has accepted no writes.
        if !self.peers.list().is_voter(&region) {
            return self.evict(region, successor, false, deadline).await;
        }
        let suspend = |list: &RegionList| list.suspend(region);
        let suspended = self.membership.change(deadline, suspend).await;
        let list = self.peers.list();
        if !list.is_suspended(&region) {
            suspended?;
            return Err(RequestError::unavailable(format!(
                "the state of {region} changed during the request: see `atoll region list`, and try again"
            )));
        }
        tracing::warn!("{}", suspension_notice(region));
        Box::pin(self.surveyor.guard_abandonment(Some(region), "--abandon-objects")).await?;
        list.require_other_copies(region)?;
        let next = list.evict(region, self.successor(list, region, successor))?;
        self.commit(list, next, commit_timeout).await
    }

    /// Ends the suspension of a region that responds again. An eviction that is still surveying fails.
    async fn resume(&self, list: &RegionList, region: RegionId) -> Result<(), RequestError> {
        inject_bug!(KeepRegionSuspended, return Ok(()));
        if !self.departure_survey.has_adopted(region, list.epoch()).await {
            return Ok(());
        }
        self.commit(list, list.resume(region)?, COMMIT_TIMEOUT).await
    }

    /// Lets a removed region join again as a learner. Only nodes without data can take part.
    pub async fn readmit(
        &self,
        region: RegionId,
        nodes: Option<Vec<NodeAddress>>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let is_rejoining = |list: &RegionList| {
            let entry = list.entry(&region);
            entry.is_some_and(|entry| entry.state == MemberState::Joining && entry.final_changes.is_some())
        };
        if self.has_started(is_rejoining, deadline).await? {
            return Ok(());
        }
        let transition = |list: &RegionList| {
            let entry = list.entry(&region).ok_or(RegionListError::Unknown(region))?;
            list.readmit(region, nodes.as_ref().unwrap_or(&entry.nodes).clone())
        };
        self.membership.change(deadline, transition).await.map(drop)
    }

    /// Returns the state of `region`, including the progress of its departure.
    pub async fn view(&self, region: RegionId) -> Result<DepartureView, RequestError> {
        let list = self.peers.list();
        let local = self.identity.region;
        let state = list.state(&region).ok_or(RegionListError::Unknown(region))?;
        let successor = match state {
            MemberState::Joining | MemberState::Active => list.choose_successor(region, local),
            _ => list.successor(region),
        };
        // The catalog of a fenced node is no longer updated.
        let homes = if list.is_fenced(&local) {
            Vec::new()
        } else {
            self.handovers.dependents(region)
        };
        let waiting_for = match state {
            _ if list.is_fenced(&local) => None,
            _ if list.is_suspended(&region) => Some(suspension_notice(region)),
            MemberState::Leaving => self.departure_survey.obstacle(region, region).await,
            MemberState::Active if self.peers.secondary_of(region).is_some() && !homes.is_empty() => {
                self.departure_survey.obstacle(region, region).await
            }
            MemberState::Evicting => self.departure_survey.obstacle(successor, region).await,
            MemberState::Removed if !homes.is_empty() => {
                self.departure_survey.obstacle(successor, region).await
            }
            _ => None,
        };
        let peer = self.peers.region(&region);
        let now = self.clock.tick();
        let links = peer.into_iter().flat_map(|peer| peer.links());
        let last_contact = links.filter_map(|link| link.last_seen_at()).max();
        let lag = peer.map(|peer| peer.view(local, &self.partitions, now, self.peers.timeout_ms()));
        Ok(DepartureView {
            state,
            successor,
            homes,
            last_contact_ms: last_contact.map(|at| now.millis_since(at)),
            behind_changes: lag.map_or(0, |lag| lag.behind_changes),
            waiting_for,
        })
    }

    fn set_obstacles(&self, obstacles: BTreeMap<RegionId, String>) {
        *self.departure_survey.obstacles.lock() = obstacles;
    }

    fn successor(&self, list: &RegionList, region: RegionId, requested: Option<RegionId>) -> RegionId {
        requested.unwrap_or_else(|| list.choose_successor(region, self.identity.region))
    }

    /// Starts the worker that completes departures.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        supervisor.spawn_worker(
            Spec::new("departures"),
            Schedule::every(IDLE_INTERVAL),
            move || {
                OnLeader(DepartureWorker {
                    changes: self.peers.subscribe(),
                    departures: Arc::clone(&self),
                    chunks: ChunkScan::default(),
                    sealed: None,
                })
            },
        );
    }

    /// Commits a step that was prepared under `list`. A later list invalidates the preparation,
    /// because the set of remaining regions may have changed.
    async fn commit(&self, list: &RegionList, next: RegionList, limit: Duration) -> Result<(), RequestError> {
        let transition = |current: &RegionList| {
            if current.epoch() == list.epoch() {
                Ok(next.clone())
            } else {
                Err(RegionListError::Superseded)
            }
        };
        let deadline = Instant::now() + limit;
        self.membership.change(deadline, transition).await.map(drop)
    }

    /// Returns the version vectors of all linked regions, read after each has adopted `list`.
    async fn survey(&self, list: &RegionList) -> Result<Vec<(RegionId, RegionVectors)>, RequestError> {
        let surveys = broadcast(list.linked(), |region| {
            self.departure_survey.vectors(region, list.epoch())
        });
        surveys.try_all().await
    }

    /// Removes a fenced region once all voters have every change from it that any region has.
    /// Regions that are behind fetch those changes from the others through gap repair.
    async fn remove(&self, list: &RegionList, region: RegionId) -> Result<(), RequestError> {
        let mut reports = self.survey(list).await?;
        let changes = FinalChanges::of(region, reports.iter().map(|(_, vectors)| vectors));
        // A learner may need hours for its resync, and catches up before it is promoted.
        reports.retain(|(member, _)| list.is_voter(member));
        check_applied(&reports, region, &changes)?;
        self.commit(list, list.remove(region, &changes)?, COMMIT_TIMEOUT)
            .await
    }

    /// Moves this region's homes to `successor`.
    async fn hand_over(&self, successor: RegionId, activity: &Activity) -> Result<(), RequestError> {
        let homes = self.handovers.dependents(self.identity.region);
        let mut done = 0;
        let mut result = Ok(());
        for batch in homes.chunks(HANDOVERS_MAX) {
            activity.set_progress(done, Some(homes.len() as u64));
            let moves = batch.iter().map(|namespace| {
                self.handovers
                    .hand_over(namespace, successor, self.executor.as_ref())
            });
            for (namespace, moved) in batch.iter().zip(join_all(moves).await) {
                done += 1;
                if let Err(error) = moved {
                    let reason = format!("the home of {namespace} has not moved to {successor}: {error}");
                    result = Err(RequestError::unavailable(reason));
                }
            }
        }
        result
    }

    /// Repairs the home region settings that depend on a removed region. A new home waits for all
    /// writes that any remaining region has, which include those of every earlier home.
    async fn repair_homes(&self, list: &RegionList) -> Result<(), RequestError> {
        inject_bug!(KeepEvictedHomes, return Ok(()));
        let orphans = self.handovers.orphans(list);
        if orphans.is_empty() {
            return Ok(());
        }
        let mut needs = RegionVectors::new();
        for (partition, vector) in self
            .survey(list)
            .await?
            .into_iter()
            .flat_map(|(_, vectors)| vectors)
        {
            needs.entry(partition).or_default().merge(&vector);
        }
        // An earlier successor may have adopted some of the namespaces already.
        let settings = needs.get(&SYSTEM_PARTITION).cloned().unwrap_or_default();
        let applied = self
            .partitions
            .wait_until(SYSTEM_PARTITION, |view| view.vector.covers_all(&settings));
        timeout(COMMIT_TIMEOUT, applied).await.map_err(|_| {
            RequestError::unavailable("the successor has yet to receive the latest namespace settings")
        })?;
        for orphan in orphans {
            self.handovers
                .adopt(orphan, &needs, self.executor.as_ref())
                .await?;
        }
        Ok(())
    }
}

fn suspension_notice(region: RegionId) -> String {
    format!("{region} is suspended: its changes are rejected until it reconnects or is evicted")
}

struct DepartureWorker {
    departures: Arc<Departures>,
    changes: Subscription,
    chunks: ChunkScan,
    /// The changes that this region had made when it was sealed, with the epoch of that list. Votes
    /// that it casts later must not prolong the wait for other regions.
    sealed: Option<(Epoch, FinalChanges)>,
}

impl LeaderWorker for DepartureWorker {
    fn groups(&self) -> &GroupTable {
        &self.departures.groups
    }

    fn stand_by(&mut self, _: &Activity) -> Next {
        self.departures.set_obstacles(BTreeMap::new());
        Next::Scheduled
    }

    async fn lead(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let departures = Arc::clone(&self.departures);
        let list = departures.peers.list();
        let local = departures.identity.region;
        let mut results = Vec::new();
        if list.is_voter(&local) {
            for entry in list.entries() {
                if list.is_suspended(&entry.id) {
                    results.push((entry.id, Box::pin(departures.resume(list, entry.id)).await));
                }
            }
            for entry in list.changing() {
                let result = match entry.state {
                    MemberState::Leaving if entry.id == local => Box::pin(self.leave(list, activity)).await,
                    MemberState::Evicting if list.successor(entry.id) == local => {
                        Box::pin(departures.remove(list, entry.id)).await
                    }
                    _ => continue,
                };
                results.push((entry.id, result));
            }
            // A secondary has homes after its demotion, or after a forced move during an outage.
            if departures.peers.forwards_writes()
                && list.state(&local) == Some(MemberState::Active)
                && let Some(primary) = departures.peers.available_primary(local, SYSTEM_PARTITION)
            {
                results.push((local, Box::pin(departures.hand_over(primary, activity)).await));
            }
            if list.has_departed()
                && let Err(error) = Box::pin(departures.repair_homes(list)).await
            {
                let removed = list
                    .entries()
                    .iter()
                    .filter(|entry| entry.state == MemberState::Removed);
                results.extend(removed.map(|entry| (entry.id, Err(error.clone()))));
            }
        }
        // Waiting for another region is not a failure of the worker.
        let obstacles: BTreeMap<_, _> = results
            .into_iter()
            .filter_map(|(region, result)| Some((region, result.err()?.to_string())))
            .collect();
        let next = if obstacles.is_empty() {
            Next::Scheduled
        } else {
            Next::After(RETRY_DELAY)
        };
        departures.set_obstacles(obstacles);
        Ok(next)
    }

    async fn notified(&mut self) {
        self.changes.changed().await;
    }
}

impl DepartureWorker {
    /// Advances the decommission of this region.
    async fn leave(&mut self, list: &RegionList, activity: &Activity) -> Result<(), RequestError> {
        let departures = Arc::clone(&self.departures);
        let local = departures.identity.region;
        if list.is_sealed(&local) {
            return self.finish(list).await;
        }
        // After the survey, no node of this region accepts client writes, so no new chunks can
        // originate here. The survey also fails before any home moves to an unreachable region.
        departures.survey(list).await?;
        departures.hand_over(list.successor(local), activity).await?;
        list.require_no_placements(local)?;
        self.wait_for_chunks(list, activity).await?;
        // The scan lists only the chunks on reachable nodes.
        let (surveyed, _) = departures.surveyor.survey(None).await?;
        let unavailable = surveyed.findings.unavailable_chunks();
        if unavailable > 0 {
            self.chunks = ChunkScan::default();
            return Err(RequestError::unavailable(format!(
                "only unreachable nodes may have {unavailable} object chunks: start the nodes, or \
                 delete the objects that `atoll status` names"
            )));
        }
        departures.commit(list, list.seal(local)?, COMMIT_TIMEOUT).await
    }

    /// Fences this sealed region once the other regions need none of its changes.
    async fn finish(&mut self, list: &RegionList) -> Result<(), RequestError> {
        let departures = &self.departures;
        let local = departures.identity.region;
        // Read before the survey, so that a healthy origin always reports at least these changes.
        let held = departures.departure_survey.vectors(local, list.epoch()).await?;
        let reports = departures.survey(list).await?;
        self.sealed.take_if(|(epoch, _)| *epoch != list.epoch());
        let changes = || FinalChanges::of(local, reports.iter().map(|(_, vectors)| vectors));
        let (_, changes) = self.sealed.get_or_insert_with(|| (list.epoch(), changes()));
        check_applied(&reports, local, changes)?;
        check_no_last_copy(list, local, &held, &reports)?;
        let lost = departures.local_replica.lost_incarnation();
        let fenced = list.finish_decommission(local, lost)?;
        departures.commit(list, fenced, COMMIT_TIMEOUT).await
    }

    /// Checks that every other voter has the chunks that are in use in this region.
    async fn wait_for_chunks(&mut self, list: &RegionList, activity: &Activity) -> Result<(), RequestError> {
        inject_bug!(LeaveWithoutChunks, return Ok(()));
        let survey = &self.departures.departure_survey;
        self.chunks.run(survey, list, activity).await
    }
}
