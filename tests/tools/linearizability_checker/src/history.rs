//! The input and output of the checker. The black-box tests include this file by path.

use serde::{Deserialize, Serialize};

/// A number that identifies one write, or `None` if the key is absent.
pub(crate) type Value = Option<u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
    Always,
    /// `If-Match`, or `If-None-Match: *` for an absent key.
    Equals(Value),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Applied,
    ConditionFailed,
    /// The write may take effect at any later time, or never.
    Unknown,
}

/// An operation and its result. Writes that reportedly had no effect are omitted from a history,
/// so the checker rejects any read of their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Read(Value),
    Write(Value, Condition, Outcome),
}

/// An operation with the times of its request and response, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedOperation {
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) operation: Operation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Linearizable,
    /// The first operation whose response makes the history impossible to linearize.
    Violation(TimedOperation),
    Inconclusive,
}
