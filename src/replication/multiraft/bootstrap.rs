//! Bootstraps a multi-node region over its peer connections (decision 0018).
//! `Bootstrap` makes the decisions. This module exchanges the
//! messages and persists each state before acting on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_cluster::rpc::streams::{next, open, unexpected};
use atoll_cluster::rpc::{ConnectionError, PeerConnections};
use atoll_core::format::Message;
use atoll_core::format::bootstrap::encode_bootstrap;
use atoll_core::format::keys::meta;
use atoll_core::model::consensus::{
    Bootstrap, BootstrapError, BootstrapResponse, BootstrapState, BootstrapWaitReason, LocalMembership,
    MemberId, Reply, Step,
};
use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::time::Tick;
use atoll_runtime::env::store::{Committer, Durability, Family, StoreError, WriteSet};
use atoll_runtime::env::{Clock, Connection};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Timeout for a bootstrap query, including any fsync that the peer needs before responding. A
/// response that takes longer would be too stale to use.
const TIMEOUT: Duration = Duration::from_millis(limits::BOOTSTRAP_RESPONSE_AGE_MS_MAX);

/// Inputs and dependencies of the bootstrap.
pub struct BootstrapParts {
    pub local_id: MemberId,
    /// All configured nodes in the region, including this node. At least two.
    pub nodes: BTreeSet<NodeId>,
    /// Persisted bootstrap state.
    pub stored: BootstrapState,
    pub clock: Arc<dyn Clock>,
    pub committer: Arc<dyn Committer>,
    pub peers: PeerConnections,
}

/// Handle for serving this node's bootstrap state to peers.
pub(super) struct BootstrapHandle {
    queries: mpsc::Sender<BootstrapQuery>,
    /// Response to all queries once the bootstrap is complete.
    final_response: Arc<OnceLock<BootstrapResponse>>,
}

/// A bootstrap query from a peer.
struct BootstrapQuery {
    from: MemberId,
    response_tx: oneshot::Sender<BootstrapResponse>,
}

/// Queue of peer queries, served by [`bootstrap_region`].
pub struct BootstrapQueries {
    queue: mpsc::Receiver<BootstrapQuery>,
    final_response: Arc<OnceLock<BootstrapResponse>>,
}

impl BootstrapHandle {
    /// Creates a handle and its query queue. Neither is used in a single-node region.
    pub(super) fn open() -> (Self, BootstrapQueries) {
        let (queries, queue) = mpsc::channel(limits::BOOTSTRAP_REQUESTS_MAX);
        let final_response = Arc::new(OnceLock::new());
        let handle = Self {
            queries,
            final_response: Arc::clone(&final_response),
        };
        (
            handle,
            BootstrapQueries {
                queue,
                final_response,
            },
        )
    }

    /// Returns the response to a peer's bootstrap query. Returns `None` if this node is shutting
    /// down or the bootstrap protocol has rejected it. The future is dropped if the peer stops
    /// waiting.
    pub(super) async fn handle_query(&self, from: MemberId) -> Option<BootstrapResponse> {
        if let Some(response) = self.final_response.get() {
            return Some(response.clone());
        }
        let (sender, response) = oneshot::channel();
        let query = BootstrapQuery {
            from,
            response_tx: sender,
        };
        if self.queries.send(query).await.is_ok()
            && let Ok(response) = response.await
        {
            return Some(response);
        }
        // The bootstrap may have just completed.
        self.final_response.get().cloned()
    }
}

