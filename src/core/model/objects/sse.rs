//! Metadata of S3 server-side encryption (decision 0088).
//!
//! The data of an SSE-C or SSE-KMS object is a sequence of segments, one per uploaded part. A
//! segment is a sequence of frames, each of which holds [`FRAME_BYTES`] of ciphertext and a tag.
//! Only the last frame of a segment may be shorter.

use serde::{Deserialize, Serialize};

use crate::model::ids::KmsKeyName;
use crate::model::time::WallTime;

/// Estimated encoded size of a segment in an envelope.
const SEGMENT_BYTES: usize = 15;
/// Estimated encoded size of the fixed-length fields of an envelope.
const ENVELOPE_FIXED_BYTES: usize = 64;
/// Number of hexadecimal digits of the creation time in a KMS key ID.
const KEY_ID_TIME_DIGITS: usize = 12;
/// The resource of an ARN follows the partition, service, region and account.
const ARN_RESOURCE_INDEX: usize = 4;

/// Plaintext bytes per frame. Tags add 0.02%, and a range read decrypts at most two partial frames.
pub const FRAME_BYTES: u64 = 64 * 1024;
/// Length of the authentication tag that ends each frame.
pub const TAG_BYTES: u64 = 16;

/// Name of the header that selects SSE-S3 or SSE-KMS, and the prefix of all related headers.
pub const HEADER: &str = "x-amz-server-side-encryption";

/// Name of the KMS key for requests without a key ID. The key is created on first use.
pub const DEFAULT_KEY: &str = "default";

/// The server-side encryption of an object version. Variant order is persisted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encryption {
    #[default]
    None,
    /// SSE-S3. The storage layer encrypts the data, so the version refers to plaintext.
    AtRest,
    /// SSE-C or SSE-KMS. The version refers to ciphertext.
    Sealed(Box<Envelope>),
}

impl Encryption {
    #[must_use]
    pub fn envelope(&self) -> Option<&Envelope> {
        match self {
            Self::Sealed(envelope) => Some(envelope),
            Self::None | Self::AtRest => None,
        }
    }
}

/// The metadata that is needed to decrypt an object, apart from the customer's key or the KMS key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The KMS key that wraps the data key, or `None` if the customer's key does.
    pub kms_key: Option<(KmsKeyName, KmsKeyId)>,
    /// The encrypted data key. Empty in an upload part, which uses the data key of its upload.
    pub wrapped_key: Vec<u8>,
    /// One segment per part, or a single segment for an object without parts.
    pub segments: Vec<Segment>,
    /// The encrypted checksums, if any. A checksum would reveal the content of a short object.
    pub checksums: Vec<u8>,
}

impl Envelope {
    /// Returns the approximate encoded size in a row.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.wrapped_key.len()
            + self.segments.len() * SEGMENT_BYTES
            + self.checksums.len()
            + ENVELOPE_FIXED_BYTES
    }
}

/// The inputs from which the key of one segment is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The part number, or 0 in an object without parts.
    pub number: u16,
    /// Random for every attempt, so that a part that is uploaded again gets a new key.
    pub salt: [u8; 12],
}

/// Returns the number of frames in a segment with `size` bytes of plaintext.
#[must_use]
pub fn frame_count(size: u64) -> u64 {
    size.div_ceil(FRAME_BYTES).max(1)
}

/// Returns the stored size of a segment with `size` bytes of plaintext.
#[must_use]
pub fn sealed_size(size: u64) -> u64 {
    size.saturating_add(frame_count(size) * TAG_BYTES)
}

/// Identifies one secret of a KMS key. A name has several IDs if it was created concurrently, or
/// created again after it was destroyed. IDs sort by creation time.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{millis:012x}{random:016x}")]
pub struct KmsKeyId {
    millis: u64,
    random: u64,
}

impl KmsKeyId {
    #[must_use]
    pub fn new(now: WallTime, random: u64) -> Self {
        let millis = now.as_millis();
        Self { millis, random }
    }

    /// Parses the result of `to_string`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (millis, random) = text.split_at_checked(KEY_ID_TIME_DIGITS)?;
        Some(Self {
            millis: u64::from_str_radix(millis, 16).ok()?,
            random: u64::from_str_radix(random, 16).ok()?,
        })
    }

    #[must_use]
    pub fn created(self) -> WallTime {
        WallTime::from_millis(self.millis)
    }
}

/// Returns the key name in a name, alias or ARN. The region and account of an ARN are ignored.
#[must_use]
pub fn key_name(key_id: &str) -> &str {
    let resource = key_id
        .strip_prefix("arn:")
        .and_then(|arn| arn.splitn(ARN_RESOURCE_INDEX + 1, ':').nth(ARN_RESOURCE_INDEX))
        .unwrap_or(key_id);
    let name = resource
        .strip_prefix("key/")
        .or_else(|| resource.strip_prefix("alias/"));
    match name.unwrap_or(resource) {
        "aws/s3" => DEFAULT_KEY,
        name => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_and_arns_resolve_to_key_names() {
        for (key_id, name) in [
            ("payroll", "payroll"),
            ("alias/payroll", "payroll"),
            ("arn:aws:kms:us-east-1:123456789012:key/payroll", "payroll"),
            ("arn:aws:kms:::alias/aws/s3", "default"),
            ("arn:payroll", "arn:payroll"),
        ] {
            assert_eq!(key_name(key_id), name);
        }
    }

    #[test]
    fn key_id_round_trips() {
        let id = KmsKeyId::new(WallTime::from_millis(1_700_000_000_000), 7);
        assert_eq!(KmsKeyId::parse(&id.to_string()), Some(id));
        assert_eq!(KmsKeyId::parse("disabled"), None);
    }
}
