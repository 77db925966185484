//! Typed storage keys, one module per key family. All key encoding and decoding happens here.

mod access_log;
mod chunk_queues;
pub mod chunks;
pub mod confidential;
mod conflict_log;
pub mod digest;
mod exposure;
pub mod idempotency;
pub mod lifecycle;
pub mod log;
pub mod meta;
mod names;
pub mod packs;
pub mod purge;
pub mod quarantine;
pub mod raft;
mod references;
mod row;
mod scores;
pub mod scrub;
pub mod search;
pub mod staging;
mod usage;

use crate::format::codec::DecodeError;

pub use access_log::AccessLogKey;
pub use chunk_queues::ChunkQueue;
pub use conflict_log::ConflictLogKey;
pub use exposure::{Unconfirmed, decode_witnesses, encode_witnesses, witnesses_key};
pub use names::{Listing, NameKey};
pub use references::{ReferenceKey, Referrer};
pub use row::{KeyRange, RowKey};
pub use scores::ScoreKeys;
pub use usage::UsageKey;

/// Returns the exclusive upper bound of the keys that start with `prefix`. The result is empty if
/// no bound exists because all bytes are 0xff.
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// A cursor that reads the fields of a key in order.
struct KeyReader<'a> {
    subject: &'static str,
    rest: &'a [u8],
}

impl<'a> KeyReader<'a> {
    fn new(subject: &'static str, rest: &'a [u8]) -> Self {
        Self { subject, rest }
    }

    fn error(&self, detail: &str) -> DecodeError {
        DecodeError::new(self.subject, detail)
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let (head, rest) = self
            .rest
            .split_at_checked(count)
            .ok_or_else(|| self.error("it is too short"))?;
        self.rest = rest;
        Ok(head)
    }

    fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.bytes(1)?[0])
    }

    /// Consumes one byte, which must equal `expected`.
    fn tag(&mut self, expected: u8) -> Result<(), DecodeError> {
        if self.u8()? != expected {
            return Err(self.error("unexpected tag"));
        }
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.bytes(N)?.try_into().expect("the length was checked"))
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_be_bytes)
    }

    fn remaining_text(&mut self) -> Result<&'a str, DecodeError> {
        self.text(self.rest.len())
    }

    fn text(&mut self, count: usize) -> Result<&'a str, DecodeError> {
        let bytes = self.bytes(count)?;
        std::str::from_utf8(bytes).map_err(|_| self.error("it is not UTF-8"))
    }

    fn namespace(&mut self) -> Result<crate::model::ids::Namespace, DecodeError> {
        let len = usize::from(self.u8()?);
        let text = self.text(len)?;
        crate::model::ids::Namespace::from_stored(text).map_err(|error| self.error(&error.to_string()))
    }

    fn record_type(&mut self) -> Result<crate::model::records::RecordType, DecodeError> {
        let tag = self.u8()?;
        crate::model::records::RecordType::from_tag(tag).ok_or_else(|| self.error("its type tag is unknown"))
    }

    fn end(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.error("it is too long"))
        }
    }
}

fn push_namespace(bytes: &mut Vec<u8>, namespace: &crate::model::ids::Namespace) {
    let text = namespace.as_str().as_bytes();
    bytes.push(u8::try_from(text.len()).expect("namespaces have at most 105 bytes"));
    bytes.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_prefix_is_smallest_upper_bound() {
        assert_eq!(end_of_prefix(b"ab"), b"ac");
        assert_eq!(end_of_prefix(&[1, 255, 255]), [2]);
        assert!(end_of_prefix(&[255]).is_empty());
    }
}