/// Failure to bootstrap or join a region.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapRegionError {
    /// The bootstrap protocol rejected this node.
    #[error(transparent)]
    Rejected(#[from] BootstrapError),
    /// The bootstrap state could not be persisted.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Waits until every node in the region, including this node, has persisted the bootstrap record.
/// Starts the bootstrap if this node is the initiator. If the region is already running, waits
/// until this node is added. Afterward, the handle responds to queries directly.
///
/// Cancel safe: calling it again with the stored state resumes the bootstrap.
///
/// # Errors
/// Returns [`BootstrapRegionError`] on failure, after which peers receive no responses.
pub async fn bootstrap_region(
    parts: BootstrapParts,
    queries: BootstrapQueries,
) -> Result<LocalMembership, BootstrapRegionError> {
    let bootstrap = Bootstrap::new(parts.local_id, parts.nodes.clone(), parts.stored.clone())?;
    let driver = BootstrapDriver {
        last_logged: None,
        in_flight: BTreeSet::new(),
        tasks: JoinSet::new(),
        bootstrap,
        parts,
    };
    driver.run(queries).await
}

/// Result of a query sent by this node.
struct QueryOutcome {
    node: NodeId,
    sent_at: Tick,
    response: Option<BootstrapResponse>,
}

struct BootstrapDriver {
    parts: BootstrapParts,
    bootstrap: Bootstrap,
    /// Time of the last progress log message.
    last_logged: Option<Tick>,
    /// Peers with a query in flight. Dropping the task set cancels the queries.
    in_flight: BTreeSet<NodeId>,
    tasks: JoinSet<QueryOutcome>,
}

impl BootstrapDriver {
    async fn run(mut self, mut queries: BootstrapQueries) -> Result<LocalMembership, BootstrapRegionError> {
        let mut rounds = interval(Duration::from_millis(limits::BOOTSTRAP_POLL_INTERVAL_MS));
        // Catching up on missed ticks would only send duplicate queries.
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let clock = &self.parts.clock;
            match self.bootstrap.step(clock.tick(), clock.now())? {
                Step::Done(membership) => {
                    let response = self.respond(self.parts.local_id).await?;
                    // This is the only writer.
                    let _ = queries.final_response.set(response);
                    return Ok(membership);
                }
                Step::Store(state) => {
                    self.store(state).await?;
                    continue;
                }
                Step::Wait(waiting) => self.log_progress(&waiting),
            }
            tokio::select! {
                // A fixed order keeps simulations deterministic. No branch starves, since each node
                // sends one query at a time.
                biased;
                Some(query) = queries.queue.recv() => {
                    let response = self.respond(query.from).await?;
                    // The peer may have stopped waiting.
                    let _ = query.response_tx.send(response);
                }
                Some(outcome) = self.tasks.join_next() => self.on_query_finished(outcome),
                _ = rounds.tick() => self.query_peers(),
            }
        }
    }

    /// Returns the response to a query, first persisting any state that it depends on.
    async fn respond(&mut self, from: MemberId) -> Result<BootstrapResponse, StoreError> {
        loop {
            match self.bootstrap.on_query(from) {
                Reply::Respond(response) => return Ok(response),
                Reply::StoreFirst(state) => self.store(state).await?,
            }
        }
    }

    fn query_peers(&mut self) {
        for node in self.bootstrap.others().collect::<Vec<_>>() {
            if let Ok(connection) = self.parts.peers.connection(node)
                && self.in_flight.insert(node)
            {
                let sent_at = self.parts.clock.tick();
                self.tasks.spawn(async move {
                    let response = query_peer(connection.as_ref(), node).await;
                    QueryOutcome {
                        node,
                        sent_at,
                        response,
                    }
                });
            }
        }
    }

    fn on_query_finished(&mut self, outcome: Result<QueryOutcome, tokio::task::JoinError>) {
        match outcome {
            Ok(outcome) => {
                self.in_flight.remove(&outcome.node);
                if let Some(response) = outcome.response {
                    self.bootstrap.on_response(outcome.sent_at, response);
                }
            }
            Err(error) => {
                tracing::error!(local = %self.parts.local_id, %error, "bootstrap query task failed");
                self.in_flight.clear();
            }
        }
    }

    async fn store(&mut self, state: BootstrapState) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.put(Family::Meta, &meta::bootstrap(), &encode_bootstrap(&state));
        let (done, written) = oneshot::channel();
        let callback = Box::new(move |result| drop(done.send(result)));
        self.parts.committer.submit(set, Durability::Synced, callback);
        written.await.unwrap_or(Err(StoreError::Closed))?;
        let local = self.parts.local_id;
        match &state {
            BootstrapState::NoRecord(Some(initiator)) => {
                tracing::info!(%local, %initiator, "waiting for the initiator to bootstrap the region");
            }
            BootstrapState::NoRecord(None) => {}
            BootstrapState::Recorded(record) => {
                tracing::info!(%local, %record, "this node has stored the bootstrap record of its region");
            }
            BootstrapState::Complete(record) => {
                tracing::info!(%local, %record, "the region is bootstrapped");
            }
            BootstrapState::Member { .. } => {
                tracing::info!(%local, "this node was added to its region");
            }
        }
        self.bootstrap.on_stored(state);
        Ok(())
    }

    /// Logs the nodes that the bootstrap is waiting for. Rate limited.
    fn log_progress(&mut self, waiting: &BTreeMap<NodeId, BootstrapWaitReason>) {
        let now = self.parts.clock.tick();
        let interval_ms = limits::BOOTSTRAP_LOG_INTERVAL_MS;
        if self
            .last_logged
            .is_some_and(|logged_at| now.millis_since(logged_at) < interval_ms)
        {
            return;
        }
        self.last_logged = Some(now);
        let waiting: Vec<String> = waiting
            .iter()
            .map(|(node, reason)| format!("{node} ({reason})"))
            .collect();
        let local = self.parts.local_id;
        tracing::info!(%local, "this node has not joined its region and is not serving requests yet; waiting for {}", waiting.join(", "));
    }
}

/// Queries a node's bootstrap state. Returns `None` if there is no valid response.
async fn query_peer(connection: &dyn Connection, node: NodeId) -> Option<BootstrapResponse> {
    let response = timeout(TIMEOUT, exchange(connection)).await;
    match response {
        // A node may only report its own state.
        Ok(Ok(response)) => (response.member.node == node).then_some(response),
        Ok(Err(error)) => {
            tracing::debug!(%node, %error, "bootstrap query to a peer failed");
            None
        }
        Err(_) => None,
    }
}

async fn exchange(connection: &dyn Connection) -> Result<BootstrapResponse, ConnectionError> {
    let mut stream = open(connection, &Message::GetBootstrap).await?;
    match next(stream.receiver.as_mut(), "a bootstrap response").await? {
        Message::Bootstrap(response) => Ok(response),
        other => Err(unexpected(&other, "a bootstrap response")),
    }
}
