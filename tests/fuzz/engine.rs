//! Feeds mutated inputs to a target until one fails or the limit is reached. The same seed and
//! corpus produce the same inputs.

use std::fmt;
use std::time::Instant;

use crate::judge::{Failure, judge};
use crate::minimise::minimize;
use crate::mutate::mutated;
use crate::random::Random;
use crate::targets::{Target, Verdict};
use crate::watchdog::Watchdog;

/// Maximum number of accepted inputs kept in addition to the corpus, so that mutations can build on
/// each other.
const POOL_SIZE_MAX: usize = 256;

/// Stop condition for a run.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Limit {
    /// Stops after this many inputs, which is reproducible across machines.
    Inputs(u64),
    /// Stops at this deadline.
    Until(Instant),
}

/// Statistics of a run without failures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// Number of inputs tested.
    pub(crate) inputs: u64,
    /// Number of inputs that the target accepted. Zero means that the run exercised only the
    /// initial validation.
    pub(crate) accepted: u64,
}

/// An input that a target fails on.
#[derive(Debug)]
pub(crate) struct FailingInput {
    /// The minimized input.
    pub(crate) input: Vec<u8>,
    pub(crate) failure: Failure,
}

impl fmt::Display for FailingInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({} bytes: {})",
            self.failure.0,
            self.input.len(),
            self.input.escape_ascii()
        )
    }
}

/// Tests mutated inputs until `limit` is reached.
///
/// # Errors
/// Returns the first failing input.
pub(crate) fn run(
    target: &Target,
    corpus: &[Vec<u8>],
    seed: u64,
    limit: Limit,
) -> Result<Report, Box<FailingInput>> {
    let mut random = Random::for_purpose(seed, target.name);
    let watchdog = Watchdog::start(target);
    let mut pool = corpus.to_vec();
    let mut report = Report::default();
    while match limit {
        Limit::Inputs(count) => report.inputs < count,
        Limit::Until(deadline) => Instant::now() < deadline,
    } {
        let input = mutated(&mut random, &pool);
        watchdog.set_input(&input);
        report.inputs += 1;
        match judge(target, &input) {
            Ok(Verdict::Rejected) => {}
            Ok(Verdict::Accepted) => {
                report.accepted += 1;
                // The corpus itself always stays in the pool.
                if pool.len() < corpus.len() + POOL_SIZE_MAX {
                    pool.push(input);
                } else {
                    let replaced = corpus.len() + random.below(POOL_SIZE_MAX);
                    pool[replaced] = input;
                }
            }
            Err(_) => return Err(minimize_failure(target, &input)),
        }
    }
    Ok(report)
}

/// Minimizes a failing input and returns it with its failure.
pub(crate) fn minimize_failure(target: &Target, input: &[u8]) -> Box<FailingInput> {
    let input = minimize(target, input);
    // A timeout may not reproduce. The input is reported anyway.
    let failure = judge(target, &input).err();
    Box::new(FailingInput {
        input,
        failure: failure.unwrap_or_else(|| Failure("time: the failure did not reproduce".to_owned())),
    })
}
