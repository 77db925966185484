//! Entry points for `scripts/fuzz`, which passes its options in environment variables. These tests
//! are ignored by default because they run for a long time or write files.

use std::env;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::engine::{self, FailingInput, Limit};
use crate::targets::{self, Target};
use crate::{corpus, judge, seeds};

/// Saves a failing input to the corpus and returns a description with a command to reproduce it.
pub(crate) fn report(target: &Target, failing_input: &FailingInput) -> String {
    let path = corpus::save_crash(target, &failing_input.input);
    format!(
        "{}: {failing_input}\n  saved to {path}; reproduce with: scripts/fuzz --target {} --seconds 0",
        target.name, target.name
    )
}

fn option(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn number(name: &str) -> Option<u64> {
    option(name).map(|value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} is {value:?}: use a number"))
    })
}

#[test]
#[ignore = "long-running: use scripts/fuzz"]
fn long_run() {
    let requested = option("ATOLL_FUZZ_TARGET");
    let chosen: Vec<_> = targets::ALL
        .iter()
        .filter(|target| {
            requested
                .as_deref()
                .is_none_or(|requested| requested == target.name)
        })
        .collect();
    let names: Vec<_> = targets::ALL.iter().map(|target| target.name).collect();
    assert!(
        !chosen.is_empty(),
        "unknown target: use one of {}",
        names.join(", ")
    );
    let clock = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs())
    };
    let seed = number("ATOLL_FUZZ_SEED").unwrap_or_else(clock);
    let seconds = number("ATOLL_FUZZ_SECONDS").unwrap_or(60);
    let per_target = Duration::from_secs(seconds) / u32::try_from(chosen.len()).unwrap();
    println!(
        "seed {seed}, {per_target:.1?} for each of {} targets",
        chosen.len()
    );
    let failures: Vec<_> = chosen
        .into_iter()
        .filter_map(|target| run(target, seed, per_target).err())
        .collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Replays a target's corpus, then fuzzes the target for `duration`.
fn run(target: &Target, seed: u64, duration: Duration) -> Result<(), String> {
    let entries = corpus::for_target(target);
    for entry in &entries {
        if let Err(failure) = judge::judge(target, &entry.bytes) {
            return Err(format!("{}/{}: {}", target.name, entry.name, failure.0));
        }
    }
    let corpus: Vec<_> = entries.into_iter().map(|entry| entry.bytes).collect();
    let limit = Limit::Until(Instant::now() + duration);
    let stats =
        engine::run(target, &corpus, seed, limit).map_err(|failing_input| report(target, &failing_input))?;
    println!(
        "{:24} {:9} inputs, {:9} accepted",
        target.name, stats.inputs, stats.accepted
    );
    Ok(())
}

#[test]
#[ignore = "writes the corpus: scripts/fuzz --write-corpus"]
fn write_corpus() {
    for (target, name, bytes) in seeds::all() {
        corpus::write(target, &name, &bytes);
    }
    // Keeps existing certificates, because each run generates new keys.
    let exists = |name: &str| corpus::root().join("certificate").join(name).exists();
    for (target, name, bytes) in seeds::certificates() {
        if !exists(&name) {
            corpus::write(target, &name, &bytes);
        }
    }
}
