//! Targets for stored values. Commits are also received from peers.

use std::convert::Infallible;
use std::fmt::Debug;

use atoll_core::format::access_key::{self, SignedKey};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::snapshot::{self, SnapshotRecord, SnapshotRecordReader};
use atoll_core::format::{bootstrap, group, idempotency, namespace, raft, values};
use atoll_core::model::causality::{Lineage, VersionVector};
use atoll_core::model::ids::SubKey;
use atoll_core::model::partitions::partition::delivery;
use atoll_core::model::records::change::Commit;
use atoll_core::model::records::rows::{Row, Summary, chunks_of};
use atoll_core::model::records::{RecordId, RecordType, RowId, RowSource, Workspace};
use atoll_core::model::replication::Inbox;
use atoll_core::model::security::AccessKeyRecord;
use atoll_core::model::time::{Tick, WallTime};
use bytes::BytesMut;

use super::Verdict;
use crate::entry_points;

/// Decodes `input` and checks that the value survives an encode and decode round trip.
fn round_trip<T: PartialEq + Debug>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> Option<T> {
    let value = decode(input).ok()?;
    assert_eq!(decode(&encode(&value)).as_ref(), Ok(&value));
    Some(value)
}

/// Checks that a commit matches its header and that a receiver can process it, whatever its
/// contents.
pub(super) fn commit(input: &[u8]) -> Verdict {
    let header = values::peek_commit(input);
    if let Ok(header) = &header {
        assert!(header.last().seq >= header.first_seq);
    }
    let Some(commit) = round_trip(input, values::decode_commit, values::encode_commit) else {
        return Verdict::Rejected;
    };
    let header = header.expect("a valid commit has a valid header");
    assert_eq!(
        (header.origin, header.first_seq, header.hlc),
        (commit.origin, commit.first_seq, commit.hlc)
    );
    assert_eq!(
        (&header.deps, header.last().seq),
        (&commit.deps, commit.last_seq())
    );
    exercise_commit(&commit);
    Verdict::Accepted
}

/// A store without rows.
struct EmptyStore;

impl RowSource for EmptyStore {
    type Error = Infallible;

    fn row(&self, _: &RowId) -> Result<Option<Row>, Infallible> {
        Ok(None)
    }

    fn summary(&self, _: &RecordId) -> Result<Option<Summary>, Infallible> {
        Ok(None)
    }

    fn next_row(&self, _: &RecordId, _: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, Infallible> {
        Ok(None)
    }
}

fn exercise_commit(commit: &Commit) {
    let empty = VersionVector::new();
    let _ = (
        delivery(&empty, commit),
        commit.size_bytes(),
        commit.last_hlc().wall(),
    );
    let mut inbox = Inbox::default();
    let _ = inbox.offer(
        &empty,
        commit.clone().into(),
        commit.origin.region,
        Tick::default(),
    );
    let _ = inbox.missing(&empty, Tick::from_micros(u64::MAX), 1);
    let _ = inbox.take_next(&empty);
    let mut workspace = Workspace::new(&EmptyStore);
    workspace
        .apply(commit, &Lineage::default())
        .expect("every change matches its record type");
    for (id, exchange) in workspace.into_overlay().rows {
        if let Some(row) = exchange.after {
            let bytes = values::encode_row(&row);
            assert_eq!(values::decode_row(id.record.record_type, &bytes), Ok(row));
        }
    }
}

fn row(record_type: RecordType, input: &[u8]) -> Option<Row> {
    round_trip(
        input,
        |bytes| values::decode_row(record_type, bytes),
        values::encode_row,
    )
}

/// Round-trips a register row and computes its visible versions, entity tag and summary.
pub(super) fn register_row(input: &[u8]) -> Verdict {
    let Some(Row::Register(row)) = row(RecordType::Register, input) else {
        return Verdict::Rejected;
    };
    let summary = Row::Register(row.clone()).summary();
    let now = WallTime::from_micros(1_750_000_000_000_000);
    let _ = (row.visible(now).count(), row.entity_tag(now), summary);
    Verdict::Accepted
}

/// Round-trips a counter row and computes its value and entity tag.
pub(super) fn counter_row(input: &[u8]) -> Verdict {
    let Some(Row::Counter(row)) = row(RecordType::Counter, input) else {
        return Verdict::Rejected;
    };
    let _ = (row.value(), row.floors_for_reset(), row.entity_tag());
    Verdict::Accepted
}

/// Round-trips a set member row and computes its entity tag.
pub(super) fn member_row(input: &[u8]) -> Verdict {
    let Some(Row::Member(row)) = row(RecordType::Set, input) else {
        return Verdict::Rejected;
    };
    let _ = row.entity_tag();
    Verdict::Accepted
}

/// Round-trips a map field row and computes its visible version and entity tag.
pub(super) fn field_row(input: &[u8]) -> Verdict {
    let Some(Row::Field(row)) = row(RecordType::Map, input) else {
        return Verdict::Rejected;
    };
    let _ = (
        row.visible().map(|version| version.version().to_string()),
        row.entity_tag(),
    );
    Verdict::Accepted
}

/// Round-trips a bounded counter row and computes its entity tag and rights.
pub(super) fn bounded_row(input: &[u8]) -> Verdict {
    let Some(Row::Bounded(row)) = row(RecordType::BoundedCounter, input) else {
        return Verdict::Rejected;
    };
    if let Some(ledger) = row.ledger() {
        let _ = (row.entity_tag(), ledger.rights());
        assert!(ledger.owners().all(|owner| ledger.usable(owner) >= 0));
    }
    Verdict::Accepted
}

/// Round-trips a flag row and computes its value and entity tag.
pub(super) fn flag_row(input: &[u8]) -> Verdict {
    let Some(Row::Flag(row)) = row(RecordType::Flag, input) else {
        return Verdict::Rejected;
    };
    let _ = (row.is_enabled(), row.entity_tag());
    Verdict::Accepted
}

/// Round-trips an object version or tag row and collects the chunks that it references.
pub(super) fn object_row(input: &[u8]) -> Verdict {
    let Some(row) = row(RecordType::Object, input) else {
        return Verdict::Rejected;
    };
    let _ = (chunks_of(&row), row.entity_tag(WallTime::default()));
    if let Row::Object(row) = &row {
        for version in row.versions() {
            let fault = version.value.version().map(|version| version.validation_error());
            let _ = (fault, version.value.size_bytes());
        }
    }
    Verdict::Accepted
}

/// Round-trips the row of a multipart upload part.
pub(super) fn upload_row(input: &[u8]) -> Verdict {
    let Some(row) = row(RecordType::Upload, input) else {
        return Verdict::Rejected;
    };
    let _ = (chunks_of(&row), row.entity_tag(WallTime::default()));
    Verdict::Accepted
}

/// Round-trips an object value from the conflict log.
pub(super) fn lost_object(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, values::decode_lost_object, values::encode_lost_object).is_some())
}

