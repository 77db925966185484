//! Spreads and applies the shared state, and reconciles it with the cluster's membership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::cluster::{Epoch, PeerNode};
use atoll_core::model::consensus::NodeChange;
use atoll_core::model::ids::NodeId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_replication::multiraft::NodeState;
use atoll_runtime::env::{Clock as _, CloseCode, LinkError};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use tokio::time::Instant;

use crate::admin::ReloadMode;
use crate::join::shared_config::{ApplyState, SharedConfig, Transition};
use crate::join::store::SharedState;
use crate::join::topology;

/// Interval between checks, which send no messages while nothing changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to load a rejected configuration, which may need a missing file.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum wait for the reload of each other node of the region.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a change of the document, which may have to wait for the reloads of other nodes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a removed node must be stopped before it is deleted from the configuration.
/// Until then, it can restart and supply object data.
const REMOVAL_DELAY: Duration = Duration::from_secs(30);

pub(crate) fn start_workers(shared: &Arc<SharedConfig>, supervisor: &Supervisor) {
    let schedule = || Schedule::every(POLL_INTERVAL).first_after(Duration::ZERO);
    let config = Arc::clone(shared);
    supervisor.spawn_worker(Spec::new("config-sync"), schedule(), move || Synchronizer {
        shared: Arc::clone(&config),
        sent: config.store.state(),
        confirmed: BTreeSet::new(),
        waiting_since: None,
        retry_at: None,
    });
    let config = Arc::clone(shared);
    supervisor.spawn_worker(Spec::new("config-members"), schedule(), move || Reconciler {
        shared: Arc::clone(&config),
        followed: None,
        stopped_since: BTreeMap::new(),
    });
}

/// Sends each new state to every node, and reloads this node's configuration.
struct Synchronizer {
    shared: Arc<SharedConfig>,
    sent: Arc<SharedState>,
    /// The nodes that have stored `sent`.
    confirmed: BTreeSet<PeerNode>,
    waiting_since: Option<Instant>,
    retry_at: Option<Instant>,
}

impl Synchronizer {
    /// Stops serving clients while this node has no peer, after a peer has rejected its certificate
    /// as revoked. No other region would receive the writes of a replaced machine.
    fn check_revocation(&self) {
        let membership = &self.shared.membership;
        let peers = &self.shared.peers;
        let rejection = LinkError::ClosedByPeer {
            code: CloseCode::Rejected,
            reason: atoll_net::REVOKED.to_owned(),
        }
        .to_string();
        let now = membership.clock.tick();
        let mut errors = peers.links().filter_map(|link| link.view(now).last_error);
        if peers.links().any(|link| link.is_up()) {
            membership.groups.set_revoked(false);
        } else if errors.any(|error| error.contains(&rejection)) {
            membership.groups.set_revoked(true);
        }
    }

    /// Returns whether this node may reload. The nodes of a region reload in the order of their
    /// names, so that the region keeps its quorum.
    async fn has_turn(&mut self) -> bool {
        let local = self.shared.local();
        let mut states = self.shared.exchange(&|id| id.region == local.region).await;
        let mut timeout = Duration::ZERO;
        let mut is_blocked = false;
        for node in self.shared.membership.nodes.ids() {
            let state = states.remove(&PeerNode { node, ..local });
            let state = state.unwrap_or_else(|| self.shared.presumed_state(node));
            is_blocked |=
                state == ApplyState::Reloading || (state == ApplyState::Waiting && node < local.node);
            timeout += TURN_TIMEOUT;
        }
        !is_blocked || self.waiting_since.get_or_insert_with(Instant::now).elapsed() > timeout
    }
}

impl Worker for Synchronizer {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.check_revocation();
        let shared = Arc::clone(&self.shared);
        let store = &shared.store;
        let state = store.state();
        if !Arc::ptr_eq(&state, &self.sent) {
            self.sent = state;
            self.confirmed.clear();
        }
        let responses = shared.exchange(&|id| !self.confirmed.contains(&id)).await;
        self.confirmed.extend(responses.into_keys());

        let is_due = store.changes.load(Ordering::SeqCst) > 0
            || self.retry_at.is_some_and(|time| time <= Instant::now());
        if !is_due || !self.has_turn().await {
            return Ok(Next::Scheduled);
        }
        let _exclusive = store.reload_gate.write().await;
        // The previous reload may still be starting the components that run this worker.
        if shared.local_state() == ApplyState::Reloading {
            return Ok(Next::Scheduled);
        }
        let changes = store.changes.load(Ordering::SeqCst);
        let reloaded = shared
            .node_admin
            .reload_configuration(ReloadMode::KeepIncarnation);
        store.changes.fetch_sub(changes, Ordering::SeqCst);
        if let Err(error) = &reloaded
            && self.retry_at.is_none()
        {
            tracing::warn!(node = %shared.identity.node, %error, "cannot apply the cluster's configuration");
        }
        self.retry_at = reloaded.is_err().then(|| Instant::now() + RELOAD_RETRY_INTERVAL);
        self.waiting_since = None;
        Ok(Next::Scheduled)
    }
}

