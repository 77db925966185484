//! Serves connections within the region: heartbeats, bootstrap and, after that, Raft group
//! requests.
//!
//! A node sends heartbeats on its outbound connections and acknowledges them on its inbound
//! connections (decision 0018).

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::{MissedTickBehavior, interval};

use crate::context::node_table::NodeTable;
use crate::context::peer_node::PeerNode;
use crate::model::agreement::liveness::HEARTBEAT_INTERVAL_MS;
use crate::model::ids::{NodeId, PartitionCount, PartitionId};
use crate::peers::error::ConnectionError;
use crate::peers::service::AnswerError;
use crate::peers::streams::{exist, next, unexpected};
use crate::peers::{PeerService, question, serve_rows};
use crate::ports::clock::Clock;
use crate::ports::error_chain;
use crate::ports::link::{Connection, FrameReceiver, FrameSender, Stream};
use crate::region::bootstrap::{BootstrapHandle, BootstrapQuestions};
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::GroupAnswer;
use crate::wire::heartbeat::NodeHeartbeat;
use crate::wire::messages::{Introduction, Message};

/// Peer service for the other nodes in the local region.
pub(crate) struct RegionPeers {
    clock: Arc<dyn Clock>,
    nodes: Arc<NodeTable>,
    partitions: PartitionCount,
    bootstrap: BootstrapHandle,
    /// Set once the region is bootstrapped and the local groups exist.
    groups: OnceLock<Arc<MultiRaft>>,
}

/// Unregisters an inbound connection when its session ends.
struct Accepted<'a> {
    nodes: &'a NodeTable,
    node: NodeId,
    number: u64,
}

impl Drop for Accepted<'_> {
    fn drop(&mut self) {
        self.nodes.not_accepted(&self.node, self.number);
    }
}

impl RegionPeers {
    /// Creates the service and its queue of bootstrap queries. The region need not be bootstrapped
    /// yet. `nodes` must list the peers that the service handles.
    pub(crate) fn open(
        clock: Arc<dyn Clock>,
        nodes: Arc<NodeTable>,
        partitions: PartitionCount,
    ) -> (Arc<Self>, BootstrapQuestions) {
        let (bootstrap, questions) = BootstrapHandle::open();
        let peers = Self {
            clock,
            nodes,
            partitions,
            bootstrap,
            groups: OnceLock::new(),
        };
        (Arc::new(peers), questions)
    }

    /// Starts routing requests to the groups after the bootstrap. Later calls have no effect.
    pub(crate) fn hand_over(&self, groups: Arc<MultiRaft>) {
        let _ = self.groups.set(groups);
    }

    fn groups(&self) -> Option<&MultiRaft> {
        self.groups.get().map(Arc::as_ref)
    }

    async fn send_heartbeats(
        &self,
        node: NodeId,
        sender: &mut dyn FrameSender,
    ) -> Result<Infallible, ConnectionError> {
        let mut heartbeats = interval(Duration::from_millis(HEARTBEAT_INTERVAL_MS));
        // Catching up on missed ticks would only send duplicate heartbeats.
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            heartbeats.tick().await;
            let said = self.groups().map(MultiRaft::own_heartbeat);
            let heartbeat = Arc::new(NodeHeartbeat {
                number: self.nodes.next_number(&node),
                clock: self.clock.now(),
                ..said.unwrap_or_default()
            });
            self.nodes
                .sending(&node, self.clock.tick(), Arc::clone(&heartbeat));
            sender.send(Message::NodeHeartbeat(heartbeat).encode()).await?;
        }
    }

    async fn take_acknowledgements(
        &self,
        node: NodeId,
        receiver: &mut dyn FrameReceiver,
    ) -> Result<Infallible, ConnectionError> {
        loop {
            match next(receiver, "an acknowledgement").await? {
                Message::AcknowledgeHeartbeat(acknowledgement) => {
                    let named = acknowledgement.except.iter().copied();
                    exist("an acknowledgement", named, self.partitions)?;
                    self.nodes.acknowledge(&node, &acknowledgement)?;
                }
                other => return Err(unexpected(&other, "an acknowledgement")),
            }
        }
    }

    async fn take_heartbeat(
        &self,
        node: NodeId,
        heartbeat: Arc<NodeHeartbeat>,
        sender: &mut dyn FrameSender,
    ) -> Result<(), ConnectionError> {
        exist("a heartbeat", heartbeat.leads.keys().copied(), self.partitions)?;
        self.nodes.heard(&node, self.clock.tick(), Arc::clone(&heartbeat));
        let acknowledgement = self.groups().and_then(|groups| groups.heard(node, &heartbeat));
        if let Some(acknowledgement) = acknowledgement {
            let frame = Message::AcknowledgeHeartbeat(acknowledgement).encode();
            sender.send(frame).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl PeerService for RegionPeers {
    async fn dialled(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        self.nodes.dialled(theirs, Arc::clone(connection));
        let Stream {
            mut sender,
            mut receiver,
        } = control;
        tokio::select! {
            biased;
            taken = self.take_acknowledgements(theirs.node, receiver.as_mut()) => taken,
            told = self.send_heartbeats(theirs.node, sender.as_mut()) => told,
        }
    }

    fn not_dialled(&self, node: &PeerNode, why: &ConnectionError) {
        self.nodes.not_dialled(&node.node, &error_chain(why));
    }

    async fn accepted(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        mut control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let _accepted = Accepted {
            nodes: &self.nodes,
            node: theirs.node,
            number: self.nodes.accepted(theirs, Arc::clone(connection)),
        };
        loop {
            match next(control.receiver.as_mut(), "a heartbeat").await? {
                Message::NodeHeartbeat(heartbeat) => {
                    self.take_heartbeat(theirs.node, heartbeat, control.sender.as_mut())
                        .await?;
                }
                other => return Err(unexpected(&other, "a heartbeat")),
            }
        }
    }

    async fn serve(
        &self,
        theirs: &Introduction,
        first: Message,
        mut stream: Stream,
    ) -> Result<(), ConnectionError> {
        match first {
            Message::Question(asked) => match self.groups() {
                Some(groups) => question::answer(groups.answer_call(theirs.node, &asked), stream).await,
                // The caller may have stopped waiting.
                None => drop(stream.sender.send(Message::Starting.encode()).await),
            },
            asked @ (Message::AskRows { .. } | Message::AskDigest { .. }) => {
                if let Some(groups) = self.groups() {
                    serve_rows::serve(&groups.context, theirs.region, asked, &mut stream).await;
                }
            }
            // A node that is shutting down or was rejected closes the stream without a response.
            Message::AskBootstrap => {
                if let Some(mut answer) = self.bootstrap.ask(theirs.member()).await {
                    answer.members = self.groups().map(MultiRaft::members).unwrap_or_default();
                    // A canceled request is no reason to close the connection.
                    let _ = stream.sender.send(Message::Bootstrap(answer).encode()).await;
                }
            }
            other => return Err(unexpected(&other, "a request")),
        }
        Ok(())
    }

    async fn answer(&self, from: NodeId, partition: PartitionId, body: Bytes) -> Result<Bytes, AnswerError> {
        match self.groups() {
            Some(groups) => Box::pin(groups.answer(from, partition, body)).await,
            None => Ok(GroupAnswer::Starting.encode()),
        }
    }
}
