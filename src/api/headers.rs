//! API header names, and parsing of the headers of data requests.
//!
//! Unsupported consistency levels and guarantees are rejected explicitly. Ignoring the header would
//! return a 2xx without providing the guarantee.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::api::Api;
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::v1::data::preconditions::{self, ReadConditions};
use crate::api::v1::data::{errors, siblings};
use crate::context::errors::RegionError;
use crate::model::idempotency::IdempotencyKey;
use crate::model::limits;
use crate::model::record::Version;
use crate::model::session::{Consistency, SessionToken};

/// The consistency level that was met.
pub(crate) static ATOLL_CONSISTENCY: HeaderName = HeaderName::from_static("atoll-consistency");
/// Session token covering the writes that the client has observed.
pub(crate) static ATOLL_SESSION: HeaderName = HeaderName::from_static("atoll-session");
/// Indicates that the contacted region is no longer the home region and did not execute the
/// request.
pub(crate) static ATOLL_HOME_MOVED: HeaderName = HeaderName::from_static("atoll-home-moved");
/// Upper bound on the staleness of a read, in milliseconds.
pub(crate) static ATOLL_STALENESS_MS: HeaderName = HeaderName::from_static("atoll-staleness-ms");
/// Marks a response as a replay of the outcome of an earlier attempt.
pub(crate) static IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The versions of a register that the client has seen.
pub(crate) static ATOLL_CONTEXT: HeaderName = HeaderName::from_static("atoll-context");
/// The version that was written or read.
pub(crate) static ATOLL_VERSION: HeaderName = HeaderName::from_static("atoll-version");
/// The node that leads the requested partition in the responding region.
pub(crate) static ATOLL_LEADER: HeaderName = HeaderName::from_static("atoll-leader");
/// The trace that a request is part of (W3C Trace Context).
pub(crate) static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The region that served the request.
pub(crate) static ATOLL_REGION: HeaderName = HeaderName::from_static("atoll-region");

/// Parsed headers of a data request. Most requests have few headers, so they are parsed in one
/// pass.
#[derive(Debug, Default)]
pub(crate) struct DataHeaders {
    /// Requested consistency level. `None` uses the namespace default.
    pub(crate) level: Option<Consistency>,
    /// Requested timeout. `None` uses the configured default.
    pub(crate) timeout: Option<Duration>,
    pub(crate) staleness_max: Option<Duration>,
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    pub(crate) session: SessionToken,
    /// Whether the request may be forwarded to a region that has caught up with the session.
    pub(crate) may_answer_elsewhere: bool,
    pub(crate) conditions: ReadConditions,
    /// The versions of a register that the client has read.
    pub(crate) context: Option<Vec<Version>>,
    /// Low-priority requests are shed first when the region is degraded.
    pub(crate) is_low_priority: Option<bool>,
}

impl DataHeaders {
    /// Parses the request headers.
    ///
    /// # Errors
    /// 400 for an invalid header. The message describes the valid values.
    pub(crate) fn parse(api: &Api, http: &HttpRequest<'_>) -> Result<Self, Problem> {
        let mut asked = Self::default();
        for (name, value) in http.headers {
            match name.as_str() {
                // An idempotency key can contain commas, so it is never split.
                "idempotency-key" => {
                    let key = IdempotencyKey::new(text(name, value)?);
                    let key = key.map_err(|error| {
                        Problem::invalid(format!("invalid Idempotency-Key header: {error}"))
                    })?;
                    once(&mut asked.idempotency_key, key, name)?;
                }
                "if-match" | "if-none-match" => asked.conditions = preconditions::of_request(http)?,
                "content-encoding" | "content-range" if http.endpoint.payload.is_some() => {
                    elements(name, value)?.try_for_each(|given| refuse_encoding(name, given))?;
                }
                other if other.starts_with("atoll-") => {
                    for given in elements(name, value)? {
                        asked.parse_element(api, http, name, given)?;
                    }
                }
                _ => {}
            }
        }
        Ok(asked)
    }

