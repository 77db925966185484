//! Parses `If-Match` and `If-None-Match` into preconditions and formats entity tags (RFC 9110,
//! 8.8.3 and 13.1).
//!
//! Atoll issues only strong tags. `If-Match` uses strong comparison, so a weak tag never matches.
//! `If-None-Match` uses weak comparison, which ignores the `W/` prefix.

use atoll_core::model::request::{Precondition, WriteRejection};
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use crate::endpoints::{Endpoint, Handler};
use crate::errors;
use crate::headers::{self, quoted};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, Problem};

/// The preconditions of a read, in evaluation order.
#[derive(Debug, Default)]
pub(crate) struct ReadConditions {
    /// The `If-Match` condition. Failure results in 412.
    pub(crate) matches: Precondition,
    /// The `If-None-Match` condition. Failure results in 304.
    pub(crate) none_matches: Precondition,
}

impl ReadConditions {
    /// Evaluates the read preconditions against the current entity tag, `tag`. Returns `rendered`
    /// with an `ETag` header added, or a 304 response if `If-None-Match` fails.
    ///
    /// # Errors
    /// Returns 412 if `If-Match` fails.
    pub(crate) fn evaluate(&self, tag: Option<&str>, rendered: Response<Body>) -> HttpResult {
        if !self.matches.holds(tag) {
            let current = tag.map(str::to_owned);
            return Err(errors::rejected(&WriteRejection::PreconditionFailed { current }));
        }
        // The tag covers all siblings, so 304 is also correct for a register with several versions.
        let mut response = if self.none_matches.holds(tag) {
            rendered
        } else {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            // A TTL change keeps the entity tag, so a cache needs the current expiration time.
            if let Some(expires_at) = rendered.headers().get(&headers::ATOLL_EXPIRES_AT) {
                response
                    .headers_mut()
                    .insert(&headers::ATOLL_EXPIRES_AT, expires_at.clone());
            }
            response
        };
        if let Some(tag) = tag {
            response.headers_mut().insert(header::ETAG, entity_tag(tag));
        }
        Ok(response)
    }

    /// Rejects a write that sets both `If-Match` and `If-None-Match`. The combination has no known
    /// use.
    fn check_exclusive(&self, names: &str) -> Result<(), Problem> {
        if self.matches == Precondition::None || self.none_matches == Precondition::None {
            return Ok(());
        }
        Err(Problem::invalid(format!("{names} are both given: use only one")))
    }

    /// Returns whichever of the `If-Match` and `If-None-Match` conditions is set. A write has at
    /// most one of them.
    pub(crate) fn into_precondition(self) -> Precondition {
        match self.matches {
            Precondition::None => self.none_matches,
            matches => matches,
        }
    }

    /// Returns the canonical forms of `If-Match` and `If-None-Match`, in that order.
    pub(crate) fn to_canonical(&self) -> [String; 2] {
        [&self.matches, &self.none_matches].map(|condition| match condition {
            Precondition::None | Precondition::RestoreRunning(_) => String::new(),
            Precondition::CurrentIs(version) => version.to_string(),
            Precondition::Exists | Precondition::Absent => "*".to_owned(),
            Precondition::Matches(tags) | Precondition::DiffersFrom(tags) => {
                let mut tags: Vec<_> = tags.iter().map(|tag| quoted(tag)).collect();
                tags.sort();
                tags.concat()
            }
        })
    }
}

/// Formats a tag as an `ETag` header value.
pub(crate) fn entity_tag(tag: &str) -> HeaderValue {
    HeaderValue::try_from(quoted(tag)).expect("tags are versions, dots or digits, joined by '+'")
}

/// Parses the conditional headers of a request.
///
/// # Errors
/// Returns 400 if a tag list is malformed, a write sets both headers, or the resource has no entity
/// tag. Conditions are never silently ignored.
pub(crate) fn from_request(http: &HttpRequest<'_>) -> Result<ReadConditions, Problem> {
    if let Some(hint) = missing_etag_hint(http.endpoint) {
        return Err(Problem::invalid(format!(
            "the headers If-Match and If-None-Match do not apply here: {hint}"
        )));
    }
    let conditions = from_headers(http.headers)?;
    if http.verb.writes() {
        conditions.check_exclusive("the headers If-Match and If-None-Match")?;
    }
    Ok(conditions)
}

