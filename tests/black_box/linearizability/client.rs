//! A client that runs one workload against one node and records the results.

use std::cell::Cell;
use std::time::Duration;

use atoll_simulation::rng::Rng;
use tokio::time::{sleep, timeout};

use super::Run;
use super::history::{Condition, Operation, Outcome, TimedOperation, Value};
use super::workload::{Key, Kind, Workload};
use crate::harness::{HttpResponse, Region, check, wait_until};

/// The interval between bursts grows with the cluster, which keeps the request rate constant.
const BURST_INTERVAL_PER_NODE_MICROS: usize = 250_000;
const DEFAULT_TIMEOUT_MS: u64 = 5000;
/// Request timeouts during faults. The short timeouts expire at arbitrary stages of a request.
const TIMEOUTS_MS: [u64; 5] = [100, 1000, 1000, DEFAULT_TIMEOUT_MS, DEFAULT_TIMEOUT_MS];
/// Time after the request timeout at which the client disconnects.
const DISCONNECT_MARGIN_MS: u64 = 500;

/// The reason that a request has no usable response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    NoEffect,
    UnknownEffect,
}

/// A put, or a delete if `value` is `None`.
struct Write {
    id: u64,
    value: Value,
    condition: Condition,
    header: Option<(&'static str, String)>,
}

pub(super) struct Client<'a> {
    pub(super) run: &'a Run,
    pub(super) workload: &'a Workload,
    pub(super) node: &'a Region,
    pub(super) rng: Rng,
    /// Start time of the latest burst in which a write and a read both had a definite result.
    pub(super) last_success: Cell<i64>,
}

