//! What makes a write that is sent again take effect once: the client's key, what was asked under it, and the outcome that
//! is answered from then on (decision 0017).
//!
//! A region's own view: remembered with the partition's commit, never shipped, no part of the digest.

use serde::{Deserialize, Serialize};

use crate::model::hlc::WallTime;
use crate::model::ids::Namespace;
use crate::model::limits;
use crate::model::record::Version;
use crate::model::request::{Applied, BatchRefusal};
use crate::model::usage::UsedUp;

/// The `Idempotency-Key` of a request: visible ASCII and spaces, 1 to 128 bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct IdempotencyKey(std::sync::Arc<str>);

/// Why a text is no idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the idempotency key ({bytes} bytes) is not valid: use 1 to {max} bytes of printable ASCII, \
     such as a UUID",
    max = limits::IDEMPOTENCY_KEY_BYTES_MAX
)]
pub struct IdempotencyKeyError {
    /// Its length.
    bytes: usize,
}

impl IdempotencyKey {
    /// Checks length and characters.
    ///
    /// # Errors
    /// [`IdempotencyKeyError`].
    pub fn new(text: &str) -> Result<Self, IdempotencyKeyError> {
        let is_visible = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if text.is_empty() || text.len() > limits::IDEMPOTENCY_KEY_BYTES_MAX || !is_visible {
            return Err(IdempotencyKeyError { bytes: text.len() });
        }
        Ok(Self(text.into()))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for IdempotencyKey {
    type Error = IdempotencyKeyError;

    fn try_from(text: String) -> Result<Self, IdempotencyKeyError> {
        Self::new(&text)
    }
}

/// A hash of everything that a request asks for, so that a key that is used for something else is noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

/// Keeps these hashes apart from every other use of BLAKE3.
const CONTEXT: &str = "atoll 2026 idempotency fingerprint v1";

impl Fingerprint {
    /// Of the parts of a request, in a fixed order; each with its length, so that none can pass for a piece of another.
    #[must_use]
    pub fn of_parts(parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }
}

/// What a request says about being sent again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// Under what its outcome is remembered.
    pub scope: IdempotencyScope,
    /// What was asked under it.
    pub fingerprint: Fingerprint,
}

/// Under what an outcome is remembered in a partition. Another namespace is another scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdempotencyScope {
    /// The namespace that the client has named; also where its settings are written, which are records of the store's own.
    pub namespace: Namespace,
    /// The client's name for this one intent.
    pub key: IdempotencyKey,
}

impl IdempotencyScope {
    /// Who shares room for outcomes with it: all namespaces of its tenant, or its namespace alone where that is no tenant's.
    #[must_use]
    pub fn holder(&self) -> Namespace {
        let tenant = self.namespace.whole_tenant();
        tenant.unwrap_or_else(|| self.namespace.clone())
    }

    /// Returns the names under which the outcome is tallied: the holder and, if it differs, the
    /// namespace.
    pub fn tallied_under(&self) -> impl Iterator<Item = Namespace> + use<> {
        let holder = self.holder();
        let namespace = (self.namespace != holder).then(|| self.namespace.clone());
        std::iter::once(holder).chain(namespace)
    }
}

/// What the store decided about a request: what each of its writes did, or which one was refused.
pub type Outcome = Result<Vec<Applied>, BatchRefusal>;

/// An outcome that is answered again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// What was asked.
    pub fingerprint: Fingerprint,
    /// When it was decided.
    pub at: WallTime,
    /// What was decided.
    pub outcome: Outcome,
}

/// Whether what was decided at `at` may be forgotten at `now`.
#[must_use]
pub fn is_expired(at: WallTime, now: WallTime) -> bool {
    let life = limits::IDEMPOTENCY_SECONDS * 1_000_000;
    // `<=`: a life of n seconds is over when n seconds have passed.
    at.as_micros().saturating_add(life) <= now.as_micros()
}

