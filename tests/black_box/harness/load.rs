//! A concurrent write load that records exactly which writes were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::json;
use tokio::task::JoinSet;

use super::node::Node;
use super::wait_for_count;

/// Number of registers that each client overwrites in rotation.
const REGISTERS: u64 = 20;

/// Clients that write to one region.
pub(crate) struct Load {
    clients: JoinSet<Acknowledged>,
    is_stopped: Arc<AtomicBool>,
    counts: Arc<Counts>,
}

/// Number of completed writes, by outcome.
#[derive(Default)]
struct Counts {
    acknowledged: AtomicU64,
    rejected: AtomicU64,
}

/// Write outcomes observed by clients, including unknown outcomes.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// For each register, the last acknowledged value and the value whose outcome is unknown.
    registers: BTreeMap<String, (Option<u64>, Option<u64>)>,
    /// For each counter, the sum of acknowledged increments and the sum of increments with unknown
    /// outcome.
    counters: BTreeMap<String, (i64, i64)>,
    /// Acknowledged members, by set.
    members: BTreeMap<String, BTreeSet<String>>,
    /// The last acknowledged value, by map and field.
    fields: BTreeMap<(String, String), u64>,
    /// Set members whose writes were rejected with 503 and must not have been applied.
    pub(crate) rejected: BTreeSet<String>,
}

struct Client {
    name: String,
    region: Arc<Node>,
    seen: Acknowledged,
}

/// Outcome of a single write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Acknowledged,
    Rejected,
    Unknown,
}

impl Load {
    /// Starts clients that write until they are stopped or a write has an unknown outcome.
    pub(crate) fn start(region: &Arc<Node>, label: &str, clients: usize) -> Self {
        let mut load = Self {
            clients: JoinSet::new(),
            is_stopped: Arc::default(),
            counts: Arc::default(),
        };
        for number in 0..clients {
            let client = Client {
                name: format!("{label}-{}-{number}", region.id),
                region: Arc::clone(region),
                seen: Acknowledged::default(),
            };
            let stopped = Arc::clone(&load.is_stopped);
            let counts = Arc::clone(&load.counts);
            load.clients.spawn(client.run(stopped, counts));
        }
        load
    }

    /// Waits until `count` writes have been acknowledged.
    pub(crate) async fn wait_for_acknowledged(&self, count: u64) {
        wait_for_count("more writes are acknowledged", count, async || {
            self.counts.acknowledged.load(Ordering::Relaxed)
        })
        .await;
    }

    /// Waits until `count` writes have been rejected.
    pub(crate) async fn wait_for_rejected(&self, count: u64) {
        wait_for_count("more writes are rejected", count, async || {
            self.counts.rejected.load(Ordering::Relaxed)
        })
        .await;
    }

    /// Stops any clients that are still running and returns the recorded outcomes.
    pub(crate) async fn finish(mut self) -> Acknowledged {
        self.is_stopped.store(true, Ordering::Relaxed);
        let mut all = Acknowledged::default();
        while let Some(seen) = self.clients.join_next().await {
            all.merge(seen.unwrap());
        }
        all
    }
}

