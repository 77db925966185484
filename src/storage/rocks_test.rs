//! Tests for the RocksDB store: the conformance suite, crashes and corrupt files.

use std::fs;
use std::ops::ControlFlow;

use tempfile::TempDir;

use super::*;
use crate::storage::conformance::{self, Lab};
use crate::storage::rocks_open::database_folder;
use crate::storage::rocks_test_kit::{
    CONFIG, flip, keys, killed_copy, newest, open, open_error, put, put_of,
};

struct RocksLab {
    folder: TempDir,
    store: Option<RocksStore>,
}

impl Lab for RocksLab {
    fn store(&self) -> &dyn Store {
        self.store.as_ref().unwrap()
    }

    fn reopen(&mut self) {
        self.folder = killed_copy(self.folder.path());
        self.store = Some(open(self.folder.path()).0);
    }
}

#[test]
fn the_rocks_store_is_a_store() {
    conformance::check(&|| {
        let folder = tempfile::tempdir().unwrap();
        let store = Some(open(folder.path()).0);
        Box::new(RocksLab { folder, store })
    });
}

#[test]
fn a_folder_from_before_a_family_existed_is_opened_and_gets_it() {
    for newer in [
        Family::Idempotency,
        Family::Raft,
        Family::Staging,
        Family::Chunks,
        Family::References,
    ] {
        open_a_folder_without(newer);
    }
}

fn open_a_folder_without(newer: Family) {
    let folder = tempfile::tempdir().unwrap();
    let database = database_folder(folder.path());
    fs::create_dir(&database).unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let older = Family::ALL
        .iter()
        .filter(|family| **family != newer)
        .map(|family| family.name());
    let engine = rocksdb::DB::open_cf(&options, &database, older).unwrap();
    let rows = engine.cf_handle(Family::Rows.name()).unwrap();
    engine.put_cf(rows, "k", "v").unwrap();
    drop(engine);
    let (store, report) = open(folder.path());
    assert!(!report.created);
    assert_eq!(keys(&store), ["k"]);
    let mut set = WriteSet::new();
    set.put(newer, b"key", b"value");
    store.write(&[set], Durability::Synced).unwrap();
    drop(store);
    let (store, _) = open(folder.path());
    let found = store.get(newer, b"key").unwrap();
    assert_eq!(found.as_deref(), Some(&b"value"[..]));
}

#[test]
fn a_new_folder_is_created_and_found_again() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("a/b");
    let (store, report) = open(&folder);
    assert!(report.created && report.truncated_tail.is_none(), "{report:?}");
    put(&store, "k", b"v");
    drop(store);
    let (store, report) = open(&folder);
    assert!(!report.created && report.truncated_tail.is_none(), "{report:?}");
    assert_eq!(keys(&store), ["k"]);
}

#[test]
fn synced_writes_survive_a_kill_also_in_tables_and_several_logs() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    for round in 0..6 {
        put(&store, &format!("k{round}"), &vec![round; 1024 * 1024 * 2]);
    }
    let db = store.engine().unwrap();
    db.flush_cf(handle(&db, Family::Rows)).unwrap();
    put(&store, "last", b"v");
    let copy = killed_copy(folder.path());
    let (copied, report) = open(copy.path());
    assert_eq!(report.truncated_tail, None);
    assert_eq!(keys(&copied), ["k0", "k1", "k2", "k3", "k4", "k5", "last"]);
    assert_eq!(
        copied.get(Family::Rows, b"k3").unwrap().unwrap(),
        vec![3; 1024 * 1024 * 2]
    );
}

#[test]
fn deferred_writes_survive_a_clean_close() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    store.write(&[put_of(b"k", b"v")], Durability::Deferred).unwrap();
    drop(store);
    assert_eq!(keys(&open(folder.path()).0), ["k"]);
}

fn resize(file: &Path, bytes: u64) {
    let file = fs::File::options().write(true).open(file).unwrap();
    file.set_len(bytes).unwrap();
}

#[test]
fn a_torn_last_write_is_dropped_and_reported_and_the_rest_is_there() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "a", b"1");
    put(&store, "b", b"2");
    let before = fs::metadata(newest(folder.path(), "log")).unwrap().len();
    // The record spans several log blocks, so truncation can hit headers, payloads and fragment
    // boundaries.
    put(&store, "torn", &vec![7; 100_000]);
    let after = fs::metadata(newest(folder.path(), "log")).unwrap().len();
    let in_header = [before + 1, before + 6, before + 7];
    let in_blocks = [before + 50, 32 * 1024, 32 * 1024 + 3, 65_536 + 9000, after - 1];
    for cut in in_header.into_iter().chain(in_blocks) {
        let copy = killed_copy(folder.path());
        let file = newest(copy.path(), "log");
        resize(&file, cut);
        let (copied, report) = open(copy.path());
        let bytes = cut - before;
        assert_eq!(report.truncated_tail, Some(TruncatedTail { file, bytes }));
        assert_eq!(keys(&copied), ["a", "b"]);
        put(&copied, "c", b"3");
        drop(copied);
        let (copied, again) = open(copy.path());
        assert_eq!(
            again.truncated_tail, report.truncated_tail,
            "a torn tail is reported until its marker is cleared"
        );
        copied.forget_torn_tail().unwrap();
        drop(copied);
        let (copied, report) = open(copy.path());
        assert_eq!((report.truncated_tail, keys(&copied).len()), (None, 3));
    }
}

