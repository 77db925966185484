//! The binary codec: bincode 2 through serde, with little-endian variable-length integers. No other
//! module depends on this choice. Decision 0002 describes how to replace it.

use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::serde::BorrowCompat;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::model::RequestError;

/// Limit on the decoded size of inputs in the largest size class. In theory, a maximum-size frame
/// of one-byte integers could exceed this limit (see [`CLAIMED_BYTES_PER_BYTE_MAX`]), but real
/// frames do not.
const CLAIMED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum ratio of decoded to encoded size. The worst case is a 128-bit integer encoded in one
/// byte, which bincode counts as 16 bytes against its size limit.
const CLAIMED_BYTES_PER_BYTE_MAX: usize = 16;

/// Maximum input size in the smallest size class, which covers causal contexts and small rows.
///
/// The decoder groups inputs into size classes, each with its own allocation limit. Each class is
/// 16 times larger than the previous class. Except in the smallest class, a forged length prefix
/// can therefore allocate at most 256 times the input size.
const SMALL_BYTES_MAX: usize = 1024;
/// Upper bound of the size class for typical commits. See [`SMALL_BYTES_MAX`].
const MEDIUM_BYTES_MAX: usize = 16 * SMALL_BYTES_MAX;
/// Upper bound of the size class for most batches. See [`SMALL_BYTES_MAX`].
const LARGE_BYTES_MAX: usize = 16 * MEDIUM_BYTES_MAX;

/// Initial capacity of an encoding buffer. Most rows and commits fit, and reallocating costs more
/// than the unused space.
const ENCODED_BYTES_EXPECTED: usize = 512;

/// Error message for stored data that cannot be decoded.
pub const UNREADABLE_DATA: &str = "stored data is corrupt or was written by a newer version; run `atoll verify` on the \
         data directory";

/// An error decoding malformed bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{subject} cannot be decoded: {detail}")]
pub struct DecodeError {
    /// Description of the value being decoded.
    pub subject: &'static str,
    /// The cause of the failure.
    pub detail: String,
}

impl From<DecodeError> for RequestError {
    fn from(error: DecodeError) -> Self {
        Self::Unreadable(format!("{UNREADABLE_DATA}: {error}"))
    }
}

impl DecodeError {
    pub fn new(subject: &'static str, detail: impl Into<String>) -> Self {
        Self {
            subject,
            detail: detail.into(),
        }
    }
}

/// Appends the encoding of `value` to `bytes`.
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    // Encoding has no size limit, because values are limited when they are created.
    bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
        .expect("plain data structures always encode into memory");
}

/// Encodes `value` into a new buffer.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENCODED_BYTES_EXPECTED);
    encode_into(value, &mut bytes);
    bytes
}

/// Decodes a value that occupies all of `bytes`.
///
/// # Errors
/// [`DecodeError`] if the input is malformed or has trailing bytes.
pub fn decode<T: DeserializeOwned>(subject: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let (value, used) = decode_prefix(subject, bytes)?;
    if used != bytes.len() {
        return Err(DecodeError::new(
            subject,
            format!("{} bytes are left over", bytes.len() - used),
        ));
    }
    Ok(value)
}

/// Decodes a value from the start of `bytes` and returns it with the number of bytes consumed.
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_prefix<T: DeserializeOwned>(
    subject: &'static str,
    bytes: &[u8],
) -> Result<(T, usize), DecodeError> {
    let config = bincode::config::standard().with_limit::<CLAIMED_BYTES_MAX>();
    let limit = allocation_limit(bytes.len());
    match bincode::borrow_decode_from_slice_with_context(bytes, config, limit) {
        Ok((WithinLimit(value), used)) => Ok((value, used)),
        Err(error) => Err(DecodeError::new(subject, error.to_string())),
    }
}

/// Returns the limit on the decoded size of an input of `len` bytes.
///
/// bincode allocates for a declared length before checking that the data follows. With a single
/// limit, ten untrusted bytes could allocate as much as the largest frame. Each size class
/// therefore has its own limit, which is enough for any valid input in that class.
fn allocation_limit(len: usize) -> usize {
    let classes = [SMALL_BYTES_MAX, MEDIUM_BYTES_MAX, LARGE_BYTES_MAX];
    let class = classes.into_iter().find(|bytes_max| len <= *bytes_max);
    class.map_or(CLAIMED_BYTES_MAX, |bytes_max| {
        CLAIMED_BYTES_PER_BYTE_MAX * bytes_max
    })
}

/// A value that is decoded within the limit in the decoder's context.
///
/// bincode supports only compile-time limits, and compiles every decoder again for each limit. This
/// type lowers the limit at run time instead, by claiming the excess in advance.
struct WithinLimit<T>(T);

