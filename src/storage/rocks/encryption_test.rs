//! Tests the encrypted RocksDB store against the unencrypted one.

use std::ops::ControlFlow;

use atoll_core::format::keys::RowKey;
use atoll_core::model::ids::{Key, PartitionId};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::Store;
use tempfile::TempDir;

use super::*;
use crate::conformance::{self, StoreHarness};
use crate::rocks::open::handle;
use crate::rocks::test_kit::{CONFIG, crash_copy, open, single_put};

const SECRET: &str = "classified";

fn open_with_key(dir: &Path, key: u8) -> Result<RocksStore, StoreError> {
    let cipher = Arc::new(Cipher::new(&[key; 32]));
    Ok(RocksStore::open_with(dir, CONFIG, Some(cipher))?.0)
}

/// Returns the row key of a set member.
fn member(set: &str, name: &str) -> Vec<u8> {
    let record = RecordId::new("shop".parse().unwrap(), RecordType::Set, Key::new(set).unwrap());
    [RowKey::encode(PartitionId(0), &record.row()), name.into()].concat()
}

/// Writes members in a scrambled order, and deletes some of them.
fn populate(store: &dyn Store) {
    let mut set = WriteSet::new();
    for number in 0..600 {
        let key = member(
            ["a", "ab", "b"][number % 3],
            &format!("{SECRET}{}", number * 37 % 600),
        );
        set.put(Family::Rows, &key, SECRET.as_bytes());
    }
    set.put(Family::Rows, &member("a", ""), b"");
    set.put(Family::References, &[u8::MAX; 48], b"");
    set.delete(Family::Rows, &member("a", &format!("{SECRET}0")));
    set.delete_range(
        Family::Rows,
        &member("b", &format!("{SECRET}2")),
        &member("b", &format!("{SECRET}4")),
    );
    store.write(&[set], Durability::Synced).unwrap();
}

fn rows_from(store: &dyn Store, from: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, from, &[u8::MAX], &mut visit).unwrap();
    rows
}

fn contains_secret(dir: &Path) -> bool {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .any(|path| {
            if path.is_dir() {
                contains_secret(&path)
            } else {
                fs::read(path)
                    .unwrap()
                    .windows(SECRET.len())
                    .any(|bytes| bytes == SECRET.as_bytes())
            }
        })
}

struct Harness {
    dir: TempDir,
    store: RocksStore,
}

impl StoreHarness for Harness {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn reopen(&mut self) {
        self.dir = crash_copy(self.dir.path());
        self.store = open_with_key(self.dir.path(), 1).unwrap();
    }
}

#[test]
fn encrypted_store_passes_conformance_suite() {
    conformance::check(&|| {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_key(dir.path(), 1).unwrap();
        Box::new(Harness { dir, store })
    });
}

#[test]
fn encrypted_members_keep_their_order() {
    let plain_dir = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let plain = open(plain_dir.path()).0;
    let store = open_with_key(dir.path(), 1).unwrap();
    populate(&plain);
    populate(&store);
    assert!(contains_secret(plain_dir.path()) && !contains_secret(dir.path()));
    for _ in ["in the memtable", "in SST files"] {
        for from in [
            Vec::new(),
            member("a", SECRET),
            member("ab", &format!("{SECRET}33")),
        ] {
            assert_eq!(rows_from(&store, &from), rows_from(&plain, &from));
            assert_eq!(
                store.last(Family::Rows, &[], &from),
                plain.last(Family::Rows, &[], &from)
            );
        }
        for (key, value) in rows_from(&plain, &[]) {
            assert_eq!(store.get(Family::Rows, &key).unwrap().unwrap(), value);
        }
        store.shred(&RowKey::partition_range(PartitionId(0))).unwrap();
    }
}

#[test]
fn existing_database_is_encrypted_even_after_a_crash() {
    for crash_step in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let plain = open(dir.path()).0;
        let paths = Paths::new(dir.path());
        populate(&plain);
        let expected = rows_from(&plain, &[]);
        if crash_step >= 1 {
            copy(&plain, &paths.staging, CONFIG, &Arc::new(Cipher::new(&[1; 32]))).unwrap();
        }
        drop(plain);
        if crash_step >= 2 {
            rename(&paths.database, &paths.plaintext).unwrap();
            // An init script may create the directory again.
            fs::create_dir(&paths.database).unwrap();
        }
        if crash_step >= 3 {
            rename(&database_dir(&paths.staging), &paths.database).unwrap();
        }
        let store = open_with_key(dir.path(), 1).unwrap();
        assert_eq!(rows_from(&store, &[]), expected);
        assert!(store.get(Family::References, &[u8::MAX; 48]).unwrap().is_some());
        drop(store);
        assert!(!contains_secret(dir.path()) && !paths.staging.exists() && !paths.plaintext.exists());
    }
}

#[test]
fn wrong_or_missing_key_is_not_reported_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    populate(&open_with_key(dir.path(), 1).unwrap());
    for error in [
        open_with_key(dir.path(), 2).err(),
        RocksStore::open(dir.path(), CONFIG).err(),
    ] {
        assert!(matches!(error, Some(StoreError::WrongKey { .. })), "{error:?}");
    }
    assert!(!rows_from(&open_with_key(dir.path(), 1).unwrap(), &[]).is_empty());
}

#[test]
fn value_that_was_moved_to_another_key_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_key(dir.path(), 1).unwrap();
    store
        .write(&[single_put(b"a", b"1")], Durability::Synced)
        .unwrap();
    let db = store.database().unwrap();
    let stored = db.get_cf(handle(&db, Family::Rows), b"a\0\0").unwrap().unwrap();
    db.put_cf(handle(&db, Family::Rows), b"b\0\0", stored).unwrap();
    let error = store.get(Family::Rows, b"b").unwrap_err();
    assert!(error.to_string().contains("failed authentication"), "{error}");
    let scanned = store.scan(Family::Rows, b"a", b"c", &mut |_, _| ControlFlow::Continue(()));
    assert_eq!(scanned, Err(error));
}
