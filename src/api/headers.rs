//! API header names, and helpers that parse and format header values.

use atoll_coordinator::consistency::Sessions;
use atoll_core::format::ENTRIES_MAX;
use atoll_core::model::causality::{SessionToken, footprint};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::problem::Problem;

/// The consistency level that was met.
pub(crate) static ATOLL_CONSISTENCY: HeaderName = HeaderName::from_static("atoll-consistency");
/// Session token covering the writes that the client has observed.
pub(crate) static ATOLL_SESSION: HeaderName = HeaderName::from_static("atoll-session");
/// Indicates that the contacted region is no longer the home region and did not execute the
/// request.
pub(crate) static ATOLL_HOME_MOVED: HeaderName = HeaderName::from_static("atoll-home-moved");
/// Upper bound on the staleness of a read, in milliseconds.
pub(crate) static ATOLL_STALENESS_MS: HeaderName = HeaderName::from_static("atoll-staleness-ms");
/// Marks the response to a retried idempotent request, which repeats the original outcome.
pub(crate) static IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The versions of a register that the client has seen.
pub(crate) static ATOLL_CONTEXT: HeaderName = HeaderName::from_static("atoll-context");
/// The merge handler that computed the value from several siblings.
pub(crate) static ATOLL_MERGED_BY: HeaderName = HeaderName::from_static("atoll-merged-by");
/// The time at which the value that was read expires (RFC 3339).
pub(crate) static ATOLL_EXPIRES_AT: HeaderName = HeaderName::from_static("atoll-expires-at");
/// The version that was written or read.
pub(crate) static ATOLL_VERSION: HeaderName = HeaderName::from_static("atoll-version");
/// The node that leads the requested partition in the responding region.
pub(crate) static ATOLL_LEADER: HeaderName = HeaderName::from_static("atoll-leader");
/// The trace that a request is part of (W3C Trace Context).
pub(crate) static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The region that served the request.
pub(crate) static ATOLL_REGION: HeaderName = HeaderName::from_static("atoll-region");
/// The placement that a cluster request addresses, or that served the request.
pub(crate) static ATOLL_PLACEMENT: HeaderName = HeaderName::from_static("atoll-placement");
/// The regions that were unreachable during a namespace change, and may apply the change later.
pub(crate) static ATOLL_UNREACHABLE: HeaderName = HeaderName::from_static("atoll-unreachable");
/// The only region that may accept the request.
pub(crate) static ATOLL_EXPECT_REGION: HeaderName = HeaderName::from_static("atoll-expect-region");

/// Splits a header value at commas, because a proxy may have merged repeated headers (RFC 9110,
/// section 5.3). Empty elements are skipped. If all elements are empty, yields the whole value so
/// that the caller rejects it as invalid.
pub(super) fn elements<'a>(
    name: &HeaderName,
    value: &'a HeaderValue,
) -> Result<impl Iterator<Item = &'a str>, Problem> {
    let line = text(name, value)?;
    let mut elements = line
        .split(',')
        .map(str::trim)
        .filter(|element| !element.is_empty());
    let first = elements.next().unwrap_or(line);
    Ok(std::iter::once(first).chain(elements))
}

/// Merges all session tokens of a request.
///
/// # Errors
/// 400 if any token is invalid.
pub(crate) fn sessions(sessions: &Sessions, headers: &HeaderMap) -> Result<SessionToken, Problem> {
    let mut merged = SessionToken::default();
    for line in headers.get_all(&ATOLL_SESSION) {
        for token in elements(&ATOLL_SESSION, line)? {
            merge_session(sessions, token, &mut merged)?;
        }
    }
    Ok(merged)
}

/// Adds a token to `merged`, whose size is bounded because a request holds it while it waits.
pub(crate) fn merge_session(
    sessions: &Sessions,
    token: &str,
    merged: &mut SessionToken,
) -> Result<(), Problem> {
    merged.merge(&session(sessions, token)?);
    let partitions = 2 * footprint::PARTITIONS_MAX;
    let is_too_large = |token: &SessionToken| {
        token.iter().count() > ENTRIES_MAX || token.footprint.iter().count() > partitions + ENTRIES_MAX
    };
    if !is_too_large(merged) {
        return Ok(());
    }
    merged.footprint.truncate(partitions, |_| true);
    if is_too_large(merged) {
        return Err(Problem::invalid(
            "the header Atoll-Session names more regions than a cluster can have: send only tokens \
             from this cluster's responses",
        ));
    }
    Ok(())
}

/// Extends a newly issued session token, so that it also covers the request's sessions in other
/// engines.
pub(crate) fn continue_session(sessions: &Sessions, request: &HeaderMap, issued: &mut String) {
    let lines = request.get_all(&ATOLL_SESSION).iter();
    let received = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','));
    if let Some(extended) = sessions.carry_over(issued, received.map(str::trim)) {
        *issued = extended;
    }
}

pub(super) fn conflicting_values(name: &HeaderName) -> Problem {
    Problem::invalid(format!(
        "the header {} appears twice with different values: send it only once",
        display_name(name)
    ))
}

/// Decodes and validates a session token.
///
/// # Errors
/// 400 if the token is not valid for this cluster, or has a timestamp far ahead of this region's
/// clock.
fn session(sessions: &Sessions, raw: &str) -> Result<SessionToken, Problem> {
    let token = sessions
        .decode_session(raw)
        .map_err(|error| Problem::invalid(format!("the header Atoll-Session {error}")))?;
    if !sessions.is_plausible(&token) {
        return Err(Problem::invalid(
            "the header Atoll-Session contains a timestamp years ahead of this region's clock: \
             omit the header, or check the clocks in all regions",
        ));
    }
    Ok(token)
}

/// Returns the value of a single-valued header, or `None` if it is absent.
///
/// # Errors
/// 400 if the header is repeated with different values.
pub(crate) fn single<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, Problem> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.any(|other| Some(other) != first) {
        return Err(conflicting_values(name));
    }
    Ok(first)
}

/// Returns a header value as a string.
///
/// # Errors
/// 400 unless the value is visible ASCII.
pub(crate) fn text<'a>(name: &HeaderName, value: &'a HeaderValue) -> Result<&'a str, Problem> {
    value.to_str().map_err(|_| {
        Problem::invalid(format!(
            "the header {} must contain only visible ASCII characters",
            display_name(name)
        ))
    })
}

/// Returns a header name in its documented capitalization, such as `Atoll-Timeout-Ms`.
pub(crate) fn display_name(name: &HeaderName) -> String {
    let capitalize = |word: &str| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_ascii_uppercase() + rest
    };
    let words: Vec<_> = name.as_str().split('-').map(capitalize).collect();
    words.join("-")
}

/// Wraps a tag in the quotes that HTTP requires.
pub(crate) fn quoted(tag: &str) -> String {
    format!("\"{tag}\"")
}

#[cfg(test)]
mod tests {
    use axum::http::header;

    use super::*;

    #[test]
    fn display_name_capitalizes_each_word() {
        assert_eq!(display_name(&ATOLL_STALENESS_MS), "Atoll-Staleness-Ms");
        assert_eq!(display_name(&header::IF_NONE_MATCH), "If-None-Match");
    }
}
