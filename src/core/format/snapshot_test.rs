//! Tests snapshot validation and the golden bytes of snapshot metadata. The fuzz corpus pins the
//! chunk encoding.

use data_encoding::HEXLOWER;

use super::*;

const PARTITION: PartitionId = PartitionId(258);
const SNAPSHOT: SnapshotId = SnapshotId(772);

fn chunk(number: u32, content: ChunkContent, before: &Chain) -> SnapshotChunk {
    let chain = before.after(number, &content);
    SnapshotChunk {
        snapshot: SNAPSHOT,
        partition: PARTITION,
        number,
        content,
        chain,
    }
}

fn records(bytes: &'static [u8]) -> ChunkContent {
    ChunkContent::Records(Bytes::from_static(bytes))
}

#[test]
fn golden_bytes() {
    let progress = StoredProgress {
        snapshot: SNAPSHOT,
        is_installing: true,
    };
    assert_eq!(HEXLOWER.encode(&encode_progress(&progress)), "01fb040301");
    assert_eq!(decode_progress(&encode_progress(&progress)), Ok(progress));
    let join = PendingRowMerge {
        at: WallTime::from_micros(300),
        applied: Some(Bytes::from_static(b"applied")),
        region: "eu".parse().unwrap(),
    };
    assert_eq!(
        HEXLOWER.encode(&encode_join(&join)),
        "01fb2c0101076170706c696564026575"
    );
    assert_eq!(decode_join(&encode_join(&join)), Ok(join));
}

#[test]
fn hash_chain_covers_every_chunk_field() {
    let start = Chain::start(PARTITION, SNAPSHOT);
    let end = |records, root| ChunkContent::End(SnapshotEnd::new(records, DigestSum(root)));
    let other_start = start.after(0, &records(b"x"));
    let chains = [
        start,
        Chain::start(PartitionId(1), SNAPSHOT),
        Chain::start(PARTITION, SnapshotId(1)),
        start.after(0, &records(b"a")),
        start.after(1, &records(b"a")),
        start.after(0, &records(b"b")),
        other_start.after(0, &records(b"a")),
        start.after(0, &end(1, 2)),
        start.after(0, &end(2, 2)),
        start.after(0, &end(1, 3)),
    ];
    for (position, chain) in chains.iter().enumerate() {
        assert!(!chains[..position].contains(chain), "{position}");
    }
}

#[test]
fn corrupt_empty_or_oversized_chunks_are_rejected() {
    let start = Chain::start(PARTITION, SNAPSHOT);
    let bytes = encode_chunk(&chunk(0, records(b"piece"), &start));
    for length in 0..bytes.len() {
        assert!(decode_chunk(&bytes[..length]).is_err(), "truncated at {length}");
    }
    assert!(decode_chunk(&[bytes.as_slice(), &[0]].concat()).is_err());
    assert!(decode_chunk(&encode_chunk(&chunk(0, records(b""), &start))).is_err());
    assert!(decode_chunk(&encode_chunk(&chunk(u32::MAX, records(b"x"), &start))).is_err());
    let encode_with_size =
        |size| encode_chunk(&chunk(0, ChunkContent::Records(vec![0; size].into()), &start));
    assert!(decode_chunk(&encode_with_size(limits::SNAPSHOT_CHUNK_BYTES)).is_ok());
    assert!(decode_chunk(&encode_with_size(limits::SNAPSHOT_CHUNK_BYTES + 1)).is_err());
}

#[test]
fn full_chunk_fits_in_peer_request() {
    let content = ChunkContent::Records(vec![0; limits::SNAPSHOT_CHUNK_BYTES].into());
    let bytes = encode_chunk(&chunk(u32::MAX, content, &Chain::start(PARTITION, SNAPSHOT)));
    assert!(bytes.len() <= limits::CALL_BODY_BYTES_MAX);
}

#[test]
fn invalid_record_header_is_rejected_before_body_arrives() {
    let read_header = |tag: u8, key: usize, value: usize| {
        let mut reader = SnapshotRecordReader::default();
        reader.feed(&[tag]);
        for length in [key, value] {
            reader.feed(&u32::try_from(length).unwrap().to_be_bytes());
        }
        reader.next_record()
    };
    let key = limits::SNAPSHOT_KEY_BYTES_MAX;
    let value = limits::SNAPSHOT_VALUE_BYTES_MAX;
    assert_eq!(read_header(9, key, value), Ok(None));
    for (tag, key, value) in [(0, 1, 1), (16, 1, 1), (9, key + 1, 1), (9, 1, value + 1)] {
        assert!(read_header(tag, key, value).is_err(), "{tag} {key} {value}");
    }
}
