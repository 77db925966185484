//! Tests on hand-built write-ahead logs. `rocks_test.rs` verifies that the format matches
//! RocksDB's.

use super::*;

fn physical(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut covered = vec![kind];
    if matches!(kind, 5..=8) {
        covered.extend_from_slice(&7u32.to_le_bytes());
    }
    covered.extend_from_slice(payload);
    let mut record = masked_checksum(&covered).to_le_bytes().to_vec();
    record.extend_from_slice(&u16::try_from(payload.len()).unwrap().to_le_bytes());
    record.extend_from_slice(&covered);
    record
}

fn full(payload: &[u8]) -> Vec<u8> {
    physical(1, payload)
}

/// Creates a directory with an older log and a newest log that contains `bytes`.
fn dir_with_log(bytes: &[u8]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("000009.log"), b"older logs are ignored").unwrap();
    std::fs::write(dir.path().join("000010.log"), bytes).unwrap();
    std::fs::write(dir.path().join("LOG"), b"the info log is ignored").unwrap();
    dir
}

fn inspect_bytes(bytes: &[u8]) -> WalTail {
    inspect(dir_with_log(bytes).path()).unwrap()
}

fn dropped_bytes(bytes: &[u8]) -> u64 {
    match inspect_bytes(bytes) {
        WalTail::Truncated(tail) => {
            assert!(tail.file.ends_with("000010.log"));
            tail.bytes
        }
        other => panic!("expected a truncated tail, found {other:?}"),
    }
}

/// Returns the offset of the corrupt record.
fn corruption_offset(bytes: &[u8]) -> u64 {
    match inspect_bytes(bytes) {
        WalTail::Corrupt(corruption) => corruption.offset,
        other => panic!("expected corruption, found {other:?}"),
    }
}

#[test]
fn dir_without_logs_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(inspect(dir.path()).unwrap(), WalTail::Complete);
    assert_eq!(inspect(&dir.path().join("absent")).unwrap(), WalTail::Complete);
}

#[test]
fn complete_records_of_all_types_are_intact() {
    let mut bytes = full(b"one");
    bytes.extend(physical(5, b"recyclable"));
    bytes.extend(physical(9, b"note"));
    bytes.extend(physical(200, b"ignorable"));
    for (kind, part) in [(2, "first"), (3, "middle"), (4, "last")] {
        bytes.extend(physical(kind, part.as_bytes()));
    }
    assert_eq!(inspect_bytes(&bytes), WalTail::Complete);
    bytes.extend([0; 3]); // preallocated space
    assert_eq!(inspect_bytes(&bytes), WalTail::Complete);
    assert_eq!(inspect_bytes(b""), WalTail::Complete);
}

#[test]
fn block_trailer_is_skipped() {
    let mut bytes = full(&vec![7; BLOCK_SIZE - HEADER_SIZE - 5]);
    bytes.extend([0; 5]);
    bytes.extend(full(b"next block"));
    assert_eq!(inspect_bytes(&bytes), WalTail::Complete);
    assert_eq!(
        dropped_bytes(&bytes[..bytes.len() - 1]),
        full(b"next block").len() as u64 - 1
    );
}

#[test]
fn bad_length_before_intact_records_is_corruption() {
    let mut bytes = [full(b"one"), full(b"two"), full(b"three")].concat();
    let second = full(b"one").len();
    bytes[second + 5] = 0x70; // high byte of the length, which now points past the end
    assert_eq!(corruption_offset(&bytes), second as u64);
}

#[test]
fn zeroed_page_between_records_is_corruption() {
    let mut bytes = full(&[7; 5000]);
    let hole = bytes.len();
    bytes.resize(hole + 4096, 0);
    bytes.extend(full(b"acknowledged later"));
    assert_eq!(corruption_offset(&bytes), hole as u64);
}

#[test]
fn torn_record_with_embedded_log_is_a_torn_write() {
    let payload = [full(b"a copy of a log"), full(b"as a value"), vec![1; 100]].concat();
    let torn = full(&payload);
    let bytes = [full(b"acknowledged"), torn[..torn.len() - 10].to_vec()].concat();
    assert_eq!(dropped_bytes(&bytes), torn.len() as u64 - 10);
}

#[test]
fn flipped_byte_is_reported_with_file_and_offset() {
    let mut bytes = [full(b"one"), full(b"two"), full(b"three")].concat();
    let second = full(b"one").len();
    bytes[second + HEADER_SIZE] ^= 1;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("000003.log"), full(b"fine")).unwrap();
    std::fs::write(dir.path().join("000012.log"), &bytes).unwrap();
    let corruption = find_corruption(dir.path()).unwrap();
    assert!(corruption.file.ends_with("000012.log"));
    assert_eq!(corruption.offset, second as u64);
}

#[test]
fn checksum_matches_published_crc32c_vectors() {
    let unmasked = |bytes: &[u8]| masked_checksum(bytes).wrapping_sub(0xa282_ead8).rotate_left(15);
    assert_eq!(unmasked(b"123456789"), 0xe306_9283);
    assert_eq!(unmasked(b""), 0);
    assert_eq!(unmasked(&[0; 32]), 0x8a91_36aa);
}
