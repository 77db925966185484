//! Conformance suite for [`Store`], run against both RocksDB and the in-memory store.

use std::ops::ControlFlow;

use atoll_runtime::env::store::{Durability, Family, Store, StoreView, WriteSet};
use bytes::Bytes;

/// A store under test that can be closed or crashed, and then reopened.
pub(crate) trait StoreHarness {
    fn store(&self) -> &dyn Store;
    /// Closes or crashes the store and reopens it.
    fn reopen(&mut self);
}

type Check = fn(&mut dyn StoreHarness);

const CHECKS: &[Check] = &[
    put_and_get_round_trip_per_family,
    keys_and_values_are_binary_safe,
    values_of_4_mib_fit,
    updates_within_a_set_apply_in_order,
    sets_within_a_write_apply_in_order,
    range_end_is_exclusive,
    inverted_or_empty_range_matches_no_keys,
    scan_is_in_byte_order_and_stops_on_break,
    last_matches_final_scan_entry,
    reverse_scan_mirrors_scan,
    get_each_reads_one_snapshot_in_the_given_order,
    scan_reads_a_consistent_snapshot,
    scan_visitor_can_reenter_store,
    view_reads_a_consistent_snapshot,
    view_pages_cover_the_range,
    views_are_independent,
    writes_are_atomic,
    reads_see_completed_writes,
    synced_writes_survive,
    synced_write_persists_earlier_deferred_writes,
    empty_writes_succeed,
];

/// Runs each check against a fresh store.
pub(crate) fn check(new_harness: &dyn Fn() -> Box<dyn StoreHarness>) {
    for check in CHECKS {
        check(new_harness().as_mut());
    }
}

fn set(build: impl FnOnce(&mut WriteSet)) -> WriteSet {
    let mut set = WriteSet::new();
    build(&mut set);
    set
}

fn write(store: &dyn Store, build: impl FnOnce(&mut WriteSet)) {
    store.write(&[set(build)], Durability::Synced).unwrap();
}

fn write_deferred(store: &dyn Store, build: impl FnOnce(&mut WriteSet)) {
    store.write(&[set(build)], Durability::Deferred).unwrap();
}

fn put(store: &dyn Store, key: &[u8], value: &[u8]) {
    write(store, |set| set.put(Family::Rows, key, value));
}

fn get(store: &dyn Store, key: &[u8]) -> Option<Vec<u8>> {
    store.get(Family::Rows, key).unwrap().map(|value| value.to_vec())
}

fn keys(store: &dyn Store, from: &[u8], to: &[u8]) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        keys.push(key.to_vec());
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, from, to, &mut visit).unwrap();
    keys
}

fn put_and_get_round_trip_per_family(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    for family in Family::ALL {
        write_deferred(store, |set| set.put(family, b"key", family.name().as_bytes()));
    }
    for family in Family::ALL {
        let found = store.get(family, b"key").unwrap().unwrap();
        assert_eq!(found, family.name().as_bytes());
        assert_eq!(store.get(family, b"ke").unwrap(), None);
    }
    write_deferred(store, |set| set.delete(Family::Rows, b"key"));
    assert_eq!(get(store, b"key"), None);
    assert!(store.get(Family::Log, b"key").unwrap().is_some());
}

fn keys_and_values_are_binary_safe(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let all: Vec<u8> = (0..=u8::MAX).collect();
    for key in [&b""[..], b"\0", b"\0\0", b"\xff", &all] {
        put(store, key, key);
        assert_eq!(get(store, key).as_deref(), Some(key));
    }
    assert_eq!(keys(store, b"", b"\xff\xff").len(), 5);
}

fn values_of_4_mib_fit(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let value: Vec<u8> = (0..4 * 1024 * 1024u32)
        .map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0])
        .collect();
    put(store, b"large", &value);
    assert!(get(store, b"large") == Some(value.clone()));
    harness.reopen();
    assert!(get(harness.store(), b"large") == Some(value));
}

