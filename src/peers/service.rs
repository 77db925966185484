//! What connections are for: the hooks through which `region` and `replication` use them.

use std::convert::Infallible;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::context::peer_node::PeerNode;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::peers::error::ConnectionError;
use crate::ports::link::{Connection, Stream};
use crate::wire::messages::{Introduction, Message};

/// Why a request has no answer, for people on the other side.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AnswerError(pub(crate) String);

impl AnswerError {
    /// As much of it as is sent.
    pub(super) fn words(mut self) -> String {
        let len = self.0.floor_char_boundary(limits::CALL_REASON_BYTES_MAX);
        self.0.truncate(len);
        self.0
    }
}

/// What the connections to some nodes are for.
///
/// Each future is dropped when its connection ends, or nobody waits for it any more: what must be finished runs elsewhere.
#[async_trait]
pub(crate) trait PeerService: Send + Sync + 'static {
    /// Whether an operator has paused the connections to a node: it is not dialled, and not let in.
    fn is_paused(&self, _: &PeerNode) -> bool {
        false
    }

    /// This node has dialled another one: works on the control stream until the connection ends, and says why. Nobody is asked on the
    /// connection before this was polled once.
    async fn dialled(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        control: Stream,
    ) -> Result<Infallible, ConnectionError>;

    /// The connection that this node had dialled has ended, or there was none to be had.
    fn not_dialled(&self, node: &PeerNode, why: &ConnectionError);

    /// Another node has dialled this one: works on the control stream until the connection ends, and says why.
    async fn accepted(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        control: Stream,
    ) -> Result<Infallible, ConnectionError>;

    /// A node that has dialled this one was refused, or its connection has failed.
    fn not_accepted(&self, _: &PeerNode, _: &str) {}

    /// Serves another stream of such a connection, by its first message. An error ends the connection.
    async fn serve(
        &self,
        theirs: &Introduction,
        first: Message,
        stream: Stream,
    ) -> Result<(), ConnectionError>;

    /// Answers a short request about a partition, which exists.
    async fn answer(&self, _: NodeId, _: PartitionId, _: Bytes) -> Result<Bytes, AnswerError> {
        Err(AnswerError(
            "this request type is not supported between regions".to_owned(),
        ))
    }
}
