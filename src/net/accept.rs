//! Accepts peer connections. Runs a bounded number of handshakes concurrently and queues the
//! established connections.
//!
//! In TLS 1.3, the client finishes its handshake before the server has verified the client
//! certificate. To make a successful dial imply an established link, the server confirms
//! explicitly. Once it has verified the certificate and reserved a queue slot, it opens and
//! finishes an empty unidirectional stream.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::model::ids::ClusterName;
use atoll_runtime::env::{CloseCode, LinkError};
use atoll_runtime::supervision::{Activity, Failure};
use quinn::{Endpoint, Incoming};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::cap::Caps;
use super::connection::QuicConnection;
use super::join::{self, JoinCall};
use super::permits::HandshakePermits;
use super::reasons::link_error;
use super::rejections::HandshakeRejections;
use super::trust::Trust;

/// State shared by all incoming handshakes on an endpoint.
#[derive(Clone)]
pub(super) struct HandshakeAcceptor {
    /// The cluster that a peer's certificate must name.
    pub(super) cluster: ClusterName,
    /// Handshake timeout.
    pub(super) timeout: Duration,
    /// Determines which peer certificates are trusted.
    pub(super) trust: Arc<Trust>,
    /// Queue of accepted connections.
    pub(super) accepted: mpsc::Sender<Arc<QuicConnection>>,
    /// Records failed handshakes.
    pub(super) rejections: Arc<HandshakeRejections>,
    /// Limits the number of concurrent handshakes.
    pub(super) permits: Arc<HandshakePermits>,
    pub(super) caps: Arc<Caps>,
    /// Queue of join requests. Empty if the node does not accept them.
    pub(super) joins: Arc<OnceLock<mpsc::Sender<JoinCall>>>,
}

impl HandshakeAcceptor {
    /// Accepts connections until the endpoint is closed.
    pub(super) async fn run((acceptor, endpoint): (Self, Endpoint), _: Activity) -> Result<(), Failure> {
        while let Some(incoming) = endpoint.accept().await {
            acceptor.admit(incoming);
        }
        Ok(())
    }

    /// Runs the handshake in a separate task, so that a slow peer does not block other peers.
    fn admit(&self, incoming: Incoming) {
        // Under load, validate the address before granting a permit, because it may be spoofed.
        if self.permits.is_under_load() && !incoming.remote_address_validated() && incoming.may_retry() {
            // This cannot fail, because `may_retry` was checked above.
            let _ = incoming.retry();
            return;
        }
        let address = incoming.remote_address();
        let Some(permit) = self.permits.try_acquire(address.ip()) else {
            let reason = "too many concurrent handshakes; the peer may retry";
            self.rejections.record(address, reason);
            incoming.refuse();
            return;
        };
        if !join::is_join(&incoming) {
            tokio::spawn(self.clone().handshake(incoming, permit));
        } else if let Some(calls) = self.joins.get() {
            tokio::spawn(join::serve(
                incoming,
                Arc::clone(&self.trust),
                calls.clone(),
                permit,
            ));
        } else {
            incoming.refuse();
        }
    }

    async fn handshake(self, incoming: Incoming, _permit: OwnedSemaphorePermit) {
        let address = incoming.remote_address();
        let outcome = tokio::time::timeout(self.timeout, self.complete(incoming)).await;
        match outcome {
            Ok(Ok(()) | Err(LinkError::ClosedLocally { .. })) => {}
            // Omit the error's prefix, which would repeat the log message.
            Ok(Err(LinkError::Handshake(reason))) => self.rejections.record(address, &reason),
            Ok(Err(error)) => self.rejections.record(address, &error.to_string()),
            Err(_) => {
                self.rejections.record(
                    address,
                    &format!("the handshake timed out after {:?}", self.timeout),
                );
            }
        }
    }

    async fn complete(&self, incoming: Incoming) -> Result<(), LinkError> {
        let connecting = incoming.accept().map_err(|error| link_error(&error, None))?;
        let connection = connecting.await.map_err(|error| link_error(&error, None))?;
        let connection = QuicConnection::new(connection, &self.trust, &self.caps)?;
        confirm_cluster(&connection, self.cluster)?;
        let Ok(permit) = self.accepted.reserve().await else {
            return Err(LinkError::ClosedLocally {
                reason: "the node is shutting down".to_owned(),
            });
        };
        let mut confirmation = connection
            .quic()
            .open_uni()
            .await
            .map_err(|error| link_error(&error, None))?;
        confirmation
            .finish()
            .map_err(|error| LinkError::Failed(error.to_string()))?;
        permit.send(Arc::new(connection));
        Ok(())
    }
}

/// Rejects a peer from another cluster. Such a peer passes TLS verification if two clusters share a
/// CA.
pub(super) fn confirm_cluster(connection: &QuicConnection, cluster: ClusterName) -> Result<(), LinkError> {
    use atoll_runtime::env::Connection;
    let found = connection.peer().cluster;
    if found == cluster {
        return Ok(());
    }
    let reason =
        format!("the peer's certificate is for cluster {found}, but this node belongs to cluster {cluster}");
    connection.close(CloseCode::Rejected, &reason);
    Err(LinkError::Handshake(reason))
}
