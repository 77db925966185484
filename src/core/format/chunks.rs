//! Formats of chunk segment files and their index values.
//!
//! A segment is a header followed by records. Each record has a fixed-size header, usually followed
//! by the chunk data. The chunk ID serves as the data's checksum, so the header checksum covers
//! only the header. With encryption at rest, the header and the data of a record are encrypted
//! separately. Like other stored values, index values start with a format number.

use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::objects::object::ChunkId;
use crate::model::time::WallTime;

const SEGMENT_FORMAT: u8 = 2;
const LOCATION_FORMAT: u8 = 2;
const USAGE_FORMAT: u8 = 2;
const OWNER_FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

/// Number of bytes that encryption adds to a record header, to chunk data or to a stored value.
pub const SEALED_OVERHEAD_BYTES: usize = 32;

/// Identifies a segment file. Numbers increase and are never reused while still referenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct SegmentNumber(pub u32);

/// The header of a segment file: its format version and segment number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader(pub SegmentNumber);

impl SegmentHeader {
    /// Encoded size.
    pub const BYTES: usize = 5;

    #[must_use]
    pub fn encode(self) -> [u8; Self::BYTES] {
        let [a, b, c, d] = self.0.0.to_le_bytes();
        [SEGMENT_FORMAT, a, b, c, d]
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the format number is unknown.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Result<Self, DecodeError> {
        let [format, a, b, c, d] = bytes;
        if format != SEGMENT_FORMAT {
            let detail = format!("format {format} is unknown, this version reads {SEGMENT_FORMAT}");
            return Err(DecodeError::new("a segment header", detail));
        }
        Ok(Self(SegmentNumber(u32::from_le_bytes([a, b, c, d]))))
    }
}

/// The size of a chunk in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSize {
    pub len: u32,
    /// Size before encryption. The chunk is compressed if this is less than `len`.
    pub stored_len: u32,
}

/// The header of a record in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    pub id: ChunkId,
    pub put_at: WallTime,
    /// Size of the chunk data that follows the header. `None` if the record has no data and only
    /// updates the `put_at` time of a chunk that is already stored.
    pub size: Option<ChunkSize>,
}

impl RecordHeader {
    /// Encoded size.
    pub const BYTES: usize = Self::HAS_DATA_OFFSET + 1;

    const ID_OFFSET: usize = CHECKSUM_BYTES;
    const PUT_AT_OFFSET: usize = Self::ID_OFFSET + ChunkId::BYTES;
    const LEN_OFFSET: usize = Self::PUT_AT_OFFSET + size_of::<u64>();
    const STORED_LEN_OFFSET: usize = Self::LEN_OFFSET + size_of::<u32>();
    const HAS_DATA_OFFSET: usize = Self::STORED_LEN_OFFSET + size_of::<u32>();

    #[must_use]
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[Self::ID_OFFSET..Self::PUT_AT_OFFSET].copy_from_slice(&self.id.to_bytes());
        bytes[Self::PUT_AT_OFFSET..Self::LEN_OFFSET].copy_from_slice(&self.put_at.as_micros().to_le_bytes());
        let size = self.size.unwrap_or_default();
        bytes[Self::LEN_OFFSET..Self::STORED_LEN_OFFSET].copy_from_slice(&size.len.to_le_bytes());
        bytes[Self::STORED_LEN_OFFSET..Self::HAS_DATA_OFFSET].copy_from_slice(&size.stored_len.to_le_bytes());
        bytes[Self::HAS_DATA_OFFSET] = u8::from(self.size.is_some());
        let check = checksum(&bytes[CHECKSUM_BYTES..]);
        bytes[..CHECKSUM_BYTES].copy_from_slice(&check);
        bytes
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the checksum does not match.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, DecodeError> {
        if bytes[..CHECKSUM_BYTES] != checksum(&bytes[CHECKSUM_BYTES..]) {
            return Err(DecodeError::new("a chunk header", "checksum mismatch"));
        }
        let mut id = [0; ChunkId::BYTES];
        id.copy_from_slice(&bytes[Self::ID_OFFSET..Self::PUT_AT_OFFSET]);
        let put_at = u64::from_le_bytes(
            bytes[Self::PUT_AT_OFFSET..Self::LEN_OFFSET]
                .try_into()
                .expect("the slice has eight bytes"),
        );
        let read_u32 = |at: usize| u32::from_le_bytes(*bytes[at..].first_chunk().expect("four bytes follow"));
        let len = read_u32(Self::LEN_OFFSET);
        let stored_len = read_u32(Self::STORED_LEN_OFFSET);
        Ok(Self {
            id: ChunkId::from_bytes(id),
            put_at: WallTime::from_micros(put_at),
            size: (bytes[Self::HAS_DATA_OFFSET] != 0).then_some(ChunkSize { len, stored_len }),
        })
    }

