//! The segment files that hold chunks, and what the index says of them.
//!
//! A segment is a header and records. A record is a header of fixed length and, mostly, the bytes of a chunk. Their checksum is the id of the
//! chunk, so the header has one for itself alone. What stands in the index starts with a format number, as all values do.

use serde::{Deserialize, Serialize};

use crate::model::hlc::WallTime;
use crate::model::object::ChunkId;
use crate::wire::codec::{self, DecodeError};

const SEGMENT_FORMAT: u8 = 1;
const PLACE_FORMAT: u8 = 1;
const USE_FORMAT: u8 = 1;
const OWNER_FORMAT: u8 = 1;
const CHECK_BYTES: usize = 8;

/// Names a segment file. They are counted up, and none is used again while anything knows of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct SegmentNumber(pub u32);

/// What a segment file begins with: the format of all that is in it, and its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader(pub SegmentNumber);

impl SegmentHeader {
    /// Its length.
    pub const BYTES: usize = 5;

    /// The bytes.
    #[must_use]
    pub fn encode(self) -> [u8; Self::BYTES] {
        let [a, b, c, d] = self.0.0.to_le_bytes();
        [SEGMENT_FORMAT, a, b, c, d]
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`], which names an unknown format number.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Result<Self, DecodeError> {
        let [format, a, b, c, d] = bytes;
        if format != SEGMENT_FORMAT {
            let detail = format!("format {format} is unknown, this version reads {SEGMENT_FORMAT}");
            return Err(DecodeError::new("a segment header", detail));
        }
        Ok(Self(SegmentNumber(u32::from_le_bytes([a, b, c, d]))))
    }
}

/// What a record begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    pub id: ChunkId,
    pub put_at: WallTime,
    /// How many bytes follow. None where the chunk was there already, and was only put again.
    pub len: Option<u32>,
}

impl RecordHeader {
    /// Its length.
    pub const BYTES: usize = CHECK_BYTES + ChunkId::BYTES + 8 + 4 + 1;

    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[8..56].copy_from_slice(&self.id.to_bytes());
        bytes[56..64].copy_from_slice(&self.put_at.as_micros().to_le_bytes());
        bytes[64..68].copy_from_slice(&self.len.unwrap_or(0).to_le_bytes());
        bytes[68] = u8::from(self.len.is_some());
        let check = checksum(&bytes[CHECK_BYTES..]);
        bytes[..CHECK_BYTES].copy_from_slice(&check);
        bytes
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`], when the checksum is wrong.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, DecodeError> {
        if bytes[..CHECK_BYTES] != checksum(&bytes[CHECK_BYTES..]) {
            return Err(DecodeError::new("a chunk header", "checksum mismatch"));
        }
        let mut id = [0; ChunkId::BYTES];
        id.copy_from_slice(&bytes[8..56]);
        let put_at = u64::from_le_bytes(bytes[56..64].try_into().expect("the slice has eight bytes"));
        let len = u32::from_le_bytes(bytes[64..68].try_into().expect("the slice has four bytes"));
        Ok(Self {
            id: ChunkId::from_bytes(id),
            put_at: WallTime::from_micros(put_at),
            len: (bytes[68] != 0).then_some(len),
        })
    }

    /// Bytes of the whole record.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        Self::BYTES as u64 + u64::from(self.len.unwrap_or(0))
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECK_BYTES] {
    let hash = blake3::hash(bytes);
    *hash
        .as_bytes()
        .first_chunk()
        .expect("a hash is longer than the checksum")
}

/// Where a chunk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkPlace {
    pub segment: SegmentNumber,
    /// Where its record begins in the file.
    pub offset: u64,
    /// Its bytes.
    pub len: u32,
    /// When it was put the last time.
    pub put_at: WallTime,
}

impl ChunkPlace {
    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_versioned(PLACE_FORMAT, self)
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a chunk location", PLACE_FORMAT, bytes)
    }
}

/// How much of a segment is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SegmentUse {
    /// Up to where the index has what is in the file.
    pub end: u64,
    /// Chunks that are to be found in it.
    pub chunks: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl SegmentUse {
    /// What the records of these chunks take of the file.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        self.bytes + self.chunks * RecordHeader::BYTES as u64
    }

    /// Whether they take less than half of it.
    #[must_use]
    pub fn is_mostly_unused(&self) -> bool {
        self.record_bytes() * 2 < self.end
    }

    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_versioned(USE_FORMAT, self)
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("segment usage", USE_FORMAT, bytes)
    }
}

/// Encodes the number of bytes charged to a chunk owner.
#[must_use]
pub fn encode_owner_bytes(bytes: u64) -> Vec<u8> {
    codec::encode_versioned(OWNER_FORMAT, &bytes)
}

/// Decodes the result of [`encode_owner_bytes`].
///
/// # Errors
/// [`DecodeError`].
pub fn decode_owner_bytes(bytes: &[u8]) -> Result<u64, DecodeError> {
    codec::decode_versioned("the size of an owner's chunks", OWNER_FORMAT, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::hex;

    fn headers() -> [RecordHeader; 2] {
        [Some(0x0102), None].map(|len| RecordHeader {
            id: ChunkId::from_bytes([7; ChunkId::BYTES]),
            put_at: WallTime::from_micros(300),
            len,
        })
    }

    #[test]
    fn golden_bytes_of_the_index() {
        let place = ChunkPlace {
            segment: SegmentNumber(3),
            offset: 300,
            len: 70_000,
            put_at: WallTime::from_micros(5),
        };
        assert_eq!(hex::encode(&place.encode()), "0103fb2c01fc7011010005");
        assert_eq!(ChunkPlace::decode(&place.encode()), Ok(place));
        let used = SegmentUse {
            end: 300,
            chunks: 2,
            bytes: 70_000,
        };
        assert_eq!(hex::encode(&used.encode()), "01fb2c0102fc70110100");
        assert_eq!(SegmentUse::decode(&used.encode()), Ok(used));
    }

    #[test]
    fn golden_bytes_of_headers() {
        let segment = SegmentHeader(SegmentNumber(258));
        assert_eq!(segment.encode(), [1, 2, 1, 0, 0]);
        assert_eq!(SegmentHeader::decode(segment.encode()), Ok(segment));
        let newer = SegmentHeader::decode([2, 0, 0, 0, 0]).unwrap_err();
        assert!(newer.to_string().contains("format 2 is unknown"), "{newer}");
        let id = "07".repeat(ChunkId::BYTES);
        for (header, rest) in headers().into_iter().zip(["0201000001", "0000000000"]) {
            let bytes = header.encode();
            assert_eq!(hex::encode(&bytes[8..]), format!("{id}2c01000000000000{rest}"));
            assert_eq!(RecordHeader::decode(&bytes), Ok(header));
        }
    }

    #[test]
    fn a_header_with_any_other_bit_is_refused() {
        for header in headers() {
            for bit in 0..RecordHeader::BYTES * 8 {
                let mut bytes = header.encode();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(RecordHeader::decode(&bytes).is_err(), "bit {bit}");
            }
        }
        assert!(RecordHeader::decode(&[0; RecordHeader::BYTES]).is_err());
    }
}
