//! Deduplication of retried writes: the client's idempotency key, a fingerprint of the request, and
//! the stored outcome that retries receive (decision 0017).
//!
//! Idempotency records replicate with the commit of their write and with a resync, so a region that
//! has a write also has its outcome (decision 0105). They are not included in the digest.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::{Namespace, RegionId};
use crate::model::limits;
use crate::model::namespaces::usage::QuotaExceeded;
use crate::model::records::record::Version;
use crate::model::request::{Applied, BatchRejection, WriteRejection};
use crate::model::time::WallTime;

/// Number of hexadecimal digits of the request's fingerprint in an implicit key.
const IMPLICIT_KEY_DIGITS: usize = 32;

/// The `Idempotency-Key` of a request: visible ASCII and spaces, 1 to 128 bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct IdempotencyKey(std::sync::Arc<str>);

/// An invalid idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the idempotency key ({bytes} bytes) is not valid: use 1 to {max} bytes of printable ASCII, \
     such as a UUID",
    max = limits::IDEMPOTENCY_KEY_BYTES_MAX
)]
pub struct IdempotencyKeyError {
    /// Length of the rejected key.
    bytes: usize,
}

/// Prefix of implicit keys. An HTTP header value cannot start with a space.
const IMPLICIT_PREFIX: &str = " ~";

/// Maximum length of the entity tag in a replicated rejection. The tag of a register grows with its
/// siblings, and a thousand such rejections must fit in one commit.
const REPLICATED_TAG_BYTES_MAX: usize = 512;

impl IdempotencyKey {
    /// Derives an implicit key, which identifies a request whose client chose no key. Its record
    /// expires after [`limits::RETRY_WINDOW_SECONDS`], and is omitted if storage is scarce.
    #[must_use]
    pub fn implicit(request: Fingerprint) -> Self {
        let hash = blake3::Hash::from_bytes(request.0).to_hex();
        Self(
            [IMPLICIT_PREFIX, &hash.as_str()[..IMPLICIT_KEY_DIGITS]]
                .concat()
                .into(),
        )
    }

    #[must_use]
    pub fn is_implicit(&self) -> bool {
        self.0.starts_with(IMPLICIT_PREFIX)
    }

    /// Validates an idempotency key.
    ///
    /// # Errors
    /// Returns [`IdempotencyKeyError`] if `text` is empty, too long, or not printable ASCII.
    pub fn new(text: &str) -> Result<Self, IdempotencyKeyError> {
        let is_visible = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if text.is_empty() || text.len() > limits::IDEMPOTENCY_KEY_BYTES_MAX || !is_visible {
            return Err(IdempotencyKeyError { bytes: text.len() });
        }
        Ok(Self(text.into()))
    }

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

/// A hash of a request's contents, used to detect reuse of an idempotency key for a different
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

/// BLAKE3 domain separation context for fingerprints.
const CONTEXT: &str = "atoll 2026 idempotency fingerprint v1";

impl Fingerprint {
    /// Hashes the parts of a request in order. Each part is length-prefixed so that the boundaries
    /// are unambiguous.
    #[must_use]
    pub fn from_parts(parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }
}

/// The idempotency parameters of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// The namespace and idempotency key under which the request's outcome is stored.
    pub scope: IdempotencyScope,
    /// Hash of the request's contents.
    pub fingerprint: Fingerprint,
    /// If set, the transaction is not executed. Instead, an unused key is pinned to this region,
    /// which must execute all attempts (decision 0082). A pin to the local region is not stored, so
    /// it only looks up the key. Boxed to keep ordinary requests small.
    pub pin_to: Option<Box<RegionId>>,
}

impl Idempotency {
    /// Returns the parameters of a write that only `fingerprint` identifies.
    #[must_use]
    pub fn implicit(namespace: Namespace, fingerprint: Fingerprint) -> Self {
        Self {
            scope: IdempotencyScope {
                namespace,
                key: IdempotencyKey::implicit(fingerprint),
            },
            fingerprint,
            pin_to: None,
        }
    }

