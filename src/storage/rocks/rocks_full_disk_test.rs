//! Tests for full disks and failed writes: writes are rejected, reads continue, and the store
//! recovers without a restart.

use std::assert_matches;
use std::fs;
use std::ops::ControlFlow;

use super::*;
use crate::rocks::test_kit::{CONFIG, SmallVolume, flip, keys, newest, open, put, single_put};

#[test]
fn full_disk_rejects_only_writes_until_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    store.set_disk_reserve_bytes(u64::MAX);
    let error = store
        .write(&[single_put(b"b", b"2")], Durability::Synced)
        .unwrap_err();
    assert!(
        matches!(
            error,
            StoreError::DiskFull {
                reserve_bytes: u64::MAX,
                ..
            }
        ),
        "{error}"
    );
    assert_eq!(keys(&store), ["a"]);
    store.set_disk_reserve_bytes(0);
    put(&store, "b", b"2");
    assert_eq!(keys(&store), ["a", "b"]);
    assert_eq!(store.generation(), 1);
}

/// Flushes 20 entries of 200 kB to one SST file, then deletes the first `removed` entries.
fn write_and_trim(store: &RocksStore, removed: u8) {
    for number in 0..20u8 {
        let mut value = vec![0; 200_000];
        blake3::Hasher::new()
            .update(&[number])
            .finalize_xof()
            .fill(&mut value);
        let mut set = WriteSet::new();
        set.put(Family::Log, &[number], &value);
        store.write(&[set], Durability::Synced).unwrap();
    }
    let db = store.database().unwrap();
    db.flush_cf(handle(&db, Family::Log)).unwrap();
    drop(db);
    let mut trim = WriteSet::new();
    trim.delete_range(Family::Log, &[0], &[removed]);
    store.write(&[trim], Durability::Synced).unwrap();
}

#[test]
fn deleted_data_is_reclaimed_when_disk_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let table_bytes = || store.engine_stats().unwrap().table_files_bytes;
    write_and_trim(&store, 20);
    store.reclaim().unwrap();
    assert!(
        table_bytes() > 3_000_000,
        "no compaction should run while there is enough space"
    );
    store.set_disk_reserve_bytes(u64::MAX);
    store.reclaim().unwrap();
    assert!(table_bytes() < 100_000, "{} bytes are left", table_bytes());
}

#[test]
fn failed_reclaim_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    write_and_trim(&store, 10);
    // Corrupt a live entry, which the compaction has to read.
    flip(&newest(dir.path(), "sst"), 3_000_000);
    store.set_disk_reserve_bytes(u64::MAX);
    for _ in 0..2 {
        store.reclaim().unwrap_err();
    }
}

#[test]
fn suspect_store_reopens_before_next_write_and_bumps_generation() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    store.needs_reopen.store(true, Ordering::Release);
    put(&store, "b", b"2");
    assert_eq!((store.generation(), keys(&store).len()), (2, 2));
    // A second failure within the reopen interval rejects the write, and the store recovers once
    // the interval has passed. The loop retries in case this thread stalls for the whole interval.
    let (error, generation) = loop {
        let generation = store.generation();
        store.needs_reopen.store(true, Ordering::Release);
        match store.write(&[single_put(b"b", b"3")], Durability::Synced) {
            Err(error) => break (error, generation),
            Ok(()) => assert_eq!(store.generation(), generation + 1),
        }
    };
    assert!(matches!(error, StoreError::Recovering { .. }), "{error}");
    assert_eq!(keys(&store), ["a", "b"]);
    std::thread::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS));
    assert_eq!(store.recover().unwrap(), generation + 1);
    put(&store, "c", b"3");
}

#[test]
fn reopen_is_deferred_during_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    store.needs_reopen.store(true, Ordering::Release);
    let mut visit = |_: &[u8], _: &[u8]| {
        assert_matches!(store.recover(), Err(StoreError::Recovering { .. }));
        ControlFlow::Break(())
    };
    store.scan(Family::Rows, b"", b"\xff", &mut visit).unwrap();
    std::thread::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS));
    assert_eq!(store.recover().unwrap(), 2);
    assert_eq!(keys(&store), ["a"]);
}

