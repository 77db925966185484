//! Tests for the encoding of the node identity and for detecting a mismatched data directory.

use super::*;
use crate::storage::MemoryStore;

const GOLDEN: &str = r#"{"format_version":4,"cluster":"atoll","region":"us-east","node":"us-east-1","partitions":64,"incarnation":1800000000}"#;

fn expected() -> ExpectedIdentity {
    ExpectedIdentity {
        cluster: "atoll".parse().unwrap(),
        region: "us-east".parse().unwrap(),
        node: "us-east-1".parse().unwrap(),
        partitions: PartitionCount::new(64).unwrap(),
        now: at(1_800_000_000),
    }
}

fn at(seconds: u64) -> WallTime {
    WallTime::from_millis(seconds * 1000)
}

fn folder() -> &'static Path {
    Path::new("/data/a")
}

fn put(store: &MemoryStore, family: Family, key: &[u8], value: &[u8]) {
    let mut set = WriteSet::new();
    set.put(family, key, value);
    store.write(&[set], Durability::Synced).unwrap();
}

#[test]
fn the_bytes_of_an_identity_are_fixed_for_ever() {
    let store = MemoryStore::new();
    check_or_create(&store, folder(), &expected()).unwrap();
    let found = store.get(Family::Meta, b"\x01identity").unwrap().unwrap();
    assert_eq!(found, GOLDEN);
}

#[test]
fn an_empty_folder_becomes_ours_and_is_found_again_after_a_crash() {
    let store = MemoryStore::new();
    assert_eq!(read(&store, folder()).unwrap(), None);
    let created = check_or_create(&store, folder(), &expected()).unwrap();
    assert_eq!(created.incarnation, Incarnation(1_800_000_000));
    store.crash(0);
    assert_eq!(check_or_create(&store, folder(), &expected()).unwrap(), created);
}

#[test]
fn a_new_incarnation_is_durable_and_still_ours() {
    let store = MemoryStore::new();
    assert!(matches!(
        bump_incarnation(&store, folder(), at(5), None),
        Err(IdentityError::Missing { .. })
    ));
    check_or_create(&store, folder(), &expected()).unwrap();
    let bumped = bump_incarnation(&store, folder(), at(5), None).unwrap();
    assert_eq!(bumped.incarnation, Incarnation(1_800_000_001));
    store.crash(0);
    assert_eq!(check_or_create(&store, folder(), &expected()).unwrap(), bumped);
}

#[test]
fn a_folder_of_somebody_else_or_of_another_version_is_refused_in_words() {
    for (ours, found, words) in [
        ("atoll", "other", "belongs to cluster other"),
        ("us-east\"", "eu-west\"", "belongs to region eu-west"),
        ("us-east-1", "us-east-2", "belongs to node us-east-2"),
        (":64", ":128", "has 128 partitions"),
        (":4", ":3", "start with empty data directories"),
        // A newer format is reported as such even if it has unknown fields.
        (":4,", ":7,\"later\":{},", "reads formats up to 4"),
        ("atoll", "UPPER", "restore the directory from a backup"),
        (GOLDEN, "{}", "cannot be read"),
        (GOLDEN, "\u{fffd}", "cannot be read"),
    ] {
        let store = MemoryStore::new();
        let found = GOLDEN.replacen(ours, found, 1);
        put(&store, Family::Meta, IDENTITY_KEY, found.as_bytes());
        let error = check_or_create(&store, folder(), &expected()).unwrap_err();
        let said = error.to_string();
        assert!(said.contains(words) && said.contains("/data/a"), "{said}");
    }
}

#[test]
fn data_without_an_identity_are_not_taken_over() {
    for family in Family::ALL {
        let store = MemoryStore::new();
        put(&store, family, b"\x00something", b"");
        let error = check_or_create(&store, folder(), &expected()).unwrap_err();
        assert!(
            matches!(error, IdentityError::Missing { .. }),
            "{family:?}: {error}"
        );
    }
}
