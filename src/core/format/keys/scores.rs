//! Keys of the score index in the `search` family: (tag, row key of the sorted set, score, member).
//! The members of a sorted set are contiguous and sort by score. An entry's value is the member's
//! encoded row, so one scan reads a range consistently (decision 0155).

use crate::format::codec::DecodeError;
use crate::format::keys::row::{KeyRange, RowKey};
use crate::format::keys::{KeyReader, end_of_prefix};
use crate::model::ids::PartitionId;
use crate::model::records::rows::{Number, Row};
use crate::model::records::{RecordId, RowId};
use crate::model::request::{ScoreCursor, ScoreRange};

pub(super) const SCORE_TAG: u8 = 0x10;

const SIGN_BIT: u64 = 1 << 63;

/// Maps a score to bytes that sort in numeric order.
fn encode_score(score: Number) -> [u8; 8] {
    let bits = score.to_f64().to_bits();
    let ordered = if bits & SIGN_BIT == 0 {
        bits | SIGN_BIT
    } else {
        !bits
    };
    ordered.to_be_bytes()
}

fn decode_score(ordered: u64) -> Option<Number> {
    let bits = if ordered & SIGN_BIT == 0 {
        !ordered
    } else {
        ordered & !SIGN_BIT
    };
    Number::score(f64::from_bits(bits))
}

/// The score index of one sorted set.
#[derive(Debug)]
pub struct ScoreKeys {
    prefix: Vec<u8>,
}

impl ScoreKeys {
    #[must_use]
    pub fn new(partition: PartitionId, record: &RecordId) -> Self {
        let record = RowKey::encode(partition, &record.clone().row());
        let prefix = [&[SCORE_TAG], &record[..]].concat();
        Self { prefix }
    }

    /// Returns the key of a row's entry, or `None` unless the row is a member of a sorted set.
    #[must_use]
    pub fn for_row(partition: PartitionId, id: &RowId, row: Option<&Row>) -> Option<Vec<u8>> {
        let score = row?.score()?;
        let member = id.sub_key.as_ref()?;
        Some(Self::new(partition, &id.record).encode(score, member.as_str()))
    }

    /// Returns the key of a member's entry.
    #[must_use]
    pub fn encode(&self, score: Number, member: &str) -> Vec<u8> {
        [&self.prefix, &encode_score(score)[..], member.as_bytes()].concat()
    }

    /// Parses a key in one of this sorted set's ranges.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(&self, key: &[u8]) -> Result<ScoreCursor, DecodeError> {
        let mut reader = KeyReader::new("a score index key", key);
        reader.bytes(self.prefix.len())?;
        let score = decode_score(reader.u64()?).ok_or_else(|| reader.error("its score is not finite"))?;
        let member = reader.remaining_text()?.to_owned();
        Ok(ScoreCursor { score, member })
    }

    /// Returns the range of the entries that a page can contain.
    #[must_use]
    pub fn range(&self, scores: &ScoreRange) -> KeyRange {
        let mut range = KeyRange::from_prefix(self.prefix.clone());
        if let Some(min) = scores.min {
            range.from = self.encode(min, "");
        }
        if let Some(max) = scores.max {
            range.to = end_of_prefix(&self.encode(max, ""));
        }
        if let Some(after) = &scores.after {
            range.continue_after(self.encode(after.score, &after.member), scores.order);
        }
        range
    }

    /// Returns the range of all entries of a partition.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        let [high, low] = partition.0.to_be_bytes();
        KeyRange::from_prefix(vec![SCORE_TAG, high, low])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn encoded_scores_round_trip_and_sort_numerically(left in any::<f64>(), right in any::<f64>()) {
            let scores = [left, right].map(|value| Number::score(value).unwrap());
            let [one, other] = scores.map(encode_score);
            prop_assert_eq!(Some(one.cmp(&other)), left.partial_cmp(&right));
            prop_assert_eq!(decode_score(u64::from_be_bytes(one)), Some(scores[0]));
        }
    }
}