/// Writes until the store fails. Returns the error and the number of acknowledged writes.
fn write_until_error(store: &RocksStore, from: u32) -> (StoreError, u32) {
    for number in from.. {
        // The value is incompressible, so SST files take as much space as the write-ahead log.
        let value: Vec<u8> = (0..200_000u32)
            .map(|n| (n ^ number).wrapping_mul(2_654_435_761).to_be_bytes()[1])
            .collect();
        if let Err(error) = store.write(&[single_put(&number.to_be_bytes(), &value)], Durability::Synced) {
            return (error, number);
        }
    }
    unreachable!("the volume is finite")
}

fn count(store: &RocksStore) -> u32 {
    let mut count = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        count += 1;
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, b"", &[0xff; 5], &mut visit).unwrap();
    count
}

/// Fills the disk, frees space and checks recovery. `memtable_bytes` determines whether a flush or
/// the write-ahead log runs out of space first.
fn check_full_disk_recovery(memtable_bytes: usize) {
    let Some(volume) = SmallVolume::mount(96) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let ballast = volume.path().join("ballast");
    fs::write(&ballast, vec![1; 64 * 1024 * 1024]).unwrap();
    let dir = volume.path().join("data");
    let config = RocksConfig {
        memtable_bytes,
        ..CONFIG
    };
    let (store, _) = RocksStore::open(&dir, config).unwrap();
    let (error, acknowledged) = write_until_error(&store, 0);
    println!("after {acknowledged} writes: {error}");
    assert!(matches!(error, StoreError::OutcomeUnknown { .. }), "{error}");
    assert!(count(&store) >= acknowledged, "reads should still work");
    // Recovery is skipped while space is too low. Reads must keep working even after a failed
    // reopen.
    if store.recover().is_err() {
        assert!(count(&store) >= acknowledged, "reads should still work");
        if store.reopen().is_err() {
            assert!(count(&store) >= acknowledged, "reads should still work");
        }
    }
    fs::remove_file(&ballast).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Err(error) = store.write(&[single_put(b"after", b"v")], Durability::Synced) {
        println!("not recovered yet: {error}");
        assert!(Instant::now() < deadline, "{error}");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(store.generation() > 1);
    for number in 0..acknowledged {
        assert!(
            store.get(Family::Rows, &number.to_be_bytes()).unwrap().is_some(),
            "{number} was acknowledged"
        );
    }
    drop(store);
    let (store, _) = open(&dir);
    assert!(count(&store) > acknowledged);
    drop(store);
}

#[test]
fn recovers_from_full_disk_during_flush() {
    check_full_disk_recovery(CONFIG.memtable_bytes);
}

#[test]
fn recovers_from_full_disk_during_wal_write() {
    check_full_disk_recovery(256 * 1024 * 1024);
}

#[test]
fn reserve_prevents_disk_exhaustion() {
    let Some(volume) = SmallVolume::mount(96) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let config = RocksConfig {
        disk_reserve_bytes: 48 * 1024 * 1024,
        ..CONFIG
    };
    let (store, _) = RocksStore::open(volume.path(), config).unwrap();
    let (error, acknowledged) = write_until_error(&store, 0);
    assert!(matches!(error, StoreError::DiskFull { .. }), "{error}");
    assert_eq!(
        count(&store),
        acknowledged,
        "the rejected write must not be applied"
    );
    assert_eq!(store.generation(), 1);
    drop(store);
}

/// Writes two overlapping files with 20 rows of 1 MiB each, and returns the keys of the rows.
fn write_overlapping_files(db: &DB) -> Vec<[u8; 2]> {
    let rows = handle(db, Family::Rows);
    db.set_options_cf(rows, &[("disable_auto_compactions", "true")])
        .unwrap();
    let mut without_wal = rocksdb::WriteOptions::default();
    without_wal.disable_wal(true);
    let mut random = blake3::Hasher::new().finalize_xof();
    let mut value = vec![0; 1024 * 1024];
    let mut keys = Vec::new();
    for file in 0..2 {
        for number in 0..20 {
            let key = [number, file];
            random.fill(&mut value);
            db.put_cf_opt(rows, key, &value, &without_wal).unwrap();
            keys.push(key);
        }
        db.flush_cf(rows).unwrap();
    }
    keys
}

#[test]
fn deletes_wait_for_a_compaction_that_fills_the_disk() {
    const MIB: u64 = 1024 * 1024;
    let Some(volume) = SmallVolume::mount(96) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let (store, _) = open(volume.path());
    let db = store.database().unwrap();
    // The files leave 16 MiB free at the end of their compaction.
    write_overlapping_files(&db);
    let mut trim = WriteSet::new();
    trim.delete_range(Family::Log, b"a", b"b");
    let trim = [trim];
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| {
            let rows = handle(&db, Family::Rows);
            db.compact_range_cf(rows, None::<&[u8]>, None::<&[u8]>);
        });
        while !compaction.is_finished() {
            // An eighth of the reserve is 32 MiB. The call also discards the cached reading.
            store.set_disk_reserve_bytes(256 * MIB);
            assert!(store.has_reserve(ReserveShare::Deletion));
            store.write(&trim, Durability::Deferred).unwrap();
        }
    });
}

