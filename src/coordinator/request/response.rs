//! Responses to requests, and errors for calls that return no usable response.

use atoll_cluster::rpc::CallError;
use atoll_core::format::requests::{PeerRequest, decode_response, encode_response};
use atoll_core::model::causality::footprint::Footprint;
use atoll_core::model::causality::session::{Consistency, SessionToken};
use atoll_core::model::cluster::feature_level::FeatureLevel;
use atoll_core::model::consensus::raft::RaftIndex;
use atoll_core::model::errors::{Committed, RequestError};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::Request;
use atoll_core::model::results::QueryResult;
use bytes::Bytes;
use serde::de::DeserializeOwned;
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

impl Response {
    /// Encodes the response to [`PeerRequest::Read`].
    pub fn encode_with_footprint(&self) -> Bytes {
        let footprint = self
            .result
            .as_ref()
            .ok()
            .and_then(|output| output.footprint.as_ref());
        encode_response(&(self, footprint))
    }

    /// Decodes the response to a request from [`peer_request`].
    pub fn decode(request: &PeerRequest, bytes: &[u8]) -> Result<Self, CallError> {
        if !matches!(request, PeerRequest::Read(_)) {
            return decode_call_response(bytes);
        }
        let (mut response, footprint): (Self, Option<Footprint>) = decode_call_response(bytes)?;
        if let Ok(output) = &mut response.result {
            output.footprint = footprint;
        }
        Ok(response)
    }
}

/// Returns the message that forwards `request` to another node.
pub fn peer_request(request: Request, level: FeatureLevel) -> PeerRequest {
    if level >= FeatureLevel::V3 && request.needs_footprint() {
        PeerRequest::Read(Box::new(request))
    } else {
        PeerRequest::Execute(Box::new(request))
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

pub fn decode_call_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CallError> {
    decode_response(bytes).map_err(|error| CallError::new(error.to_string(), true))
}
