//! Responses to requests, and errors for calls that return no usable response.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::model::change::ConflictPolicy;
use crate::model::errors::{Committed, RequestError};
use crate::model::feature_level::FeatureLevel;
use crate::model::footprint::Footprint;
use crate::model::ids::{NodeId, RegionId};
use crate::model::raft::RaftIndex;
use crate::model::request::Request;
use crate::model::results::QueryResult;
use crate::model::session::{Consistency, SessionToken};
use crate::peers::CallError;
use crate::wire::requests::{PeerRequest, decode_response, encode_response};

/// The response to a request, produced by this node or received from another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    /// The region that served the request.
    pub(crate) region: RegionId,
    /// Leader of the request's partition. `None` for multi-partition requests and in single-node
    /// regions.
    pub(crate) leader: Option<NodeId>,
    /// The effective consistency level. `None` if this node does not recognize the namespace's
    /// default level.
    pub(crate) level: Option<Consistency>,
    /// Raft index that other nodes of the region must apply before the write is visible on them.
    pub(super) applied: RaftIndex,
    pub(crate) result: Result<QueryOutput, RequestError>,
}

impl Response {
    /// Encodes the response to [`PeerRequest::Read`].
    pub(super) fn encode_with_footprint(&self) -> Bytes {
        let footprint = self
            .result
            .as_ref()
            .ok()
            .and_then(|output| output.footprint.as_ref());
        encode_response(&(self, footprint))
    }

    /// Decodes the response to a request from [`peer_request`].
    pub(super) fn decode(request: &PeerRequest, bytes: &[u8]) -> Result<Self, CallError> {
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
pub(super) fn peer_request(request: Request, level: FeatureLevel) -> PeerRequest {
    if level >= FeatureLevel::V3 && request.needs_footprint() {
        PeerRequest::Read(Box::new(request))
    } else {
        PeerRequest::Execute(Box::new(request))
    }
}

/// The result of a successful request, with its consistency metadata.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueryOutput {
    pub(crate) value: QueryResult,
    /// Token covering the client's previous session and everything that this request read or wrote.
    pub(crate) session: SessionToken,
    /// Upper bound on the staleness of a read, rounded up. `None` for writes, or if unknown.
    pub(crate) staleness_ms: Option<u64>,
    /// The namespace's conflict policy.
    pub(crate) policy: ConflictPolicy,
    /// The serving region's changes that a read observed in each partition. `None` if `session` is
    /// the only known bound.
    #[serde(skip)]
    pub(crate) footprint: Option<Footprint>,
}

/// Builds the error for a call that timed out or failed without a response.
pub(super) fn no_response_error(reason: String, is_timeout: bool, outcome_unknown: bool) -> RequestError {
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

pub(super) fn decode_call_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CallError> {
    decode_response(bytes).map_err(|error| CallError::new(error.to_string(), true))
}
