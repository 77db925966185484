//! Tests that a forged snapshot is rejected if its records are inconsistent with the digest, the
//! record count or each other.

use bytes::{Bytes, BytesMut};

use crate::model::digest::DigestSum;
use crate::ports::store::Store;
use crate::storage::partition::snapshot_test_kit::{
    NEIGHBOURS, PARTITION, SNAPSHOT, all_chunks, chunks_of, everything, install_on, large,
};
use crate::storage::partition::{Contradiction, SnapshotError, SnapshotSource};
use crate::wire::snapshot::{
    Chain, Chunk, ChunkContent, Record, RecordReader, Section, SnapshotEnd, decode_chunk, encode_chunk,
    push_record,
};

/// Applies `change` to a partition's snapshot records and re-encodes them as chunks with a valid
/// hash chain.
fn forged(store: &dyn Store, change: impl FnOnce(&mut Vec<Record>, &mut SnapshotEnd)) -> Vec<Bytes> {
    let (mut reader, mut records, mut end) = (RecordReader::default(), Vec::new(), None);
    for chunk in chunks_of(store) {
        match decode_chunk(&chunk).unwrap().content {
            ChunkContent::Records(piece) => reader.feed(&piece),
            ChunkContent::End(told) => end = Some(told),
        }
    }
    while let Some(record) = reader.next_record().unwrap() {
        records.push(record);
    }
    let mut end = end.unwrap();
    change(&mut records, &mut end);
    let mut stream = BytesMut::new();
    for record in &records {
        push_record(&mut stream, record.section, &record.key, &record.value);
    }
    chained(stream.freeze(), end)
}

/// Encodes `stream` as one chunk, followed by the end chunk.
fn chained(stream: Bytes, end: SnapshotEnd) -> Vec<Bytes> {
    let contents = [ChunkContent::Records(stream), ChunkContent::End(end)];
    let mut chain = Chain::start(PARTITION, SNAPSHOT);
    let chunks = (0..).zip(contents).map(|(number, content)| {
        chain = chain.after(number, &content);
        let chunk = Chunk {
            snapshot: SNAPSHOT,
            partition: PARTITION,
            number,
            content,
            chain,
        };
        encode_chunk(&chunk).into()
    });
    chunks.collect()
}

fn position(records: &[Record], section: Section) -> usize {
    records
        .iter()
        .position(|record| record.section == section)
        .unwrap()
}

fn refusal_of(change: impl FnOnce(&mut Vec<Record>, &mut SnapshotEnd)) -> Contradiction {
    let source = large("n1", &[100, 200]);
    let chunks = forged(source.as_ref(), change);
    let target = large("n2", &[10]);
    let before = everything(target.as_ref());
    let error = install_on(&target, &chunks).unwrap_err();
    assert_eq!(
        everything(target.as_ref()),
        before,
        "a rejected snapshot must leave the store unchanged"
    );
    let SnapshotError::Contradiction(contradiction) = error else {
        panic!("{error}");
    };
    contradiction
}

#[test]
fn a_forged_chain_without_a_change_is_taken() {
    let (source, target) = (large("n1", &[100, 200]), large("n2", &[10]));
    install_on(&target, &forged(source.as_ref(), |_, _| {})).unwrap();
}

