//! The certificate revocation list. It is stored as text lines in `ca.pem`, so it is distributed
//! with the CAs and protected by the same access controls (decision 0034):
//!
//! ```text
//! revoked us-east-1 before 2026-11-28T09:47:39Z     all earlier certificates of a node
//! revoked 9f86d081884c7d659a2feaa0c55ad015a3bf4f…   one certificate, by SHA-256 fingerprint
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use atoll_core::model::ids::NodeId;
use rustls::pki_types::CertificateDer;

use super::ca::BACKDATED;
use super::identity::{fingerprint_of, identity_of, validity_of};

/// Prefix of a revocation line.
const PREFIX: &str = "revoked ";

/// Number of hex digits in a SHA-256 fingerprint.
const FINGERPRINT_DIGITS: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RevocationList {
    /// Fingerprints of individually revoked certificates.
    certificates: BTreeSet<String>,
    /// Per-node cutoff. Certificates issued before this time are revoked.
    nodes: BTreeMap<NodeId, SystemTime>,
}

/// Returns the revocation lines in `text`, each ending in a newline.
pub(super) fn lines_in(text: &str) -> String {
    let lines = text.lines().filter(|line| line.starts_with(PREFIX));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the revocation line for a node name or fingerprint, or `None` if `name` is neither.
pub(super) fn line_for(name: &str, now: SystemTime) -> Option<String> {
    if let Some(fingerprint) = parse_fingerprint(name) {
        return Some(format!("{PREFIX}{fingerprint}\n"));
    }
    let node: NodeId = name.parse().ok()?;
    let now = humantime::format_rfc3339_seconds(now);
    Some(format!("{PREFIX}{node} before {now}\n"))
}

/// Parses and normalizes a fingerprint. Accepts uppercase digits, colons and a
/// `sha256 Fingerprint=` prefix.
pub(super) fn parse_fingerprint(text: &str) -> Option<String> {
    let digits = text.trim().rsplit('=').next()?;
    let digits = digits.replace(':', "").to_ascii_lowercase();
    let is_valid =
        digits.len() == FINGERPRINT_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then_some(digits)
}

impl RevocationList {
    /// Parses the revocations in the contents of `ca.pem`. On failure, returns the first malformed
    /// line.
    pub(super) fn parse(text: &str) -> Result<Self, &str> {
        let mut revoked = Self::default();
        for line in text.lines() {
            if let Some(entry) = line.strip_prefix(PREFIX) {
                revoked.add(entry).ok_or(line)?;
            }
        }
        Ok(revoked)
    }

    fn add(&mut self, entry: &str) -> Option<()> {
        let words: Vec<&str> = entry.split_ascii_whitespace().collect();
        match words[..] {
            [fingerprint] => {
                self.certificates.insert(parse_fingerprint(fingerprint)?);
            }
            [node, "before", time] => {
                let time = humantime::parse_rfc3339(time).ok()?;
                let cutoff = self.nodes.entry(node.parse().ok()?).or_insert(time);
                *cutoff = time.max(*cutoff);
            }
            _ => return None,
        }
        Some(())
    }

    /// Merges `other` into this list and returns whether the list changed.
    pub(crate) fn extend(&mut self, other: Self) -> bool {
        let before = self.clone();
        self.certificates.extend(other.certificates);
        for (node, time) in other.nodes {
            let cutoff = self.nodes.entry(node).or_insert(time);
            *cutoff = time.max(*cutoff);
        }
        *self != before
    }

    /// Returns whether any certificate in `chain` is revoked.
    pub(crate) fn covers(&self, chain: &[CertificateDer<'_>]) -> bool {
        let is_listed =
            |certificate: &CertificateDer<'_>| self.certificates.contains(&fingerprint_of(certificate));
        chain.iter().any(is_listed) || chain.first().is_some_and(|leaf| self.covers_node_of(leaf))
    }

    fn covers_node_of(&self, certificate: &[u8]) -> bool {
        let identity = identity_of(certificate);
        let Some(cutoff) = identity.ok().and_then(|identity| self.nodes.get(&identity.node)) else {
            return false;
        };
        // `<`: a replacement certificate may be issued in the same second.
        validity_of("", certificate).is_ok_and(|validity| validity.from + BACKDATED < *cutoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FINGERPRINT: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[test]
    fn revocations_round_trip_and_malformed_lines_are_reported() {
        let now = SystemTime::UNIX_EPOCH;
        let with_colons = FINGERPRINT.to_ascii_uppercase().replace("9F", "9F:");
        let with_colons = format!("sha256 Fingerprint={with_colons}");
        let lines = [FINGERPRINT, &with_colons, "us-east-1"].map(|name| line_for(name, now).unwrap());
        let text = format!("text\n{}-----BEGIN", lines.concat());
        assert_eq!(lines_in(&text), lines.concat());
        let revoked = RevocationList::parse(&text).unwrap();
        assert_eq!((revoked.certificates.len(), revoked.nodes.len()), (1, 1));
        assert_eq!(line_for("US East", now), None);
        for bad in ["revoked ", "revoked us-east-1", "revoked us-east-1 before noon"] {
            assert_eq!(RevocationList::parse(bad), Err(bad));
        }
    }

    #[test]
    fn merging_never_removes_revocations() {
        let parse = |text| RevocationList::parse(text).unwrap();
        let mut revoked = parse("revoked n1 before 2026-11-28T09:47:39Z");
        assert!(!revoked.extend(parse("revoked n1 before 2025-11-28T09:47:39Z")));
        assert!(revoked.extend(parse("revoked n1 before 2027-11-28T09:47:39Z")));
        assert!(!revoked.extend(RevocationList::default()));
    }
}