fn from_headers(headers: &HeaderMap) -> Result<ReadConditions, Problem> {
    Ok(ReadConditions {
        matches: matching(header_tags(headers, &header::IF_MATCH)?),
        none_matches: not_matching(header_tags(headers, &header::IF_NONE_MATCH)?),
    })
}

/// Returns a hint for a client that sent conditional headers to an endpoint without entity tags.
/// Returns `None` if the endpoint supports entity tags.
fn missing_etag_hint(endpoint: &Endpoint) -> Option<String> {
    Some(match endpoint.handler {
        _ if endpoint.has_entity_tag() => return None,
        Handler::Read(record_type, _) | Handler::Write(record_type, ..) if endpoint.param_count > 1 => {
            let part = record_type.part_name().unwrap_or_default();
            format!(
                "each {part} has an entity tag, but the record as a whole does not; address one \
                 {part} at {}/{{{part}}}, or set if_match or if_none_match on batch operations \
                 that target one {part} each",
                endpoint.path
            )
        }
        Handler::Batch => {
            "preconditions are per operation; set if_match or if_none_match in the body".to_owned()
        }
        _ => "this resource has no entity tag; omit the header".to_owned(),
    })
}

/// Parses the `if_match` and `if_none_match` fields of a batch operation. They have the same syntax
/// as the corresponding HTTP headers.
///
/// # Errors
/// Returns 400 if a tag list is malformed or both fields are set.
pub(crate) fn from_operation(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
) -> Result<Precondition, Problem> {
    let parse = |name, text: Option<&str>| text.map(|text| tags(name, [Ok(text)])).transpose();
    let conditions = ReadConditions {
        matches: matching(parse("if_match", if_match)?),
        none_matches: not_matching(parse("if_none_match", if_none_match)?),
    };
    conditions.check_exclusive("if_match and if_none_match")?;
    Ok(conditions.into_precondition())
}

/// Adds a hint to a 412 problem if `If-Match` contains a weak tag. Compressing proxies such as
/// nginx convert strong tags to weak ones.
pub(crate) fn with_weak_tag_hint(problem: Problem, headers: &HeaderMap) -> Problem {
    let is_weak = |value: &HeaderValue| value.as_bytes().windows(2).any(|two| two == b"W/");
    let has_weak = || headers.get_all(header::IF_MATCH).iter().any(is_weak);
    if problem.code() != Code::PreconditionFailed || !has_weak() {
        return problem;
    }
    problem.append_detail(
        "a weak tag never satisfies If-Match; if a compressing proxy added the W/ prefix, send \
         the tag without it",
    )
}

fn matching(tags: Option<Tags>) -> Precondition {
    match tags {
        None => Precondition::None,
        Some(Tags::Any) => Precondition::Exists,
        Some(Tags::Listed(tags)) => {
            let strong = tags.into_iter().filter(|tag| !tag.is_weak);
            Precondition::Matches(strong.map(|tag| tag.text).collect())
        }
    }
}

fn not_matching(tags: Option<Tags>) -> Precondition {
    match tags {
        None => Precondition::None,
        Some(Tags::Any) => Precondition::Absent,
        Some(Tags::Listed(tags)) => Precondition::DiffersFrom(tags.into_iter().map(|tag| tag.text).collect()),
    }
}

enum Tags {
    Any,
    Listed(Vec<Tag>),
}

struct Tag {
    is_weak: bool,
    text: String,
}

/// Parses the tags in all occurrences of a header. Returns `None` if the header is absent.
fn header_tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    if !headers.contains_key(name) {
        return Ok(None);
    }
    let lines = headers
        .get_all(name)
        .iter()
        .map(|value| headers::text(name, value));
    let label = format!("the header {}", headers::display_name(name));
    tags(&label, lines).map(Some)
}