fn updates_within_a_set_apply_in_order(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    put(store, b"b", b"before");
    write(store, |set| {
        set.put(Family::Rows, b"a", b"1");
        set.put(Family::Rows, b"c", b"1");
        set.delete_range(Family::Rows, b"a", b"d");
        set.put(Family::Rows, b"c", b"2");
        set.put(Family::Rows, b"d", b"1");
        set.delete(Family::Rows, b"d");
        set.delete(Family::Rows, b"never there");
        set.put(Family::Rows, b"e", b"1");
        set.put(Family::Rows, b"e", b"2");
    });
    assert_eq!(keys(store, b"", b"z"), [b"c", b"e"]);
    assert_eq!(get(store, b"c"), Some(b"2".to_vec()));
    assert_eq!(get(store, b"e"), Some(b"2".to_vec()));
}

fn sets_within_a_write_apply_in_order(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let sets = [
        set(|set| set.put(Family::Rows, b"k", b"1")),
        set(|set| set.delete_range(Family::Rows, b"k", b"l")),
        set(|set| set.put(Family::Rows, b"k", b"3")),
    ];
    store.write(&sets, Durability::Synced).unwrap();
    assert_eq!(get(store, b"k"), Some(b"3".to_vec()));
}

fn range_end_is_exclusive(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    for key in [b"a", b"b", b"c", b"d"] {
        put(store, key, b"");
    }
    assert_eq!(keys(store, b"b", b"d"), [b"b", b"c"]);
    assert_eq!(keys(store, b"bb", b"d\0"), [b"c", b"d"]);
    write(store, |set| set.delete_range(Family::Rows, b"b", b"d"));
    assert_eq!(keys(store, b"", b"z"), [b"a", b"d"]);
    assert_eq!(get(store, b"b"), None);
}

fn inverted_or_empty_range_matches_no_keys(harness: &mut dyn StoreHarness) {
    put(harness.store(), b"m", b"");
    write(harness.store(), |set| {
        set.delete_range(Family::Rows, b"z", b"a");
        set.delete_range(Family::Rows, b"m", b"m");
    });
    assert!(keys(harness.store(), b"z", b"a").is_empty());
    assert!(keys(harness.store(), b"m", b"m").is_empty());
    harness.reopen();
    assert_eq!(keys(harness.store(), b"a", b"z"), [b"m"]);
}