/// How much a partition remembers: in all, or for one tenant or namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IdempotencyTally {
    /// Outcomes.
    pub records: u64,
    /// Bytes of them, with their keys.
    pub bytes: u64,
}

impl IdempotencyTally {
    /// Whether nothing more may be remembered for somebody who has `own` of it, until something has expired. Each may have as much as is
    /// free: so one alone gets half of the room, two get a third each, and there is always some for the next (dynamic thresholds; Choudhury and
    /// Hahne 1998).
    #[must_use]
    pub fn is_full_for(&self, own: &Self) -> bool {
        // `>=`: the next one would be one more.
        self.records + own.records >= limits::IDEMPOTENCY_RECORDS_MAX
            || self.bytes + own.bytes >= limits::IDEMPOTENCY_BYTES_MAX
    }
}

/// Why a transaction was not decided. Nothing was done, and nothing is remembered of it: it may be sent again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotDecided {
    /// Its key was used for another request.
    #[error(
        "the idempotency key {:?} was used for another request within the last 24 hours: use a \
         new key for each new request, and send retries unchanged",
        .0.as_str()
    )]
    Reused(IdempotencyKey),
    /// The partition remembers so much for the namespace or its tenant, and has no room for more.
    #[error(
        "the namespace or its tenant has reached its current limit of {} idempotency records ({} \
         bytes) in this partition, so nothing was changed; send the request without \
         Idempotency-Key, or retry when records have expired",
        .0.records, .0.bytes
    )]
    Full(IdempotencyTally),
    /// The idempotency records of the namespace or its tenant have reached the quota's allowance.
    #[error(
        "the idempotency records of the namespace or its tenant have reached the {0} bytes that \
         its quota allows, so nothing was changed; send the request without Idempotency-Key, \
         retry when records have expired, or raise the quota"
    )]
    OverAllowance(u64),
    /// It adds to a namespace that has used up its quota, or whose tenant has.
    #[error(transparent)]
    UsedUp(#[from] UsedUp),
}

/// What became of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteResult {
    /// What was decided.
    pub outcome: Outcome,
    /// Whether that was when the request was first sent, and this is a repeat that has changed nothing.
    pub is_repeat: bool,
}

impl WriteResult {
    /// The version of the last change; none if there was none.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        let answers = self.outcome.as_ref().ok()?;
        answers.iter().rev().find_map(|answer| answer.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::hex;

    #[test]
    fn keys_have_1_to_128_bytes_of_visible_ascii() {
        for good in ["a", "order 4711", &"x".repeat(128)] {
            assert_eq!(IdempotencyKey::new(good).unwrap().as_str(), good);
        }
        for bad in ["", "é", "a\nb", &"x".repeat(129)] {
            assert!(IdempotencyKey::new(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn fingerprints_tell_parts_apart() {
        let of = |parts: &[&str]| {
            let parts: Vec<&[u8]> = parts.iter().map(|part| part.as_bytes()).collect();
            Fingerprint::of_parts(&parts)
        };
        assert_eq!(of(&["PUT", "/a", "x"]), of(&["PUT", "/a", "x"]));
        assert_ne!(of(&["PUT", "/a", "x"]), of(&["PUT", "/ax", ""]));
        assert_ne!(of(&["a", ""]), of(&["", "a"]));
    }

    #[test]
    fn golden_fingerprint() {
        let Fingerprint(hash) = Fingerprint::of_parts(&[b"PUT", b"/v1/data/shop/registers/k", b"x"]);
        assert_eq!(hex::encode(&hash[..8]), "890af6ac8b9494ce");
    }

    #[test]
    fn an_outcome_is_remembered_for_a_day() {
        let at = WallTime::from_micros(1_000_000);
        let day = limits::IDEMPOTENCY_SECONDS * 1_000_000;
        assert!(!is_expired(at, WallTime::from_micros(1_000_000 + day - 1)));
        assert!(is_expired(at, WallTime::from_micros(1_000_000 + day)));
        assert!(
            !is_expired(at, WallTime::default()),
            "the outcome is retained if the clock moves back"
        );
    }
}
