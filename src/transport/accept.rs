//! The accepting side: takes incoming handshakes side by side, within a bound, and hands over those that succeed.
//!
//! In TLS 1.3 the dialling side is done before the accepting side has seen its certificate. So that a dial which
//! succeeds means a link that stands, the accepting side confirms: it opens one stream in one direction and finishes
//! it, empty, once the peer's certificate was verified and the connection has its place in the queue.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, Incoming};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::CancellationToken;

use crate::model::ids::ClusterName;
use crate::ports::link::{CloseCode, LinkError};

use super::connection::QuicConnection;
use super::places::Places;
use super::reasons::link_error;
use super::refusals::Refusals;
use super::trust::Trust;

/// What the handshakes of one endpoint share.
#[derive(Clone)]
pub(super) struct Acceptor {
    /// The cluster that a peer's certificate must name.
    pub(super) cluster: ClusterName,
    /// How long a handshake may take.
    pub(super) timeout: Duration,
    /// Whose certificates are taken.
    pub(super) trust: Arc<Trust>,
    /// Where accepted connections go.
    pub(super) accepted: mpsc::Sender<Arc<QuicConnection>>,
    /// Where failed ones are noted.
    pub(super) refusals: Arc<Refusals>,
    /// How many there may be at a time.
    pub(super) places: Arc<Places>,
}

impl Acceptor {
    /// Accepts until `stopped`.
    pub(super) async fn run(self, endpoint: Endpoint, stopped: CancellationToken) {
        loop {
            let incoming = tokio::select! {
                () = stopped.cancelled() => return,
                incoming = endpoint.accept() => incoming,
            };
            let Some(incoming) = incoming else { return };
            self.admit(incoming);
        }
    }

    /// Starts a handshake of its own task, so that a slow one holds up nobody.
    fn admit(&self, incoming: Incoming) {
        // Under pressure, addresses that may be forged get no place before they have proved themselves.
        if self.places.are_crowded() && !incoming.remote_address_validated() && incoming.may_retry() {
            // It fails only where a retry is not possible, which was just ruled out.
            let _ = incoming.retry();
            return;
        }
        let address = incoming.remote_address();
        let Some(place) = self.places.take(address.ip()) else {
            let reason = "too many concurrent handshakes; the peer may retry";
            self.refusals.record(address, reason);
            incoming.refuse();
            return;
        };
        tokio::spawn(self.clone().handshake(incoming, place));
    }

    async fn handshake(self, incoming: Incoming, _place: OwnedSemaphorePermit) {
        let address = incoming.remote_address();
        let outcome = tokio::time::timeout(self.timeout, self.complete(incoming)).await;
        match outcome {
            Ok(Ok(()) | Err(LinkError::ClosedLocally { .. })) => {}
            Ok(Err(error)) => self.refuse(address, &error),
            Err(_) => {
                self.refusals.record(
                    address,
                    &format!("the handshake timed out after {:?}", self.timeout),
                );
            }
        }
    }

    fn refuse(&self, address: SocketAddr, error: &LinkError) {
        match error {
            // The prefix of the error says nothing that the log line does not.
            LinkError::Handshake(reason) => self.refusals.record(address, reason),
            other => self.refusals.record(address, &other.to_string()),
        }
    }

    async fn complete(&self, incoming: Incoming) -> Result<(), LinkError> {
        let connecting = incoming.accept().map_err(|error| link_error(&error, None))?;
        let connection = connecting.await.map_err(|error| link_error(&error, None))?;
        let connection = QuicConnection::new(connection, &self.trust)?;
        confirm_cluster(&connection, self.cluster)?;
        let Ok(place) = self.accepted.reserve().await else {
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
        place.send(Arc::new(connection));
        Ok(())
    }
}

/// Refuses a peer of another cluster. Its certificate is of our authority, so somebody uses one for two clusters.
pub(super) fn confirm_cluster(connection: &QuicConnection, cluster: ClusterName) -> Result<(), LinkError> {
    use crate::ports::link::Connection;
    let found = connection.peer().cluster;
    if found == cluster {
        return Ok(());
    }
    let reason =
        format!("the peer's certificate is for cluster {found}, but this node belongs to cluster {cluster}");
    connection.close(CloseCode::Refused, &reason);
    Err(LinkError::Handshake(reason))
}
