//! Checks the history of one register or object with Porcupine. Reads a JSON array of operations,
//! in the order of their responses, from standard input, and prints the verdict as JSON.

mod history;

use std::time::Duration;

use porcupine_rs::{CheckResult, Model};

use history::{Condition, Operation, Outcome, TimedOperation, Value, Verdict};

/// Time limit for one search, whose cost can be exponential in the number of concurrent operations.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> Result<(), serde_json::Error> {
    let history = serde_json::from_reader(std::io::stdin().lock())?;
    serde_json::to_writer(std::io::stdout(), &check(history))
}

/// Checks a history. Locates a violation by removing responses from the end.
fn check(mut history: Vec<TimedOperation>) -> Verdict {
    let mut verdict = Verdict::Linearizable;
    for index in (0..history.len()).rev() {
        match search(&history) {
            CheckResult::Illegal => verdict = Verdict::Violation(history[index]),
            CheckResult::Unknown if verdict == Verdict::Linearizable => return Verdict::Inconclusive,
            _ => break,
        }
        if let Operation::Write(_, _, outcome) = &mut history[index].operation {
            *outcome = Outcome::Unknown;
        } else {
            history.remove(index);
        }
    }
    verdict
}

fn search(history: &[TimedOperation]) -> CheckResult {
    let mut operations = Vec::new();
    for timed in history {
        // Ordering a write after all other operations is equivalent to never applying it.
        let is_pending = matches!(timed.operation, Operation::Write(_, _, Outcome::Unknown));
        operations.push(porcupine_rs::Operation::<Register> {
            client_id: None,
            call_time: timed.start,
            return_time: if is_pending { i64::MAX } else { timed.end },
            op: timed.operation,
            metadata: None,
        });
    }
    porcupine_rs::check_operations_timeout(&operations, SEARCH_TIMEOUT)
}

/// The sequential specification of a register with conditional writes.
#[derive(Debug, Clone)]
struct Register;

impl Model for Register {
    type State = Value;
    type Op = Operation;
    type Metadata = ();

    fn init() -> Value {
        None
    }

    fn step(state: &Value, operation: &Operation) -> (bool, Value) {
        match *operation {
            Operation::Read(value) => (value == *state, *state),
            Operation::Write(value, condition, outcome) => {
                let is_met = match condition {
                    Condition::Always => true,
                    Condition::Equals(expected) => expected == *state,
                };
                if is_met {
                    (outcome != Outcome::ConditionFailed, value)
                } else {
                    (outcome != Outcome::Applied, *state)
                }
            }
        }
    }
}

#[test]
fn checker_reports_first_violation() {
    use Outcome::{Applied, ConditionFailed, Unknown};
    let create = |value, outcome| Operation::Write(Some(value), Condition::Equals(None), outcome);
    let read = |value| Operation::Read(Some(value));
    let absent = Operation::Read(None);
    for (violation, sequence) in [
        (None, [create(1, Applied), create(2, ConditionFailed), read(1)]),
        (None, [create(1, Unknown), absent, read(1)]),
        (None, [create(1, Unknown), create(2, Applied), read(2)]),
        (Some(1), [create(1, Applied), create(2, Applied), read(2)]),
        (Some(1), [create(1, Applied), absent, read(1)]),
        (Some(2), [create(1, Unknown), read(1), absent]),
        (Some(1), [absent, create(1, ConditionFailed), read(1)]),
    ] {
        let mut history = Vec::new();
        for (operation, start) in sequence.into_iter().zip([0, 2, 4]) {
            history.push(TimedOperation {
                start,
                end: start + 1,
                operation,
            });
        }
        let expected = violation.map_or(Verdict::Linearizable, |index: usize| {
            Verdict::Violation(history[index])
        });
        assert_eq!(check(history), expected, "{sequence:?}");
    }
}
