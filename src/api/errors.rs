//! Maps data request errors to HTTP problem responses.

use atoll_core::model::records::BoundedRejection;
use atoll_core::model::request::WriteRejection;
use atoll_core::model::{Committed, RequestError, limits};
use axum::http::{HeaderValue, header};
use serde_json::Value;

use crate::headers::{ATOLL_HOME_MOVED, quoted};
use crate::problem::{Code, Problem};
use crate::redact::internal_details;

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Invalid(detail) => Problem::invalid(detail),
            RequestError::NotFound(detail) => Problem::not_found(detail),
            RequestError::CursorExpired(_) => Problem::new(Code::CursorExpired, error.to_string()),
            RequestError::Conflict(detail) => Problem::new(Code::Conflict, detail),
            RequestError::Overloaded(detail) => Problem::new(Code::Overloaded, detail).retry_after(1),
            RequestError::Shed(shedding) => {
                Problem::new(Code::Overloaded, error.to_string()).retry_after(shedding.retry_after_seconds)
            }
            RequestError::Unavailable {
                reason,
                outcome_unknown,
            } => {
                let committed = if outcome_unknown {
                    Value::from("unknown")
                } else {
                    Value::from(false)
                };
                // Suggest a retry after one second, because the node checks its disk and tries to
                // reopen the store once per second.
                Problem::unavailable(internal_details(&reason))
                    .with("committed_locally", committed)
                    .retry_after(1)
            }
            RequestError::TimedOut { reason, committed } => timed_out(internal_details(&reason), committed),
            RequestError::NotLeader { .. } | RequestError::NotHeld(_) | RequestError::BucketChanged => {
                Problem::unavailable(error.to_string())
                    .with("committed_locally", Value::from(false))
                    .retry_after(1)
            }
            RequestError::NotHome(detail) => Problem::unavailable(detail)
                .with("committed_locally", Value::from(false))
                .with_header(ATOLL_HOME_MOVED.clone(), HeaderValue::from_static("true")),
            RequestError::NotAllowed(_) => Problem::new(Code::Forbidden, error.to_string()),
            RequestError::KeyRequired(_) => Problem::unauthenticated(error.to_string()),
            RequestError::QuotaExceeded(detail) => Problem::new(Code::QuotaExceeded, detail),
            RequestError::Internal(detail) | RequestError::Unreadable(detail) => {
                tracing::error!(detail, "a data request failed");
                Problem::internal()
            }
        }
    }
}

fn timed_out(reason: String, committed: Committed) -> Problem {
    let (committed, version, session) = match committed {
        Committed::No => (false.into(), Value::Null, Value::Null),
        Committed::Unknown => ("unknown".into(), Value::Null, Value::Null),
        Committed::Locally { version, session } => {
            let version = version.map_or(Value::Null, |version| version.to_string().into());
            let session = Some(session).filter(|session| !session.is_empty());
            (true.into(), version, session.into())
        }
    };
    Problem::new(Code::Timeout, reason)
        .with("committed_locally", committed)
        .with("version", version)
        .with("session", session)
}

/// Converts a write rejection to a client-facing problem.
pub(crate) fn rejected(rejection: &WriteRejection) -> Problem {
    match rejection {
        WriteRejection::PreconditionFailed { current } => {
            precondition_failed(current.as_deref(), rejection.to_string())
        }
        WriteRejection::ReadLimitExceeded => Problem::new(Code::TooLarge, rejection.to_string())
            .with("limit_bytes", limits::TRANSACTION_READ_BYTES_MAX.into()),
        WriteRejection::RepeatLimitExceeded => Problem::new(Code::TooLarge, rejection.to_string())
            .with("limit_bytes", limits::TRANSACTION_REPEATED_BYTES_MAX.into()),
        WriteRejection::Bounded(BoundedRejection::Absent) => Problem::not_found(rejection.to_string()),
        WriteRejection::Bounded(BoundedRejection::SoldOut) => {
            Problem::new(Code::SoldOut, rejection.to_string())
        }
        WriteRejection::Bounded(BoundedRejection::RightsUnavailable(_)) => {
            Problem::new(Code::RightsUnavailable, internal_details(&rejection.to_string()))
                .with("committed_locally", Value::from(false))
                .retry_after(1)
        }
        WriteRejection::Pinned(_) => Problem::from(RequestError::Unavailable {
            reason: rejection.to_string(),
            outcome_unknown: true,
        }),
        WriteRejection::Bounded(BoundedRejection::Exists)
        | WriteRejection::CounterOverflow(_)
        | WriteRejection::TooManySiblings { .. }
        | WriteRejection::Locked(_)
        | WriteRejection::NotANumber(_)
        | WriteRejection::NumberOutOfRange(_)
        | WriteRejection::HasSiblings
        | WriteRejection::ReleaseRequired => Problem::new(Code::Conflict, rejection.to_string()),
    }
}

/// Returns a 412 problem that includes the current entity tag, if any.
fn precondition_failed(current: Option<&str>, detail: String) -> Problem {
    let quoted = current.map(quoted);
    let header = quoted.as_deref().and_then(|tag| HeaderValue::from_str(tag).ok());
    let problem = Problem::new(Code::PreconditionFailed, detail)
        .with("current_etag", quoted.map_or(Value::Null, Value::from));
    match header {
        Some(tag) => problem.with_header(header::ETAG, tag),
        None => problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_auth_errors_map_to_403_and_401() {
        let reason = || "this requires the writer role".to_owned();
        for (error, status) in [
            (RequestError::NotAllowed(reason()), 403),
            (RequestError::KeyRequired(reason()), 401),
        ] {
            assert_eq!(Problem::from(error).into_parts().0, status);
        }
    }
}
