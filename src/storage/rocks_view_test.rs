//! Tests for RocksDB store views: expiry on timeout, reopen and close, and the limit on open views.

use std::time::Instant;

use super::*;
use crate::ports::store::Store;
use crate::storage::rocks_test_kit::{open, put};

const LONG: Duration = Duration::from_secs(60);

fn keys_in(view: &dyn StoreView) -> Result<usize, StoreError> {
    Ok(view.page(Family::Rows, b"", b"\xff", 1024)?.entries.len())
}

#[test]
fn a_view_ends_when_its_time_is_over() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "a", b"1");
    let view = |timeout| {
        let database = store.database().unwrap();
        Views::default().open_for(folder.path(), database, timeout)
    };
    let (brief, lasting) = (view(Duration::from_millis(50)).unwrap(), view(LONG).unwrap());
    let started = Instant::now();
    // Each read resets the timeout, and the view's thread may be scheduled late, so retry.
    let ended = loop {
        std::thread::sleep(Duration::from_millis(100));
        match keys_in(brief.as_ref()) {
            Ok(_) => assert!(started.elapsed() < LONG, "the view never expired"),
            Err(error) => break error,
        }
    };
    assert_eq!(ended, StoreError::ViewEnded);
    assert_eq!(keys_in(lasting.as_ref()), Ok(1));
    drop(lasting);
}

#[test]
fn views_end_when_the_store_is_closed_and_the_folder_is_free_then() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    put(&store, "a", b"1");
    let view = store.view().unwrap();
    drop(store);
    assert_eq!(keys_in(view.as_ref()), Err(StoreError::ViewEnded));
    drop(open(folder.path()));
}

#[test]
fn views_end_where_the_database_must_be_unshared() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let views = Views::default();
    let database = store.database().unwrap();
    let shares = Arc::strong_count(&database);
    let view = views
        .open_for(folder.path(), Arc::clone(&database), LONG)
        .unwrap();
    assert_eq!(Arc::strong_count(&database), shares + 1);
    views.end_all();
    let started = Instant::now();
    while Arc::strong_count(&database) > shares {
        assert!(started.elapsed() < LONG, "a view still holds the database");
        std::thread::yield_now();
    }
    assert_eq!(keys_in(view.as_ref()), Err(StoreError::ViewEnded));
}

#[test]
fn there_are_not_more_views_than_may_be_and_one_that_was_dropped_makes_room() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let mut views: Vec<_> = (0..limits::STORE_VIEWS_MAX)
        .map(|_| store.view().unwrap())
        .collect();
    let refused = store.view().err();
    let open = limits::STORE_VIEWS_MAX;
    assert_eq!(refused, Some(StoreError::TooManyViews { open }));
    views.pop();
    let started = Instant::now();
    // The view's thread exits asynchronously.
    while store.view().is_err() {
        assert!(started.elapsed() < LONG, "the dropped view is still open");
        std::thread::yield_now();
    }
}
