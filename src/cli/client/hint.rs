//! Advice for command-line users after a failed request.

use super::{ClientError, Problem};

/// Returns a troubleshooting hint to print after the error message, or `None` if the message
/// needs no further advice.
pub(crate) fn hint(error: &ClientError) -> Option<String> {
    match error {
        ClientError::Rejected { problem, .. } => problem_hint(problem),
        ClientError::TimedOut { .. } => {
            Some("see `atoll status`; give the node more time with --timeout".to_owned())
        }
        ClientError::InvalidResponse { .. } => Some(
            "is it an Atoll node of a compatible version? check --endpoint and `atoll --version`".to_owned(),
        ),
        ClientError::ConnectionLost { .. } => {
            Some("if this was a write, its outcome is unknown; read it back before retrying".to_owned())
        }
        ClientError::Unreachable { .. } => {
            Some("is the node running? start one with `atoll serve DIR`, or pass --endpoint".to_owned())
        }
        _ => None,
    }
}

fn problem_hint(problem: &Problem) -> Option<String> {
    let hint = match problem.code.as_str() {
        _ if problem.is_redirect() => {
            "repeat the command with --endpoint (or --s3-endpoint) set to a node in the placement; \
             credentials are never sent to the target of a redirect"
        }
        "InvalidBucketName" => "use 3 to 63 lowercase letters, digits, hyphens and dots",
        "unavailable" if problem.detail.contains("\"force\": true") => "on the command line, use --force",
        "unavailable" => "see `atoll status`",
        "timeout" if problem.is_committed() => {
            "the write is durable in the region that received it and will replicate to the \
                 others; it is not lost"
        }
        "timeout" => "increase --timeout, and see `atoll status`",
        "" if problem.status == 404 => {
            "this may not be an Atoll node, or it may run a different version: check --endpoint"
        }
        "" => {
            "the response did not come from Atoll's HTTP API; check that --endpoint is not the \
                 S3 port, and check any proxy"
        }
        _ => return None,
    };
    Some(hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_depend_on_the_problem() {
        let hint = |status, body: &str| problem_hint(&Problem::parse(status, body.as_bytes()));
        assert_eq!(hint(413, r#"{"code":"too_large"}"#), None);
        assert_eq!(hint(409, r#"{"code":"conflict"}"#), None);
        assert!(
            hint(504, r#"{"code":"timeout","committed_locally":true}"#)
                .unwrap()
                .contains("durable")
        );
        assert!(hint(404, "<html>nginx</html>").unwrap().contains("--endpoint"));
    }
}
