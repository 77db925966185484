//! Parses the headers of data requests.
//!
//! A request for an unsupported consistency level or guarantee is rejected. If such a header were
//! ignored, the client would get a 2xx response without the guarantee that it requested.

use std::time::Duration;

use atoll_coordinator::consistency::Sessions;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::records::Version;
use atoll_core::model::records::idempotency::IdempotencyKey;
use atoll_core::model::{RequestError, limits};
use axum::http::HeaderName;

use crate::headers::{conflicting_values, display_name, elements, merge_session, text};
use crate::http_request::HttpRequest;
use crate::problem::Problem;
use crate::state::DataApi;
use crate::v1::data::preconditions::{self, ReadConditions};
use crate::v1::data::siblings;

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
    pub(crate) may_forward: bool,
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
    pub(crate) fn parse(sessions: &Sessions, http: &HttpRequest<'_>) -> Result<Self, Problem> {
        let mut parsed = Self::default();
        for (name, value) in http.headers {
            match name.as_str() {
                // An idempotency key can contain commas, so it is never split.
                "idempotency-key" => {
                    let key = IdempotencyKey::new(text(name, value)?).map_err(|error| {
                        Problem::invalid(format!("invalid Idempotency-Key header: {error}"))
                    })?;
                    set_once(&mut parsed.idempotency_key, key, name)?;
                }
                "if-match" | "if-none-match" => parsed.conditions = preconditions::from_request(http)?,
                "content-encoding" | "content-range" if http.endpoint.payload.is_some() => {
                    elements(name, value)?.try_for_each(|raw| reject_encoding(name, raw))?;
                }
                other if other.starts_with("atoll-") => {
                    for raw in elements(name, value)? {
                        parsed.parse_element(sessions, http, name, raw)?;
                    }
                }
                _ => {}
            }
        }
        Ok(parsed)
    }

    /// Parses one element of an `Atoll-*` header.
    fn parse_element(
        &mut self,
        sessions: &Sessions,
        http: &HttpRequest<'_>,
        name: &HeaderName,
        raw: &str,
    ) -> Result<(), Problem> {
        match name.as_str() {
            "atoll-consistency" => set_once(&mut self.level, level(name, raw)?, name)?,
            "atoll-timeout-ms" => {
                let timeout = milliseconds(name, raw, limits::REQUEST_TIMEOUT_MS_MAX)?;
                set_once(&mut self.timeout, timeout, name)?;
            }
            "atoll-max-staleness-ms" => {
                let staleness = milliseconds(name, raw, limits::STALENESS_MS_MAX)?;
                set_once(&mut self.staleness_max, staleness, name)?;
            }
            "atoll-session" => merge_session(sessions, raw, &mut self.session)?,
            "atoll-session-fallback" => {
                one_of(name, raw, &["forward"])?;
                self.may_forward = true;
            }
            "atoll-priority" => {
                let is_low = one_of(name, raw, &["low", "normal"])? == "low";
                set_once(&mut self.is_low_priority, is_low, name)?;
            }
            "atoll-context" if !http.endpoint.is_register() => {
                return Err(Problem::invalid(
                    "the header Atoll-Context applies to single registers only, because other \
                     records have no siblings: omit the header",
                ));
            }
            "atoll-context" => {
                let context = siblings::parse_context(raw).ok_or_else(|| {
                    Problem::invalid(
                        "the header Atoll-Context is invalid: send the value exactly as a read \
                         returned it",
                    )
                })?;
                set_once(&mut self.context, context, name)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Rejects low-priority requests while the region is shedding load.
    ///
    /// # Errors
    /// 503 `overloaded` with `Retry-After`. The request has no effect.
    pub(crate) fn check_priority(&self, api: &DataApi) -> Result<(), Problem> {
        if self.is_low_priority != Some(true) {
            return Ok(());
        }
        let shedding = api.admitter.shed_low_priority();
        shedding.map_or(Ok(()), |shedding| Err(RequestError::Shed(shedding).into()))
    }
}

/// Stores the value of a single-valued header in `slot`, or fails if `slot` holds a different
/// value. A proxy may have added one of the two values, so picking either could weaken the
/// guarantee that the client requested.
fn set_once<T: PartialEq>(slot: &mut Option<T>, value: T, name: &HeaderName) -> Result<(), Problem> {
    if slot.as_ref().is_some_and(|previous| *previous != value) {
        return Err(conflicting_values(name));
    }
    *slot = Some(value);
    Ok(())
}

fn level(name: &HeaderName, raw: &str) -> Result<Consistency, Problem> {
    Consistency::parse(raw).ok_or_else(|| invalid_choice(name, raw, &Consistency::names()))
}

fn one_of<'a>(name: &HeaderName, raw: &'a str, allowed: &[&str]) -> Result<&'a str, Problem> {
    if allowed.contains(&raw) {
        return Ok(raw);
    }
    Err(invalid_choice(name, raw, &allowed.join(", ")))
}

fn invalid_choice(name: &HeaderName, raw: &str, allowed: &str) -> Problem {
    Problem::invalid(format!(
        "the header {} is {raw:?}: use one of {allowed}, or omit the header",
        display_name(name)
    ))
}

fn milliseconds(name: &HeaderName, raw: &str, ms_max: u64) -> Result<Duration, Problem> {
    // `parse` alone would accept a leading `+`.
    let has_digits_only = raw.bytes().all(|byte| byte.is_ascii_digit());
    match raw.parse::<u64>() {
        Ok(ms) if has_digits_only && (1..=ms_max).contains(&ms) => Ok(Duration::from_millis(ms)),
        _ => Err(Problem::invalid(format!(
            "the header {} is {raw:?}: use an integer from 1 to {ms_max}",
            display_name(name)
        ))),
    }
}

/// Rejects encoded and partial bodies, which the API neither decompresses nor reassembles.
fn reject_encoding(name: &HeaderName, raw: &str) -> Result<(), Problem> {
    if raw.eq_ignore_ascii_case("identity") {
        return Ok(());
    }
    Err(Problem::invalid(format!(
        "the header {} is not supported: send the complete, unencoded body and omit the header",
        display_name(name)
    )))
}
