//! Responses to requests, and errors for calls that return no usable response.

use atoll_cluster::define_rpcs;
use atoll_cluster::rpc::{EncodedRpc, Rpc};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{PeerRequest, decode_response, encode_response};
use atoll_core::model::causality::footprint::Footprint;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::Request;
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The response to a request, produced by this node or received from another.
#[derive(Debug, Serialize, Deserialize)]
pub struct Response {
    /// The region that served the request.
    pub region: RegionId,
    /// Leader of the request's partition. `None` for multi-partition requests and in single-node
    /// regions.
    pub leader: Option<NodeId>,
    /// The effective consistency level. `None` if this node does not recognize the namespace's
    /// default level.
    pub level: Option<Consistency>,
    /// Raft index that other nodes of the region must apply before the write is visible on them.
    pub applied: RaftIndex,
    pub result: Result<QueryOutput, RequestError>,
}

define_rpcs! {
    PeerRequest:
    ExecuteRequest(request: Box<Request>) -> Response = PeerRequest::Execute(request);
}

/// Like [`ExecuteRequest`], but also transfers [`QueryOutput::footprint`].
pub struct ReadWithFootprint(pub Box<Request>);

impl Rpc for ReadWithFootprint {
    type Message = PeerRequest;
    type Response = Response;

    fn into_message(self) -> PeerRequest {
        PeerRequest::Read(self.0)
    }

    fn respond(response: &Response) -> Bytes {
        let output = response.result.as_ref().ok();
        let footprint = output.and_then(|output| output.footprint.as_ref());
        encode_response(&(response, footprint))
    }

    fn decode(bytes: &[u8]) -> Result<Response, DecodeError> {
        let (mut response, footprint): (Response, Option<Footprint>) = decode_response(bytes)?;
        if let Ok(output) = &mut response.result {
            output.footprint = footprint;
        }
        Ok(response)
    }
}

/// Returns the message that forwards `request` to another node.
pub(crate) fn peer_request(request: Request, level: FeatureLevel) -> EncodedRpc<Response> {
    if level >= FeatureLevel::V3 && request.needs_footprint() {
        ReadWithFootprint(Box::new(request)).encode()
    } else {
        ExecuteRequest(Box::new(request)).encode()
    }
}

/// The result of a successful request, with its consistency metadata.
#[derive(Debug, Serialize, Deserialize)]
pub struct QueryOutput {
    pub value: QueryResult,
    /// Token covering the client's previous session and everything that this request read or wrote.
    pub session: SessionToken,
    /// Upper bound on the staleness of a read, rounded up. `None` for writes, or if unknown.
    pub staleness_ms: Option<u64>,
    /// The namespace's conflict policy.
    pub policy: ConflictPolicy,
    /// The serving region's changes that a read observed in each partition. `None` if `session` is
    /// the only known bound.
    #[serde(skip)]
    pub footprint: Option<Footprint>,
}

/// Builds the error for a call that timed out or failed without a response.
pub fn no_response_error(reason: String, is_timeout: bool, outcome_unknown: bool) -> RequestError {
    if !is_timeout {
        return RequestError::Unavailable {
            reason,
            outcome_unknown,
        };
    }
    let committed = if outcome_unknown {
        Committed::Unknown
    } else {
        Committed::No
    };
    RequestError::TimedOut { reason, committed }
}
