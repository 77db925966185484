//! Reports and finalizes rolling upgrades (decision 0094).
//!
//! Finalization has two phases. First, every node durably requires the new feature level, which
//! excludes older binaries. Then the level becomes active. Any node that has entered the first
//! phase completes both, so the node that received the command may fail at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, levels, reconnect_deadline};
use atoll_cluster::state::{FeatureLevels, LevelError, NodeIdentity, PeerRegions, RegionTable, Release};
use atoll_coordinator::cluster::RegionListManager;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{FeatureLevel, LevelState, PeerNode};
use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_runtime::wait::{RetryPolicy, Subscription};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Interval between attempts while a finalization waits for a node.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between runs otherwise. A change of the level starts a run immediately.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum wait for one node's report. Allows for a round trip and a slow fsync.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between surveys while a finalization waits for a restarted node to connect.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between attempts while requests wait for a new node's level.
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for which a new member delays requests. The level may never rise, because a node has
/// failed or an upgrade has not been finalized.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);

/// One node as observed by this node.
#[derive(Debug)]
pub struct NodeLevel {
    pub id: PeerNode,
    /// The release that the node ran when it last connected.
    pub release: Option<Release>,
    /// `None` if the node did not respond.
    pub state: Option<LevelState>,
}

/// The releases and feature levels of all nodes in the cluster.
#[derive(Debug)]
pub struct UpgradeSurvey {
    /// The merged state of the nodes that responded.
    pub state: LevelState,
    /// The highest level that any responding node supports.
    pub target: FeatureLevel,
    pub nodes: Vec<NodeLevel>,
}