impl Client<'_> {
    /// Sends requests until the run stops. The clients of a workload start their bursts at the same
    /// time, so requests race even at a rate that a small machine can sustain.
    pub(super) async fn send_bursts(&self) {
        let interval = BURST_INTERVAL_PER_NODE_MICROS * self.run.cluster.nodes().len();
        let phase = Rng::new(self.run.seed, self.workload.name).index(interval);
        while !self.run.is_stopped.get() {
            let time = self.run.now() as usize + phase;
            sleep(Duration::from_micros((interval - time % interval) as u64)).await;
            sleep(self.rng.up_to(Duration::from_millis(50))).await;
            let key = self.workload.key(time / interval);
            let start = self.run.now();
            if !self.run.is_recovering.get() && self.rng.percent(30) {
                self.read(&key, None).await;
            } else if self.write_then_read(&key, &self.random_write(&key)).await {
                self.last_success.set(start);
            }
        }
    }

    /// Reads every key, to detect the loss of its last write.
    pub(super) async fn read_all_keys(&self) {
        for key in self.workload.keys() {
            wait_until("the final read succeeds", async || {
                check(self.read(&key, Some(self.run.now())).await, &key.path)
            })
            .await;
        }
    }

    fn random_write(&self, key: &Key) -> Write {
        let id = self.run.next_write_id();
        let last_seen = key.last_seen.borrow().clone();
        let is_delete = last_seen.is_some() && self.rng.percent(15);
        let is_conditional = self.workload.kind == Kind::DefaultBucket || self.rng.percent(75);
        let (condition, header) = match last_seen {
            _ if !is_conditional => (Condition::Always, None),
            None => (Condition::Equals(None), Some(("if-none-match", "*".to_owned()))),
            Some((expected, etag)) => (Condition::Equals(Some(expected)), Some(("if-match", etag))),
        };
        Write {
            id,
            value: (!is_delete).then_some(id),
            condition,
            header,
        }
    }

    /// Returns whether both operations had a definite result.
    async fn write_then_read(&self, key: &Key, write: &Write) -> bool {
        let start = self.run.now();
        let result = self.write_with_retries(key, write).await;
        let outcome = match result {
            Ok(200 | 204) => Outcome::Applied,
            Ok(_) => Outcome::ConditionFailed,
            Err(Failure::UnknownEffect) => Outcome::Unknown,
            Err(Failure::NoEffect) => return false,
        };
        self.record(
            key,
            start,
            Operation::Write(write.value, write.condition, outcome),
        );
        let has_acquired = matches!(result, Ok(200 | 204 | 412));
        self.read(key, has_acquired.then_some(start)).await && result.is_ok()
    }

    /// Returns the status of the first definite response. Retries go to random nodes.
    async fn write_with_retries(&self, key: &Key, write: &Write) -> Result<u16, Failure> {
        let method = if write.value.is_some() { "PUT" } else { "DELETE" };
        let attempts_max = self.workload.attempts_max;
        let invocation = format!("00000000-0000-4000-8000-{:012}", write.id);
        let mut node = self.node;
        let mut failure = Failure::NoEffect;
        for attempt in 1..=attempts_max {
            let mut headers = Vec::from_iter(write.header.clone());
            if attempts_max > 1 && self.workload.is_bucket() {
                headers.push(("amz-sdk-invocation-id", invocation.clone()));
                headers.push((
                    "amz-sdk-request",
                    format!("attempt={attempt}; max={attempts_max}"),
                ));
            } else if attempts_max > 1 {
                headers.push(("idempotency-key", invocation.clone()));
            }
            match self.send(node, method, key, &headers, write.value).await {
                Ok(response) => return Ok(response.status),
                Err(Failure::UnknownEffect) => failure = Failure::UnknownEffect,
                Err(Failure::NoEffect) => {}
            }
            node = self.rng.pick(self.run.cluster.nodes()).as_ref();
        }
        Err(failure)
    }

    /// Reads a key and returns whether the read succeeded.
    ///
    /// A default bucket serves reads locally, so the result is only as recent as `synchronized`:
    /// the start of a preceding conditional write, or a time at which the regions had converged.
    async fn read(&self, key: &Key, synchronized: Option<i64>) -> bool {
        let start = match self.workload.kind {
            Kind::DefaultBucket => synchronized,
            _ => Some(self.run.now()),
        };
        let Ok(response) = self.send(self.node, "GET", key, &[], None).await else {
            return false;
        };
        let value: Value = response
            .text()
            .split(' ')
            .next()
            .and_then(|word| word.parse().ok());
        if response.status != 404 && (value.is_none() || response.body != self.body(value)) {
            self.run.fail(format!("{} has a corrupt value", key.path));
        }
        *key.last_seen.borrow_mut() = value.map(|value| (value, response.header("etag").to_owned()));
        if let Some(start) = start {
            self.record(key, start, Operation::Read(value));
        }
        true
    }

    /// Encodes a value. Every fourth object is too large to be stored inline.
    fn body(&self, value: Value) -> Vec<u8> {
        let Some(value) = value else {
            return Vec::new();
        };
        let is_chunked = self.workload.is_bucket() && value.is_multiple_of(4);
        let repetitions = if is_chunked { 2500 } else { 1 };
        format!("{value:07} ").repeat(repetitions).into_bytes()
    }

    fn record(&self, key: &Key, start: i64, operation: Operation) {
        let end = self.run.now();
        key.operations.borrow_mut().push(TimedOperation {
            start,
            end,
            operation,
        });
        self.run
            .log(start, &format!("{} {} {operation:?}", self.node.node(), key.path));
    }

    /// Sends one request. Fails the run on a status that no fault can justify.
    async fn send(
        &self,
        node: &Region,
        method: &str,
        key: &Key,
        headers: &[(&str, String)],
        value: Value,
    ) -> Result<HttpResponse, Failure> {
        let timeout_ms = if self.run.is_recovering.get() {
            DEFAULT_TIMEOUT_MS
        } else {
            *self.rng.pick(&TIMEOUTS_MS)
        };
        let timeout_text = timeout_ms.to_string();
        let mut headers: Vec<_> = headers
            .iter()
            .map(|(name, text)| (*name, text.as_str()))
            .collect();
        headers.push(("atoll-timeout-ms", timeout_text.as_str()));
        let request = async {
            if self.workload.is_bucket() {
                node.try_s3(method, &key.path, &headers, self.body(value)).await
            } else {
                node.try_call(method, &key.path, &headers, self.body(value)).await
            }
        };
        let start = self.run.now();
        let result = timeout(Duration::from_millis(timeout_ms + DISCONNECT_MARGIN_MS), request).await;
        let summary = match &result {
            Ok(Ok(response)) if response.status < 300 => {
                format!("{} {}", response.status, response.header("etag"))
            }
            Ok(Ok(response)) => format!("{} {}", response.status, response.text().replace('\n', " ")),
            Ok(Err(error)) => format!("{error:?}"),
            Err(_) => "no response".to_owned(),
        };
        let event = format!(
            "{} {} {method} {value:?} {headers:?}: {summary}",
            node.node(),
            key.path
        );
        self.run.log(start, &event);
        let response = match result {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_connect() => return Err(Failure::NoEffect),
            _ => return Err(Failure::UnknownEffect),
        };
        match response.status {
            200 | 204 | 404 | 412 => Ok(response),
            503 | 504 if !self.workload.is_bucket() && response.json()["committed_locally"] == false => {
                Err(Failure::NoEffect)
            }
            // S3 errors report the outcome only in their message.
            503 | 504 if response.text().to_lowercase().contains("nothing was changed") => {
                Err(Failure::NoEffect)
            }
            503 | 504 => Err(Failure::UnknownEffect),
            _ => {
                self.run.fail(format!("unexpected response: {event}"));
                Err(Failure::UnknownEffect)
            }
        }
    }
}
