//! Requests of other nodes, of this region and of others: answered as those of clients are.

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
            // However much there is to do.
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
        // Whoever has passed it on may not have heard yet that a key was revoked, or let strangers do more. Its word for a client can only take
        // away from what is known here.
        if let Err(error) = self.context().authorize(&request, &PolicyBudget::default()) {
            return refused(error);
        }
        let admission = match self.admit_for_peer(&request) {
            Ok(admission) => admission,
            // It stops or was removed, and others lead: whoever has asked looks for the next one.
            Err(RegionError::Unavailable { .. }) => {
                return refused(RegionError::NotLeader { leader: None });
            }
            Err(error) => return refused(error),
        };
        let answer = encode_answer(&self.execute(&request, &admission).await);
        // What was done is told in few bytes, and not to be refused.
        if !request.is_read() || answer.len() <= limits::SMALL_ANSWER_BYTES_MAX {
            return Ok(answer);
        }
        // `>`: what is exactly as large as the limit is taken.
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

/// Whether other regions may pass a request on to this one: only what clients ask of records and namespaces. Operators ask the region that they
/// mean, and what is the store's own each region reads and writes itself.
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

    /// The answer to what was not worked on.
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
