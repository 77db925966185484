//! Runs surveys on demand, and checks operator commands against their results.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::DatedSurvey;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::rpc::calls::VerifyStored;
use atoll_cluster::state::{Counterparts, GroupTable, NodeIdentity, PeerRegions};
use atoll_core::format::SurveyResult;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::consensus::NodeChange;
use atoll_core::model::durability::{Check, Intent};
use atoll_core::model::health::{Condition, Subject};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::objects::DiskState;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_objects::erasure_coding::{PackRegion, SlotSurvey};
use atoll_runtime::wait::RetryPolicy;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::admin::departure_survey::DepartureSurvey;
use crate::admin::durability::baseline::SurveyHistory;
use crate::admin::durability::census::{Census, CensusError};
use crate::admin::durability::inventory::Inventory;
use crate::admin::durability::monitor::POLL_INTERVAL;
use crate::admin::durability::outages::{Attempts, report_postponement};

/// Time for which a status request waits for a new survey before it returns the previous result.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of chunks above which a status request starts no survey, because it would time out.
pub(super) const REFRESH_CHUNKS_MAX: u64 = 50_000;
/// Number of times that a check starts over because a copy was lost while the check ran.
const CHECK_RESTARTS_MAX: u32 = 2;
/// Maximum wait for the failure detector, which normally takes about a second.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
const DETECTION_INTERVAL: Duration = Duration::from_millis(300);

/// The result of a survey, and the reasons against the operation that it checked.
type Surveyed = Result<(Arc<SurveyResult>, Vec<String>), RequestError>;

/// Surveys one engine, and the placement engines that it hosts.
pub struct DurabilitySurveyor {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub pack_region: Arc<PackRegion>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub inventory: Arc<Inventory>,
    pub departure_survey: Arc<DepartureSurvey>,
    /// Empty in a placement engine.
    pub(crate) surveyors: Arc<Counterparts<DurabilitySurveyor>>,
}