fn scan_is_in_byte_order_and_stops_on_break(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    for key in [&b"b"[..], b"a\xff", b"a", b"a\0", b"\x80", b"B"] {
        put(store, key, key);
    }
    let all = keys(store, b"", b"\xff");
    assert_eq!(all, [&b"B"[..], b"a", b"a\0", b"a\xff", b"b", b"\x80"]);
    let mut visited = 0;
    let mut visit = |key: &[u8], value: &[u8]| {
        assert_eq!(key, value);
        visited += 1;
        match visited {
            2 => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    };
    store.scan(Family::Rows, b"", b"\xff", &mut visit).unwrap();
    assert_eq!(visited, 2);
}

fn reverse_scan_mirrors_scan(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let stored = [&b""[..], b"a", b"a\0", b"b", b"\xff"];
    for key in stored {
        put(store, key, b"");
    }
    for from in stored {
        for to in stored {
            let mut reversed = Vec::new();
            let mut visit = |key: &[u8], _: &[u8]| {
                reversed.insert(0, key.to_vec());
                ControlFlow::Continue(())
            };
            store.scan_reverse(Family::Rows, from, to, &mut visit).unwrap();
            assert_eq!(reversed, keys(store, from, to));
        }
    }
}

fn get_each_reads_one_snapshot_in_the_given_order(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    put(store, b"a", b"1");
    put(store, b"b", b"2");
    let mut values = Vec::new();
    let mut visit = |_: &[u8], value: &[u8]| {
        values.extend_from_slice(value);
        put(store, b"a", b"later");
        ControlFlow::Continue(())
    };
    let requested = ["b", "missing", "a", "b"].map(Vec::from);
    store.get_each(Family::Rows, &requested, &mut visit).unwrap();
    assert_eq!(values, b"212");
}

fn last_matches_final_scan_entry(harness: &mut dyn StoreHarness) {
    for key in [&b"a"[..], b"b", b"b\0", b"c", b"d"] {
        put(harness.store(), key, key);
    }
    let check = |store: &dyn Store| {
        let bounds = [&b""[..], b"a", b"b", b"b\0", b"b\0\0", b"c", b"cc", b"d", b"z"];
        for from in bounds {
            for to in bounds {
                let last = store.last(Family::Rows, from, to).unwrap();
                let key = last.map(|(key, value)| {
                    assert_eq!(key, value);
                    key.to_vec()
                });
                assert_eq!(key.as_ref(), keys(store, from, to).last(), "{from:?} to {to:?}");
            }
        }
        assert_eq!(store.last(Family::Log, b"", b"z").unwrap(), None);
    };
    check(harness.store());
    // Delete ranges at both ends and in the middle.
    for (from, to) in [(b"d", b"z"), (b"a", b"b"), (b"b", b"c")] {
        write(harness.store(), |set| set.delete_range(Family::Rows, from, to));
        check(harness.store());
    }
    harness.reopen();
    check(harness.store());
}

fn scan_reads_a_consistent_snapshot(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    for key in 0..100u8 {
        put(store, &[key], b"old");
    }
    let mut seen = 0;
    let mut visit = |_: &[u8], value: &[u8]| {
        if seen == 0 {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    put(store, &[50], b"new");
                    put(store, &[60, 1], b"new");
                    write(store, |set| set.delete_range(Family::Rows, &[70], &[80]));
                });
            });
        }
        assert_eq!(value, b"old");
        seen += 1;
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, &[0], &[100], &mut visit).unwrap();
    assert_eq!(seen, 100);
    assert_eq!(keys(store, &[0], &[100]).len(), 91);
}

fn scan_visitor_can_reenter_store(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    put(store, b"a", b"1");
    let mut visit = |key: &[u8], value: &[u8]| {
        assert_eq!(get(store, key).as_deref(), Some(value));
        put(store, b"b", value);
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, b"a", b"z", &mut visit).unwrap();
    assert_eq!(keys(store, b"", b"z"), [b"a", b"b"]);
}

fn page_keys(view: &dyn StoreView, from: &[u8], to: &[u8], bytes_max: usize) -> (Vec<Vec<u8>>, bool) {
    let page = view.page(Family::Rows, from, to, bytes_max).unwrap();
    let keys = page.entries.iter().map(|(key, _)| key.to_vec());
    (keys.collect(), page.is_last)
}

fn view_reads_a_consistent_snapshot(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    for key in [b"a", b"b", b"c", b"d"] {
        put(store, key, b"old");
    }
    write_deferred(store, |set| set.put(Family::Names, b"n", b"old"));
    let view = store.view().unwrap();
    write(store, |set| {
        set.put(Family::Rows, b"a", b"new");
        set.put(Family::Rows, b"aa", b"new");
        set.delete(Family::Rows, b"b");
        set.delete_range(Family::Rows, b"c", b"d");
        set.put(Family::Names, b"n", b"new");
        set.put(Family::Names, b"o", b"new");
    });
    assert_eq!(keys(store, b"", b"z"), [&b"a"[..], b"aa", b"d"]);
    let page = view.page(Family::Rows, b"", b"z", usize::MAX).unwrap();
    assert!(page.is_last && page.entries.iter().all(|(_, value)| value == "old"));
    let seen: Vec<_> = page.entries.iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(seen, [b"a", b"b", b"c", b"d"]);
    let requested = [b"o", b"n", b"m"].map(|key| key.to_vec()).to_vec();
    let old = Some(Bytes::from_static(b"old"));
    assert_eq!(view.get_all(Family::Names, requested).unwrap(), [None, old, None]);
}