#[test]
fn records_that_do_not_fit_the_digest_or_the_count_are_thrown_away_before_they_show() {
    let section = Section::Row;
    let changed_row = refusal_of(|records, _| {
        let place = position(records, section);
        let mut value = records[place].value.to_vec();
        // Flip a bit in the register's payload.
        let middle = value.len() / 2;
        value[middle] ^= 1;
        records[place].value = value.into();
    });
    assert!(
        matches!(changed_row, Contradiction::Digest { .. }),
        "{changed_row}"
    );
    let changed_root = refusal_of(|_, end| *end = SnapshotEnd::new(end.records, DigestSum(1)));
    assert!(matches!(changed_root, Contradiction::Digest { expected, .. } if expected == DigestSum(1)));
    let moved_leaf = refusal_of(|records, _| {
        let place = position(records, Section::Digest);
        let free = (0..=u8::MAX)
            .map(|low| {
                let mut key = records[place].key.to_vec();
                *key.last_mut().unwrap() = low;
                Bytes::from(key)
            })
            .find(|key| records.iter().all(|record| record.key != *key));
        records[place].key = free.unwrap();
    });
    assert!(matches!(moved_leaf, Contradiction::Digest { .. }), "{moved_leaf}");
    let lost = refusal_of(|records, _| drop(records.remove(position(records, Section::Loser))));
    assert!(matches!(lost, Contradiction::Count { found, expected } if found + 1 == expected));
    let unreadable = refusal_of(|records, _| records[0].value = Bytes::from_static(b"\xff"));
    assert!(matches!(unreadable, Contradiction::Decode(_)), "{unreadable}");
}

#[test]
fn a_stream_that_ends_inside_a_record_is_thrown_away() {
    let source = large("n1", &[100, 200]);
    for tail in [&b""[..], b"\x08", b"\x08\0\0\0\x01\0\0\0\x09k"] {
        let mut contents = forged(source.as_ref(), |_, _| {})
            .into_iter()
            .map(|chunk| decode_chunk(&chunk).unwrap().content);
        let (Some(ChunkContent::Records(stream)), Some(ChunkContent::End(end))) =
            (contents.next(), contents.next())
        else {
            panic!("expected one records chunk and the end chunk");
        };
        let chunks = chained([&stream, tail].concat().into(), end);
        let target = large("n2", &[10]);
        let before = everything(target.as_ref());
        let result = install_on(&target, &chunks);
        if tail.is_empty() {
            result.unwrap();
            continue;
        }
        let is_refused = matches!(
            result,
            Err(SnapshotError::Contradiction(Contradiction::Decode(_)))
        );
        assert!(is_refused, "{result:?}");
        assert_eq!(everything(target.as_ref()), before);
    }
}

#[test]
fn keys_of_another_partition_are_refused_in_every_section() {
    let neighbour = large("n1", &[100, 200]);
    let theirs = {
        let mut source = SnapshotSource::open(neighbour.as_ref(), NEIGHBOURS[0], SNAPSHOT).unwrap();
        let (mut reader, mut records) = (RecordReader::default(), Vec::new());
        for chunk in all_chunks(&mut source) {
            if let ChunkContent::Records(piece) = decode_chunk(&chunk).unwrap().content {
                reader.feed(&piece);
            }
        }
        while let Some(record) = reader.next_record().unwrap() {
            records.push(record);
        }
        records
    };
    let sections = Section::ALL
        .into_iter()
        .filter(|section| *section != Section::Outcome);
    for section in sections {
        let theirs = &theirs[position(&theirs, section)];
        let refusal = refusal_of(|records, _| {
            let place = position(records, section);
            records[place] = theirs.clone();
        });
        match section {
            Section::Name => assert_eq!(refusal, Contradiction::Unlisted),
            _ => assert_eq!(refusal, Contradiction::Misplaced { section }),
        }
    }
    // The row key has this partition's prefix, but the record hashes to another partition.
    let section = Section::Row;
    let refusal = refusal_of(|records, _| {
        let place = position(records, section);
        let stranger = &theirs[position(&theirs, section)];
        let own = [&PARTITION.0.to_be_bytes()[..], &stranger.key[2..]].concat();
        records[place].key = own.into();
    });
    assert_eq!(refusal, Contradiction::Misplaced { section });
    let refusal = refusal_of(|records, _| {
        let outcome = Record {
            section: Section::Outcome,
            key: vec![0, 2, 3].into(),
            value: Bytes::new(),
        };
        records.insert(0, outcome);
    });
    let section = Section::Outcome;
    assert_eq!(refusal, Contradiction::Misplaced { section });
}