impl Client {
    async fn run(mut self, is_stopped: Arc<AtomicBool>, counts: Arc<Counts>) -> Acknowledged {
        for number in 0.. {
            if is_stopped.load(Ordering::Relaxed) {
                break;
            }
            for outcome in [
                self.put(number).await,
                self.add(number).await,
                self.add_member(number).await,
                self.set(number).await,
            ] {
                match outcome {
                    Outcome::Acknowledged => {
                        counts.acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    Outcome::Rejected => {
                        counts.rejected.fetch_add(1, Ordering::Relaxed);
                    }
                    // The node is down, so further writes would fail.
                    Outcome::Unknown => return self.seen,
                }
            }
        }
        self.seen
    }

    async fn put(&mut self, number: u64) -> Outcome {
        let key = format!("{}-{}", self.name, number % REGISTERS);
        let path = format!("/v1/data/shop/registers/{key}");
        let outcome = self.write("PUT", &path, number.to_string()).await;
        let entry = self.seen.registers.entry(key).or_default();
        match outcome {
            Outcome::Acknowledged => entry.0 = Some(number),
            Outcome::Unknown => entry.1 = Some(number),
            Outcome::Rejected => {}
        }
        outcome
    }

    /// Increments a counter that all clients contend on.
    async fn add(&mut self, number: u64) -> Outcome {
        let amount = i64::try_from(number % 7).unwrap() + 1;
        let path = "/v1/data/shop/counters/hits";
        let outcome = self
            .write("POST", path, json!({ "add": amount }).to_string())
            .await;
        let (acknowledged, unknown) = self.seen.counters.entry("hits".to_owned()).or_default();
        match outcome {
            Outcome::Acknowledged => *acknowledged += amount,
            Outcome::Unknown => *unknown += amount,
            Outcome::Rejected => {}
        }
        outcome
    }

    async fn add_member(&mut self, number: u64) -> Outcome {
        let member = format!("{}-{number}", self.name);
        let path = "/v1/data/shop/sets/guests";
        let outcome = self
            .write("POST", path, json!({ "add": [member] }).to_string())
            .await;
        match outcome {
            Outcome::Acknowledged => {
                let members = self.seen.members.entry("guests".to_owned()).or_default();
                members.insert(member);
            }
            Outcome::Rejected => {
                self.seen.rejected.insert(member);
            }
            Outcome::Unknown => {}
        }
        outcome
    }

    async fn set(&mut self, number: u64) -> Outcome {
        let body = json!({ "set": { &self.name: number } }).to_string();
        let outcome = self.write("POST", "/v1/data/shop/maps/progress", body).await;
        if outcome == Outcome::Acknowledged {
            self.seen
                .fields
                .insert(("progress".to_owned(), self.name.clone()), number);
        }
        outcome
    }

    async fn write(&self, method: &str, path: &str, body: String) -> Outcome {
        match self.region.try_call(method, path, &[], body.into_bytes()).await {
            Ok(response) if response.status < 300 => Outcome::Acknowledged,
            // `unavailable` and `overloaded` errors report whether the write may have been applied.
            Ok(response) if response.status == 503 && response.json()["committed_locally"] != "unknown" => {
                Outcome::Rejected
            }
            Ok(response) if matches!(response.status, 503 | 504) => Outcome::Unknown,
            Ok(response) => panic!("{method} {path}: {} {}", response.status, response.text()),
            Err(_) => Outcome::Unknown,
        }
    }
}

impl Acknowledged {
    /// Merges the outcomes recorded by other clients.
    pub(crate) fn merge(&mut self, other: Self) {
        self.registers.extend(other.registers);
        for (key, (acknowledged, unknown)) in other.counters {
            let entry = self.counters.entry(key).or_default();
            entry.0 += acknowledged;
            entry.1 += unknown;
        }
        for (key, members) in other.members {
            self.members.entry(key).or_default().extend(members);
        }
        self.fields.extend(other.fields);
        self.rejected.extend(other.rejected);
    }

    /// Returns the number of write rounds, counted as acknowledged set members.
    pub(crate) fn rounds(&self) -> usize {
        self.members.values().map(BTreeSet::len).sum()
    }

    /// Asserts that a region has every acknowledged write and no counter increments beyond those
    /// sent.
    pub(crate) async fn assert_matches(&self, region: &Node) {
        self.assert_present_in(region).await;
        for (key, (acknowledged, unknown)) in &self.counters {
            let found = region.count(key).await;
            assert!(
                found <= acknowledged + unknown,
                "{} {key}: {found}, more than {acknowledged} + {unknown}",
                region.id
            );
        }
    }

    /// Asserts that a region has every acknowledged write. Allows writes from other clients.
    pub(crate) async fn assert_present_in(&self, region: &Node) {
        for (key, (acknowledged, unknown)) in &self.registers {
            let found = region
                .get(key)
                .await
                .map(|bytes| String::from_utf8(bytes).unwrap().parse().unwrap());
            let is_expected = found == *acknowledged || (unknown.is_some() && found == *unknown);
            assert!(
                is_expected,
                "{} {key}: {found:?}, not {acknowledged:?} or {unknown:?}",
                region.id
            );
        }
        for (key, (acknowledged, _)) in &self.counters {
            let found = region.count(key).await;
            assert!(
                found >= *acknowledged,
                "{} {key}: {found} < {acknowledged}",
                region.id
            );
        }
        for (key, members) in &self.members {
            let found: BTreeSet<_> = region.members(key).await.into_iter().collect();
            let lost: Vec<_> = members.difference(&found).collect();
            assert!(lost.is_empty(), "{} {key}: lost {lost:?}", region.id);
            let unexpected: Vec<_> = self.rejected.intersection(&found).collect();
            assert!(
                unexpected.is_empty(),
                "{} {key}: rejected but present: {unexpected:?}",
                region.id
            );
        }
        for ((key, field), acknowledged) in &self.fields {
            let found = region.fields(key).await[field].as_u64();
            assert!(
                found >= Some(*acknowledged),
                "{} {key}.{field}: {found:?} < {acknowledged}",
                region.id
            );
        }
    }
}