/// Parses the comma-separated entity tags in `lines`. `name` identifies the header or JSON field in
/// error messages.
fn tags<'a>(name: &str, lines: impl IntoIterator<Item = Result<&'a str, Problem>>) -> Result<Tags, Problem> {
    let mut is_any = false;
    let mut listed = Vec::new();
    for line in lines {
        let mut rest = skip_separators(line?);
        while !rest.is_empty() {
            if let Some(after) = rest.strip_prefix('*') {
                is_any = true;
                rest = after;
            } else {
                let (tag, after) = first_tag(rest).ok_or_else(|| malformed(name, rest))?;
                listed.push(tag);
                rest = after;
            }
            let next = skip_separators(rest);
            let separated = next.is_empty() || rest[..rest.len() - next.len()].contains(',');
            if !separated {
                return Err(malformed(name, rest));
            }
            rest = next;
        }
    }
    match listed.len() {
        0 if is_any => Ok(Tags::Any),
        0 => Err(malformed(name, "")),
        _ if is_any => Err(Problem::invalid(format!(
            "{name} combines '*' with entity tags: use one or the other"
        ))),
        _ => Ok(Tags::Listed(listed)),
    }
}

fn skip_separators(text: &str) -> &str {
    text.trim_start_matches([' ', '\t', ','])
}

/// Parses the first tag and returns it with the remaining text. A tag may contain commas.
fn first_tag(text: &str) -> Option<(Tag, &str)> {
    let strong = text.strip_prefix("W/");
    let is_weak = strong.is_some();
    let (text, rest) = strong.unwrap_or(text).strip_prefix('"')?.split_once('"')?;
    let is_tag = text.bytes().all(|b| b > b' ' && b != 0x7f);
    let text = text.to_owned();
    is_tag.then_some((Tag { is_weak, text }, rest))
}

fn malformed(name: &str, found: &str) -> Problem {
    Problem::invalid(format!(
        "{name} is malformed at {found:?}: use '*', or a comma-separated list of quoted entity \
         tags as returned in ETag"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().unwrap());
        }
        headers
    }

    fn texts(tags: &[&str]) -> Vec<String> {
        tags.iter().map(|tag| (*tag).to_owned()).collect()
    }

    #[test]
    fn parses_lists_wildcards_and_weak_tags() {
        for (lines, expected) in [
            (vec![], Precondition::None),
            (vec![("if-match", "*")], Precondition::Exists),
            (vec![("if-none-match", " * ")], Precondition::Absent),
            (
                vec![("if-match", "\"a\",\"b,c\" , \"d\"")],
                Precondition::Matches(texts(&["a", "b,c", "d"])),
            ),
            (vec![("if-match", "W/\"a\"")], Precondition::Matches(Vec::new())),
            (
                vec![("if-match", "\"a\", W/\"b\""), ("if-match", "\"c\"")],
                Precondition::Matches(texts(&["a", "c"])),
            ),
            (
                vec![("if-none-match", "W/\"a\", \"b\",")],
                Precondition::DiffersFrom(texts(&["a", "b"])),
            ),
            (vec![("if-match", "\"\"")], Precondition::Matches(texts(&[""]))),
        ] {
            assert_eq!(
                from_headers(&headers(&lines)).unwrap().into_precondition(),
                expected,
                "{lines:?}"
            );
        }
    }

    #[test]
    fn malformed_tag_list_is_rejected() {
        for value in [
            "",
            ",",
            "a",
            "\"a",
            "a\"",
            "\"a\" \"b\"",
            "\"a\"\"b\"",
            "w/\"a\"",
            "W/a",
            "*, \"a\"",
            "**",
            "\"a b\"",
            "* *",
        ] {
            let problem = from_headers(&headers(&[("if-match", value)])).unwrap_err();
            assert!(problem.detail().contains("If-Match"), "{value}");
        }
    }
}
