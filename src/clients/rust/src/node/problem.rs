//! Parses error responses: `application/problem+json` (RFC 9457) with a stable `code`.

use std::fmt;

use serde::Deserialize;
use serde_json::Value;

use super::escape;

/// Maximum number of characters to display from a response that is not a problem document.
const EXCERPT_CHARS_MAX: usize = 200;

/// An error response from a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub status: u16,
    /// The stable error code, such as `not_found`. Empty if the response was not a problem
    /// document.
    pub code: String,
    pub detail: String,
    /// The regions that store the namespace, if the response is a redirect.
    pub regions: Box<[String]>,
    committed: Committed,
}

/// Whether a write is durable in the region that received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Committed {
    Yes,
    /// The write was not committed, or the response has no commit status. Responses to reads, for
    /// example, may omit it.
    No,
    Unknown,
}

#[derive(Deserialize)]
struct ProblemDocument {
    code: String,
    #[serde(default)]
    title: String,
    #[serde(default)]
    detail: String,
    #[serde(default)]
    committed_locally: Value,
    #[serde(default)]
    regions: Value,
}

impl Problem {
    /// Parses the body of an error response. If it is not a problem document, the result has an
    /// empty code and quotes the start of the body.
    pub fn parse(status: u16, body: &[u8]) -> Self {
        match serde_json::from_slice::<ProblemDocument>(body) {
            Ok(document) => Self {
                status,
                code: document.code,
                detail: if document.detail.is_empty() {
                    document.title
                } else {
                    document.detail
                },
                regions: serde_json::from_value(document.regions).unwrap_or_default(),
                committed: match document.committed_locally {
                    Value::Bool(true) => Committed::Yes,
                    Value::String(_) => Committed::Unknown,
                    _ => Committed::No,
                },
            },
            Err(_) => Self::new(status, String::new(), excerpt(body)),
        }
    }

    /// Creates a problem from another protocol's error, such as S3's. Such an error has no commit
    /// status, so the outcome of a server error is unknown.
    pub fn new(status: u16, code: String, detail: String) -> Self {
        Self {
            status,
            code,
            detail,
            regions: Box::default(),
            committed: if status >= 500 {
                Committed::Unknown
            } else {
                Committed::No
            },
        }
    }

    /// Returns whether an Atoll node reported `not_found`. A 404 from another server does not
    /// count.
    pub fn is_not_found(&self) -> bool {
        self.status == 404 && self.code == "not_found"
    }

    /// Returns whether the node is outside a placement that forbids transit. The request had no
    /// effect.
    pub fn is_redirect(&self) -> bool {
        self.status == 307 && !self.code.is_empty()
    }

    /// Returns whether the request may succeed if retried.
    pub fn is_temporary(&self) -> bool {
        matches!(self.status, 429 | 502 | 503 | 504)
    }

    /// Returns whether the server failed without reporting an outcome. An exceeded quota has status
    /// 507, but is a definite rejection.
    pub(crate) fn is_internal(&self) -> bool {
        self.status >= 500 && !self.is_temporary() && self.code != "quota_exceeded"
    }

    /// Returns whether the request may have taken effect despite the error. This includes transient
    /// errors from a proxy, which may have timed out while the node executed the request.
    pub fn may_have_run(&self) -> bool {
        self.committed != Committed::No || self.is_internal() || (self.code.is_empty() && self.is_temporary())
    }

    /// Returns whether the write is durable in the region that received it, despite the error.
    pub fn is_committed(&self) -> bool {
        self.committed == Committed::Yes
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.detail.is_empty() {
            write!(f, "{} ", self.detail)?;
        }
        if self.code.is_empty() {
            write!(f, "(HTTP {})", self.status)
        } else {
            write!(f, "({}, HTTP {})", self.code, self.status)
        }
    }
}

/// Returns the start of a response body, escaped for display. Used for error responses that are not
/// in the `application/problem+json` format.
fn excerpt(body: &[u8]) -> String {
    let start: String = String::from_utf8_lossy(body)
        .trim()
        .chars()
        .take(EXCERPT_CHARS_MAX)
        .collect();
    if start.is_empty() {
        String::new()
    } else {
        format!("response: {}", escape(&start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_document_shows_its_code_and_detail() {
        let body = br#"{"type":"about:blank","title":"Too large","status":413,"code":"too_large",
            "detail":"value has 2097152 bytes; at most 1048576 are allowed"}"#;
        let problem = Problem::parse(413, body);
        assert_eq!(
            problem.to_string(),
            "value has 2097152 bytes; at most 1048576 are allowed (too_large, HTTP 413)"
        );
        assert!(!problem.is_temporary());
    }

    #[test]
    fn timeout_reports_whether_write_committed() {
        let parse = |committed: &str| {
            Problem::parse(
                504,
                format!(r#"{{"code":"timeout","title":"t","committed_locally":{committed}}}"#).as_bytes(),
            )
        };
        assert!(parse("true").is_committed());
        for (committed, may_have_run) in [
            ("true", true),
            ("false", false),
            ("null", false),
            ("\"unknown\"", true),
        ] {
            let problem = parse(committed);
            assert_eq!(
                (problem.code.as_str(), problem.may_have_run()),
                ("timeout", may_have_run)
            );
            assert!(problem.is_temporary());
        }
        assert!(Problem::parse(504, b"<html>").may_have_run());
        assert!(Problem::parse(500, br#"{"code":"internal"}"#).may_have_run());
        assert!(Problem::new(503, "ServiceUnavailable".to_owned(), String::new()).may_have_run());
        assert!(!Problem::parse(507, br#"{"code":"quota_exceeded"}"#).may_have_run());
    }

    #[test]
    fn non_atoll_responses_are_recognized() {
        let problem = Problem::parse(404, b"<html>\x1b[31mnginx</html>");
        assert!(!problem.is_not_found());
        assert_eq!(
            problem.to_string(),
            "response: <html>\\u{1b}[31mnginx</html> (HTTP 404)"
        );
        assert_eq!(Problem::parse(500, b"").to_string(), "(HTTP 500)");
    }

    #[test]
    fn not_found_needs_the_code() {
        assert!(Problem::parse(404, br#"{"code":"not_found"}"#).is_not_found());
        assert!(!Problem::parse(404, br#"{"message":"no route"}"#).is_not_found());
    }
}