/// Round-trips a summary from the listing index.
pub(super) fn summary(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, values::decode_summary, values::encode_summary).is_some())
}

/// Round-trips a partition's state.
pub(super) fn partition_state(input: &[u8]) -> Verdict {
    let state = round_trip(
        input,
        values::decode_partition_state,
        values::encode_partition_state,
    );
    if let Some(state) = &state {
        let _ = state.log_entries();
    }
    Verdict::accepted_if(state.is_some())
}

/// Round-trips a conflict log entry.
pub(super) fn conflict_log_entry(input: &[u8]) -> Verdict {
    Verdict::accepted_if(
        round_trip(
            input,
            values::decode_conflict_log_entry,
            values::encode_conflict_log_entry,
        )
        .is_some(),
    )
}

/// Round-trips the outcome stored for an idempotency key.
pub(super) fn idempotency_record(input: &[u8]) -> Verdict {
    let record = round_trip(input, idempotency::decode_record, idempotency::encode_record);
    Verdict::accepted_if(record.is_some())
}

/// Round-trips the payload that a region replicates through Raft.
pub(super) fn entry(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, group::decode_entry, group::encode_entry).is_some())
}

/// Round-trips a Raft log entry. These entries are also received from other members.
pub(super) fn raft_entry(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, raft::decode_entry, raft::encode_entry).is_some())
}

/// Round-trips a snapshot chunk.
pub(super) fn snapshot_chunk(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, snapshot::decode_chunk, snapshot::encode_chunk).is_some())
}

/// Checks that snapshot records decode identically when the input is split, and re-encode to the
/// same bytes.
pub(super) fn snapshot_records(input: &[u8]) -> Verdict {
    let Some((records, remaining)) = decode_records(input, input.len().max(1)) else {
        assert!(decode_records(input, 3).is_none());
        return Verdict::Rejected;
    };
    assert_eq!(decode_records(input, 3), Some((records.clone(), remaining)));
    let mut stream = BytesMut::new();
    for record in &records {
        snapshot::push_record(&mut stream, record.section, &record.key, &record.value);
    }
    assert_eq!(stream, input[..input.len() - remaining]);
    Verdict::accepted_if(remaining == 0 && !records.is_empty())
}

/// Decodes `input` in pieces of the given size. Returns the records and the number of unconsumed
/// bytes.
fn decode_records(input: &[u8], piece: usize) -> Option<(Vec<SnapshotRecord>, usize)> {
    let mut reader = SnapshotRecordReader::default();
    let mut records = Vec::new();
    let mut consumed = 0;
    for piece in input.chunks(piece) {
        reader.feed(piece);
        while let Some(record) = reader.next_record().ok()? {
            consumed += 9 + record.key.len() + record.value.len();
            records.push(record);
        }
    }
    assert_eq!(reader.is_empty(), consumed == input.len());
    Some((records, input.len() - consumed))
}

/// Round-trips a namespace setting, which is replicated like user data.
pub(super) fn namespace_configuration(input: &[u8]) -> Verdict {
    Verdict::accepted_if(round_trip(input, namespace::decode, namespace::encode).is_some())
}

/// Round-trips a signed access key record, which any node can write, and the key that it contains.
pub(super) fn access_key(input: &[u8]) -> Verdict {
    let Some(signed) = round_trip(input, SignedKey::decode, SignedKey::encode) else {
        return Verdict::Rejected;
    };
    let Some(key) = round_trip(&signed.key, access_key::decode, access_key::encode) else {
        return Verdict::Rejected;
    };
    let merged = AccessKeyRecord::merge_versions([key.clone(), key.clone()]);
    assert!(merged.is_some_and(|merged| merged.may_replace(&key)));
    Verdict::Accepted
}

/// Round-trips the region bootstrap state stored in a data directory.
pub(super) fn bootstrap(input: &[u8]) -> Verdict {
    Verdict::accepted_if(
        round_trip(input, bootstrap::decode_bootstrap, bootstrap::encode_bootstrap).is_some(),
    )
}

/// Round-trips the identity of a data directory.
pub(super) fn identity(input: &[u8]) -> Verdict {
    let Some(identity) = entry_points::identity(input) else {
        return Verdict::Rejected;
    };
    assert_eq!(
        entry_points::identity(&entry_points::identity_bytes(&identity)),
        Some(identity)
    );
    Verdict::Accepted
}
