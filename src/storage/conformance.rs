//! Conformance suite for [`Store`], run against both RocksDB and the in-memory store.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::ports::store::{Durability, Family, Store, StoreView, WriteSet};

/// A store under test that can be closed or crashed, and then reopened.
pub(crate) trait Lab {
    fn store(&self) -> &dyn Store;
    /// Closes or crashes the store and reopens it.
    fn reopen(&mut self);
}

type Check = fn(&mut dyn Lab);

const CHECKS: &[Check] = &[
    what_was_put_is_got_per_family,
    keys_and_values_are_any_bytes,
    values_of_4_mib_fit,
    updates_of_a_set_take_effect_in_order,
    sets_of_a_write_take_effect_in_order,
    a_range_ends_before_its_end,
    an_inverted_or_empty_range_is_nothing,
    a_scan_is_in_byte_order_and_stops_when_told,
    the_last_of_a_range_is_what_a_scan_ends_with,
    a_scan_sees_one_moment,
    a_visitor_may_use_the_store,
    a_view_shows_one_moment,
    pages_of_a_view_make_up_its_range,
    views_are_apart_from_each_other,
    a_write_is_seen_whole_or_not_at_all,
    reads_see_writes_that_returned,
    synced_writes_survive,
    a_synced_write_carries_deferred_ones,
    writes_of_nothing_are_fine,
];

