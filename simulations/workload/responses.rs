//! Converts HTTP responses to operation outcomes according to the API contract.

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::Version;
use axum::http::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;

use crate::evidence::{Action, Observed, Outcome, SuccessResponse};

/// Status (RFC 4918) for operations that failed because another operation in their batch was
/// rejected.
const FAILED_DEPENDENCY: u16 = 424;

/// Converts a response to an outcome. The error describes a violation of the API contract.
pub fn outcome(action: &Action, response: &Response<Bytes>) -> Result<Outcome, String> {
    let status = response.status().as_u16();
    let body = response.body();
    let observed = match (status, action) {
        (200, _) => parse_observed(action, response)?,
        (204, _) if action.is_write() => Observed::Nothing,
        (300, Action::Get) => siblings(&json(body)?)?,
        (404, Action::Get) => Observed::Absent,
        (404, Action::Contains { .. }) => Observed::Member(false),
        (503 | 504, _) if may_be_applied(status, &json(body)?["committed_locally"]) => {
            return Ok(Outcome::Unknown { status: Some(status) });
        }
        (400..=499 | 503 | 504, _) => {
            let code = json(body)?["code"].as_str().map(str::to_owned);
            let code = code.ok_or("the error response has no code")?;
            return Ok(Outcome::Rejected { status, code });
        }
        _ => {
            return Err(format!(
                "unexpected status {status} for {action:?}: {}",
                String::from_utf8_lossy(body)
            ));
        }
    };
    Ok(Outcome::Done(SuccessResponse {
        staleness_ms: header(response, "atoll-staleness-ms").and_then(|text| text.parse().ok()),
        version: header(response, "atoll-version").and_then(|text| text.parse().ok()),
        tag: header(response, "etag").map(str::to_owned),
        observed,
    }))
}

/// Returns whether a failed write may have been applied. Without `committed_locally`, a rejection
/// guarantees that nothing changed, but a timeout does not.
fn may_be_applied(status: u16, committed_locally: &Value) -> bool {
    match status {
        504 => committed_locally.as_bool() != Some(false),
        _ => committed_locally.is_string(),
    }
}

/// Converts a batch response to one outcome per operation.
pub fn outcomes(actions: &[&Action], response: &Response<Bytes>) -> Result<Vec<Outcome>, String> {
    let status = response.status().as_u16();
    if status != 200 {
        // Batch errors have the same form as other write errors. If one operation is rejected, the
        // rest fail with it.
        let batch_outcome = outcome(&Action::Reset, response)?;
        let rejected = json(response.body())?["operation"].as_u64();
        let positions = 0..actions.len() as u64;
        return Ok(positions
            .map(|position| match (&batch_outcome, rejected) {
                (Outcome::Rejected { code, .. }, Some(rejected)) if rejected != position => {
                    Outcome::Rejected {
                        status: FAILED_DEPENDENCY,
                        code: code.clone(),
                    }
                }
                _ => batch_outcome.clone(),
            })
            .collect());
    }
    let body = json(response.body())?;
    let results = body["results"]
        .as_array()
        .ok_or("the batch response has no results")?;
    if results.len() != actions.len() {
        return Err(format!(
            "got {} results for {} operations",
            results.len(),
            actions.len()
        ));
    }
    let outcomes = actions.iter().zip(results);
    outcomes
        .map(|(action, result)| {
            let observed = match action {
                Action::Add { .. } => total(result)?,
                _ => Observed::Nothing,
            };
            Ok(Outcome::Done(SuccessResponse {
                staleness_ms: None,
                version: result["version"].as_str().and_then(|text| text.parse().ok()),
                tag: result["etag"].as_str().map(str::to_owned),
                observed,
            }))
        })
        .collect()
}

/// Returns the region that served the request.
pub fn region(response: &Response<Bytes>) -> Option<RegionId> {
    header(response, "atoll-region")?.parse().ok()
}

/// Returns whether the request was rejected because a new home region is still taking over.
pub fn is_taking_over(response: &Response<Bytes>) -> bool {
    let mentions_takeover = |problem: &Value| {
        let detail = problem["detail"].as_str();
        detail.is_some_and(|detail| detail.contains("is taking over as the home region"))
    };
    response.status().as_u16() == 503
        && json(response.body()).is_ok_and(|problem| mentions_takeover(&problem))
}

pub fn header<'a>(response: &'a Response<Bytes>, name: &str) -> Option<&'a str> {
    response.headers().get(name).and_then(|value| value.to_str().ok())
}

fn json(body: &[u8]) -> Result<Value, String> {
    serde_json::from_slice(body).map_err(|error| format!("the body is not JSON: {error}"))
}

fn parse_observed(action: &Action, response: &Response<Bytes>) -> Result<Observed, String> {
    let body = response.body();
    Ok(match action {
        Action::Get => Observed::Value(body.clone()),
        Action::Add { .. } | Action::Count => total(&json(body)?)?,
        Action::Contains { .. } => Observed::Member(true),
        Action::Members => {
            let page = single_page(body)?;
            let members = page["members"]
                .as_array()
                .ok_or("the set response has no `members`")?;
            Observed::Members(members.iter().map(text).collect::<Result<_, _>>()?)
        }
        Action::Fields => {
            let page = single_page(body)?;
            let fields = page["fields"]
                .as_object()
                .ok_or("the map response has no `fields`")?
                .iter();
            Observed::Fields(
                fields
                    .map(|(field, value)| (field.clone(), value.to_string()))
                    .collect(),
            )
        }
        _ => Observed::Nothing,
    })
}

fn total(counter: &Value) -> Result<Observed, String> {
    let value = counter["value"]
        .as_i64()
        .ok_or("the counter response has no `value`")?;
    Ok(Observed::Total(value))
}

fn single_page(body: &[u8]) -> Result<Value, String> {
    let page = json(body)?;
    if page["next"].is_null() {
        Ok(page)
    } else {
        Err("expected a single page".to_owned())
    }
}

fn text(value: &Value) -> Result<String, String> {
    let text = value.as_str().map(str::to_owned);
    text.ok_or_else(|| format!("{value} is not a string"))
}

fn siblings(body: &Value) -> Result<Observed, String> {
    let listed = body["siblings"].as_array().ok_or("no siblings")?;
    let siblings = listed.iter().map(sibling).collect::<Result<_, _>>()?;
    Ok(Observed::Siblings(siblings))
}

fn sibling(listed: &Value) -> Result<(Version, Bytes), String> {
    let version = text(&listed["version"])?.parse::<Version>();
    let value = STANDARD
        .decode(text(&listed["value_base64"])?)
        .map_err(|error| error.to_string())?;
    Ok((version.map_err(|error| error.to_string())?, value.into()))
}