impl<'de, T: DeserializeOwned> BorrowDecode<'de, usize> for WithinLimit<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = usize>>(
        decoder: &mut D,
    ) -> Result<Self, bincode::error::DecodeError> {
        let excess = CLAIMED_BYTES_MAX - *decoder.context();
        decoder.claim_bytes_read(excess)?;
        let BorrowCompat(value) = BorrowCompat::<T>::borrow_decode(decoder)?;
        Ok(Self(value))
    }
}

/// Encodes `value`, prefixed with a format number.
#[must_use]
pub fn encode_versioned<T: Serialize>(format: u8, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENCODED_BYTES_EXPECTED);
    bytes.push(format);
    encode_into(value, &mut bytes);
    bytes
}

/// Decodes the output of [`encode_versioned`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed or has a different format number.
pub fn decode_versioned<T: DeserializeOwned>(
    subject: &'static str,
    format: u8,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match bytes.split_first() {
        Some((first, rest)) if *first == format => decode(subject, rest),
        Some((first, _)) => Err(DecodeError::new(
            subject,
            format!("format {first} is unknown, this version reads {format}"),
        )),
        None => Err(DecodeError::new(subject, "it is empty")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_the_codec() {
        let value = (1_u64, 250_u64, 251_u64, 65_536_u32, "ab", Some(true), [7_u8; 2]);
        assert_eq!(
            encode(&value),
            [1, 250, 251, 251, 0, 252, 0, 0, 1, 0, 2, b'a', b'b', 1, 1, 7, 7]
        );
    }

    #[test]
    fn trailing_and_missing_bytes_are_rejected() {
        let mut bytes = encode(&(1_u64, "ab"));
        bytes.push(0);
        assert!(decode::<(u64, String)>("pair", &bytes).is_err());
        assert!(decode::<(u64, String)>("pair", &bytes[..2]).is_err());
    }

    #[test]
    fn declared_length_is_not_trusted() {
        let mut bytes = vec![253];
        bytes.extend_from_slice(&u64::MAX.to_le_bytes());
        assert!(decode::<Vec<u64>>("list", &bytes).is_err());
        assert!(decode::<String>("text", &bytes).is_err());
    }

    #[test]
    fn oversized_length_is_rejected_before_allocation() {
        // Found by the fuzzer: 32 MiB were reserved for 16 bytes.
        let mut bytes = vec![252];
        bytes.extend_from_slice(&(32_u32 << 20).to_le_bytes());
        let error = decode::<String>("text", &bytes).unwrap_err();
        assert_eq!(error.detail, "LimitExceeded");
    }

    #[test]
    fn each_size_class_has_its_own_limit() {
        let exceeds_limit = |input_len: usize, declared_len: usize| {
            let mut bytes = encode(&declared_len);
            bytes.resize(input_len, 0);
            decode::<String>("text", &bytes).unwrap_err().detail == "LimitExceeded"
        };
        for edge in [SMALL_BYTES_MAX, MEDIUM_BYTES_MAX, LARGE_BYTES_MAX] {
            // The length prefix also counts against the limit.
            let longest = CLAIMED_BYTES_PER_BYTE_MAX * edge - size_of::<u64>();
            assert!(!exceeds_limit(edge, longest), "{edge}");
            assert!(exceeds_limit(edge, longest + 1), "{edge}");
            assert!(!exceeds_limit(edge + 1, longest + 1), "{edge}");
        }
    }

    #[test]
    fn valid_input_decodes_in_every_size_class() {
        let edges = [SMALL_BYTES_MAX, MEDIUM_BYTES_MAX, LARGE_BYTES_MAX];
        let around = edges.into_iter().flat_map(|edge| [edge - 10, edge, edge + 1]);
        for len in around.chain([1, 1 << 20]) {
            // Each zero encodes to one byte but counts as 8 or 16 bytes against the limit.
            let narrow = vec![0_u64; len];
            let wide = vec![0_u128; len];
            assert_eq!(decode::<Vec<u64>>("list", &encode(&narrow)), Ok(narrow), "{len}");
            assert_eq!(decode::<Vec<u128>>("list", &encode(&wide)), Ok(wide), "{len}");
            let text = "x".repeat(len);
            assert_eq!(decode::<String>("text", &encode(&text)), Ok(text), "{len}");
        }
    }

    #[test]
    fn error_reports_unknown_format_number() {
        let bytes = encode_versioned(2, &1_u8);
        let error = decode_versioned::<u8>("thing", 1, &bytes).unwrap_err();
        assert!(error.to_string().contains("format 2 is unknown"), "{error}");
    }
}