    /// Returns whether the key is [implicit](IdempotencyKey::implicit).
    #[must_use]
    pub fn is_implicit(&self) -> bool {
        self.scope.key.is_implicit()
    }
}

/// Identifies a stored outcome within a partition. Idempotency keys are scoped to a namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdempotencyScope {
    /// The namespace named in the request. For a settings change, this is the namespace being
    /// configured, not the system namespace that stores the settings.
    pub namespace: Namespace,
    /// The key that the client chose for this request.
    pub key: IdempotencyKey,
}

impl IdempotencyScope {
    /// Returns the tenant whose idempotency storage limit this record counts against. Returns the
    /// namespace itself if it has no tenant.
    #[must_use]
    pub fn holder(&self) -> Namespace {
        let tenant = self.namespace.whole_tenant();
        tenant.unwrap_or_else(|| self.namespace.clone())
    }

    /// Returns the tenant, if any, and the namespace whose usage totals include this idempotency
    /// record.
    pub fn tallied_under(&self) -> impl Iterator<Item = Namespace> + use<> {
        let holder = self.holder();
        let namespace = (self.namespace != holder).then(|| self.namespace.clone());
        std::iter::once(holder).chain(namespace)
    }
}

/// The outcome of a request: the result of each write, or the write that was rejected.
pub type Outcome = Result<Vec<Applied>, BatchRejection>;

/// A stored outcome that is returned to retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    /// Fingerprint of the original request.
    pub fingerprint: Fingerprint,
    /// Time at which the outcome was decided.
    pub at: WallTime,
    pub outcome: Outcome,
}

impl IdempotencyRecord {
    fn rejection(&self) -> Option<&WriteRejection> {
        self.outcome.as_ref().err().map(|batch| &batch.rejection)
    }

    /// Returns whether other regions store the record too.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        match self.rejection() {
            Some(WriteRejection::Pinned(_)) => false,
            Some(WriteRejection::PreconditionFailed { current: Some(tag) }) => {
                tag.len() <= REPLICATED_TAG_BYTES_MAX
            }
            _ => true,
        }
    }

    /// Returns whether this record from another region replaces `stored`. Any outcome replaces a
    /// pin. A success replaces a rejection, because the write has taken effect.
    #[must_use]
    pub fn supersedes(&self, stored: &Self) -> bool {
        let is_better = match stored.rejection() {
            Some(WriteRejection::Pinned(_)) => true,
            Some(_) => self.outcome.is_ok(),
            None => false,
        };
        is_better && self.fingerprint == stored.fingerprint
    }
}

/// Returns whether an outcome decided at `at` can be purged at `now`.
#[must_use]
pub fn is_expired(at: WallTime, now: WallTime, retention: Duration) -> bool {
    let retention_micros = u64::try_from(retention.as_micros()).unwrap_or(u64::MAX);
    // `<=`: a retention of n seconds ends after exactly n seconds.
    at.as_micros().saturating_add(retention_micros) <= now.as_micros()
}

/// Idempotency storage used in a partition, either in total or by one tenant or namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IdempotencyTally {
    /// Number of stored outcomes.
    pub records: u64,
    /// Size of the stored outcomes, including their keys.
    pub bytes: u64,
}

impl IdempotencyTally {
    /// Returns the tally multiplied by `numerator / denominator`.
    #[must_use]
    pub fn scaled(self, numerator: u64, denominator: u64) -> Self {
        Self {
            records: self.records.saturating_mul(numerator) / denominator,
            bytes: self.bytes.saturating_mul(numerator) / denominator,
        }
    }

    /// Returns whether a tenant or namespace must wait for idempotency records to expire before
    /// storing more. `usage` is its own usage, and `self` is the partition total.
    ///
    /// Each tenant may use as much capacity as remains free (dynamic thresholds, Choudhury and
    /// Hahne 1998). A single tenant gets half and two get a third each, so there is always room for
    /// another.
    #[must_use]
    pub fn is_full_for(&self, usage: &Self) -> bool {
        // `>=`: one more record would exceed the limit.
        self.records + usage.records >= limits::IDEMPOTENCY_RECORDS_MAX
            || self.bytes + usage.bytes >= limits::IDEMPOTENCY_BYTES_MAX
    }
}

