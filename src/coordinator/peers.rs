//! Handles requests from other nodes, in any region, through the same path as client requests.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::admission::Admission;
use crate::catalog::authorizer::PolicyBudget;
use crate::coordinator::{LocalRegion, Response};
use crate::model::access::{Principal, Resource};
use crate::model::errors::RegionError;
use crate::model::limits;
use crate::model::policy::AccessRequest;
use crate::model::raft::RaftIndex;
use crate::model::request::{Action, Origin, Request};
use crate::peers::request_handler::PeerRequestHandler;
use crate::telemetry::violations::Violation;
use crate::topology::peer_node::PeerNode;
use crate::wire::codec::DecodeError;
use crate::wire::requests::{PeerRequest, encode_response};

#[async_trait]
impl PeerRequestHandler for LocalRegion {
    async fn handle_peer_request(&self, from: PeerNode, request: &[u8]) -> Result<Bytes, DecodeError> {
        let mut request = match PeerRequest::decode(request)? {
            PeerRequest::Execute(request) => request,
            // Status and digest requests bypass admission control.
            PeerRequest::Status => return Ok(encode_response(&self.status())),
            PeerRequest::Digest => return Ok(encode_response(&self.digest().await)),
            PeerRequest::ConfirmSettings { change, timeout } => {
                return Ok(encode_response(
                    &self.on_confirm_settings(&from, &change, timeout).await,
                ));
            }
            PeerRequest::Chunks(request) => return Ok(self.handle_chunk_request(&from, request).await),
        };
        let is_same_region = from.region == self.region();
        request.origin = if is_same_region {
            Origin {
                node: Some(from.node),
                ..request.origin
            }
        } else {
            Origin {
                region: Some(from.region),
                ..Origin::default()
            }
        };
        let max_timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX);
        request.timeout = request.timeout.min(max_timeout);
        let reject = |error| Ok(encode_response(&self.rejection_response(&request, error)));
        if !is_same_region && !is_client_request(&request) {
            let verb = if request.is_read() { "read" } else { "write to" };
            let reason = format!(
                "region {} is not allowed to {verb} {}: nothing was changed",
                from.region, request.namespace
            );
            let violations = &self.context().violations;
            violations.record(Violation::Administration, &from, &reason);
            return reject(RegionError::Invalid(reason));
        }
        // Authorize again, because the forwarding node may have missed a key revocation or may
        // allow more anonymous access. Forwarding never grants more than the local rules allow.
        let authorizer = &self.context().authorizer;
        if let Err(error) = authorizer.authorize(&request, &PolicyBudget::default()) {
            return reject(error);
        }
        let admission = match self.admit_for_peer(&request) {
            Ok(admission) => admission,
            // This node is stopping or was removed. `NotLeader` makes the sender try another node.
            Err(RegionError::Unavailable { .. }) => {
                return reject(RegionError::NotLeader { leader: None });
            }
            Err(error) => return reject(error),
        };
        let response = encode_response(&self.execute(&request, &admission).await);
        // Write responses are small and must not be rejected after the write has run.
        if !request.is_read() || response.len() <= limits::SMALL_RESPONSE_BYTES_MAX {
            return Ok(response);
        }
        // The limit is inclusive.
        if response.len() > limits::FORWARDED_RESPONSE_BYTES_MAX {
            let node = self.context().identity.node;
            return reject(RegionError::unavailable(format!(
                "the response of {} bytes is too large to forward between nodes: send the \
                 request directly to {node}, which holds the data",
                response.len()
            )));
        }
        admission.count_response(response).or_else(reject)
    }
}

/// Returns whether this is a client request for records or namespaces. Only such requests may be
/// forwarded between regions. Operators connect to a region directly, and each region reads and
/// writes system records itself.
pub(super) fn is_client_request(request: &Request) -> bool {
    let is_client_resource = |access: AccessRequest<'_>| match access.resource {
        Resource::Namespace(namespace) => !namespace.is_system(),
        Resource::Tenant => true,
        Resource::Cluster => false,
    };
    request.required_permissions().all(is_client_resource) && request.principal != Principal::Store
}

impl LocalRegion {
    fn admit_for_peer(&self, request: &Request) -> Result<Admission, RegionError> {
        if request.is_low_priority
            && let Some(shedding) = self.shed_low_priority()
        {
            return Err(RegionError::Shed(shedding));
        }
        let body_bytes = match &request.action {
            Action::Write(transaction) => transaction.size_bytes(),
            Action::Get(_) | Action::Read(_) | Action::Configure(..) => 0,
        };
        let usage = self.context().access.usage(request.principal);
        self.admit(body_bytes, usage.as_ref())
    }

    /// Builds the response for a rejected request.
    fn rejection_response(&self, request: &Request, error: RegionError) -> Response {
        Response {
            region: self.region(),
            leader: None,
            level: request.consistency,
            applied: RaftIndex::default(),
            result: Err(error),
        }
    }
}