/// Runs each check against a fresh store.
pub(crate) fn check(new_lab: &dyn Fn() -> Box<dyn Lab>) {
    for check in CHECKS {
        check(new_lab().as_mut());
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

fn defer(store: &dyn Store, build: impl FnOnce(&mut WriteSet)) {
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

fn what_was_put_is_got_per_family(lab: &mut dyn Lab) {
    let store = lab.store();
    for family in Family::ALL {
        defer(store, |set| set.put(family, b"key", family.name().as_bytes()));
    }
    for family in Family::ALL {
        let found = store.get(family, b"key").unwrap().unwrap();
        assert_eq!(found, family.name().as_bytes());
        assert_eq!(store.get(family, b"ke").unwrap(), None);
    }
    defer(store, |set| set.delete(Family::Rows, b"key"));
    assert_eq!(get(store, b"key"), None);
    assert!(store.get(Family::Log, b"key").unwrap().is_some());
}

fn keys_and_values_are_any_bytes(lab: &mut dyn Lab) {
    let store = lab.store();
    let all: Vec<u8> = (0..=u8::MAX).collect();
    for key in [&b""[..], b"\0", b"\0\0", b"\xff", &all] {
        put(store, key, key);
        assert_eq!(get(store, key).as_deref(), Some(key));
    }
    assert_eq!(keys(store, b"", b"\xff\xff").len(), 5);
}

fn values_of_4_mib_fit(lab: &mut dyn Lab) {
    let store = lab.store();
    let value: Vec<u8> = (0..4 * 1024 * 1024u32)
        .map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0])
        .collect();
    put(store, b"large", &value);
    assert!(get(store, b"large") == Some(value.clone()));
    lab.reopen();
    assert!(get(lab.store(), b"large") == Some(value));
}

fn updates_of_a_set_take_effect_in_order(lab: &mut dyn Lab) {
    let store = lab.store();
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

fn sets_of_a_write_take_effect_in_order(lab: &mut dyn Lab) {
    let store = lab.store();
    let sets = [
        set(|set| set.put(Family::Rows, b"k", b"1")),
        set(|set| set.delete_range(Family::Rows, b"k", b"l")),
        set(|set| set.put(Family::Rows, b"k", b"3")),
    ];
    store.write(&sets, Durability::Synced).unwrap();
    assert_eq!(get(store, b"k"), Some(b"3".to_vec()));
}

fn a_range_ends_before_its_end(lab: &mut dyn Lab) {
    let store = lab.store();
    for key in [b"a", b"b", b"c", b"d"] {
        put(store, key, b"");
    }
    assert_eq!(keys(store, b"b", b"d"), [b"b", b"c"]);
    assert_eq!(keys(store, b"bb", b"d\0"), [b"c", b"d"]);
    write(store, |set| set.delete_range(Family::Rows, b"b", b"d"));
    assert_eq!(keys(store, b"", b"z"), [b"a", b"d"]);
    assert_eq!(get(store, b"b"), None);
}

fn an_inverted_or_empty_range_is_nothing(lab: &mut dyn Lab) {
    put(lab.store(), b"m", b"");
    write(lab.store(), |set| {
        set.delete_range(Family::Rows, b"z", b"a");
        set.delete_range(Family::Rows, b"m", b"m");
    });
    assert!(keys(lab.store(), b"z", b"a").is_empty());
    assert!(keys(lab.store(), b"m", b"m").is_empty());
    lab.reopen();
    assert_eq!(keys(lab.store(), b"a", b"z"), [b"m"]);
}

fn a_scan_is_in_byte_order_and_stops_when_told(lab: &mut dyn Lab) {
    let store = lab.store();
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

fn the_last_of_a_range_is_what_a_scan_ends_with(lab: &mut dyn Lab) {
    for key in [&b"a"[..], b"b", b"b\0", b"c", b"d"] {
        put(lab.store(), key, key);
    }
    let check = |store: &dyn Store| {
        let ends = [&b""[..], b"a", b"b", b"b\0", b"b\0\0", b"c", b"cc", b"d", b"z"];
        for from in ends {
            for to in ends {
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
    check(lab.store());
    // Delete ranges at both ends and in the middle.
    for (from, to) in [(b"d", b"z"), (b"a", b"b"), (b"b", b"c")] {
        write(lab.store(), |set| set.delete_range(Family::Rows, from, to));
        check(lab.store());
    }
    lab.reopen();
    check(lab.store());
}

fn a_scan_sees_one_moment(lab: &mut dyn Lab) {
    let store = lab.store();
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

fn a_visitor_may_use_the_store(lab: &mut dyn Lab) {
    let store = lab.store();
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

fn a_view_shows_one_moment(lab: &mut dyn Lab) {
    let store = lab.store();
    for key in [b"a", b"b", b"c", b"d"] {
        put(store, key, b"old");
    }
    defer(store, |set| set.put(Family::Names, b"n", b"old"));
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
    let asked = [b"o", b"n", b"m"].map(|key| key.to_vec()).to_vec();
    let old = Some(Bytes::from_static(b"old"));
    assert_eq!(view.get_all(Family::Names, asked).unwrap(), [None, old, None]);
}

fn pages_of_a_view_make_up_its_range(lab: &mut dyn Lab) {
    for key in [b"a", b"b", b"c", b"d"] {
        put(lab.store(), key, b"123");
    }
    let view = lab.store().view().unwrap();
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

fn views_are_apart_from_each_other(lab: &mut dyn Lab) {
    let store = lab.store();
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

fn a_write_is_seen_whole_or_not_at_all(lab: &mut dyn Lab) {
    let store = lab.store();
    let members = [b"a", b"b", b"c", b"d"];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..200u8 {
                defer(store, |set| {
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

fn reads_see_writes_that_returned(lab: &mut dyn Lab) {
    let store = lab.store();
    std::thread::scope(|scope| {
        for thread in 0..4u8 {
            scope.spawn(move || {
                for round in 0..100u8 {
                    defer(store, |set| set.put(Family::Rows, &[thread], &[round]));
                    assert_eq!(get(store, &[thread]), Some(vec![round]));
                }
            });
        }
    });
}

fn synced_writes_survive(lab: &mut dyn Lab) {
    for round in 0..3u8 {
        put(lab.store(), &[round], b"value");
        let generation = lab.store().generation();
        let recovered = lab.store().recover().unwrap();
        assert_eq!(
            recovered, generation,
            "recovering a healthy store should be a no-op"
        );
        lab.reopen();
        assert_eq!(keys(lab.store(), b"", b"\xff").len(), usize::from(round) + 1);
    }
    write(lab.store(), |set| set.delete(Family::Rows, &[1]));
    lab.reopen();
    assert_eq!(keys(lab.store(), b"", b"\xff"), [[0], [2]]);
}

fn a_synced_write_carries_deferred_ones(lab: &mut dyn Lab) {
    defer(lab.store(), |set| set.put(Family::Meta, b"cursor", b"1"));
    put(lab.store(), b"k", b"v");
    lab.reopen();
    assert!(lab.store().get(Family::Meta, b"cursor").unwrap().is_some());
}

fn writes_of_nothing_are_fine(lab: &mut dyn Lab) {
    lab.store().write(&[], Durability::Synced).unwrap();
    defer(lab.store(), |_| {});
    lab.reopen();
    assert!(keys(lab.store(), b"", b"\xff").is_empty());
}
