//! Converts the values of system records to and from register contents.

use atoll_core::format::codec::{self, DecodeError};
use atoll_core::model::records::change::Content;
use atoll_core::model::records::rows::RegisterRow;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Format number of [`RecordCodec::VERSIONED`].
const FORMAT: u8 = 1;

/// The encoding of one kind of system record.
#[derive(Debug)]
pub struct RecordCodec<V> {
    content_type: &'static str,
    encode: fn(&V) -> Bytes,
    decode: fn(&Bytes) -> Result<V, DecodeError>,
}

// Derived implementations would require `V: Copy`.
impl<V> Copy for RecordCodec<V> {}

impl<V> Clone for RecordCodec<V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V: Serialize + DeserializeOwned> RecordCodec<V> {
    /// The default encoding: a format number, followed by bincode.
    pub const VERSIONED: Self = Self::binary(
        |value| codec::encode_versioned(FORMAT, value).into(),
        |payload| codec::decode_versioned("a system record", FORMAT, payload),
    );
}

impl RecordCodec<Bytes> {
    /// Stores payloads unchanged, for example because the caller signs or seals them.
    pub const RAW: Self = Self::binary(Bytes::clone, |payload| Ok(payload.clone()));
}

impl<V> RecordCodec<V> {
    pub const fn binary(encode: fn(&V) -> Bytes, decode: fn(&Bytes) -> Result<V, DecodeError>) -> Self {
        Self {
            content_type: "application/octet-stream",
            encode,
            decode,
        }
    }

    pub const fn json(encode: fn(&V) -> Bytes, decode: fn(&Bytes) -> Result<V, DecodeError>) -> Self {
        Self {
            content_type: "application/json",
            encode,
            decode,
        }
    }

    pub(super) fn encode(&self, value: &V) -> Content {
        Content {
            content_type: self.content_type.to_owned(),
            payload: (self.encode)(value),
            expires_at: None,
        }
    }

    pub(super) fn decode(&self, payload: &Bytes) -> Result<V, DecodeError> {
        (self.decode)(payload)
    }

    pub(super) fn newest(&self, row: &RegisterRow) -> Result<Option<V>, DecodeError> {
        let newest = row
            .versions()
            .iter()
            .rev()
            .find_map(|version| version.content.as_ref());
        newest.map(|content| self.decode(&content.payload)).transpose()
    }
}
