//! Names of the contract's headers, and what requests for data ask for with them.
//!
//! A level or guarantee that this version cannot give is refused by name; leaving a header unread would be a silent
//! 2xx.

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

/// The level that was met.
pub(crate) static ATOLL_CONSISTENCY: HeaderName = HeaderName::from_static("atoll-consistency");
/// What the client has seen.
pub(crate) static ATOLL_SESSION: HeaderName = HeaderName::from_static("atoll-session");
/// The home that was asked is no longer one, and has done nothing.
pub(crate) static ATOLL_HOME_MOVED: HeaderName = HeaderName::from_static("atoll-home-moved");
/// How old what was read can be.
pub(crate) static ATOLL_STALENESS_MS: HeaderName = HeaderName::from_static("atoll-staleness-ms");
/// Marks an answer that was decided when the request was first sent.
pub(crate) static IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The versions of a register that the client has seen.
pub(crate) static ATOLL_CONTEXT: HeaderName = HeaderName::from_static("atoll-context");
/// The version that was written or shown.
pub(crate) static ATOLL_VERSION: HeaderName = HeaderName::from_static("atoll-version");
/// Which node of the region that answered leads what was asked for.
pub(crate) static ATOLL_LEADER: HeaderName = HeaderName::from_static("atoll-leader");
/// The trace that a request is part of (W3C Trace Context).
pub(crate) static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// Who answered.
pub(crate) static ATOLL_REGION: HeaderName = HeaderName::from_static("atoll-region");

/// What a request for data asks for. Each header is looked at once, since most requests have few.
#[derive(Debug, Default)]
pub(crate) struct DataHeaders {
    /// None leaves it to the namespace.
    pub(crate) level: Option<Consistency>,
    /// None leaves it to the settings.
    pub(crate) timeout: Option<Duration>,
    pub(crate) staleness_max: Option<Duration>,
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    pub(crate) session: SessionToken,
    /// By a region that has what the session has seen.
    pub(crate) may_answer_elsewhere: bool,
    pub(crate) conditions: ReadConditions,
    /// The versions of a register that the client has read.
    pub(crate) context: Option<Vec<Version>>,
    /// A region that has trouble refuses it first.
    pub(crate) is_low_priority: Option<bool>,
}

impl DataHeaders {
    /// Reads them.
    ///
    /// # Errors
    /// 400, which says what would be right.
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

    /// Refuses what can wait while the region has trouble.
    ///
    /// # Errors
    /// 503 `overloaded` with `Retry-After`. Nothing was done.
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

/// Takes what can only be said once. Where it is said twice differently, a proxy may have added one, and the weaker guarantee may be the
/// one that is looked at.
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
    // `parse` alone would take a sign.
    let has_digits_only = given.bytes().all(|byte| byte.is_ascii_digit());
    match given.parse::<u64>() {
        Ok(ms) if has_digits_only && (1..=ms_max).contains(&ms) => Ok(Duration::from_millis(ms)),
        _ => Err(Problem::invalid(format!(
            "the header {} is {given:?}: use an integer from 1 to {ms_max}",
            shown_name(name)
        ))),
    }
}

/// What a token has seen.
///
/// # Errors
/// 400 for what is no token of this cluster, and for one that would be waited for in vain.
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

/// What says that the body is not the value itself is refused: nothing is unpacked or put together here.
fn refuse_encoding(name: &HeaderName, given: &str) -> Result<(), Problem> {
    if given.eq_ignore_ascii_case("identity") {
        return Ok(());
    }
    Err(Problem::invalid(format!(
        "the header {} is not supported: send the complete, unencoded body and omit the header",
        shown_name(name)
    )))
}

/// The value of a header that can have only one; none if it is not given.
///
/// # Errors
/// 400 where it is given twice with different values.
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

/// A header's value as text.
///
/// # Errors
/// 400 unless it is visible ASCII.
pub(crate) fn text<'a>(name: &HeaderName, value: &'a HeaderValue) -> Result<&'a str, Problem> {
    value.to_str().map_err(|_| {
        Problem::invalid(format!(
            "the header {} must contain only visible ASCII characters",
            shown_name(name)
        ))
    })
}

/// The name as the contract writes it: `Atoll-Timeout-Ms`.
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
