//! Collecting what a checker finds, and naming what it is about so that people find it in a trace.

use std::fmt;

use atoll::model::record::RecordId;

use crate::evidence::{Operation, Outcome, Violation};

use super::study::{ChangeNumber, Journal};

/// Details of one checker that are kept: one bug can break thousands of operations, and nobody reads more.
const DETAILS_MAX: usize = 20;

/// What one checker has found.
#[derive(Debug, Default)]
pub(crate) struct Report {
    details: Vec<String>,
    further: usize,
}

impl Report {
    /// Something is wrong.
    pub(crate) fn add(&mut self, detail: String) {
        if self.details.len() < DETAILS_MAX {
            self.details.push(detail);
        } else {
            self.further += 1;
        }
    }

    /// All that a checker of this name has found.
    pub(crate) fn into_violations(mut self, checker: &'static str) -> Vec<Violation> {
        if self.further > 0 {
            let more = format!("and {} more violations", self.further);
            self.details.push(more);
        }
        let violation = |detail| Violation { checker, detail };
        self.details.into_iter().map(violation).collect()
    }
}

/// A record as `register shop/cart`.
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

/// An operation with all that is needed to find it.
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
            Outcome::Done(answer) => match answer.version {
                Some(version) => write!(f, ", done, version {version})"),
                None => f.write_str(", done)"),
            },
            Outcome::Refused { status, code } => write!(f, ", rejected with {status} {code})"),
            Outcome::Unknown { .. } => f.write_str(", outcome unknown)"),
        }
    }
}

/// A change with its commit and version.
pub(crate) fn change_name(journal: &Journal<'_>, change: ChangeNumber) -> String {
    let (facts, record) = (journal.change(change), journal.record_of(change));
    let part = journal.row(facts.row).sub_key;
    let part = part.map(|part| format!(" {part:?}")).unwrap_or_default();
    let (dot, version) = (facts.dot, facts.version);
    format!(
        "change {dot:?} (version {version}) of {}{part}",
        RecordName(record.id)
    )
}

/// Bytes as text, as far as they are text.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
