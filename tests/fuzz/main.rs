//! A seeded mutation fuzzer for every parser of input from peers, clients and disks.
//!
//! A target must terminate without panicking, use memory and steps in proportion to its input, and
//! uphold the properties in its doc comment. `cargo test` replays the checked-in corpus and runs a
//! fixed number of inputs from a fixed seed. `scripts/fuzz` runs for longer. See
//! docs/internals/testing.md for how to investigate a failure.
//!
//! ```text
//! main ──> engine ──> mutate, judge (counting_allocator), minimise, watchdog ──> targets
//!      └─> corpus, seeds
//! ```
#![allow(
    clippy::unwrap_used,
    reason = "test helpers may panic, like the tests that call them"
)]
#![allow(clippy::too_many_lines, reason = "a test reads best as one scenario")]

mod corpus;
mod engine;
mod judge;
mod long_run;
mod minimise;
mod mutate;
mod planted;
mod random;
mod seeds;
mod targets;
mod watchdog;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::Limit;
use crate::targets::{Target, Verdict};

#[global_allocator]
static ALLOCATOR: counting_allocator::CountingAllocator = counting_allocator::CountingAllocator;

/// Fixed seed that makes `cargo test` deterministic.
const SEED: u64 = 1;

/// Inputs per target in `cargo test`. All targets together take a few seconds on two cores.
const INPUTS_PER_TARGET: u64 = 20_000;

/// Maximum size of the checked-in corpus, about a thousand typical inputs.
const CORPUS_BYTES_MAX: usize = 200_000;

#[test]
fn corpus_verdicts_match_file_names() {
    let mut failures = Vec::new();
    let mut total_bytes = 0;
    for target in targets::ALL {
        let entries = corpus::for_target(target);
        let accepted = entries.iter().filter(|entry| entry.name.starts_with("valid-"));
        assert!(
            accepted.count() > 0,
            "{} has no valid input in its corpus",
            target.name
        );
        for entry in entries {
            total_bytes += entry.bytes.len();
            let expected = match entry.name.split('-').next() {
                Some("valid") => Some(Verdict::Accepted),
                Some("refused") => Some(Verdict::Rejected),
                Some("crash") => None,
                _ => panic!(
                    "{}/{}: the file name must match valid-*, refused-* or crash-*",
                    target.name, entry.name
                ),
            };
            match judge::judge(target, &entry.bytes) {
                Ok(verdict) if expected.is_none_or(|expected| expected == verdict) => {}
                other => failures.push(format!("{}/{}: {other:?}", target.name, entry.name)),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        total_bytes <= CORPUS_BYTES_MAX,
        "the corpus has {total_bytes} bytes: remove the largest inputs"
    );
}

#[test]
fn every_corpus_directory_has_a_target() {
    let names: BTreeSet<_> = targets::ALL.iter().map(|target| target.name).collect();
    assert_eq!(names.len(), targets::ALL.len(), "duplicate target name");
    for dir in std::fs::read_dir(corpus::root()).unwrap() {
        let name = dir.unwrap().file_name().into_string().unwrap();
        assert!(
            names.contains(name.as_str()),
            "corpus directory {name} has no target"
        );
    }
}

#[test]
fn corpus_matches_current_encoding() {
    for (target, name, bytes) in seeds::all() {
        let stored = std::fs::read(corpus::root().join(target).join(&name)).unwrap_or_default();
        assert!(
            stored == bytes,
            "{target}/{name} differs: run scripts/fuzz --write-corpus if the change is intended"
        );
    }
}

#[test]
fn targets_survive_mutated_inputs() {
    let next = AtomicUsize::new(0);
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(4);
    let work = || {
        let mut failures = Vec::new();
        while let Some(target) = targets::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            failures.extend(short_run(target).err());
        }
        failures
    };
    let failures: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap())
            .collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn short_run(target: &Target) -> Result<(), String> {
    let corpus: Vec<_> = corpus::for_target(target)
        .into_iter()
        .map(|entry| entry.bytes)
        .collect();
    match engine::run(target, &corpus, SEED, Limit::Inputs(INPUTS_PER_TARGET)) {
        Ok(report) if report.accepted == 0 => Err(format!("{}: no input was accepted", target.name)),
        Ok(report) => {
            println!(
                "{:24} {:6} inputs, {:6} accepted",
                target.name, report.inputs, report.accepted
            );
            Ok(())
        }
        Err(found) => Err(long_run::report(target, &found)),
    }
}