fn view_pages_cover_the_range(harness: &mut dyn StoreHarness) {
    for key in [b"a", b"b", b"c", b"d"] {
        put(harness.store(), key, b"123");
    }
    let view = harness.store().view().unwrap();
    let all = |from, to, bytes_max| page_keys(view.as_ref(), from, to, bytes_max);
    assert_eq!(
        all(b"a", b"d", 12),
        (vec![b"a".to_vec(), b"b".into(), b"c".into()], true)
    );
    assert_eq!(
        all(b"a", b"e", 12),
        (vec![b"a".to_vec(), b"b".into(), b"c".into()], false)
    );
    assert_eq!(all(b"a", b"e", 11), (vec![b"a".to_vec(), b"b".into()], false));
    assert_eq!(all(b"c\0", b"e", 0), (vec![b"d".to_vec()], true));
    assert_eq!(all(b"b", b"b", 100), (Vec::new(), true));
    assert_eq!(all(b"c", b"a", 100), (Vec::new(), true));
    assert_eq!(all(b"e", b"z", 0), (Vec::new(), true));
}

fn views_are_independent(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let views = [0_u8, 1, 2].map(|round| {
        put(store, b"k", &[round]);
        store.view().unwrap()
    });
    put(store, b"k", b"last");
    for (round, view) in views.iter().enumerate() {
        let value = view.get_all(Family::Rows, vec![b"k".to_vec()]).unwrap();
        assert_eq!(value[0].as_deref(), Some(&[u8::try_from(round).unwrap()][..]));
    }
}

fn writes_are_atomic(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    let members = [b"a", b"b", b"c", b"d"];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..200u8 {
                write_deferred(store, |set| {
                    for key in members {
                        set.put(Family::Rows, key, &[round]);
                    }
                });
            }
        });
        for _ in 0..200 {
            let mut values = Vec::new();
            let mut visit = |_: &[u8], value: &[u8]| {
                values.push(value.to_vec());
                ControlFlow::Continue(())
            };
            store.scan(Family::Rows, b"a", b"e", &mut visit).unwrap();
            assert!(values.is_empty() || values.len() == members.len());
            assert!(values.windows(2).all(|pair| pair[0] == pair[1]), "{values:?}");
        }
    });
}

fn reads_see_completed_writes(harness: &mut dyn StoreHarness) {
    let store = harness.store();
    std::thread::scope(|scope| {
        for thread in 0..4u8 {
            scope.spawn(move || {
                for round in 0..100u8 {
                    write_deferred(store, |set| set.put(Family::Rows, &[thread], &[round]));
                    assert_eq!(get(store, &[thread]), Some(vec![round]));
                }
            });
        }
    });
}

fn synced_writes_survive(harness: &mut dyn StoreHarness) {
    for round in 0..3u8 {
        put(harness.store(), &[round], b"value");
        let generation = harness.store().generation();
        let recovered = harness.store().recover().unwrap();
        assert_eq!(
            recovered, generation,
            "recovering a healthy store should be a no-op"
        );
        harness.reopen();
        assert_eq!(keys(harness.store(), b"", b"\xff").len(), usize::from(round) + 1);
    }
    write(harness.store(), |set| set.delete(Family::Rows, &[1]));
    harness.reopen();
    assert_eq!(keys(harness.store(), b"", b"\xff"), [[0], [2]]);
}

fn synced_write_persists_earlier_deferred_writes(harness: &mut dyn StoreHarness) {
    write_deferred(harness.store(), |set| set.put(Family::Meta, b"cursor", b"1"));
    put(harness.store(), b"k", b"v");
    harness.reopen();
    assert!(harness.store().get(Family::Meta, b"cursor").unwrap().is_some());
}

fn empty_writes_succeed(harness: &mut dyn StoreHarness) {
    harness.store().write(&[], Durability::Synced).unwrap();
    write_deferred(harness.store(), |_| {});
    harness.reopen();
    assert!(keys(harness.store(), b"", b"\xff").is_empty());
}
