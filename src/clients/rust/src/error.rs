//! Client errors. The messages identify the failed operation and the node.

use std::error::Error;
use std::io;
use std::time::Duration;

use crate::node::{DotSegment, Problem};

/// A failed request to a node. `operation` describes the operation as a verb phrase, such as
/// `put register "vim" of packages`.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection could not be established. Nothing was sent.
    #[error("cannot reach {endpoint}: {reason}")]
    Unreachable { endpoint: String, reason: String },
    /// The node's identity could not be verified. Nothing was sent.
    #[error("cannot establish a TLS connection to {endpoint}: {reason}")]
    Untrusted { endpoint: String, reason: String },
    /// The connection was lost. The outcome of the request is unknown.
    #[error("cannot {operation}: the connection to {endpoint} was lost: {reason}")]
    ConnectionLost {
        operation: String,
        endpoint: String,
        reason: String,
    },
    /// The request timed out. Its outcome is unknown.
    #[error("cannot {operation}: no response from {endpoint} within {:.1} s", timeout.as_secs_f64())]
    TimedOut {
        operation: String,
        endpoint: String,
        timeout: Duration,
    },
    /// The node returned an error. See [`ClientError::code`].
    #[error("cannot {operation}: {problem}")]
    Rejected {
        operation: String,
        problem: Problem,
        retry_after: Option<Duration>,
    },
    /// The response does not conform to the HTTP API.
    #[error("cannot {operation}: unexpected response from {endpoint}: {detail}")]
    InvalidResponse {
        operation: String,
        endpoint: String,
        detail: String,
    },
    /// A write may or may not have been applied. [`Client`](crate::Client) returns other errors
    /// only for record writes that had no effect.
    ///
    /// To apply the write exactly once, repeat it with the same
    /// [idempotency key](crate::Namespace::batch_with_key) and
    /// [in the same region](crate::Client::in_region).
    #[error("the write with idempotency key {idempotency_key} may have been applied in {region}")]
    OutcomeUnknown {
        region: String,
        idempotency_key: String,
        source: Box<Self>,
    },
    /// The namespace's merge handler failed. The versions remain available from
    /// [`Namespace::get_siblings`](crate::Namespace::get_siblings).
    #[error("cannot get register {key:?}: {detail}")]
    MergeFailed {
        key: String,
        /// A stable code, such as `out_of_fuel`.
        reason: String,
        detail: String,
    },
    /// The token provider failed. Nothing was sent.
    #[error("cannot obtain a bearer token")]
    Credentials(#[source] Box<dyn Error + Send + Sync>),
    #[error(transparent)]
    Path(#[from] DotSegment),
    /// A score or an increment is not a finite number. Nothing was sent.
    #[error("cannot write {key:?}: the score or increment for {name:?} is not a finite number")]
    InvalidNumber { key: String, name: String },
    #[error("invalid client configuration: {0}")]
    Setup(String),
}

impl ClientError {
    /// Returns the stable code of an error response, such as `precondition_failed`.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Rejected { problem, .. } => Some(&problem.code),
            _ => None,
        }
    }

    /// Returns whether an idempotent request may succeed if retried.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::ConnectionLost { .. } | Self::TimedOut { .. } => true,
            Self::Rejected { problem, .. } => problem.is_temporary(),
            _ => false,
        }
    }

    /// Returns whether the node responded with 429 and a `Retry-After` header.
    pub fn is_rate_limited(&self) -> bool {
        matches!(self, Self::Rejected { problem, retry_after: Some(_), .. } if problem.status == 429)
    }

    /// Returns whether the request may have taken effect despite the error.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::ConnectionLost { .. }
            | Self::TimedOut { .. }
            | Self::InvalidResponse { .. }
            | Self::OutcomeUnknown { .. } => true,
            Self::Rejected { problem, .. } => problem.may_have_run(),
            Self::MergeFailed { .. } => false,
            // Nothing was sent.
            Self::Unreachable { .. }
            | Self::Untrusted { .. }
            | Self::Path(_)
            | Self::InvalidNumber { .. }
            | Self::Setup(_)
            | Self::Credentials(_) => false,
        }
    }

    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns whether the node reported that the resource does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { problem, .. } if problem.is_not_found())
    }

    /// Returns a short description of the error for use in tables. Omits the operation name.
    pub fn reason(&self) -> String {
        match self {
            Self::Unreachable { reason, .. }
            | Self::Untrusted { reason, .. }
            | Self::ConnectionLost { reason, .. } => reason.clone(),
            Self::TimedOut { timeout, .. } => format!("no response within {:.1} s", timeout.as_secs_f64()),
            Self::Rejected { problem, .. } => problem.to_string(),
            Self::InvalidResponse { detail, .. } => detail.clone(),
            _ => self.to_string(),
        }
    }
}

/// Returns the root cause of a transport error. The outer errors only report "error sending
/// request".
pub(crate) fn root_reason(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    loop {
        if let Some(io_error) = cause.downcast_ref::<io::Error>()
            && let Some(reason) = io_reason(io_error.kind())
        {
            return reason.to_owned();
        }
        match cause.source() {
            Some(inner) => cause = inner,
            None => return cause.to_string(),
        }
    }
}

fn io_reason(kind: io::ErrorKind) -> Option<&'static str> {
    Some(match kind {
        io::ErrorKind::ConnectionRefused => "connection refused",
        io::ErrorKind::ConnectionReset => "connection reset",
        io::ErrorKind::TimedOut => "connection attempt timed out",
        io::ErrorKind::HostUnreachable => "host unreachable",
        io::ErrorKind::NetworkUnreachable => "network unreachable",
        _ => return None,
    })
}