#[test]
fn deleted_rows_are_reclaimed_after_a_compaction_has_met_a_full_disk() {
    const MIB: u64 = 1024 * 1024;
    let Some(volume) = SmallVolume::mount(64) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let (store, _) = open(volume.path());
    let db = store.database().unwrap();
    // The files leave too little space for their compaction.
    let keys = write_overlapping_files(&db);
    db.compact_range_cf(handle(&db, Family::Rows), None::<&[u8]>, None::<&[u8]>);
    assert!(has_background_errors(&db));
    drop(db);
    // RocksDB deletes the output of the failed compaction in the background.
    let started = Instant::now();
    while store.reserve.free_bytes().unwrap() < 16 * MIB {
        assert!(started.elapsed() < Duration::from_secs(60), "the output remains");
        std::thread::sleep(Duration::from_millis(10));
    }

    let mut deletes = WriteSet::new();
    for key in keys {
        deletes.delete(Family::Rows, &key);
        deletes.add_freed_row_bytes(MIB);
    }
    store.write(&[deletes], Durability::Synced).unwrap();
    store.reclaim().unwrap();
    let table_bytes = store.engine_stats().unwrap().table_files_bytes;
    assert!(table_bytes < MIB, "{table_bytes} bytes are left");
}

#[test]
fn write_succeeds_after_a_flush_has_briefly_run_out_of_space() {
    const MIB: usize = 1024 * 1024;
    let Some(volume) = SmallVolume::mount(32) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let (store, _) = open(&volume.path().join("data"));
    let mut value = vec![0; 3 * MIB];
    blake3::Hasher::new().finalize_xof().fill(&mut value);
    put(&store, "before", &value);
    // The ballast stands for the output of a compaction.
    let ballast = volume.path().join("ballast");
    fs::write(&ballast, vec![1; 27 * MIB]).unwrap();
    let db = store.database().unwrap();
    db.flush_cf(handle(&db, Family::Rows)).unwrap_err();
    drop(db);
    fs::remove_file(&ballast).unwrap();

    put(&store, "after", b"v");
    assert_eq!(keys(&store), ["after", "before"]);
    assert_eq!(store.generation(), 2);
}

#[test]
fn stalled_write_fails_when_a_flush_finds_a_full_disk() {
    const MIB: usize = 1024 * 1024;
    let Some(volume) = SmallVolume::mount(96) else {
        println!("skipped: mounting a small volume is not allowed here");
        return;
    };
    let (store, _) = open(volume.path());
    let db = store.database().unwrap();
    db.set_options_cf(handle(&db, Family::Rows), &[("max_write_buffer_number", "2")])
        .unwrap();
    drop(db);
    let mut value = vec![0; 50 * MIB];
    blake3::Hasher::new().finalize_xof().fill(&mut value);
    let (sender, receiver) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        // The volume cannot hold this value twice. Its flush fails after the next writes have filled
        // the second memtable.
        put(&store, "large", &value);
        let sets = [single_put(b"small", &value[..MIB])];
        while store.write(&sets, Durability::Synced).is_ok() {}
        sender.send(()).unwrap();
    });
    receiver
        .recv_timeout(Duration::from_secs(60))
        .expect("the stalled write returns");
    writer.join().unwrap();
}
