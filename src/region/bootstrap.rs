//! The bootstrap of a region of several nodes over the connections between them (decision 0018). The decisions are those of
//! [`Bootstrap`](crate::model::agreement::bootstrap); here the others are asked and answered, and what must be durable is
//! written before anything else happens.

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

/// How long the answer to one question is waited for: it may need an fsync. Later it would be too old to count.
const TIMEOUT: Duration = Duration::from_millis(limits::BOOTSTRAP_ANSWER_MS_MAX);

/// What the bootstrap works with.
pub(crate) struct BootstrapParts {
    pub(crate) own: MemberId,
    /// The nodes of its region by configuration, this one among them; several.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// What its disk holds of the bootstrap.
    pub(crate) stored: BootstrapState,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) committer: Arc<dyn Committer>,
    /// The connections to the others.
    pub(crate) peers: PeerConnections,
}

/// Where others are told what this node knows of the bootstrap of their region.
pub(super) struct BootstrapHandle {
    questions: mpsc::Sender<Question>,
    /// The answer to everybody, from when the region is bootstrapped.
    final_answer: Arc<OnceLock<BootstrapAnswer>>,
}

/// Another node asks.
struct Question {
    by: MemberId,
    answer: oneshot::Sender<BootstrapAnswer>,
}

/// The questions of others, for [`bootstrap_region`] to answer.
pub(crate) struct BootstrapQuestions {
    queue: mpsc::Receiver<Question>,
    final_answer: Arc<OnceLock<BootstrapAnswer>>,
}

impl BootstrapHandle {
    /// A handle, and the questions that are asked by it. In a region of one node nobody asks, and nobody need answer.
    pub(super) fn open() -> (Self, BootstrapQuestions) {
        let (questions, queue) = mpsc::channel(limits::BOOTSTRAP_QUESTIONS_MAX);
        let final_answer = Arc::new(OnceLock::new());
        let handle = Self {
            questions,
            final_answer: Arc::clone(&final_answer),
        };
        (handle, BootstrapQuestions { queue, final_answer })
    }

    /// What this node answers to another one; none when it stops, or was refused. Dropped when the asker is gone.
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
        // It may have been given just now.
        self.final_answer.get().cloned()
    }
}

/// Why a node's region is not bootstrapped, or not with it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapRegionError {
    /// It must not go on.
    #[error(transparent)]
    Refused(#[from] BootstrapError),
    /// Its disk does not take the record.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Waits until the region is bootstrapped and all of its nodes have the record on their disks, which it is on this node's, too;
/// bootstraps it, where this node is the one to do so. Where it is in use already, waits until it has this node. From then on the handle
/// answers by itself. May be dropped at any point: whoever calls it again with what is stored then goes on.
///
/// # Errors
/// [`BootstrapRegionError`]. Others get no answers then.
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

/// The end of one question of this node.
struct Asked {
    node: NodeId,
    asked_at: Tick,
    answer: Option<BootstrapAnswer>,
}

struct Running {
    parts: BootstrapParts,
    bootstrap: Bootstrap,
    /// When it was last said for whom this node waits.
    told: Option<Tick>,
    /// Whom this node is asking. Its questions end with the set of tasks.
    under_way: BTreeSet<NodeId>,
    asking: JoinSet<Asked>,
}

impl Running {
    async fn run(mut self, mut questions: BootstrapQuestions) -> Result<OwnMembership, BootstrapRegionError> {
        let mut rounds = interval(Duration::from_millis(limits::BOOTSTRAP_ASK_INTERVAL_MS));
        // Rounds that were missed would all ask the same.
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let clock = &self.parts.clock;
            match self.bootstrap.step(clock.tick(), clock.now())? {
                Step::Done(membership) => {
                    let answer = self.answer(self.parts.own).await?;
                    // Nobody else sets it.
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
                // In order, so that a simulated run can be repeated; each node asks one question at a time.
                biased;
                Some(question) = questions.queue.recv() => {
                    let answer = self.answer(question.by).await?;
                    // Whoever has asked may be gone.
                    let _ = question.answer.send(answer);
                }
                Some(asked) = self.asking.join_next() => self.take_answer(asked),
                _ = rounds.tick() => self.ask_others(),
            }
        }
    }

    /// The answer to a question, and whatever must be durable before it.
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

    /// Says for whom this node waits, not all the time.
    fn tell(&mut self, waiting: &BTreeMap<NodeId, Waiting>) {
        let now = self.parts.clock.tick();
        let interval_ms = limits::BOOTSTRAP_LOG_INTERVAL_MS;
        // `<`: after exactly the interval it is time.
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

/// Asks one node; none if it does not answer.
async fn ask(connection: &dyn Connection, node: NodeId) -> Option<BootstrapAnswer> {
    let answer = timeout(TIMEOUT, ask_on(connection)).await;
    match answer {
        // Each speaks for itself.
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
