//! Keys of a node's undelivered S3 access log records (decision 0157). They belong to the `staging`
//! family, and are written from feature level 3.

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;

/// First byte of the keys. The family's other keys start with a partition number, which is lower.
const ACCESS_LOG_TAG: u8 = 0x80;

/// The key of an entry in a batch of access log records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessLogKey {
    pub batch: u64,
    pub position: u64,
}

impl AccessLogKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = batch_prefix(self.batch);
        bytes.extend_from_slice(&self.position.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("an access log key", bytes);
        reader.tag(ACCESS_LOG_TAG)?;
        let batch = reader.u64()?;
        let position = reader.u64()?;
        reader.end()?;
        Ok(Self { batch, position })
    }

    /// Returns the range of the entries of all batches.
    #[must_use]
    pub fn full_range() -> KeyRange {
        KeyRange::from_prefix(vec![ACCESS_LOG_TAG])
    }

    /// Returns the range of the entries of one batch.
    #[must_use]
    pub fn batch_range(batch: u64) -> KeyRange {
        KeyRange::from_prefix(batch_prefix(batch))
    }
}

fn batch_prefix(batch: u64) -> Vec<u8> {
    let mut bytes = vec![ACCESS_LOG_TAG];
    bytes.extend_from_slice(&batch.to_be_bytes());
    bytes
}
