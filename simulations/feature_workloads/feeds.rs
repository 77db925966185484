//! Change feed consumers that build a replica of a namespace while faults are injected.
//!
//! A consumer moves between regions with its cursor, and often processes only part of a response.
//! Once the cluster has converged, its replica must equal the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::evidence::Moment;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::runner::run::{RESPONSE_TIMEOUT, run_client_task};
use crate::workload::{PLAIN_NAMESPACE, SIBLINGS_NAMESPACE};
use crate::world::recorder::Recorder;
use crate::world::{CallResult, Gateway, World, time};

/// Mean interval between the requests of a consumer.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Percentage of responses that a consumer abandons at a random event.
const DISCONNECT_PERCENT: u64 = 30;
/// The fields of an event that a replica stores.
const CONTENT_FIELDS: [&str; 6] = [
    "value",
    "value_base64",
    "score",
    "version",
    "siblings",
    "expires_at",
];

/// A consumer and its replica.
pub struct Consumer {
    namespace: &'static str,
    gateway: Gateway,
    recorder: Recorder,
    tick: Duration,
    cursor: Option<String>,
    rows: BTreeMap<String, Value>,
    /// IDs of all changes so far, or `None` if resolved timestamps cannot be checked.
    received: Option<BTreeSet<String>>,
    resolved: String,
}

impl Consumer {
    pub fn new(namespace: &'static str, world: &mut World) -> Self {
        Self {
            namespace,
            gateway: world.gateway(),
            recorder: world.recorder().clone(),
            tick: world.tick,
            cursor: None,
            rows: BTreeMap::new(),
            received: None,
            resolved: String::new(),
        }
    }

    /// Returns the events after the cursor. An error response is returned as a single event.
    async fn fetch(&self, region: RegionId, timeout: Duration) -> Vec<Value> {
        let path = format!("/v1/data/{}/changes?follow=false&from=snapshot", self.namespace);
        let request = Request::get(path).header("last-event-id", self.cursor.as_deref().unwrap_or_default());
        let request = request.body(Body::empty()).expect("a cursor is a valid header");
        let CallResult::Responded(response) = self.gateway.call(region, request, self.tick, timeout).await
        else {
            return Vec::new();
        };
        let events = serde_json::Deserializer::from_slice(response.body()).into_iter();
        events
            .map(|event| event.expect("events are valid JSON"))
            .collect()
    }

    fn apply(&mut self, event: &Value) {
        let text = |field: &str| event[field].as_str().unwrap_or_default();
        match (text("event"), event["status"].as_u64()) {
            ("checkpoint", _) => {
                self.cursor = Some(text("cursor").to_owned());
                self.resolved = text("resolved").max(&self.resolved).to_owned();
            }
            ("change", _) => {
                let is_new = self
                    .received
                    .as_mut()
                    .is_some_and(|ids| ids.insert(text("id").to_owned()));
                if is_new && text("time") < self.resolved.as_str() {
                    let detail = format!(
                        "{event} first arrived after the resolved timestamp {}",
                        self.resolved
                    );
                    self.recorder.report_violation("feeds", detail);
                }
                if text("conflict") == "lost" {
                    self.recorder.reached("feed reported a lost conflict");
                }
                let row = ["type", "key", "member", "field"].map(text).join("/");
                let contents = CONTENT_FIELDS.map(|field| event[field].clone());
                match text("op") {
                    "put" => self.rows.insert(row, contents.into()),
                    "expire" if event["expires_at"].is_string() => self.rows.insert(row, contents.into()),
                    _ => self.rows.remove(&row),
                };
            }
            (_, Some(410)) => {
                self.recorder
                    .event(format_args!("feed cursor expired: {}", text("detail")));
                self.recorder.reached("feed cursor expired");
                self.cursor = None;
                self.received = None;
                self.rows = BTreeMap::new();
            }
            (_, Some(429 | 500..)) => {}
            _ => self
                .recorder
                .report_violation("feeds", format!("unexpected response: {event}")),
        }
    }

    async fn roam(&mut self, regions: &[RegionId], rng: Rng, until: Moment) {
        while time::now() < until {
            tokio::time::sleep(rng.around(POLL_INTERVAL)).await;
            self.poll(*rng.pick(regions), &rng).await;
        }
    }

    /// Sends one request, and applies all or some of the events in the response.
    pub async fn poll(&mut self, region: RegionId, rng: &Rng) {
        let mut events = self.fetch(region, POLL_TIMEOUT).await;
        if rng.percent(DISCONNECT_PERCENT) {
            events.truncate(rng.index(events.len() + 1));
        }
        events.iter().for_each(|event| self.apply(event));
    }

    /// Catches up, and returns a difference from `store`, a new consumer that reads a snapshot.
    pub async fn compare(&mut self, mut store: Self, region: RegionId) -> Option<String> {
        self.catch_up(region).await;
        store.catch_up(region).await;
        self.rows.keys().chain(store.rows.keys()).find_map(|row| {
            let actual = self.rows.get(row);
            let expected = store.rows.get(row);
            (actual != expected).then(|| format!("has {actual:?} for {row} instead of {expected:?}"))
        })
    }

    async fn catch_up(&mut self, region: RegionId) {
        loop {
            let events = self.fetch(region, RESPONSE_TIMEOUT).await;
            events.iter().for_each(|event| self.apply(event));
            if events.last().is_some_and(|last| last["event"] == "checkpoint") {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The consumers of one run.
pub struct Consumers(Vec<(&'static str, Arc<Mutex<Consumer>>)>);

impl Consumers {
    /// Starts the consumers. Must be called before any client writes.
    pub fn start(params: &RunParams, world: &mut World) -> Self {
        let mut consumers = Vec::new();
        for namespace in [PLAIN_NAMESPACE, SIBLINGS_NAMESPACE]
            .into_iter()
            .filter(|_| params.has_feeds)
        {
            let mut consumer = Consumer::new(namespace, world);
            let regions = world.regions();
            // Resolved timestamps rely on the bound on clock drift.
            consumer.received = (params.faults.clock == 0).then(BTreeSet::new);
            let first = regions[0];
            let opened = run_client_task(world, RESPONSE_TIMEOUT, |_| async move {
                consumer.catch_up(first).await;
                Arc::new(Mutex::new(consumer))
            });
            let Some(consumer) = opened else {
                world
                    .recorder()
                    .report_violation("feeds", format!("cannot open the feed of {namespace}"));
                continue;
            };
            consumers.push((namespace, Arc::clone(&consumer)));
            let rng = Rng::new(params.seed, &format!("feed of {namespace}"));
            let until = world.now() + params.duration;
            world.spawn_client(async move { consumer.lock().await.roam(&regions, rng, until).await });
        }
        Self(consumers)
    }

    /// Compares each replica with a scan of the converged store.
    pub fn check(self, params: &RunParams, world: &mut World) {
        let region = *Rng::new(params.seed, "last feed region").pick(&world.regions());
        for (namespace, consumer) in self.0 {
            let store = Consumer::new(namespace, world);
            let difference = run_client_task(world, RESPONSE_TIMEOUT * 4, |_| async move {
                consumer.lock().await.compare(store, region).await
            });
            match difference.unwrap_or_else(|| Some("did not catch up".to_owned())) {
                None => world.recorder().reached("feed replica equals the store"),
                Some(detail) => world
                    .recorder()
                    .report_violation("feeds", format!("the replica of {namespace} {detail}")),
            }
        }
    }
}