impl DurabilitySurveyor {
    /// Surveys this engine and publishes the result. Starts over whenever a node fails.
    pub fn survey(&self, check: Option<Check>) -> BoxFuture<'_, Surveyed> {
        Box::pin(async move {
            let mut history = SurveyHistory::default();
            let (result, reasons) = self.survey_with(check, &mut history).await?;
            // A survey of changes may have overtaken this survey without examining its findings.
            let latest = self.inventory.cache().survey();
            if latest
                .is_some_and(|latest| latest.result.findings.chunk_state() < result.findings.chunk_state())
            {
                self.survey_with(None, &mut history).await?;
            }
            Ok((result, reasons))
        })
    }

    /// Like [`Self::survey`], but examines only the changed chunks if `history` covers the rest.
    pub(super) fn survey_with<'a>(
        &'a self,
        check: Option<Check>,
        history: &'a mut SurveyHistory,
    ) -> BoxFuture<'a, Surveyed> {
        let survey = async move {
            let mut attempts = Attempts::default();
            let mut restarts = 0;
            loop {
                if let Some(reason) = self.groups.expelled() {
                    return Err(RequestError::unavailable(reason));
                }
                // Dates the losses that precede this survey.
                let conditions = &self.inventory.conditions;
                conditions.losses.poll_local();
                let started_at = Instant::now();
                match Census::run(&self.inventory, &attempts, check.clone(), history).await {
                    Ok((mut result, mut reasons)) => {
                        let slots = Box::pin(SlotSurvey::run(&self.pack_region, &result.nodes)).await?;
                        result.findings.has_pending_slots = slots.has_pending(&result.nodes, &result.staying);
                        let result = Arc::new(result);
                        self.publish(DatedSurvey {
                            result: Arc::clone(&result),
                            started_at,
                        });
                        if let Some(check) = &check {
                            reasons.extend(slots.reason_against(check));
                        }
                        if check
                            .as_ref()
                            .is_some_and(|check| self.relies_on_other_regions(check, &result))
                        {
                            let shipped = Box::pin(self.departure_survey.check_shipped()).await;
                            reasons = shipped.err().iter().map(ToString::to_string).collect();
                        }
                        reasons.extend(
                            check
                                .as_ref()
                                .and_then(|check| self.awaited_target(check, &result)),
                        );
                        if let Some(check) = check.as_ref().filter(|_| reasons.is_empty()) {
                            reasons = Box::pin(self.later_losses(check, &result, started_at)).await;
                            if !reasons.is_empty() && restarts < CHECK_RESTARTS_MAX {
                                restarts += 1;
                                continue;
                            }
                        }
                        return Ok((result, reasons));
                    }
                    Err(CensusError::NodeFailed(node)) => {
                        attempts.excluded.insert(node);
                    }
                    Err(CensusError::ShareFailed(_)) => attempts.failed_shares += 1,
                    Err(CensusError::Obsolete(nodes)) => attempts.on_obsolete(nodes),
                    Err(CensusError::Postponed) => {
                        report_postponement(&self.inventory);
                        sleep(POLL_INTERVAL).await;
                    }
                    Err(CensusError::Queue(error)) => {
                        return Err(RequestError::unavailable(error.to_string()));
                    }
                    Err(CensusError::Local(error)) => return Err(error),
                }
            }
        };
        survey.boxed()
    }

    /// Describes the nodes on which a check relies, and which may have lost copies since `start`.
    async fn later_losses(&self, check: &Check, result: &SurveyResult, start: Instant) -> Vec<String> {
        let inventory = &self.inventory;
        let mut relied_on = result.nodes.clone();
        relied_on.retain(|node| check.intent_for(*node).is_none() && inventory.is_supported_by(*node));
        let reports = broadcast(relied_on, |node| inventory.report(node)).all().await;
        let affected = inventory.health_checker.losses_since(start);
        let mut reasons = Vec::new();
        for (node, report) in reports {
            if report.is_none() || affected.contains(&node) {
                reasons.push(format!(
                    "{node} failed, restarted or lost a copy during the check"
                ));
            }
        }
        reasons
    }

    /// Returns the reason against destroying an unreachable node that the check for lost writes needs.
    fn awaited_target(&self, check: &Check, result: &SurveyResult) -> Option<String> {
        let replica = &self.inventory.local_replica;
        self.identity
            .partitions
            .ids()
            .find_map(|id| replica.unverified_incarnation(id))?;
        let mut unreachable = result.staying.difference(&result.nodes);
        let node = unreachable.find(|node| check.intent_for(**node) == Some(Intent::Destroy))?;
        Some(format!(
            "{node} may have writes that the other nodes lost in a restart: start it, or run \
             `atoll region resume-homes --force` if no disk was restored"
        ))
    }

    /// Returns whether a check targets the region's only node, and there are enough other regions to
    /// take the place of other nodes.
    fn relies_on_other_regions(&self, check: &Check, result: &SurveyResult) -> bool {
        let node = self.identity.node;
        let others = self.peers.voters().len();
        let has_enough = match check.intent_for(node) {
            Some(Intent::Stop) => others >= 1,
            Some(Intent::Destroy) => others >= 2 && result.lost.is_empty() && result.unavailable.is_empty(),
            Some(Intent::Retire) | None => false,
        };
        has_enough && result.staying == BTreeSet::from([node]) && result.nodes == result.staying
    }

    /// Stores a survey for health reports, and starts any repair of stripes without delay.
    pub(super) fn publish(&self, survey: DatedSurvey) {
        let shards = survey.result.findings.tallies.get(&Subject::Shards);
        // A leaving node also waits for the packs that have been replaced to be retired.
        let is_node_leaving = !survey.result.nodes.is_subset(&self.inventory.staying());
        let needs_repair = shards.is_some_and(|tally| tally.rebuilding > 0 || is_node_leaving);
        let chunk_state = survey.result.findings.chunk_state();
        let is_published = self.inventory.cache().publish(survey);
        if is_published {
            self.pack_region.stats.sweeps.on_survey(chunk_state);
        }
        if is_published && needs_repair {
            self.pack_region.request_repair();
        }
    }

    /// Surveys this engine and the region's placements.
    async fn survey_all(&self, check: Option<&Check>) -> Vec<(Option<PlacementName>, Surveyed)> {
        let mut surveys = vec![self.survey(check.cloned())];
        let mut names = vec![None];
        for (placement, engine) in self.surveyors.expected(&self.peers, self.identity.region) {
            let name = placement.id.name;
            // A new placement cannot start until a failed node is removed, and has no data to lose.
            if engine.is_none() && self.namespaces.bindings.bound_to(name).is_empty() {
                continue;
            }
            let stopped = RequestError::unavailable(format!(
                "the engine of placement {name} is not running on this node: see `atoll status`, or use another node"
            ));
            names.push(Some(name));
            surveys.push(async move { engine.ok_or(stopped)?.survey(check.cloned()).await }.boxed());
        }
        names.into_iter().zip(join_all(surveys).await).collect()
    }

    /// Updates the results of all engines, however long that takes.
    pub async fn refresh(&self) -> Result<(), RequestError> {
        self.survey_all(None)
            .await
            .into_iter()
            .try_for_each(|(_, surveyed)| surveyed.map(drop))
    }

    /// Returns whether the latest surveys cover the current members, and found no data to rebuild.
    pub fn is_rebuilt(&self) -> bool {
        let is_complete = |DatedSurvey { result, started_at }: DatedSurvey| {
            result.nodes == self.inventory.reachable()
                && self.inventory.health_checker.losses_since(started_at).is_empty()
                && result.staying == self.inventory.staying()
                && !result.findings.has_pending_slots
                && result
                    .findings
                    .tallies
                    .values()
                    .all(|tally| tally.rebuilding == 0)
        };
        let survey = self.inventory.cache().survey();
        let placements = self.surveyors.running();
        survey.is_some_and(is_complete) && placements.iter().all(|(_, engine)| engine.is_rebuilt())
    }

    /// Updates the results if that is quick.
    pub async fn try_refresh(&self) {
        let report = self.inventory.health_checker.durability_report();
        if report.data.iter().map(|data| data.total).sum::<u64>() <= REFRESH_CHUNKS_MAX {
            let _ = timeout(REFRESH_TIMEOUT, self.refresh()).await;
        }
    }

    /// Returns the reasons against an operation on `nodes` and on the `disks` of nodes. The
    /// operation is safe if there are none.
    ///
    /// # Errors
    /// Fails if a node or a disk does not exist in this region.
    pub async fn check(
        &self,
        intent: Intent,
        mut nodes: BTreeSet<NodeId>,
        disks: &[(NodeId, &str)],
    ) -> Result<Vec<String>, RequestError> {
        let config = &self.pack_region.config;
        let mut known = self.inventory.staying();
        known.extend(config.nodes().iter().map(|node| node.id));
        if let Some(node) = nodes
            .iter()
            .chain(disks.iter().map(|(node, _)| node))
            .find(|node| !known.contains(node))
        {
            return Err(RequestError::NotFound(format!(
                "{node} is not a node of region {}: check the name, and send the request to the node's region",
                config.id
            )));
        }
        let mut states = Vec::new();
        for &(node, path) in disks {
            states.push((node, self.disk_state(node, path).await?));
            let listed = config.nodes().iter().filter(|listed| listed.id == node);
            // Any other directory for object data is the data directory, which also has the rows.
            if !listed
                .flat_map(|listed| &listed.disks)
                .any(|disk| Path::new(path).ends_with(&disk.path))
            {
                nodes.insert(node);
            }
        }
        let mut all = Box::pin(self.check_keys(intent, &nodes)).await;
        let mut check = Check::new(intent, nodes);
        for (node, state) in states {
            match state {
                DiskState::Drained => {}
                DiskState::Failed => check.add_failed_disk(),
                _ => check.add_disk(node),
            }
        }
        for (placement, surveyed) in self.survey_all(Some(&check)).await {
            let prefix = placement
                .map(|name| format!("placement {name}: "))
                .unwrap_or_default();
            match surveyed {
                Ok((_, reasons)) => all.extend(reasons.iter().map(|reason| format!("{prefix}{reason}"))),
                Err(error) if placement.is_none() => return Err(error),
                Err(error) => all.push(format!("{prefix}the redundancy is unknown: {error}")),
            }
        }
        Ok(all)
    }

    /// Returns the reasons why a running target may hold the last copy of a key in its memory.
    async fn check_keys(&self, intent: Intent, targets: &BTreeSet<NodeId>) -> Vec<String> {
        let mut reasons = Vec::new();
        let reachable = self.inventory.reachable();
        let running = targets & &reachable;
        if intent == Intent::Retire || running.is_empty() {
            return reasons;
        }
        let mut without_key = BTreeSet::new();
        for node in reachable {
            let report = self.inventory.report(node).await;
            if report.is_some_and(|report| report.conditions.iter().any(Condition::is_missing_key)) {
                without_key.insert(node);
            }
            if intent == Intent::Stop
                && running.contains(&node)
                && self.inventory.fails(node, VerifyStored::RootKey).await == Some(true)
            {
                reasons.push(format!(
                    "{node} could not decrypt its data after a restart: see `atoll encryption status`"
                ));
            }
        }
        if !without_key.is_empty() {
            for node in running.difference(&without_key) {
                reasons.push(format!(
                    "{node} has a version of auth.key that other nodes are missing: run `atoll kms reseal` against it"
                ));
            }
        }
        reasons
    }

    /// Returns the state of a disk. The disks of an unreachable node count as failed.
    async fn disk_state(&self, node: NodeId, path: &str) -> Result<DiskState, RequestError> {
        let Some(report) = self.inventory.storage(node).await else {
            return Ok(DiskState::Failed);
        };
        let matches: Vec<_> = report
            .disks
            .iter()
            .filter(|disk| Path::new(&disk.path).ends_with(path))
            .collect();
        match matches[..] {
            [disk] => Ok(disk.state),
            _ => Err(RequestError::NotFound(format!(
                "{node} has no disk {path}: use a path that `atoll storage status` lists"
            ))),
        }
    }

    /// Waits until a node either responds or is suspected. The rules for a running node must not
    /// apply to a node that has just been stopped.
    async fn wait_for_liveness(&self, node: NodeId) {
        let mut was_unresponsive = false;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        while self.inventory.reachable().contains(&node) && self.inventory.storage(node).await.is_none() {
            was_unresponsive = true;
            retrier.pause().await;
        }
        if was_unresponsive {
            // The leader's failure detector can lag behind the local detector.
            sleep(DETECTION_INTERVAL).await;
        }
    }

    /// Rejects a drain or a removal that would endanger data.
    pub async fn guard_change(&self, node: NodeId, change: NodeChange) -> Result<(), RequestError> {
        let staying = self.inventory.staying();
        // The membership itself rejects or ignores a change of a non-member or of the last node.
        if !staying.contains(&node) || staying.len() == 1 {
            return Ok(());
        }
        let _ = timeout(DETECTION_TIMEOUT, self.wait_for_liveness(node)).await;
        // Report the obstacles that --force cannot override first.
        if change != NodeChange::Drain {
            self.pack_region.check_removal(node)?;
        }
        if let Some(raft) = &self.inventory.raft
            && let Ok(Err(no_quorum)) =
                timeout(REFRESH_TIMEOUT, raft.router.leader_of(SYSTEM_PARTITION)).await
        {
            return Err(no_quorum);
        }
        if staying.len() == 2 && change == (NodeChange::Remove { fewer_replicas: true }) {
            return Err(RequestError::Conflict(format!(
                "without {node}, this region would keep only one copy of its data: add another node \
                 first, or pass --force to accept the risk"
            )));
        }
        let reasons = self.check(Intent::Retire, [node].into(), &[]).await?;
        if reasons.is_empty() {
            return Ok(());
        }
        Err(RequestError::Conflict(format!(
            "the region still depends on {node}, so nothing was changed: {}. Keep its disks, start \
             all stopped nodes, and run `atoll node check stop {node} --wait`. If the node is \
             permanently lost, pass --force to accept the risk",
            reasons.join("; ")
        )))
    }

    /// Rejects giving up unreachable nodes, or the `evicted` region, while they may have the only
    /// copy of some data. `option` names the override.
    pub async fn guard_abandonment(
        &self,
        evicted: Option<RegionId>,
        option: &str,
    ) -> Result<(), RequestError> {
        let list = self.peers.list();
        let bindings = &self.namespaces.bindings;
        for placement in list.placements() {
            let name = placement.id.name;
            let state = evicted.and_then(|region| placement.state(&region));
            let mut bound = bindings.bound_to(name).into_iter();
            if state.is_some_and(MemberState::is_voter)
                && !placement
                    .state(&self.identity.region)
                    .is_some_and(MemberState::is_voter)
                && bound
                    .any(|namespace| bindings.read(&namespace, |binding| binding.current.bucket.is_some()))
            {
                inject_bug!(EvictWithoutPlacementSurvey, continue);
                return Err(RequestError::Conflict(format!(
                    "this region cannot check the objects of placement {name}, so nothing was changed: \
                     send the request to a remaining region of the placement, or review `atoll \
                     status` in such a region and pass {option}"
                )));
            }
        }
        let mut has_manifests = true;
        if let Some(lost) = evicted {
            let mut surveys = vec![(Arc::clone(&self.departure_survey), Arc::clone(&self.inventory))];
            for (_, engine) in self.surveyors.running() {
                surveys.push((
                    Arc::clone(&engine.departure_survey),
                    Arc::clone(&engine.inventory),
                ));
            }
            for (survey, inventory) in surveys {
                survey.catch_up_on(lost).boxed().await.map_err(|error| {
                    RequestError::unavailable(format!(
                        "the objects of {lost} cannot be checked ({error}), so it was not evicted: \
                         try again, or pass {option}"
                    ))
                })?;
                if has_manifests && inventory.peers.list().is_linked(&lost) {
                    has_manifests = inventory.wait_for_manifests().boxed().await;
                }
            }
        }
        for (name, surveyed) in self.survey_all(None).await {
            let placement = name.and_then(|name| list.placement(&name));
            if placement
                .zip(evicted)
                .is_some_and(|(placement, region)| !placement.is_linked(&region))
            {
                continue;
            }
            let (result, _) = surveyed.map_err(|error| {
                RequestError::unavailable(format!(
                    "the objects cannot be checked ({error}), so nothing was changed: try again, or \
                     pass {option} to accept the risk"
                ))
            })?;
            let findings = &result.findings;
            let regions = placement.map_or(list.linked().count(), |placement| {
                placement.serving_regions().count()
            });
            let partitions = findings
                .tallies
                .get(&Subject::Rows)
                .map_or(0, |rows| rows.unavailable);
            let data = match findings.unavailable_chunks() {
                0 if partitions == 0 || regions > 1 => continue,
                0 => format!("{partitions} partitions"),
                _ => "the data of the objects that `atoll status` names".to_owned(),
            };
            return Err(RequestError::Conflict(format!(
                "no reachable node has {data}, so the request was rejected: start the unreachable nodes, \
                 or pass {option} to continue without this data"
            )));
        }
        // Reported last, because a retry cannot help if the survey has found unavailable data.
        if !has_manifests {
            return Err(RequestError::unavailable(format!(
                "this region has yet to receive the chunk lists of some objects, so their data \
                 cannot be checked: try again, use another region, or pass {option}"
            )));
        }
        Ok(())
    }
}
