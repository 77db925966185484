//! Encodings of feed cursors and of the `_iam` records of durable log consumers.

use std::collections::BTreeSet;

use data_encoding::BASE64URL_NOPAD;
use derive_more::derive::Display;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::format::codec;
use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{
    BackupName, ConsumerName, Namespace, PartitionId, RegionId, ReplicaId, Seq, SinkName, Tenant,
};
use crate::model::limits;
use crate::model::records::RecordId;
use crate::model::services::Cursor;
use crate::model::time::{Hlc, WallTime};

/// Key prefix of [`ConsumerRecord`] records.
pub const PREFIX: &str = "consumer:";
/// Key prefix of [`SinkProgress`] records.
pub const SINK_PROGRESS_PREFIX: &str = "sink-progress:";

/// Maximum memory that decoding needs per character of a cursor, apart from one B-tree node for each
/// partition.
pub const PARSED_BYTES_PER_CHARACTER: usize = 64;

const CURSOR_FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

/// Identifies a durable consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum ConsumerId {
    #[display("backup/{_0}")]
    Backup(BackupName),
    /// The deliveries for which one region is responsible.
    #[display("sink/{_0}/{_1}")]
    Sink(SinkName, RegionId),
    #[display("feed/{_0}/{_1}")]
    Feed(Namespace, ConsumerName),
}

/// A durable consumer. Every region retains the log entries after its cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerRecord {
    pub id: ConsumerId,
    pub cursor: Cursor,
    pub updated_at: WallTime,
}

/// A tenant that has opened a feed. The record is deleted once the tenant has been dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedUser {
    pub tenant: Tenant,
    pub generation: Hlc,
}

/// The deliveries that a sink has completed beyond the position of its [`ConsumerRecord`] (decision 0122).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkProgress {
    /// The position of every tenant that is not in `behind`.
    pub read: Cursor,
    /// The tenants with undelivered events. An empty position stands for that of the consumer.
    pub behind: Vec<(Option<Tenant>, Cursor)>,
}

/// Returns whether a record stores the position of a consumer.
#[must_use]
pub fn is_consumer(record: &RecordId) -> bool {
    let key = record.key.as_str();
    record.namespace.is_system() && (key.starts_with(PREFIX) || key.starts_with(SINK_PROGRESS_PREFIX))
}

/// A cursor that lists each replica ID once.
#[derive(Serialize, Deserialize)]
struct CompactCursor {
    replicas: Vec<ReplicaId>,
    position: Vec<Vec<(usize, Seq)>>,
    unconfirmed: Vec<(PartitionId, (usize, Seq))>,
    generation: Hlc,
    started_at: WallTime,
    snapshot_from: Option<PartitionId>,
}

impl Serialize for Cursor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let dots = self.position.iter().flat_map(VersionVector::iter);
        let mut replicas = BTreeSet::new();
        replicas.extend(
            dots.chain(self.unconfirmed.iter().map(|(_, dot)| *dot))
                .map(|dot| dot.replica),
        );
        let replicas = Vec::from_iter(replicas);
        let compact = |dot: Dot| {
            (
                replicas.partition_point(|replica| *replica < dot.replica),
                dot.seq,
            )
        };
        CompactCursor {
            position: self
                .position
                .iter()
                .map(|vector| vector.iter().map(compact).collect())
                .collect(),
            unconfirmed: self
                .unconfirmed
                .iter()
                .map(|(partition, dot)| (*partition, compact(*dot)))
                .collect(),
            replicas,
            generation: self.generation,
            started_at: self.started_at,
            snapshot_from: self.snapshot_from,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Cursor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let compact = CompactCursor::deserialize(deserializer)?;
        if compact.position.len() > usize::from(limits::PARTITIONS_MAX) {
            return Err(serde::de::Error::custom("there are too many partitions"));
        }
        let dot = |&(index, seq): &(usize, Seq)| {
            Some(Dot {
                replica: *compact.replicas.get(index)?,
                seq,
            })
        };
        let position = compact.position.iter().map(|dots| dots.iter().map(dot).collect());
        let unconfirmed = compact.unconfirmed.iter().map(|(partition, entry)| {
            compact.position.get(usize::from(partition.0))?;
            Some((*partition, dot(entry)?))
        });
        let invalid = || serde::de::Error::custom("an index is out of range");
        Ok(Self {
            position: position.collect::<Option<_>>().ok_or_else(invalid)?,
            unconfirmed: unconfirmed.collect::<Option<_>>().ok_or_else(invalid)?,
            generation: compact.generation,
            started_at: compact.started_at,
            snapshot_from: compact.snapshot_from,
        })
    }
}

fn checksum(scope: &str, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut sum = [0; CHECKSUM_BYTES];
    blake3::Hasher::new()
        .update(scope.as_bytes())
        .update(content)
        .finalize_xof()
        .fill(&mut sum);
    sum
}

/// Encodes the content of a sealed or unsealed cursor.
#[must_use]
pub fn encode_content(cursor: &Cursor) -> Vec<u8> {
    codec::encode_versioned(CURSOR_FORMAT, cursor)
}

/// Decodes the output of [`encode_content`].
#[must_use]
pub fn decode_content(content: &[u8]) -> Option<Cursor> {
    codec::decode_versioned("a cursor", CURSOR_FORMAT, content).ok()
}

/// Encodes an unsealed cursor as URL-safe text. `scope` identifies the cluster and the namespace.
#[must_use]
pub fn encode_cursor(cursor: &Cursor, scope: &str) -> String {
    let mut bytes = encode_content(cursor);
    bytes.extend(checksum(scope, &bytes));
    BASE64URL_NOPAD.encode(&bytes)
}

/// Decodes the output of [`encode_cursor`]. Returns `None` if the text was altered, or was encoded
/// for another scope.
#[must_use]
pub fn decode_cursor(text: &str, scope: &str) -> Option<Cursor> {
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
    let (content, _) = bytes
        .split_last_chunk()
        .filter(|(content, sum)| **sum == checksum(scope, content))?;
    decode_content(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples::{dot, vector};

    #[test]
    fn cursor_fits_in_a_header_and_is_bound_to_its_scope() {
        let billions = vector(&[("ap-south", 1 << 31), ("eu-west", 1 << 31), ("us-east", 1 << 31)]);
        let cursor = Cursor {
            position: vec![billions; 64],
            unconfirmed: vec![(PartitionId(63), dot("sa-east", 1))],
            ..Cursor::default()
        };
        let text = encode_cursor(&cursor, "shop");
        assert!(text.len() < 2048, "{}", text.len());
        assert_eq!(decode_cursor(&text, "shop"), Some(cursor));
        assert_eq!(decode_cursor(&text, "bank"), None);
        assert_eq!(decode_cursor(&text[4..], "shop"), None);
    }
}
