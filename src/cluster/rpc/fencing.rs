//! Disconnects nodes that an operator has declared lost, and announces them to all other nodes
//! (decision 0067).
//!
//! A node is trusted only about its own region. A fenced node that is rejected by a node of its
//! region fences itself and closes all connections, so it cannot form a quorum with other lost
//! nodes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_runtime::env::{CloseCode, Connection, LinkError, Stream, error_chain};
use atoll_runtime::wait::RetryPolicy;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use crate::rpc::error::{ConnectionError, HANDSHAKE_TIMEOUT, HandlerError};
use crate::rpc::service::PeerService;
use crate::rpc::streams::{next, open};
use crate::state::FencedNodes;

/// Delay before repeating an announcement that the peer has not confirmed.
const ANNOUNCE_RETRY: RetryPolicy = RetryPolicy::every(Duration::from_secs(1));

/// Wraps a peer service so that it never serves a fenced node.
pub struct Fencing {
    inner: Arc<dyn PeerService>,
    fenced: Arc<FencedNodes>,
}

impl Fencing {
    pub fn wrap(inner: Arc<impl PeerService>, fenced: &Arc<FencedNodes>) -> Arc<dyn PeerService> {
        let fenced = Arc::clone(fenced);
        Arc::new(Self { inner, fenced })
    }

    /// Waits until either end of a connection is fenced. Completes on the first poll if that is
    /// already the case, which is before the connection carries any request.
    async fn until_fenced(&self, remote: &Introduction) -> ConnectionError {
        let mut changes = self.fenced.subscribe();
        loop {
            // A fenced node has no authority to fence the peer.
            if self.fenced.contains_local() {
                return ConnectionError::LocalFenced;
            }
            if self.fenced.contains(remote.region, remote.member()) {
                return ConnectionError::Fenced(remote.node);
            }
            changes.changed().await;
        }
    }

    /// Sends the fenced members of the local region, if any, now and after every change.
    async fn announce(&self, connection: &dyn Connection) -> Infallible {
        let mut changes = self.fenced.subscribe();
        let mut confirmed = BTreeSet::new();
        let mut retrier = ANNOUNCE_RETRY.start();
        loop {
            let members = self.fenced.in_local_region();
            if members == confirmed {
                changes.changed().await;
                continue;
            }
            let exchange = async {
                let mut stream = open(connection, &Message::Fenced(members.clone())).await?;
                next(stream.receiver.as_mut(), "a confirmation").await
            };
            match timeout(HANDSHAKE_TIMEOUT, exchange).await {
                Ok(Ok(Message::ResponseEnd(Ok(())))) => confirmed = members,
                _ => retrier.pause().await,
            }
        }
    }
}

/// Returns whether the peer closed the connection because it has fenced this node.
fn is_fence(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::Link(LinkError::ClosedByPeer { code, .. }) if *code == CloseCode::Fenced)
}

impl PeerService for Fencing {
    fn is_paused(&self, node: &PeerNode) -> bool {
        self.inner.is_paused(node)
    }

    fn run_outbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                error = self.until_fenced(remote) => Err(error),
                result = self.inner.run_outbound(remote, connection, control) => result,
                never = self.announce(connection.as_ref()) => Ok(never),
            }
        })
    }

    fn on_outbound_error(&self, node: &PeerNode, error: &ConnectionError) {
        // The peer's incarnation is unknown here, so the peer may itself be fenced if its name is.
        // Two sides that have fenced each other must not both stop.
        if is_fence(error)
            && node.region == self.fenced.region
            && self
                .fenced
                .in_local_region()
                .iter()
                .all(|fenced| fenced.node != node.node)
        {
            self.fenced.add_local();
        }
        self.inner.on_outbound_error(node, error);
    }

    fn run_inbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            let Err(error) = tokio::select! {
                biased;
                error = self.until_fenced(remote) => return Err(error),
                result = self.inner.run_inbound(remote, connection, control) => result,
            };
            if remote.region == self.fenced.region && is_fence(&error) {
                self.fenced.add_local();
            }
            Err(error)
        })
    }

    fn on_inbound_error(&self, node: &PeerNode, reason: &str) {
        self.inner.on_inbound_error(node, reason);
    }

    fn serve<'a>(
        &'a self,
        remote: &'a Introduction,
        first: Message,
        mut stream: Stream,
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async move {
            let Message::Fenced(members) = first else {
                return self.inner.serve(remote, first, stream).await;
            };
            let stored = self.fenced.add(remote.region, &members).await;
            let response = Message::ResponseEnd(stored.map_err(|error| error_chain(&error)));
            // The peer repeats the announcement if it receives no response.
            let _ = stream.sender.send(response.encode()).await;
            Ok(())
        })
    }

    fn handle_call(
        &self,
        from: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        self.inner.handle_call(from, partition, body)
    }
}
