//! Declares which nodes may send each [`PeerRequest`].

use crate::format::requests::{ChunkRequest, DepartureRequest, PeerRequest};
use crate::format::{LogFilter, LogRequest};

/// The nodes that may send a request. The receiver checks the scope before it runs a handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcScope {
    /// Any node of the cluster.
    Cluster,
    /// Only the nodes of the receiver's region.
    Region(ScopeRejection),
}

/// The way in which a request from outside its scope is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScopeRejection {
    /// The call fails as if the request could not be decoded. Works for any response type.
    Malformed { request: &'static str },
    /// The response is a `RequestError`.
    Denied { action: &'static str },
    /// The response is a `RequestError`, and the receiver records a protocol violation.
    Violation { action: &'static str },
}

impl PeerRequest {
    /// Returns the nodes that may send this request.
    #[must_use]
    pub fn scope(&self) -> RpcScope {
        let regional = |request| RpcScope::Region(ScopeRejection::Malformed { request });
        // There is no wildcard, so that every new request must declare its scope.
        match self {
            // A sink reads the events that a resync has left out of its region's log.
            Self::Log(_, request) if matches!(**request, LogRequest::Read(_, LogFilter::Sink { .. })) => {
                RpcScope::Cluster
            }
            Self::Log(..) | Self::LogEnds => regional("a log request"),
            Self::Backup(_) => regional("a backup task"),
            Self::Barrier(_) => regional("a barrier request"),
            Self::Packs(_) => regional("a pack request"),
            Self::Durability(_) => regional("a durability request"),
            Self::Departure(
                DepartureRequest::Chunks(_)
                | DepartureRequest::Unshipped(..)
                | DepartureRequest::CheckChunks(..),
            ) => RpcScope::Region(ScopeRejection::Denied {
                action: "inspect another region",
            }),
            Self::Chunks(ChunkRequest::Put(..)) => RpcScope::Region(ScopeRejection::Violation {
                action: "store object chunks in another region",
            }),
            Self::Departure(
                DepartureRequest::Vectors(_) | DepartureRequest::Epoch(_) | DepartureRequest::Obstacle(_),
            )
            | Self::Chunks(
                ChunkRequest::Get(_)
                | ChunkRequest::Has(_)
                | ChunkRequest::Missing(_)
                | ChunkRequest::InUse(_)
                | ChunkRequest::Referenced(_)
                | ChunkRequest::Pull(_)
                | ChunkRequest::Read(_)
                | ChunkRequest::Expects(_),
            )
            | Self::Execute(_)
            | Self::Read(_)
            | Self::ExecuteIn(..)
            | Self::Relay(_)
            | Self::Status
            | Self::Digest
            | Self::ConfirmDurably(..)
            | Self::ConfirmSettings { .. }
            | Self::Vote { .. }
            | Self::Rollback
            | Self::Exposure
            | Self::IsReplicated(..)
            | Self::Replicate(_)
            | Self::LinkUsage
            | Self::SharedConfig(_)
            | Self::ChunksLost(_) => RpcScope::Cluster,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::durability::DurabilityRequest;
    use crate::format::packs::PackRequest;
    use crate::model::objects::ChunkScope;

    #[test]
    fn other_regions_may_read_chunks_but_not_inspect_or_change_storage() {
        assert_eq!(
            PeerRequest::from(ChunkRequest::Get(Vec::new())).scope(),
            RpcScope::Cluster
        );
        for request in [
            PeerRequest::LogEnds,
            PeerRequest::Backup("task".into()),
            PackRequest::Report.into(),
            DurabilityRequest::Report.into(),
            DepartureRequest::Chunks(None).into(),
            ChunkRequest::Put(ChunkScope::default(), "data".into()).into(),
        ] {
            assert_ne!(request.scope(), RpcScope::Cluster, "{request:?}");
        }
    }
}
