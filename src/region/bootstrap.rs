//! Bootstraps a multi-node region over its peer connections (decision 0018).
//! [`Bootstrap`](crate::model::agreement::bootstrap) makes the decisions. This module exchanges the
//! messages and persists each state before acting on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::model::agreement::bootstrap::{Reply, Step, Waiting};
use crate::model::agreement::{
    Bootstrap, BootstrapAnswer, BootstrapError, BootstrapState, MemberId, OwnMembership,
};
use crate::model::ids::NodeId;
use crate::model::limits;
use crate::model::tick::Tick;
use crate::peers::PeerConnections;
use crate::peers::error::ConnectionError;
use crate::peers::streams::{next, open, unexpected};
use crate::ports::clock::Clock;
use crate::ports::link::Connection;
use crate::ports::store::{Committer, Durability, Family, StoreError, WriteSet};
use crate::wire::bootstrap::encode_bootstrap;
use crate::wire::keys::meta;
use crate::wire::messages::Message;

/// Timeout for a bootstrap query, which may need an fsync. A later response would be too stale to
/// use.
const TIMEOUT: Duration = Duration::from_millis(limits::BOOTSTRAP_ANSWER_MS_MAX);

/// Inputs and dependencies of the bootstrap.
pub(crate) struct BootstrapParts {
    pub(crate) own: MemberId,
    /// All configured nodes in the region, including this node. At least two.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// Persisted bootstrap state.
    pub(crate) stored: BootstrapState,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) committer: Arc<dyn Committer>,
    pub(crate) peers: PeerConnections,
}

/// Handle for serving this node's bootstrap state to peers.
pub(super) struct BootstrapHandle {
    questions: mpsc::Sender<Question>,
    /// Response to all queries once the bootstrap is complete.
    final_answer: Arc<OnceLock<BootstrapAnswer>>,
}

/// A bootstrap query from a peer.
struct Question {
    by: MemberId,
    answer: oneshot::Sender<BootstrapAnswer>,
}

/// Queue of peer queries, served by [`bootstrap_region`].
pub(crate) struct BootstrapQuestions {
    queue: mpsc::Receiver<Question>,
    final_answer: Arc<OnceLock<BootstrapAnswer>>,
}

impl BootstrapHandle {
    /// Creates a handle and its query queue. Neither is used in a single-node region.
    pub(super) fn open() -> (Self, BootstrapQuestions) {
        let (questions, queue) = mpsc::channel(limits::BOOTSTRAP_QUESTIONS_MAX);
        let final_answer = Arc::new(OnceLock::new());
        let handle = Self {
            questions,
            final_answer: Arc::clone(&final_answer),
        };
        (handle, BootstrapQuestions { queue, final_answer })
    }

    /// Returns the response to a peer's query, or `None` if this node is shutting down or was
    /// rejected. The future is dropped if the peer stops waiting.
    pub(super) async fn ask(&self, by: MemberId) -> Option<BootstrapAnswer> {
        if let Some(answer) = self.final_answer.get() {
            return Some(answer.clone());
        }
        let (sender, answer) = oneshot::channel();
        let question = Question { by, answer: sender };
        if self.questions.send(question).await.is_ok()
            && let Ok(answer) = answer.await
        {
            return Some(answer);
        }
        // The bootstrap may have just completed.
        self.final_answer.get().cloned()
    }
}