impl UpgradeSurvey {
    /// Lists the names of the nodes that match `condition`, or returns `None` if no node matches.
    fn names(&self, condition: impl Fn(&NodeLevel) -> bool) -> Option<String> {
        let nodes = self.nodes.iter().filter(|node| condition(node));
        let names: Vec<&str> = nodes.map(|node| node.id.node.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    fn outdated(&self) -> Option<String> {
        let is_outdated = |release: &Release| release.supported < self.target;
        self.names(|node| node.state.is_some() && node.release.as_ref().is_some_and(is_outdated))
    }

    /// Returns whether only unresponsive nodes prevent a finalization from starting.
    fn is_blocked_by_unresponsive_node(&self) -> bool {
        let can_start = self.state.active < self.target && !self.state.is_finalizing();
        can_start && self.outdated().is_none() && self.nodes.iter().any(|node| node.state.is_none())
    }

    /// Lists the nodes that have not confirmed the first phase.
    fn unconfirmed(&self) -> Option<String> {
        self.names(|node| {
            node.state
                .is_none_or(|state| state.required < self.state.required)
        })
    }

    /// Explains why the target level cannot become active yet, if there is a reason.
    pub fn obstacle(&self) -> Option<String> {
        let target = self.target;
        if let Some(nodes) = self.outdated() {
            Some(format!(
                "feature level {target} is not supported by {nodes}: upgrade every node first"
            ))
        } else if self.state.active >= target {
            None
        } else if let Some(nodes) = self.names(|node| node.state.is_none()) {
            Some(format!(
                "no response from {nodes}: start every node with the new version and resume paused \
                 links; evict a lost region, or remove a lost node, delete it from regions.toml and \
                 run `atoll config reload`"
            ))
        } else {
            let nodes = self.unconfirmed()?;
            Some(format!(
                "feature level {target} is not yet stored on {nodes}: check the disks and logs there"
            ))
        }
    }
}

/// Handles `atoll upgrade status` and `atoll upgrade finalize`.
pub struct Upgrades {
    pub peers: Arc<PeerRegions>,
    pub identity: NodeIdentity,
    pub levels: Arc<FeatureLevels>,
    pub region_table: Arc<RegionTable>,
    pub membership: Arc<RegionListManager>,
}

impl Upgrades {
    /// Sends the local level to all nodes, and collects their levels.
    pub async fn survey(&self) -> UpgradeSurvey {
        let report = self.region_table.level_report();
        let epoch = report.epoch;
        let requests = broadcast(self.membership.other_nodes(), |(id, connection)| async move {
            let Some(connection) = connection else {
                return (id, None);
            };
            let exchange = levels::exchange(&self.region_table, connection.as_ref());
            let report = timeout(NODE_TIMEOUT, exchange).await.ok().and_then(Result::ok);
            // A newer region list may have members that this survey omits.
            (id, report.filter(|report| report.epoch <= epoch))
        });
        let local = PeerNode {
            region: self.identity.region,
            node: self.identity.node,
        };
        let mut reports: BTreeMap<_, _> = requests.responses().await.into_iter().collect();
        reports.insert(local, Some(report));

        // The local regions.toml may be stale, so each region's own reports determine its nodes.
        let mut members = BTreeSet::new();
        for (&PeerNode { region, .. }, report) in &reports {
            let nodes = report.iter().flat_map(|report| &report.nodes);
            members.extend(nodes.map(|&node| PeerNode { region, node }));
        }
        let reported: BTreeSet<_> = members.iter().map(|id| id.region).collect();
        members.extend(reports.keys().filter(|id| !reported.contains(&id.region)));

        let mut survey = UpgradeSurvey {
            state: self.levels.state(),
            target: self.levels.supported,
            nodes: Vec::new(),
        };
        for id in members {
            let state = reports.remove(&id).flatten().map(|report| report.state);
            let release = if id == local {
                Some(Release {
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    supported: self.levels.supported,
                })
            } else {
                self.levels.release_of(&id)
            };
            if let (Some(state), Some(release)) = (state, &release) {
                survey.state = survey.state.merge(state);
                survey.target = survey.target.max(release.supported);
            } else {
                inject_bug!(FinalizeWithoutUnreachable, continue);
            }
            survey.nodes.push(NodeLevel { id, release, state });
        }
        survey
    }

    /// Repeats the survey while a node may still be connecting. A restarted node passes its readiness
    /// probe before all of its links are up, especially the links through a hub.
    async fn survey_after_restarts(&self, deadline: Instant) -> UpgradeSurvey {
        let reconnected_by = reconnect_deadline(deadline);
        loop {
            let survey = self.survey().await;
            if !survey.is_blocked_by_unresponsive_node() || Instant::now() >= reconnected_by {
                return survey;
            }
            sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }

    /// Raises the cluster to the highest feature level of its nodes. Idempotent.
    ///
    /// # Errors
    /// Fails without changes if a node is outdated or unreachable. If a node fails after that
    /// check, returns an unknown outcome at `deadline` and continues in the background.
    pub async fn finalize(&self, deadline: Instant) -> Result<UpgradeSurvey, RequestError> {
        let survey = self.survey_after_restarts(deadline).await;
        if let Some(obstacle) = survey.obstacle().filter(|_| !survey.state.is_finalizing()) {
            return Err(RequestError::Conflict(format!("{obstacle}; nothing was changed")));
        }
        // An interrupted finalization keeps its level, even if some nodes were upgraded again.
        let level = if survey.state.is_finalizing() {
            survey.state.required
        } else {
            survey.target
        };
        let finalizing = async {
            self.region_table
                .raise_level(LevelState::requiring(level))
                .await?;
            inject_bug!(FinalizeReportsEarly, return Ok(()));
            let mut retrier = RetryPolicy::every(RETRY_INTERVAL).start();
            while !self.activate().await? {
                retrier.pause().await;
            }
            Ok::<_, LevelError>(())
        };
        let reason = match timeout_at(deadline, finalizing).await {
            Ok(Ok(())) => {
                let result = self.survey().await;
                inject_bug!(FinalizeReportsEarly, return Ok(result));
                // A node may have started since the check, or this call has completed an earlier level.
                if result.state.active >= result.target {
                    return Ok(result);
                }
                format!(
                    "feature level {} is not active yet, so run the command again",
                    result.target
                )
            }
            Ok(Err(error)) => error_chain(&error),
            Err(_) => "finalization has started, and completes once every node has confirmed it".to_owned(),
        };
        Err(RequestError::Unavailable {
            reason: format!("{reason}: see `atoll upgrade status`"),
            outcome_unknown: true,
        })
    }

    /// Activates the required level if all nodes require it, or if any node has activated it.
    /// Returns whether the required level is active.
    async fn activate(&self) -> Result<bool, LevelError> {
        if self.levels.state().is_finalizing() {
            let survey = self.survey().await;
            let state = match survey.unconfirmed() {
                None => LevelState::finalized(survey.state.required),
                Some(_) => survey.state,
            };
            self.region_table.raise_level(state).await?;
        }
        Ok(!self.levels.state().is_finalizing())
    }

    /// Starts the finalization of a new cluster, unless its nodes run different releases. Returns
    /// `false` if that cannot be determined yet.
    async fn initialize(&self) -> Result<bool, LevelError> {
        if !self.levels.is_new_cluster() || self.levels.state().required == self.levels.supported {
            return Ok(true);
        }
        let survey = self.survey().await;
        if survey.obstacle().is_none() {
            self.region_table
                .raise_level(LevelState::requiring(survey.target))
                .await?;
        } else if survey.outdated().is_none() {
            return Ok(false);
        }
        self.levels.clear_new_cluster();
        Ok(true)
    }

    /// Starts the worker that completes finalizations.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(RETRY_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("upgrade"), schedule, move || Finalizer {
            changes: self.levels.subscribe(),
            upgrades: Arc::clone(&self),
            joined_at: None,
        });
    }
}

struct Finalizer {
    upgrades: Arc<Upgrades>,
    changes: Subscription,
    /// Time at which a new node first had a recorded region list.
    joined_at: Option<Instant>,
}

impl Finalizer {
    /// Returns whether requests should keep waiting for the level of a new node.
    fn is_activation_likely(&mut self) -> bool {
        let levels = &self.upgrades.levels;
        if !levels.expects_activation() || levels.has_outdated_peer() {
            return false;
        }
        self.upgrades.peers.list().is_provisional()
            || self.joined_at.get_or_insert_with(Instant::now).elapsed() < ACTIVATION_TIMEOUT
    }
}

impl Worker for Finalizer {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        if self.is_activation_likely() {
            self.upgrades.membership.record_first_list();
        } else {
            self.upgrades.levels.stop_expecting_activation();
        }
        let failed = |error: LevelError| external(error_chain(&error));
        let is_done = self.upgrades.initialize().await.map_err(failed)?
            && self.upgrades.activate().await.map_err(failed)?;
        Ok(if self.upgrades.levels.expects_activation() {
            Next::After(ACTIVATION_POLL_INTERVAL)
        } else if is_done {
            Next::After(IDLE_INTERVAL)
        } else {
            Next::Scheduled
        })
    }

    async fn notified(&mut self) {
        self.changes.changed().await;
    }
}
