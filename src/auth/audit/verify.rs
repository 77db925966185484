//! Offline reading and tamper detection for audit log files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use atoll_core::model::ids::NodeId;

use crate::AuthKey;
use crate::audit::line::{AuditLine, hash, split_proof};
use crate::audit::{AUDIT_DIR, AuditError, file, internal};

/// The result of verifying an audit log.
#[derive(Debug, Default)]
pub struct AuditReport {
    /// The node that wrote the log, or `None` if there are no valid lines.
    pub node: Option<NodeId>,
    pub lines: u64,
    /// Timestamps of the first and last lines.
    pub times: Option<(String, String)>,
    /// Integrity violations in the order found. Empty if the log is intact.
    pub findings: Vec<String>,
    /// Irregularities that are worth reporting but can occur without tampering, such as lines
    /// dropped under load.
    pub notes: Vec<String>,
}

/// Returns an iterator over the contents of the log files, oldest first.
///
/// # Errors
/// Fails if the log does not exist or cannot be read.
pub fn read_files(
    data_dir: &Path,
) -> Result<impl Iterator<Item = Result<Vec<u8>, AuditError>> + use<>, AuditError> {
    let dir = data_dir.join(AUDIT_DIR);
    let files = match file::files(&dir) {
        Ok(files) if !files.is_empty() => files,
        Err(source) if source.kind() != io::ErrorKind::NotFound => return Err(read_error(dir, source)),
        _ => return Err(AuditError::Missing { dir }),
    };
    Ok(files
        .into_iter()
        .map(|(_, path)| fs::read(&path).map_err(|source| read_error(path, source))))
}

fn read_error(dir: PathBuf, source: io::Error) -> AuditError {
    let source = Arc::new(source);
    AuditError::Read { dir, source }
}

/// Verifies the audit log in a node's data directory. `heads` are the log heads that nodes have
/// previously published to the cluster.
///
/// Without the cluster's `auth.key`, proofs are not checked, so an attacker who rewrote all lines
/// after a modification may go undetected.
///
/// # Errors
/// Fails if the log does not exist or cannot be read.
pub fn verify(
    data_dir: &Path,
    auth_key: Option<&AuthKey>,
    heads: &[String],
) -> Result<AuditReport, AuditError> {
    let mut verifier = LogVerifier::new(auth_key, heads);
    for text in read_files(data_dir)? {
        for line in text?.split_inclusive(|byte| *byte == b'\n') {
            if let Err(finding) = verifier.verify_line(line) {
                // Stop, because all later lines are chained to this one.
                verifier.report.findings.push(finding);
                return Ok(verifier.report);
            }
        }
    }
    Ok(verifier.finish())
}

/// Returns whether the proof (MAC) of an audit log line is valid. Returns `None` if the line has no
/// proof, or if the proof uses a key version that `auth_key` does not contain.
pub(super) fn verify_proof(auth_key: &AuthKey, text: &str) -> Option<bool> {
    let (payload, proof) = split_proof(text)?;
    auth_key.verify_audit_line(&payload, proof)
}

/// Verifies an audit log one line at a time.
#[derive(Default)]
struct LogVerifier<'a> {
    auth_key: Option<&'a AuthKey>,
    /// Hashes of the lines that were published as heads.
    heads: BTreeMap<(NodeId, u64), String>,
    /// Sequence number and contents of the last line.
    last: Option<(u64, Vec<u8>)>,
    /// Number of unverifiable lines at the start of the log, before the first line with a valid
    /// proof (MAC).
    unverified: u64,
    has_proof: bool,
    /// Sequence number of the first line.
    first: u64,
    /// Sequence number of the last line deleted by the retention policy, according to the log's
    /// `audit.expired` events.
    expired: u64,
    report: AuditReport,
}

impl<'a> LogVerifier<'a> {
    fn new(auth_key: Option<&'a AuthKey>, heads: &[String]) -> Self {
        let is_genuine =
            |text: &&String| auth_key.is_none_or(|auth_key| verify_proof(auth_key, text) != Some(false));
        let heads = heads.iter().filter(is_genuine).filter_map(|text| {
            let line: AuditLine = serde_json::from_str(text).ok()?;
            Some(((line.node, line.sequence), line.previous))
        });
        Self {
            auth_key,
            heads: heads.collect(),
            ..Self::default()
        }
    }