#[test]
fn preallocated_zeros_at_the_end_of_the_log_are_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "a", b"1");
    let copy = killed_copy(folder.path());
    resize(&newest(copy.path(), "log"), 200_000);
    let (copied, report) = open(copy.path());
    assert_eq!((report.truncated_tail, keys(&copied).len()), (None, 1));
}

#[test]
fn a_flipped_byte_anywhere_in_acknowledged_records_refuses_the_open_and_names_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let mut ends = Vec::new();
    for key in ["a", "b", "c"] {
        put(&store, key, b"a value of some length");
        ends.push(fs::metadata(newest(folder.path(), "log")).unwrap().len());
    }
    for offset in ends[0]..ends[1] {
        let copy = killed_copy(folder.path());
        let log = newest(copy.path(), "log");
        flip(&log, usize::try_from(offset).unwrap());
        let error = open_error(copy.path());
        let is_named = error.to_string().contains(log.to_str().unwrap());
        assert!(
            matches!(error, StoreError::Corrupted { .. }) && is_named,
            "{error}"
        );
    }
}

#[test]
fn a_flipped_byte_in_a_table_fails_the_read_and_names_the_table() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "k", &vec![7; 20_000]);
    let db = store.engine().unwrap();
    db.flush_cf(handle(&db, Family::Rows)).unwrap();
    drop((db, store));
    let table = newest(folder.path(), "sst");
    flip(&table, 30);
    let (store, _) = open(folder.path());
    let name = table.file_name().unwrap().to_str().unwrap();
    for error in [
        store.get(Family::Rows, b"k").unwrap_err(),
        store
            .scan(Family::Rows, b"", b"\xff", &mut |_, _| ControlFlow::Continue(()))
            .unwrap_err(),
    ] {
        assert!(matches!(error, StoreError::Corrupted { .. }), "{error}");
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn a_missing_or_damaged_file_refuses_the_open_and_is_named() {
    let current = |folder: &Path| database_folder(folder).join("CURRENT");
    let table = |folder: &Path| newest(folder, "sst");
    let manifest = |folder: &Path| {
        let name = fs::read_to_string(database_folder(folder).join("CURRENT")).unwrap();
        database_folder(folder).join(name.trim())
    };
    let remove = |file: &Path| fs::remove_file(file).unwrap();
    let empty = |file: &Path| fs::write(file, b"").unwrap();
    let shorten = |file: &Path| fs::write(file, b"too short").unwrap();
    let damage = |file: &Path| flip(file, fs::read(file).unwrap().len() / 2);
    type Named = fn(&Path) -> PathBuf;
    type Harm = fn(&Path);
    let harms: [(Named, Harm); 5] = [
        (current, remove),
        (current, empty),
        (table, remove),
        (table, shorten),
        (manifest, damage),
    ];
    for (named, harm) in harms {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = open(folder.path());
        put(&store, "k", b"v");
        let db = store.engine().unwrap();
        db.flush_cf(handle(&db, Family::Rows)).unwrap();
        drop((db, store));
        let file = named(folder.path());
        harm(&file);
        let error = open_error(folder.path());
        let name = file.file_name().unwrap().to_str().unwrap();
        let is_named = error.to_string().contains(name);
        assert!(
            matches!(error, StoreError::Corrupted { .. }) && is_named,
            "{name}: {error}"
        );
    }
}

#[test]
fn a_folder_with_families_of_a_newer_version_opens_far_enough_to_be_refused_by_its_identity() {
    let folder = tempfile::tempdir().unwrap();
    drop(open(folder.path()));
    let resources = Resources::new(CONFIG);
    let database = database_folder(folder.path());
    let mut families = resources.families(&[]);
    families.push(rocksdb::ColumnFamilyDescriptor::new(
        "of a newer version",
        rocksdb::Options::default(),
    ));
    drop(DB::open_cf_descriptors(&resources.database(), &database, families).unwrap());
    put(&open(folder.path()).0, "k", b"v");
}

#[test]
fn a_memtable_with_many_range_tombstones_is_flushed_however_small_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    for number in 0..limits::STORE_RANGE_TOMBSTONES_MAX + 1 {
        let mut set = WriteSet::new();
        set.trim(Family::Log, &number.to_be_bytes());
        store.write(&[set], Durability::Deferred).unwrap();
    }
    let db = store.engine().unwrap();
    let held = db.property_int_value_cf(handle(&db, Family::Log), "rocksdb.num-entries-active-mem-table");
    assert_eq!(held, Ok(Some(1)));
}

#[test]
fn engine_stats_tell_what_is_held() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "k", &vec![7; 1024 * 1024]);
    let stats = store.engine_stats().unwrap();
    assert!(
        stats.memtable_bytes > 1024 * 1024 && stats.free_bytes > 0,
        "{stats:?}"
    );
    assert!(
        !stats.is_write_stopped && stats.background_errors == 0 && stats.table_files_bytes == 0,
        "{stats:?}"
    );
}