    /// Parses one element of an `Atoll-*` header.
    fn parse_element(
        &mut self,
        api: &Api,
        http: &HttpRequest<'_>,
        name: &HeaderName,
        given: &str,
    ) -> Result<(), Problem> {
        match name.as_str() {
            "atoll-consistency" => once(&mut self.level, level(name, given)?, name)?,
            "atoll-timeout-ms" => {
                let timeout = milliseconds(name, given, limits::REQUEST_TIMEOUT_MS_MAX)?;
                once(&mut self.timeout, timeout, name)?;
            }
            "atoll-max-staleness-ms" => {
                let staleness = milliseconds(name, given, limits::STALENESS_MS_MAX)?;
                once(&mut self.staleness_max, staleness, name)?;
            }
            "atoll-session" => self.session.merge(&session(api, given)?),
            "atoll-session-fallback" => {
                one_of(name, given, &["forward"])?;
                self.may_answer_elsewhere = true;
            }
            "atoll-priority" => {
                let is_low = one_of(name, given, &["low", "normal"])? == "low";
                once(&mut self.is_low_priority, is_low, name)?;
            }
            "atoll-context" if !http.endpoint.is_register() => {
                return Err(Problem::invalid(
                    "the header Atoll-Context applies to single registers only, because other \
                     records have no siblings: omit the header",
                ));
            }
            "atoll-context" => {
                let context = siblings::parse_context(given).ok_or_else(|| {
                    Problem::invalid(
                        "the header Atoll-Context is invalid: send the value exactly as a read \
                         returned it",
                    )
                })?;
                once(&mut self.context, context, name)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Rejects low-priority requests while the region is shedding load.
    ///
    /// # Errors
    /// 503 `overloaded` with `Retry-After`. The request has no effect.
    pub(crate) fn check_priority(&self, api: &Api) -> Result<(), Problem> {
        if self.is_low_priority != Some(true) {
            return Ok(());
        }
        let shedding = api.region.shed_low_priority();
        shedding.map_or(Ok(()), |shedding| {
            Err(errors::problem(RegionError::Shed(shedding)))
        })
    }
}

/// Splits a header line that a proxy may have joined from several lines (RFC 9110, section 5.3).
/// Empty elements are skipped. A line with no elements is returned whole, and fails to parse.
fn elements<'a>(name: &HeaderName, value: &'a HeaderValue) -> Result<impl Iterator<Item = &'a str>, Problem> {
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
pub(crate) fn sessions(api: &Api, headers: &HeaderMap) -> Result<SessionToken, Problem> {
    let mut merged = SessionToken::default();
    for line in headers.get_all(&ATOLL_SESSION) {
        for token in elements(&ATOLL_SESSION, line)? {
            merged.merge(&session(api, token)?);
        }
    }
    Ok(merged)
}

/// Stores a single-valued header and rejects conflicting values. A proxy may have added one of
/// them, and picking either could weaken the requested guarantee.
fn once<T: PartialEq>(slot: &mut Option<T>, value: T, name: &HeaderName) -> Result<(), Problem> {
    if slot.as_ref().is_some_and(|before| *before != value) {
        return Err(given_twice(name));
    }
    *slot = Some(value);
    Ok(())
}

fn given_twice(name: &HeaderName) -> Problem {
    Problem::invalid(format!(
        "the header {} appears twice with different values: send it only once",
        shown_name(name)
    ))
}

fn level(name: &HeaderName, given: &str) -> Result<Consistency, Problem> {
    Consistency::parse(given).ok_or_else(|| not_among(name, given, &Consistency::names()))
}

fn one_of<'a>(name: &HeaderName, given: &'a str, known: &[&str]) -> Result<&'a str, Problem> {
    if known.contains(&given) {
        return Ok(given);
    }
    Err(not_among(name, given, &known.join(", ")))
}

fn not_among(name: &HeaderName, given: &str, known: &str) -> Problem {
    Problem::invalid(format!(
        "the header {} is {given:?}: use one of {known}, or omit the header",
        shown_name(name)
    ))
}

fn milliseconds(name: &HeaderName, given: &str, ms_max: u64) -> Result<Duration, Problem> {
    // `parse` alone would accept a leading `+`.
    let has_digits_only = given.bytes().all(|byte| byte.is_ascii_digit());
    match given.parse::<u64>() {
        Ok(ms) if has_digits_only && (1..=ms_max).contains(&ms) => Ok(Duration::from_millis(ms)),
        _ => Err(Problem::invalid(format!(
            "the header {} is {given:?}: use an integer from 1 to {ms_max}",
            shown_name(name)
        ))),
    }
}

/// Decodes and validates a session token.
///
/// # Errors
/// 400 if the token is not valid for this cluster, or is too far in the future to wait for.
fn session(api: &Api, given: &str) -> Result<SessionToken, Problem> {
    let token = api.region.read_session(given);
    let token = token.map_err(|error| Problem::invalid(format!("the header Atoll-Session {error}")))?;
    if !api.region.is_believable(&token) {
        return Err(Problem::invalid(
            "the header Atoll-Session contains a timestamp years ahead of this region's clock: \
             omit the header, or check the clocks in all regions",
        ));
    }
    Ok(token)
}

/// Rejects encoded and partial bodies, which the API neither decompresses nor reassembles.
fn refuse_encoding(name: &HeaderName, given: &str) -> Result<(), Problem> {
    if given.eq_ignore_ascii_case("identity") {
        return Ok(());
    }
    Err(Problem::invalid(format!(
        "the header {} is not supported: send the complete, unencoded body and omit the header",
        shown_name(name)
    )))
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
        return Err(given_twice(name));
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
            shown_name(name)
        ))
    })
}

/// Returns a header name in its documented capitalization, such as `Atoll-Timeout-Ms`.
pub(crate) fn shown_name(name: &HeaderName) -> String {
    let capitalised = |word: &str| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_ascii_uppercase() + rest
    };
    let words: Vec<_> = name.as_str().split('-').map(capitalised).collect();
    words.join("-")
}

#[cfg(test)]
mod tests {
    use axum::http::header;

    use super::*;

    #[test]
    fn names_are_shown_as_the_contract_writes_them() {
        assert_eq!(shown_name(&ATOLL_STALENESS_MS), "Atoll-Staleness-Ms");
        assert_eq!(shown_name(&header::IF_NONE_MATCH), "If-None-Match");
    }
}
