//! Tests that invalid stored values are rejected. The fuzz corpus pins the encodings of valid
//! values and covers corrupt input.

use super::*;
use crate::format::samples_test::commit;
use crate::model::ids::{LogIndex, PartitionId};
use crate::model::partitions::partition::Unlogged;
use crate::model::samples::vector;
use crate::model::time::Hlc;

fn partition_state() -> PartitionState {
    PartitionState {
        lineage: Lineage::default(),
        releases: std::sync::Arc::default(),
        partition: PartitionId(300),
        applied_index: LogIndex(9),
        first_index: LogIndex(3),
        vector: vector(&[("eu", 7), ("us", 70_000)]),
        last_hlc: Hlc(6 << 32),
        timestamps: [("eu".parse().unwrap(), Hlc(5))].into(),
        log_bytes: 1000,
        losing_versions_written: 2,
        lost_incarnation: None,
        tombstones: crate::model::records::rows::TombstoneTally { count: 1, bytes: 70 },
        unlogged: Unlogged::default(),
        search_indexes: Default::default(),
    }
}

#[test]
fn row_does_not_decode_as_another_type() {
    for record_type in RecordType::ALL {
        let bytes = encode_row(&Row::empty(record_type));
        let reads = |other: &RecordType| decode_row(*other, &bytes).is_ok();
        let readers: Vec<_> = RecordType::ALL.into_iter().filter(reads).collect();
        assert_eq!(readers, [record_type]);
    }
}

#[test]
fn invalid_partition_state_is_rejected() {
    // Found by the fuzzer: the entry count underflowed for a log with invalid bounds.
    let decoded = |applied, first| {
        let applied_index = LogIndex(applied);
        let first_index = LogIndex(first);
        let state = PartitionState {
            applied_index,
            first_index,
            ..partition_state()
        };
        decode_partition_state(&encode_partition_state(&state))
    };
    assert_eq!(decoded(9, 10).unwrap().log_entries(), 0);
    for (applied, first) in [(9, 11), (9, 0), (u64::MAX, 3)] {
        assert!(decoded(applied, first).is_err(), "{first} to {applied}");
    }
    let mut state = partition_state();
    state.vector = vector(&[("eu", u64::MAX)]);
    assert!(decode_partition_state(&encode_partition_state(&state)).is_err());
}

#[test]
fn invalid_commits_are_rejected() {
    let rejection = |change: fn(&mut Commit)| {
        let mut commit = commit();
        change(&mut commit);
        decode_commit(&encode_commit(&commit)).unwrap_err().detail
    };
    assert!(rejection(|c| c.changes.clear()).contains("no changes"));
    assert!(rejection(|c| c.first_seq = 0).contains("sequence numbers"));
    assert!(rejection(|c| c.first_seq = u64::MAX).contains("sequence numbers"));
    assert!(rejection(|c| c.first_seq = u64::MAX - c.changes.len() as u64 + 1).contains("sequence numbers"));
    assert!(rejection(|c| c.hlc = Hlc(u64::MAX - c.changes.len() as u64 + 1)).contains("timestamps"));
    assert!(rejection(|c| c.deps = vector(&[("us", 1)])).contains("its own origin"));
    for position in 0..commit().changes.len() {
        let mut commit = commit();
        let record_type = commit.changes[position].record.record_type;
        for other in RecordType::ALL.into_iter().filter(|other| *other != record_type) {
            commit.changes[position].record.record_type = other;
            let error = decode_commit(&encode_commit(&commit)).unwrap_err();
            assert!(error.detail.contains("does not match its record type"), "{error}");
        }
    }
    for change in [
        |c: &mut Commit| c.changes.clear(),
        |c: &mut Commit| c.first_seq = u64::MAX,
    ] {
        let mut commit = commit();
        change(&mut commit);
        assert!(peek_commit(&encode_commit(&commit)).is_err());
    }
    let mut highest = commit();
    let first = u64::MAX - highest.changes.len() as u64;
    highest.first_seq = first;
    highest.hlc = Hlc(first);
    let decoded = decode_commit(&encode_commit(&highest)).unwrap();
    assert_eq!(
        (decoded.last_seq(), decoded.last_hlc()),
        (u64::MAX - 1, Hlc(u64::MAX - 1))
    );
}

#[test]
fn checksum_detects_every_flipped_bit_of_a_commit() {
    let bytes = EncodedCommit::new(commit(), FeatureLevel::COMMIT_CHECKSUMS).bytes;
    assert_eq!(decode_commit(&bytes), Ok(commit()));
    assert_eq!(peek_commit(&bytes), peek_commit(&encode_commit(&commit())));
    for bit in 0..8 * bytes.len() {
        let mut corrupt = bytes.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(decode_commit(&corrupt).is_err(), "bit {bit}");
    }
}
