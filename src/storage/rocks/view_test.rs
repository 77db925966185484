//! Tests for RocksDB store views: expiry on timeout, reopen and close, and the limit on open views.

use std::time::Instant;

use atoll_runtime::env::store::Store;

use super::*;
use crate::rocks::test_kit::{open, put};

const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn codec() -> Codec {
    let dir = std::path::Path::new("data").into();
    Codec { dir, cipher: None }
}

fn count_keys(view: &dyn StoreView) -> Result<usize, StoreError> {
    Ok(view.page(Family::Rows, b"", b"\xff", 1024)?.entries.len())
}

#[test]
fn view_expires_after_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    let view = |timeout| {
        let database = store.database().unwrap();
        Views::default().open_with_timeout(&codec(), database, timeout)
    };
    let brief = view(Duration::from_millis(50)).unwrap();
    let lasting = view(LONG_TIMEOUT).unwrap();
    let started = Instant::now();
    // Each read resets the timeout, and the view's thread may be scheduled late, so retry.
    let expired = loop {
        std::thread::sleep(Duration::from_millis(100));
        match count_keys(brief.as_ref()) {
            Ok(_) => assert!(started.elapsed() < LONG_TIMEOUT, "the view never expired"),
            Err(error) => break error,
        }
    };
    assert_eq!(expired, StoreError::ViewExpired);
    assert_eq!(count_keys(lasting.as_ref()), Ok(1));
    drop(lasting);
}

#[test]
fn closing_store_expires_views_and_unlocks_dir() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    let view = store.view().unwrap();
    drop(store);
    assert_eq!(count_keys(view.as_ref()), Err(StoreError::ViewExpired));
    drop(open(dir.path()));
}

#[test]
fn closing_all_views_releases_database() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let views = Views::default();
    let database = store.database().unwrap();
    let ref_count = Arc::strong_count(&database);
    let view = views
        .open_with_timeout(&codec(), Arc::clone(&database), LONG_TIMEOUT)
        .unwrap();
    assert_eq!(Arc::strong_count(&database), ref_count + 1);
    views.close_all();
    let started = Instant::now();
    while Arc::strong_count(&database) > ref_count {
        assert!(
            started.elapsed() < LONG_TIMEOUT,
            "a view still holds the database"
        );
        std::thread::yield_now();
    }
    assert_eq!(count_keys(view.as_ref()), Err(StoreError::ViewExpired));
}

#[test]
fn view_limit_is_enforced_and_drop_frees_a_slot() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut views: Vec<_> = (0..limits::STORE_VIEWS_MAX)
        .map(|_| store.view().unwrap())
        .collect();
    let rejection = store.view().err();
    let open = limits::STORE_VIEWS_MAX;
    assert_eq!(rejection, Some(StoreError::TooManyViews { open }));
    views.pop();
    let started = Instant::now();
    // The view's thread exits asynchronously.
    while store.view().is_err() {
        assert!(started.elapsed() < LONG_TIMEOUT, "the dropped view is still open");
        std::thread::yield_now();
    }
}
