//! Sends requests and retries those with an idempotency key. Retries continue across crashes until
//! the outcome is definite. Some completed requests are also replayed.

use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::Version;
use axum::http::{HeaderValue, Response};
use bytes::Bytes;

use super::client::{Client, ClientState, TIMEOUT};
use super::generator::RequestPlan;
use super::requests::{self, HeaderOptions};
use super::responses;
use crate::evidence::{Action, OperationId, Outcome};
use crate::world::CallResult;

/// Maximum attempts per request. A crashed region restarts within seconds.
const ATTEMPTS_MAX: u32 = 12;
/// Maximum delay between attempts.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// A request and the parameters needed to send or retry it.
pub struct PendingRequest {
    /// The idempotency key. Requests without a key are not retried.
    pub key: Option<String>,
    pub region: RegionId,
    pub plan: RequestPlan,
    pub level: Option<&'static str>,
    pub delay: Duration,
}

impl Client {
    /// Sends a request and, if it has an idempotency key, retries until the outcome is definite or
    /// the attempts run out. The error describes a violation of the API contract.
    pub(super) async fn send_until_decided(
        &self,
        pending: &PendingRequest,
        timeout: Duration,
        state: &mut ClientState,
    ) -> Result<Vec<Outcome>, String> {
        let mut outcomes = self.send(pending, timeout, state).await?;
        let mut may_be_applied = is_unknown(&outcomes);
        let attempts = if pending.key.is_some() { ATTEMPTS_MAX } else { 1 };
        for _ in 1..attempts {
            if is_decided(&outcomes) {
                break;
            }
            tokio::time::sleep(self.rng.up_to(PAUSE_MAX)).await;
            outcomes = self.send(pending, TIMEOUT, state).await?;
            may_be_applied |= is_unknown(&outcomes);
            if may_be_applied && is_decided(&outcomes) {
                self.reached("write of unknown outcome repeated until it was decided");
            }
        }
        if may_be_applied && !is_decided(&outcomes) {
            // An earlier attempt may have been applied even though the last attempt was rejected.
            outcomes.fill(Outcome::Unknown { status: None });
        }
        Ok(outcomes)
    }

    /// Occasionally replays a completed request, which must return the same outcome and have no
    /// effect.
    pub(super) async fn check_replay(
        &self,
        pending: &PendingRequest,
        id: OperationId,
        outcomes: &[Outcome],
        state: &mut ClientState,
    ) {
        if pending.key.is_none() || !is_decided(outcomes) || !self.rng.percent(30) {
            return;
        }
        tokio::time::sleep(self.rng.up_to(PAUSE_MAX)).await;
        match self.send(pending, TIMEOUT, state).await {
            Ok(replayed) if is_decided(&replayed) && replayed != outcomes => {
                let detail = format!(
                    "the replay returned {replayed:?}, but the original request returned {outcomes:?}"
                );
                self.history.report_violation(id, &detail);
            }
            Ok(_) => {}
            Err(detail) => self.history.report_violation(id, &detail),
        }
    }

    async fn send(
        &self,
        pending: &PendingRequest,
        timeout: Duration,
        state: &mut ClientState,
    ) -> Result<Vec<Outcome>, String> {
        let RequestPlan { parts, is_batch } = &pending.plan;
        let options = HeaderOptions {
            level: pending.level,
            token: state.token.as_deref().filter(|_| self.workload.tokens),
        };
        let mut request = if *is_batch {
            requests::batch(parts, options)
        } else {
            let (record, action) = &parts[0];
            requests::request(record, action, options)
        };
        if let Some(key) = &pending.key {
            let value = HeaderValue::from_str(key).expect("the key is a valid header value");
            request.headers_mut().insert("Idempotency-Key", value);
        }
        state.served_by = None;
        let result = self
            .gateway
            .call(pending.region, request, pending.delay, timeout)
            .await;
        let response = match result {
            CallResult::Responded(response) => response,
            CallResult::NotDelivered => {
                let rejected = Outcome::Rejected {
                    status: 0,
                    code: "connection refused".to_owned(),
                };
                return Ok(vec![rejected; parts.len()]);
            }
            CallResult::Lost => return Ok(vec![Outcome::Unknown { status: None }; parts.len()]),
        };
        self.record_headers(&response, state);
        if !*is_batch {
            let (record, action) = &parts[0];
            if let Some(context) = responses::header(&response, "atoll-context") {
                state.contexts.insert(record.clone(), context.to_owned());
            }
            return Ok(vec![responses::outcome(action, &response)?]);
        }
        let actions: Vec<&Action> = parts.iter().map(|(_, action)| action).collect();
        let outcomes = responses::outcomes(&actions, &response)?;
        match outcomes.first() {
            Some(Outcome::Done(_)) => self.reached("batch committed"),
            Some(Outcome::Rejected {
                status: 412 | 424, ..
            }) => self.reached("batch rejected for one of its operations"),
            _ => {}
        }
        Ok(outcomes)
    }

    fn record_headers(&self, response: &Response<Bytes>, state: &mut ClientState) {
        state.served_by = responses::region(response);
        if let Some(token) = responses::header(response, "atoll-session") {
            state.token = Some(token.to_owned());
        }
        if responses::is_taking_over(response) {
            self.reached("operation rejected during a home takeover");
        }
        if responses::header(response, "idempotent-replayed") == Some("true") {
            self.reached("retry returned the first outcome");
            let version =
                responses::header(response, "atoll-version").and_then(|text| text.parse::<Version>().ok());
            if let Some(version) = version.filter(|version| Some(version.region) != state.served_by) {
                // The checkers need the region that committed the write.
                state.served_by = Some(version.region);
                self.reached("retry returned the outcome of another region");
            }
        }
    }

    fn reached(&self, situation: &'static str) {
        self.history.recorder.reached(situation);
    }
}

fn is_unknown(outcomes: &[Outcome]) -> bool {
    matches!(outcomes.first(), Some(Outcome::Unknown { .. }))
}

/// Returns whether the outcome is definite: a success, or a rejection based on stored data.
fn is_decided(outcomes: &[Outcome]) -> bool {
    match outcomes.first() {
        Some(Outcome::Done(_)) => true,
        // Only these rejections are stored under the idempotency key. A 400 is not.
        Some(Outcome::Rejected { status, .. }) => matches!(status, 409 | 412 | 424),
        _ => false,
    }
}
