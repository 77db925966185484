//! Sends requests and retries those with an idempotency key. Retries continue across crashes until
//! the outcome is definite. Some completed requests are also replayed.

use std::time::Duration;

use atoll::model::ids::RegionId;
use axum::http::{HeaderValue, Response};
use bytes::Bytes;

use super::client::{Client, Memory, TIMEOUT};
use super::draws::Ask;
use super::requests::Wishes;
use super::{answers, requests};
use crate::evidence::{Action, OperationId, Outcome};
use crate::world::Called;

/// Maximum attempts per request. A crashed region restarts within seconds.
const ATTEMPTS_MAX: u32 = 12;
/// Maximum delay between attempts.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// A request and the parameters needed to send or retry it.
pub struct Sending {
    /// The idempotency key. Requests without a key are not retried.
    pub key: Option<String>,
    pub region: RegionId,
    pub ask: Ask,
    pub level: Option<&'static str>,
    pub delay: Duration,
}

impl Client {
    /// Sends a request and, if it has an idempotency key, retries until the outcome is definite or
    /// the attempts run out. The error describes a violation of the API contract.
    pub(super) async fn send_until_decided(
        &self,
        sending: &Sending,
        timeout: Duration,
        memory: &mut Memory,
    ) -> Result<Vec<Outcome>, String> {
        let mut outcomes = self.send(sending, timeout, memory).await?;
        let mut may_be_made = is_unknown(&outcomes);
        let attempts = if sending.key.is_some() { ATTEMPTS_MAX } else { 1 };
        for _ in 1..attempts {
            if is_decided(&outcomes) {
                break;
            }
            tokio::time::sleep(self.dice.up_to(PAUSE_MAX)).await;
            outcomes = self.send(sending, TIMEOUT, memory).await?;
            may_be_made |= is_unknown(&outcomes);
            if may_be_made && is_decided(&outcomes) {
                self.reached("write of unknown outcome repeated until it was decided");
            }
        }
        if may_be_made && !is_decided(&outcomes) {
            // An earlier attempt may have been applied even though the last attempt was rejected.
            outcomes.fill(Outcome::Unknown { status: None });
        }
        Ok(outcomes)
    }

    /// Occasionally replays a completed request, which must return the same outcome and have no
    /// effect.
    pub(super) async fn repeat_for_nothing(
        &self,
        sending: &Sending,
        id: OperationId,
        outcomes: &[Outcome],
        memory: &mut Memory,
    ) {
        if sending.key.is_none() || !is_decided(outcomes) || !self.dice.percent(30) {
            return;
        }
        tokio::time::sleep(self.dice.up_to(PAUSE_MAX)).await;
        match self.send(sending, TIMEOUT, memory).await {
            Ok(again) if is_decided(&again) && again != outcomes => {
                let detail =
                    format!("the replay returned {again:?}, but the original request returned {outcomes:?}");
                self.history.violated(id, &detail);
            }
            Ok(_) => {}
            Err(detail) => self.history.violated(id, &detail),
        }
    }

    async fn send(
        &self,
        sending: &Sending,
        timeout: Duration,
        memory: &mut Memory,
    ) -> Result<Vec<Outcome>, String> {
        let Ask { parts, is_batch } = &sending.ask;
        let wishes = Wishes {
            level: sending.level,
            token: memory.token.as_deref().filter(|_| self.workload.tokens),
        };
        let mut request = if *is_batch {
            requests::batch(parts, wishes)
        } else {
            let (record, action) = &parts[0];
            requests::request(record, action, wishes)
        };
        if let Some(key) = &sending.key {
            let value = HeaderValue::from_str(key).expect("the key is a valid header value");
            request.headers_mut().insert("Idempotency-Key", value);
        }
        memory.answered_by = None;
        let called = self
            .gateway
            .call(sending.region, request, sending.delay, timeout)
            .await;
        let response = match called {
            Called::Answered(response) => response,
            Called::NotTaken => {
                let refused = Outcome::Refused {
                    status: 0,
                    code: "connection refused".to_owned(),
                };
                return Ok(vec![refused; parts.len()]);
            }
            Called::Lost => return Ok(vec![Outcome::Unknown { status: None }; parts.len()]),
        };
        self.note_headers(&response, memory);
        if !*is_batch {
            let (record, action) = &parts[0];
            if let Some(context) = answers::header(&response, "atoll-context") {
                memory.contexts.insert(record.clone(), context.to_owned());
            }
            return Ok(vec![answers::outcome(action, &response)?]);
        }
        let actions: Vec<&Action> = parts.iter().map(|(_, action)| action).collect();
        let outcomes = answers::outcomes(&actions, &response)?;
        match outcomes.first() {
            Some(Outcome::Done(_)) => self.reached("batch made"),
            Some(Outcome::Refused {
                status: 412 | 424, ..
            }) => self.reached("batch refused for one of its operations"),
            _ => {}
        }
        Ok(outcomes)
    }

    fn note_headers(&self, response: &Response<Bytes>, memory: &mut Memory) {
        memory.answered_by = answers::region(response);
        if let Some(token) = answers::header(response, "atoll-session") {
            memory.token = Some(token.to_owned());
        }
        if answers::is_taking_over(response) {
            self.reached("operation refused while a new home takes over");
        }
        if answers::header(response, "idempotent-replayed") == Some("true") {
            self.reached("repeat told the first outcome");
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
        Some(Outcome::Refused { status, .. }) => matches!(status, 409 | 412 | 424),
        _ => false,
    }
}
