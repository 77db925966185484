//! Runs all checkers on random valid histories, with and without logs, to test for false positives
//! and excessive running time.

use std::collections::BTreeMap;

use atoll_runtime::env::{Entropy as _, SeededEntropy};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use super::test_cluster::{Cluster, add_if, assert_accepted, contains, fields, members, members_if, put_if};
use super::{Analysis, check_all, situations};
use crate::evidence::{Action, Condition, Evidence};

const CLIENTS: u64 = 6;
const REGIONS: usize = 3;

/// Derives a sequence of choices from one random number.
struct Choices(u64);

impl Choices {
    fn below(&mut self, count: u64) -> u64 {
        let choice = self.0 % count;
        self.0 /= count;
        choice
    }

    fn index(&mut self, count: usize) -> usize {
        self.below(count as u64) as usize
    }
}

/// A client's in-flight operation.
#[derive(Debug, Clone, Copy)]
struct InFlight {
    id: usize,
    region: usize,
    is_executed: bool,
}

struct Script {
    cluster: Cluster,
    in_flight: BTreeMap<u16, InFlight>,
    values: u64,
}

impl Script {
    fn step(&mut self, number: u64) {
        let mut choices = Choices(number);
        match choices.below(8) {
            0..=2 => self.start(&mut choices),
            3 => self.execute(&mut choices),
            4..=5 => self.end(&mut choices),
            6 => {
                let from = choices.index(REGIONS);
                let to = choices.index(REGIONS);
                let count = match choices.index(4) {
                    0 => usize::MAX,
                    count => count,
                };
                self.cluster.deliver(from, to, count);
            }
            _ => {
                let region = choices.index(REGIONS);
                self.cluster.advance_clock(region, choices.below(1000));
                self.cluster.advertise(region);
            }
        }
    }

    fn start(&mut self, choices: &mut Choices) {
        let client = choices.below(CLIENTS) as u16;
        if self.in_flight.contains_key(&client) {
            return;
        }
        let region = choices.index(REGIONS);
        let names = [
            "register/a",
            "register/b",
            "siblings/a",
            "siblings/b",
            "counter/a",
            "set/a",
            "map/a",
        ];
        let name = names[choices.index(names.len())];
        let action = self.action(choices, name, region);
        let id = self.cluster.start(client, region, name, action);
        let in_flight = InFlight {
            id,
            region,
            is_executed: false,
        };
        self.in_flight.insert(client, in_flight);
    }

    fn action(&mut self, choices: &mut Choices, name: &str, region: usize) -> Action {
        self.values += 1;
        let value = format!("\"v{}\"", self.values);
        let part = |choices: &mut Choices| ["x", "y", "z"][choices.index(3)];
        let condition = match choices.below(5) {
            0 => Condition::Absent,
            1 => Condition::Present,
            // Use the most recently observed tag, from any record.
            2 => self.cluster.last_tag().map_or(Condition::Present, Condition::Tag),
            _ => Condition::None,
        };
        match name.split_once('/').unwrap().0 {
            "counter" => match choices.below(5) {
                0 => Action::Reset,
                1 | 2 => Action::Count,
                _ => add_if(choices.below(9).cast_signed() - 4, condition),
            },
            "set" => match choices.below(7) {
                0 | 1 => members_if(&[part(choices)], &[], condition),
                2 => members_if(&[], &[part(choices)], condition),
                3 => members(&[part(choices), part(choices)], &[part(choices)]),
                4 => Action::Members,
                5 => contains(part(choices)),
                _ => members(&[], &["x", "y", "z"]),
            },
            "map" => match choices.below(6) {
                0 | 1 => fields(&[(part(choices), &value)], &[]),
                2 => fields(&[], &[part(choices)]),
                3 => fields(&[(part(choices), &value)], &[part(choices)]),
                4 => Action::Fields,
                _ => fields(&[], &["x", "y", "z"]),
            },
            kind => match choices.below(6) {
                0 | 1 => put_if(&value, condition),
                2 => Action::Delete { condition },
                3 if kind == "siblings" => self.cluster.merge(region, name, &value),
                _ => Action::Get,
            },
        }
    }

    fn execute(&mut self, choices: &mut Choices) {
        let region = choices.index(REGIONS);
        let mut ids = Vec::new();
        for in_flight in self.in_flight.values_mut() {
            if in_flight.region == region && !in_flight.is_executed {
                in_flight.is_executed = true;
                ids.push(in_flight.id);
            }
        }
        self.cluster.execute(&ids);
    }

    fn end(&mut self, choices: &mut Choices) {
        let client = choices.below(CLIENTS) as u16;
        let fate = choices.below(8);
        let Some(in_flight) = self.in_flight.remove(&client) else {
            return;
        };
        match (in_flight.is_executed, fate) {
            (false, 0) => self.cluster.reject(in_flight.id),
            (false, 1) | (true, 0) => self.cluster.lose_response(in_flight.id),
            // The client gives up, and the operation is applied afterward.
            (false, 2) => {
                self.cluster.lose_response(in_flight.id);
                self.cluster.execute(&[in_flight.id]);
            }
            (false, _) => {
                self.in_flight.insert(client, in_flight);
            }
            (true, _) => self.cluster.respond(in_flight.id),
        }
    }
}

fn history(steps: impl IntoIterator<Item = u64>) -> Evidence {
    let mut script = Script {
        cluster: Cluster::new(&["ap", "eu", "us"]),
        in_flight: BTreeMap::new(),
        values: 0,
    };
    for step in steps {
        script.step(step);
    }
    script.cluster.finish()
}

/// Returns an infinite, deterministic random sequence for `seed`.
fn numbers(seed: u64) -> impl Iterator<Item = u64> {
    let entropy = SeededEntropy::new(seed);
    std::iter::repeat_with(move || entropy.next_u64())
}

/// Stores the seeds of failed cases next to this file.
fn property_config() -> ProptestConfig {
    ProptestConfig {
        cases: 150,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(property_config())]

    #[test]
    fn accepts_model_histories_with_and_without_logs(steps in prop::collection::vec(any::<u64>(), 0..250)) {
        assert_accepted(history(steps));
    }
}

#[test]
fn random_histories_cover_all_reachable_situations() {
    let mut sum: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 0..150 {
        let evidence = history(numbers(seed).take(600));
        for (name, count) in situations::count(&Analysis::new(&evidence)) {
            *sum.entry(name).or_insert(0) += count;
        }
    }
    let unreached: Vec<&str> = sum
        .into_iter()
        .filter(|(_, count)| *count == 0)
        .map(|(name, _)| name)
        .collect();
    // The test cluster does not model new incarnations or home regions.
    assert_eq!(
        unreached,
        [
            "commit of a second incarnation",
            "strong operation served by a new home"
        ]
    );
}

#[test]
fn long_history_is_checked_quickly() {
    let evidence = history(numbers(1).take(26_000));
    let operations = evidence.operations.len();
    assert!(operations > 2500, "{operations}");
    let started = std::time::Instant::now();
    assert_eq!(check_all(&Analysis::new(&evidence)), []);
    let elapsed = started.elapsed();
    println!(
        "{operations} operations, {} log entries: {elapsed:?}",
        evidence.logged.len()
    );
    // This normally takes about 20 ms. The limit allows for a loaded machine but still catches
    // quadratic checkers.
    assert!(elapsed.as_secs() < 5, "{elapsed:?}");
}
