//! Storage encoding of idempotency records and of their tallies (record count and total size). Each
//! encoding has its own format number.

use crate::format::codec::{self, DecodeError};
use crate::model::records::idempotency::{IdempotencyRecord, IdempotencyTally};

const OUTCOME_FORMAT: u8 = 2;
const TALLY_FORMAT: u8 = 1;

/// Encodes an idempotency record.
#[must_use]
pub fn encode_record(record: &IdempotencyRecord) -> Vec<u8> {
    codec::encode_versioned(OUTCOME_FORMAT, record)
}

/// Decodes the output of [`encode_record`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_record(bytes: &[u8]) -> Result<IdempotencyRecord, DecodeError> {
    codec::decode_versioned("an idempotency record", OUTCOME_FORMAT, bytes)
}

/// Encodes the count and total size of a partition's idempotency records.
#[must_use]
pub fn encode_tally(tally: IdempotencyTally) -> Vec<u8> {
    codec::encode_versioned(TALLY_FORMAT, &(tally.records, tally.bytes))
}

/// Decodes the output of [`encode_tally`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_tally(bytes: &[u8]) -> Result<IdempotencyTally, DecodeError> {
    let (records, bytes) = codec::decode_versioned("an idempotency tally", TALLY_FORMAT, bytes)?;
    Ok(IdempotencyTally { records, bytes })
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn golden_bytes_of_a_tally() {
        let tally = IdempotencyTally {
            records: 300,
            bytes: 70_000,
        };
        assert_eq!(HEXLOWER.encode(&encode_tally(tally)), "01fb2c01fc70110100");
        assert_eq!(decode_tally(&encode_tally(tally)), Ok(tally));
        assert!(decode_tally(&[2, 0, 0]).is_err());
    }
}