/// Adds joining nodes to their region, and deletes former members from the configuration.
struct Reconciler {
    shared: Arc<SharedConfig>,
    /// The revision and the epoch of the region list that were last found to be consistent.
    followed: Option<(u64, Epoch)>,
    /// The time since which each former member has been unreachable.
    stopped_since: BTreeMap<NodeId, Instant>,
}

impl Reconciler {
    /// Applies a transition, unless it has no effect on the local copy of the document.
    async fn ensure(&self, transition: &Transition<'_>) -> Result<(), RequestError> {
        let current = self.shared.store.document();
        let mut trial = current.clone();
        transition(&mut trial, self.shared.peers.list())?;
        if trial == current {
            return Ok(());
        }
        Box::pin(self.shared.change(Instant::now() + CHANGE_TIMEOUT, transition)).await
    }

    /// Records that this node is serving, and publishes its addresses.
    async fn announce(&self) -> Result<(), RequestError> {
        let local = self.shared.local();
        let store = &self.shared.store;
        let entry = store.local_entry.lock().clone();
        if entry.is_none() && !store.is_joining() {
            return Ok(());
        }
        self.ensure(&|document, _| {
            document.complete(local.node);
            if let Some(entry) = &entry {
                document.text = topology::put_node(&document.text, local, entry)?;
            }
            Ok(())
        })
        .await?;
        *store.local_entry.lock() = None;
        Ok(())
    }

    async fn reconcile_nodes(&mut self) -> Result<(), RequestError> {
        let shared = Arc::clone(&self.shared);
        let admin = &shared.node_admin;
        let Some(raft) = &admin.raft else { return Ok(()) };
        let members = raft.router.region_nodes();
        let mut stopped_since = std::mem::take(&mut self.stopped_since);
        if shared.membership.nodes.ids().all(|node| members.contains(&node)) {
            return Ok(());
        }
        let state = shared.store.state();
        let view = admin.nodes().await;
        for found in view.nodes {
            let node = found.node;
            if found.state != NodeState::NotAdded {
                continue;
            }
            let is_joining = state.document.is_joining(node);
            if is_joining && found.is_reachable {
                Box::pin(admin.change_node(node, NodeChange::Add)).await?;
            }
            if is_joining || found.is_reachable {
                continue;
            }
            let since = stopped_since.remove(&node).unwrap_or_else(Instant::now);
            self.stopped_since.insert(node, since);
            if since.elapsed() >= REMOVAL_DELAY
                && view.settled == view.partitions
                && admin.surveyor.is_rebuilt()
            {
                self.ensure(&|document, _| {
                    // The node may have joined again in a later revision.
                    if document.revision == state.document.revision {
                        document.text = topology::remove_node(
                            &document.text,
                            PeerNode {
                                node,
                                ..shared.local()
                            },
                        )?;
                    }
                    Ok(())
                })
                .await?;
            }
        }
        Ok(())
    }

    async fn reconcile_regions(&mut self) -> Result<(), RequestError> {
        let versions = Some((self.shared.store.revision(), self.shared.peers.list().epoch()));
        if self.followed != versions {
            self.ensure(&|document, list| {
                document.abandon_evicted(list);
                Ok(())
            })
            .await?;
            self.ensure(&|document, list| document.follow(list)).await?;
            self.followed = versions;
        }
        Ok(())
    }

    async fn reconcile(&mut self) -> Result<(), RequestError> {
        let announced = self.announce().await;
        if self
            .shared
            .membership
            .groups
            .leads_group_by_lease(SYSTEM_PARTITION)
        {
            Box::pin(self.reconcile_nodes()).await?;
            self.reconcile_regions().await?;
        }
        announced
    }
}

impl Worker for Reconciler {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let shared = &self.shared;
        let is_member = !shared.peers.list().is_provisional()
            && shared.peers.current().is_local_voter()
            && shared.membership.groups.expelled().is_none();
        if is_member && shared.store.revision() > 0 {
            Box::pin(self.reconcile()).await.map_err(|error| match error {
                RequestError::Invalid(reason) => external(format!(
                    "the configuration does not fit the cluster's current members, so correct it with `atoll config set`: {reason}"
                )),
                error => external(error),
            })?;
        }
        Ok(Next::Scheduled)
    }
}