/// Failure to bootstrap or join a region.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapRegionError {
    /// The bootstrap protocol rejected this node.
    #[error(transparent)]
    Refused(#[from] BootstrapError),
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
pub(crate) async fn bootstrap_region(
    parts: BootstrapParts,
    questions: BootstrapQuestions,
) -> Result<OwnMembership, BootstrapRegionError> {
    let bootstrap = Bootstrap::new(parts.own, parts.nodes.clone(), parts.stored.clone())?;
    let running = Running {
        told: None,
        under_way: BTreeSet::new(),
        asking: JoinSet::new(),
        bootstrap,
        parts,
    };
    running.run(questions).await
}

/// Result of a query sent by this node.
struct Asked {
    node: NodeId,
    asked_at: Tick,
    answer: Option<BootstrapAnswer>,
}

struct Running {
    parts: BootstrapParts,
    bootstrap: Bootstrap,
    /// Time of the last progress log message.
    told: Option<Tick>,
    /// Peers with a query in flight. Dropping the task set cancels the queries.
    under_way: BTreeSet<NodeId>,
    asking: JoinSet<Asked>,
}

impl Running {
    async fn run(mut self, mut questions: BootstrapQuestions) -> Result<OwnMembership, BootstrapRegionError> {
        let mut rounds = interval(Duration::from_millis(limits::BOOTSTRAP_ASK_INTERVAL_MS));
        // Catching up on missed ticks would only send duplicate queries.
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let clock = &self.parts.clock;
            match self.bootstrap.step(clock.tick(), clock.now())? {
                Step::Done(membership) => {
                    let answer = self.answer(self.parts.own).await?;
                    // This is the only writer.
                    let _ = questions.final_answer.set(answer);
                    return Ok(membership);
                }
                Step::Store(state) => {
                    self.store(state).await?;
                    continue;
                }
                Step::Wait(waiting) => self.tell(&waiting),
            }
            tokio::select! {
                // A fixed order keeps simulations deterministic. No branch starves, since each node
                // sends one query at a time.
                biased;
                Some(question) = questions.queue.recv() => {
                    let answer = self.answer(question.by).await?;
                    // The peer may have stopped waiting.
                    let _ = question.answer.send(answer);
                }
                Some(asked) = self.asking.join_next() => self.take_answer(asked),
                _ = rounds.tick() => self.ask_others(),
            }
        }
    }

    /// Returns the response to a query, first persisting any state that it depends on.
    async fn answer(&mut self, by: MemberId) -> Result<BootstrapAnswer, StoreError> {
        loop {
            match self.bootstrap.asked(by) {
                Reply::Answer(answer) => return Ok(answer),
                Reply::StoreFirst(state) => self.store(state).await?,
            }
        }
    }

    fn ask_others(&mut self) {
        for node in self.bootstrap.others().collect::<Vec<_>>() {
            if let Ok(connection) = self.parts.peers.connection(node)
                && self.under_way.insert(node)
            {
                let asked_at = self.parts.clock.tick();
                self.asking.spawn(async move {
                    let answer = ask(connection.as_ref(), node).await;
                    Asked {
                        node,
                        asked_at,
                        answer,
                    }
                });
            }
        }
    }

    fn take_answer(&mut self, asked: Result<Asked, tokio::task::JoinError>) {
        match asked {
            Ok(asked) => {
                self.under_way.remove(&asked.node);
                if let Some(answer) = asked.answer {
                    self.bootstrap.answered(asked.asked_at, answer);
                }
            }
            Err(error) => {
                tracing::error!(own = %self.parts.own, %error, "bootstrap query task failed");
                self.under_way.clear();
            }
        }
    }

    async fn store(&mut self, state: BootstrapState) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.put(Family::Meta, &meta::bootstrap(), &encode_bootstrap(&state));
        let (done, written) = oneshot::channel();
        let told = Box::new(move |result| drop(done.send(result)));
        self.parts.committer.submit(set, Durability::Synced, told);
        written.await.unwrap_or(Err(StoreError::Closed))?;
        let own = self.parts.own;
        match &state {
            BootstrapState::NoRecord(Some(initiator)) => {
                tracing::info!(%own, %initiator, "waiting for the initiator to bootstrap the region");
            }
            BootstrapState::NoRecord(None) => {}
            BootstrapState::Recorded(record) => {
                tracing::info!(%own, %record, "this node has stored the bootstrap record of its region");
            }
            BootstrapState::Complete(record) => {
                tracing::info!(%own, %record, "the region is bootstrapped");
            }
            BootstrapState::Member { .. } => {
                tracing::info!(%own, "this node was added to its region");
            }
        }
        self.bootstrap.stored(state);
        Ok(())
    }

    /// Logs the nodes that the bootstrap is waiting for. Rate limited.
    fn tell(&mut self, waiting: &BTreeMap<NodeId, Waiting>) {
        let now = self.parts.clock.tick();
        let interval_ms = limits::BOOTSTRAP_LOG_INTERVAL_MS;
        if self.told.is_some_and(|told| now.millis_since(told) < interval_ms) {
            return;
        }
        self.told = Some(now);
        let waiting: Vec<String> = waiting
            .iter()
            .map(|(node, why)| format!("{node} ({why})"))
            .collect();
        let own = self.parts.own;
        tracing::info!(%own, "this node has not joined its region and is not serving requests yet; waiting for {}", waiting.join(", "));
    }
}

/// Queries a node's bootstrap state. Returns `None` if there is no valid response.
async fn ask(connection: &dyn Connection, node: NodeId) -> Option<BootstrapAnswer> {
    let answer = timeout(TIMEOUT, ask_on(connection)).await;
    match answer {
        // A node may only report its own state.
        Ok(Ok(answer)) => (answer.member.node == node).then_some(answer),
        Ok(Err(error)) => {
            tracing::debug!(%node, %error, "bootstrap query to a peer failed");
            None
        }
        Err(_) => None,
    }
}

async fn ask_on(connection: &dyn Connection) -> Result<BootstrapAnswer, ConnectionError> {
    let mut stream = open(connection, &Message::AskBootstrap).await?;
    match next(stream.receiver.as_mut(), "a bootstrap response").await? {
        Message::Bootstrap(answer) => Ok(answer),
        other => Err(unexpected(&other, "a bootstrap response")),
    }
}
