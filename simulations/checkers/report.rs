//! Collects violations and formats records, operations and changes so that they can be found in a
//! trace.

use std::fmt;

use atoll_core::model::records::RecordId;

use super::analysis::{ChangeNumber, Journal};
use crate::evidence::{Operation, Outcome, Violation};

/// Maximum number of violations retained per checker. One bug can affect thousands of operations.
const DETAILS_MAX: usize = 20;

/// Violations found by one checker.
#[derive(Debug, Default)]
pub(crate) struct Report {
    details: Vec<String>,
    omitted: usize,
}

impl Report {
    /// Records a violation.
    pub(crate) fn add(&mut self, detail: String) {
        if self.details.len() < DETAILS_MAX {
            self.details.push(detail);
        } else {
            self.omitted += 1;
        }
    }

    /// Converts the report into violations attributed to `checker`.
    pub(crate) fn into_violations(mut self, checker: &'static str) -> Vec<Violation> {
        if self.omitted > 0 {
            let more = format!("and {} more violations", self.omitted);
            self.details.push(more);
        }
        let violation = |detail| Violation { checker, detail };
        self.details.into_iter().map(violation).collect()
    }
}

/// Displays a record in the form `register shop/cart`.
#[derive(Debug)]
pub(crate) struct RecordName<'a>(pub(crate) &'a RecordId);

impl fmt::Display for RecordName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecordId {
            namespace,
            record_type,
            key,
        } = self.0;
        write!(f, "{} {namespace}/{key}", record_type.name())
    }
}

/// Displays an operation with enough detail to find it in a trace.
#[derive(Debug)]
pub(crate) struct OperationName<'a>(pub(crate) &'a Operation);

impl fmt::Display for OperationName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation {
            id,
            client,
            region,
            action,
            record,
            started,
            ..
        } = self.0;
        write!(
            f,
            "operation {} (client {} in {region}, {action:?} on {}, {started} to ",
            id.0,
            client.0,
            RecordName(record),
        )?;
        match self.0.ended {
            Some(ended) => write!(f, "{ended}"),
            None => f.write_str("no response"),
        }?;
        match &self.0.outcome {
            Outcome::Done(response) => match response.version {
                Some(version) => write!(f, ", done, version {version})"),
                None => f.write_str(", done)"),
            },
            Outcome::Rejected { status, code } => write!(f, ", rejected with {status} {code})"),
            Outcome::Unknown { .. } => f.write_str(", outcome unknown)"),
        }
    }
}

/// Formats a change with its dot, version and record.
pub(crate) fn change_name(journal: &Journal<'_>, change: ChangeNumber) -> String {
    let facts = journal.change(change);
    let record = journal.record_of(change);
    let part = journal.row(facts.row).sub_key;
    let part = part.map(|part| format!(" {part:?}")).unwrap_or_default();
    let dot = facts.dot;
    let version = facts.version;
    format!(
        "change {dot:?} (version {version}) of {}{part}",
        RecordName(record.id)
    )
}

/// Decodes bytes as UTF-8, replacing invalid sequences.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