    /// Verifies the next line. An error describes a violation in this line or the previous one.
    fn verify_line(&mut self, bytes: &[u8]) -> Result<(), String> {
        let Some(bytes) = bytes.strip_suffix(b"\n") else {
            let note = "the last line is incomplete: the node is still writing it, or has crashed";
            self.report.notes.push(note.to_owned());
            return Ok(());
        };
        let expected = self.last.as_ref().map(|(sequence, _)| sequence + 1);
        let text = std::str::from_utf8(bytes).ok();
        let parsed = text.and_then(|text| Some((text, serde_json::from_str::<AuditLine>(text).ok()?)));
        let (text, line) = parsed.ok_or_else(|| match expected {
            Some(expected) => format!("line {expected} was changed: it cannot be parsed"),
            None => "the first line was changed: it cannot be parsed".to_owned(),
        })?;
        let sequence = line.sequence;
        if let Some(expected) = expected.filter(|expected| *expected != sequence) {
            return Err(format!(
                "line {expected} is out of place: found line {sequence} instead, so lines were \
                 removed or reordered"
            ));
        }
        self.check_proof(sequence, text)?;
        if let Some((last, previous)) = &self.last
            && hash(previous) != line.previous
        {
            return Err(format!(
                "line {last} was changed: it does not match the hash recorded in line {sequence}"
            ));
        }
        if self
            .heads
            .get(&(line.node, sequence))
            .is_some_and(|known| *known != hash(text.as_bytes()))
        {
            return Err(format!(
                "line {sequence} was changed, or the log was rewritten: it differs from the head \
                 stored on other nodes"
            ));
        }
        self.record(line);
        self.last = Some((sequence, bytes.to_vec()));
        Ok(())
    }

    /// Verifies a line's proof (MAC). Lines written before the node had this `auth.key` cannot be
    /// verified. Such lines are accepted only before the first verified line.
    fn check_proof(&mut self, sequence: u64, text: &str) -> Result<(), String> {
        let Some(auth_key) = self.auth_key else {
            return Ok(());
        };
        match verify_proof(auth_key, text) {
            Some(true) => self.has_proof = true,
            Some(false) => return Err(format!("line {sequence} was changed: its proof is invalid")),
            None if self.has_proof => {
                return Err(format!(
                    "line {sequence} has no verifiable proof, unlike earlier lines: it was \
                     changed, or the node now has a different auth.key"
                ));
            }
            None => self.unverified += 1,
        }
        Ok(())
    }

    /// Adds a valid line to the report.
    fn record(&mut self, line: AuditLine) {
        let report = &mut self.report;
        report.lines += 1;
        let sequence = line.sequence;
        let resource = &line.call.resource;
        if self.last.is_none() {
            self.first = sequence;
            report.node = Some(line.node);
        }
        let is_internal = line.call.who == internal::PRINCIPAL;
        match line.call.action.as_str() {
            internal::EXPIRED_ACTION if is_internal => self.expired = resource.parse().unwrap_or_default(),
            internal::LOST_ACTION if is_internal => report.findings.push(format!(
                "the log had lost lines, at least up to line {resource}, when line {sequence} \
                 was written: the head stored on other nodes was missing"
            )),
            internal::DROPPED_ACTION if is_internal => report.notes.push(format!(
                "{resource} lines were dropped before line {sequence} due to overload or a full disk"
            )),
            internal::TRUNCATE_ACTION if is_internal => report.notes.push(format!(
                "a crash left a partial line of {resource} bytes before line {sequence}, which \
                 was truncated"
            )),
            _ => {}
        }
        match &mut report.times {
            Some((_, last)) => *last = line.time,
            None => report.times = Some((line.time.clone(), line.time)),
        }
    }

    fn finish(mut self) -> AuditReport {
        let (Some((last, _)), Some(node)) = (&self.last, self.report.node) else {
            return self.report;
        };
        let findings = &mut self.report.findings;
        if let Some(((_, known), _)) = self.heads.range((node, last + 1)..=(node, u64::MAX)).next_back() {
            findings.push(format!(
                "the log ends with line {last}, but other nodes have recorded line {known}: the \
                 log was truncated"
            ));
        }
        if self.first > self.expired + 1 {
            findings.push(format!(
                "the log starts with line {}, but has no record that the earlier lines expired",
                self.first
            ));
        }
        if self.unverified > 0 {
            let first = self.first;
            let last = self.first + self.unverified - 1;
            self.report.notes.push(format!(
                "lines {first} to {last} cannot be verified with this auth.key: the node had a \
                 different key or no key at the time, or the lines were forged"
            ));
        }
        self.report
    }
}
