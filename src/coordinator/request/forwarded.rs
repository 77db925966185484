//! Executes the requests that other nodes forward, through the same path as client requests.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::{AccessCatalog, Authorizer, PolicyBudget};
use atoll_cluster::rpc::RpcResult;
use atoll_cluster::state::NodeIdentity;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::request::{Action, Origin, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::telemetry::{Violation, Violations};
use bytes::Bytes;

use crate::request::admitter::Admitter;
use crate::request::executor::Executor;
use crate::request::response::Response;
use crate::routing::PlacementRouter;
use crate::routing::regions::is_client_request;

/// Authorizes, admits and executes forwarded requests.
pub struct ForwardedExecutor {
    pub identity: NodeIdentity,
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub violations: Arc<Violations>,
    pub placements: Arc<PlacementRouter>,
    pub admitter: Arc<Admitter>,
    pub executor: Arc<Executor>,
}

impl ForwardedExecutor {
    fn admit_for_peer(&self, request: &Request) -> Result<Admission, RequestError> {
        if request.is_low_priority
            && let Some(shedding) = self.admitter.shed_low_priority()
        {
            return Err(RequestError::Shed(shedding));
        }
        let body_bytes = match &request.action {
            Action::Write(transaction) => transaction.size_bytes(),
            Action::Get(_) | Action::Read(_) | Action::Configure(..) => 0,
        };
        let usage = self.access.usage(request.principal);
        self.admitter.admit(body_bytes, usage.as_ref())
    }

    /// Builds the response for a rejected request.
    fn rejection_response(&self, request: &Request, error: RequestError) -> Response {
        Response {
            region: self.identity.region,
            leader: None,
            level: request.consistency,
            applied: RaftIndex::default(),
            result: Err(error),
        }
    }

    /// Executes a request in a placement's engine, which routes it like a client's request. Returns
    /// `None` if this node does not serve the placement.
    pub async fn execute_in(
        &self,
        from: PeerNode,
        placement: PlacementName,
        mut request: Box<Request>,
    ) -> Option<RpcResult<QueryResult>> {
        if !is_client_request(&request) {
            let reason = format!(
                "region {} is not allowed to access {} in placement {placement}: nothing was changed",
                from.region, request.namespace
            );
            self.violations.record(Violation::Administration, &from, &reason);
            return Some(Err(RequestError::Invalid(reason)));
        }
        if let Err(error) = self.authorizer.authorize(&request, &PolicyBudget::default()) {
            return Some(Err(error));
        }
        request.origin = Origin::default();
        request.timeout = request
            .timeout
            .min(Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX));
        let executor = self.placements.local(Some(placement))?;
        Some(self.placements.execute_locally(&executor, *request).await)
    }

    /// Executes a forwarded request and returns the encoded response.
    pub async fn execute(
        &self,
        from: PeerNode,
        request: &mut Request,
        encode: fn(&Response) -> Bytes,
    ) -> Bytes {
        let is_same_region = from.region == self.identity.region;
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
        let request = &*request;
        let reject = |error| encode(&self.rejection_response(request, error));
        if !is_same_region && !is_client_request(request) {
            let verb = if request.is_read() { "read" } else { "write to" };
            let reason = format!(
                "region {} is not allowed to {verb} {}: nothing was changed",
                from.region, request.namespace
            );
            self.violations.record(Violation::Administration, &from, &reason);
            return reject(RequestError::Invalid(reason));
        }
        // Authorize again, because the forwarding node may have missed a key revocation or may
        // allow more anonymous access. Forwarding never grants more than the local rules allow.
        if let Err(error) = self.authorizer.authorize(request, &PolicyBudget::default()) {
            return reject(error);
        }
        let admission = match self.admit_for_peer(request) {
            Ok(admission) => admission,
            // This node is stopping or was removed. `NotLeader` makes the sender try another node.
            Err(RequestError::Unavailable { .. }) => {
                return reject(RequestError::NotLeader { leader: None });
            }
            Err(error) => return reject(error),
        };
        let response = encode(&self.executor.execute(request, &admission).await);
        // Write responses are small and must not be rejected after the write has run.
        if !request.is_read() || response.len() <= limits::SMALL_RESPONSE_BYTES_MAX {
            return response;
        }
        // The limit is inclusive.
        if response.len() > limits::FORWARDED_RESPONSE_BYTES_MAX {
            let node = self.identity.node;
            return reject(RequestError::unavailable(format!(
                "the response of {} bytes is too large to forward between nodes: send the \
                 request directly to {node}, which holds the data",
                response.len()
            )));
        }
        admission.count_response(response).unwrap_or_else(reject)
    }
}