    /// Returns the record size, including the header.
    #[must_use]
    pub fn record_bytes(&self, is_encrypted: bool) -> u64 {
        let data = self
            .size
            .map(|size| stored_bytes(size.stored_len as usize, is_encrypted));
        stored_bytes(Self::BYTES, is_encrypted) + data.unwrap_or(0)
    }
}

fn stored_bytes(len: usize, is_encrypted: bool) -> u64 {
    (len + usize::from(is_encrypted) * SEALED_OVERHEAD_BYTES) as u64
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::hash(bytes);
    *hash
        .as_bytes()
        .first_chunk()
        .expect("a hash is longer than the checksum")
}

/// The location of a stored chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkLocation {
    pub segment: SegmentNumber,
    /// File offset of the chunk's record.
    pub offset: u64,
    pub size: ChunkSize,
    /// Time of the most recent put.
    pub put_at: WallTime,
}

impl ChunkLocation {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_versioned(LOCATION_FORMAT, self)
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a chunk location", LOCATION_FORMAT, bytes)
    }
}

/// Space accounting for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SegmentUsage {
    /// File offset up to which the segment is indexed.
    pub end: u64,
    /// Number of live chunks.
    pub chunks: u64,
    /// Total size of the live chunks after compression.
    pub bytes: u64,
    /// Whether the records are encrypted. A segment never has records of both kinds.
    pub is_encrypted: bool,
}

impl SegmentUsage {
    /// Returns the size of the live records, including their headers.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        let overhead =
            stored_bytes(RecordHeader::BYTES, self.is_encrypted) + stored_bytes(0, self.is_encrypted);
        self.bytes + self.chunks * overhead
    }

    /// Returns whether live records occupy less than half of the segment.
    #[must_use]
    pub fn is_mostly_unused(&self) -> bool {
        self.record_bytes() * 2 < self.end
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_versioned(USAGE_FORMAT, self)
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("segment usage", USAGE_FORMAT, bytes)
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
    use data_encoding::HEXLOWER;

    use super::*;

    fn headers() -> [RecordHeader; 2] {
        [
            Some(ChunkSize {
                len: 0x0102,
                stored_len: 3,
            }),
            None,
        ]
        .map(|size| RecordHeader {
            id: ChunkId::from_bytes([7; ChunkId::BYTES]),
            put_at: WallTime::from_micros(300),
            size,
        })
    }

    #[test]
    fn golden_bytes_of_the_index() {
        let location = ChunkLocation {
            segment: SegmentNumber(3),
            offset: 300,
            size: ChunkSize {
                len: 70_000,
                stored_len: 9,
            },
            put_at: WallTime::from_micros(5),
        };
        assert_eq!(HEXLOWER.encode(&location.encode()), "0203fb2c01fc701101000905");
        assert_eq!(ChunkLocation::decode(&location.encode()), Ok(location));
        let usage = SegmentUsage {
            end: 300,
            chunks: 2,
            bytes: 70_000,
            is_encrypted: true,
        };
        assert_eq!(HEXLOWER.encode(&usage.encode()), "02fb2c0102fc7011010001");
        assert_eq!(SegmentUsage::decode(&usage.encode()), Ok(usage));
    }

    #[test]
    fn golden_bytes_of_headers() {
        let segment = SegmentHeader(SegmentNumber(258));
        assert_eq!(segment.encode(), [2, 2, 1, 0, 0]);
        assert_eq!(SegmentHeader::decode(segment.encode()), Ok(segment));
        let newer = SegmentHeader::decode([3, 0, 0, 0, 0]).unwrap_err();
        assert!(newer.to_string().contains("format 3 is unknown"), "{newer}");
        let id = "07".repeat(ChunkId::BYTES);
        for (header, rest) in headers()
            .into_iter()
            .zip(["020100000300000001", "000000000000000000"])
        {
            let bytes = header.encode();
            assert_eq!(
                HEXLOWER.encode(&bytes[8..]),
                format!("{id}2c01000000000000{rest}")
            );
            assert_eq!(RecordHeader::decode(&bytes), Ok(header));
        }
    }

    #[test]
    fn header_with_flipped_bit_is_rejected() {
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