/// The reason a transaction was rejected before evaluation. The transaction changed nothing and
/// left no idempotency record, so it can be retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransactionRejection {
    /// The idempotency key was already used for a different request.
    #[error(
        "the idempotency key {:?} was used for another request within the last 24 hours: use a \
         new key for each new request, and send retries unchanged",
        .0.as_str()
    )]
    Reused(IdempotencyKey),
    /// The namespace or its tenant has exhausted its share of the partition's idempotency storage.
    /// Contains its current usage.
    #[error(
        "the namespace or its tenant has reached its current limit of {} idempotency records ({} \
         bytes) in this partition, so nothing was changed; send the request without \
         Idempotency-Key, or retry when records have expired",
        .0.records, .0.bytes
    )]
    Full(IdempotencyTally),
    /// The idempotency records of the namespace or its tenant have reached the size limit derived
    /// from its quota. Contains that limit in bytes.
    #[error(
        "the idempotency records of the namespace or its tenant have reached the {0} bytes that \
         its quota allows, so nothing was changed; send the request without Idempotency-Key, \
         retry when records have expired, or raise the quota"
    )]
    OverAllowance(u64),
    /// The transaction adds data, but the namespace or its tenant has exhausted its quota.
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteResult {
    pub outcome: Outcome,
    /// Whether the request was a retry that changed nothing and received the stored outcome.
    pub is_repeat: bool,
}

impl WriteResult {
    /// Returns whether the transaction must be repeated as a release barrier.
    #[must_use]
    pub fn requires_release(&self) -> bool {
        matches!(&self.outcome, Err(batch) if batch.rejection == WriteRejection::ReleaseRequired)
    }

    /// Returns the region that must execute the write, if its idempotency key is pinned.
    #[must_use]
    pub fn pinned_region(&self) -> Option<RegionId> {
        match self.outcome.as_ref().err()?.rejection {
            WriteRejection::Pinned(region) => Some(region),
            _ => None,
        }
    }

    /// Returns the version of the last change, or `None` if nothing changed.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        let results = self.outcome.as_ref().ok()?;
        results.iter().rev().find_map(|result| result.version)
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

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
    fn fingerprint_depends_on_part_boundaries() {
        let fingerprint = |parts: &[&str]| {
            let parts: Vec<&[u8]> = parts.iter().map(|part| part.as_bytes()).collect();
            Fingerprint::from_parts(&parts)
        };
        assert_eq!(fingerprint(&["PUT", "/a", "x"]), fingerprint(&["PUT", "/a", "x"]));
        assert_ne!(fingerprint(&["PUT", "/a", "x"]), fingerprint(&["PUT", "/ax", ""]));
        assert_ne!(fingerprint(&["a", ""]), fingerprint(&["", "a"]));
    }

    #[test]
    fn golden_fingerprint() {
        let Fingerprint(hash) = Fingerprint::from_parts(&[b"PUT", b"/v1/data/shop/registers/k", b"x"]);
        assert_eq!(HEXLOWER.encode(&hash[..8]), "890af6ac8b9494ce");
    }

    #[test]
    fn outcome_expires_after_one_day() {
        let at = WallTime::from_micros(1_000_000);
        let day = limits::IDEMPOTENCY_SECONDS * 1_000_000;
        let is_expired = |at, now| is_expired(at, now, Duration::from_micros(day));
        assert!(!is_expired(at, WallTime::from_micros(1_000_000 + day - 1)));
        assert!(is_expired(at, WallTime::from_micros(1_000_000 + day)));
        assert!(
            !is_expired(at, WallTime::default()),
            "the outcome is retained if the clock moves back"
        );
    }
}
