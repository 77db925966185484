//! Handles requests from other nodes, in any region, through the same path as client requests.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::context::admissions::Admission;
use crate::context::breaches::Breach;
use crate::context::errors::RegionError;
use crate::context::peer_node::{AnswerPeers, PeerNode};
use crate::context::policies::PolicyBudget;
use crate::coordinator::{LocalRegion, Response};
use crate::model::access::{Principal, Resource};
use crate::model::limits;
use crate::model::policy::Asked;
use crate::model::raft::RaftIndex;
use crate::model::request::{Action, Origin, Request};
use crate::wire::codec::DecodeError;
use crate::wire::requests::{PeerRequest, encode_answer};

#[async_trait]
impl AnswerPeers for LocalRegion {
    async fn answer(&self, from: PeerNode, request: &[u8]) -> Result<Bytes, DecodeError> {
        let mut request = match PeerRequest::decode(request)? {
            PeerRequest::Execute(request) => request,
            // Status and digest requests bypass admission control.
            PeerRequest::Status => return Ok(encode_answer(&self.status())),
            PeerRequest::Digest => return Ok(encode_answer(&self.digest().await)),
            PeerRequest::ConfirmSettings { change, timeout } => {
                return Ok(encode_answer(
                    &self.on_confirm_settings(&from, &change, timeout).await,
                ));
            }
            PeerRequest::Chunks(request) => return Ok(self.answer_about_chunks(&from, request).await),
        };
        let is_inside = from.region == self.region();
        request.origin = if is_inside {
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
        let most = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX);
        request.timeout = request.timeout.min(most);
        let refused = |error| Ok(encode_answer(&self.refusal(&request, error)));
        if !is_inside && !is_of_clients(&request) {
            let what = if request.is_read() { "read" } else { "write to" };
            let reason = format!(
                "region {} is not allowed to {what} {}: nothing was changed",
                from.region, request.namespace
            );
            let breaches = &self.context().breaches;
            breaches.note(Breach::Administration, &from, &reason);
            return refused(RegionError::Invalid(reason));
        }
        // Authorize again, because the forwarding node may have missed a key revocation or may
        // allow more anonymous access. Forwarding never grants more than the local rules allow.
        if let Err(error) = self.context().authorize(&request, &PolicyBudget::default()) {
            return refused(error);
        }
        let admission = match self.admit_for_peer(&request) {
            Ok(admission) => admission,
            // This node is stopping or was removed. `NotLeader` makes the sender try another node.
            Err(RegionError::Unavailable { .. }) => {
                return refused(RegionError::NotLeader { leader: None });
            }
            Err(error) => return refused(error),
        };
        let answer = encode_answer(&self.execute(&request, &admission).await);
        // Write responses are small and must not be rejected after the write has run.
        if !request.is_read() || answer.len() <= limits::SMALL_ANSWER_BYTES_MAX {
            return Ok(answer);
        }
        // The limit is inclusive.
        if answer.len() > limits::FORWARDED_ANSWER_BYTES_MAX {
            let node = self.context().identity.node;
            return refused(RegionError::unavailable(format!(
                "the response of {} bytes is too large to forward between nodes: send the \
                 request directly to {node}, which holds the data",
                answer.len()
            )));
        }
        admission.count_answer(answer).or_else(refused)
    }
}

/// Returns whether a request may be forwarded between regions, which is true only for client
/// requests on records and namespaces. Operators address a region directly, and each region reads
/// and writes system records itself.
pub(super) fn is_of_clients(request: &Request) -> bool {
    let is_theirs = |asked: Asked<'_>| match asked.resource {
        Resource::Namespace(namespace) => !namespace.is_system(),
        Resource::Tenant => true,
        Resource::Cluster => false,
    };
    request.needs().all(is_theirs) && request.principal != Principal::Store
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
    fn refusal(&self, request: &Request, error: RegionError) -> Response {
        Response {
            region: self.region(),
            leader: None,
            level: request.consistency,
            applied: RaftIndex::default(),
            result: Err(error),
        }
    }
}
