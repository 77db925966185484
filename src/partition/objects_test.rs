//! Tests object reads as versions are added and removed. Also compares bucket listings with a plain
//! key list, both on one node and merged from two nodes that each hold half of the partitions.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::model::digest::{Digest, RowHasher};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{Incarnation, Namespace, PartitionId, ReplicaId};
use crate::model::object::{ObjectVersion, version_id};
use crate::model::partition::PartitionState;
use crate::model::partition_set::PartitionSet;
use crate::model::request::{Operation, Precondition, Transaction, WriteRequest};
use crate::model::usage::NamespaceUsage;
use crate::ports::store::Durability;
use crate::storage::MemoryStore;
use crate::storage::partition::EntryBuilder;

fn count() -> PartitionCount {
    PartitionCount::new(4).unwrap()
}

fn bucket() -> Namespace {
    "photos".parse().unwrap()
}

/// A node with all partitions.
struct Node {
    store: MemoryStore,
    partitions: Vec<(PartitionState, Digest)>,
    stamp: u64,
}

impl Node {
    fn new() -> Self {
        let partitions = count().ids();
        Self {
            store: MemoryStore::new(),
            partitions: partitions
                .map(|partition| (PartitionState::new(partition), Digest::default()))
                .collect(),
            stamp: 0,
        }
    }

    /// Applies an operation to an object and returns the version of its first change.
    fn write(&mut self, key: &str, operation: Operation) -> Version {
        let write = WriteRequest::new(bucket(), Key::new(key).unwrap(), Precondition::None, operation);
        let partition = partition_of(&write.namespace, &write.key, count());
        let (state, digest) = &mut self.partitions[usize::from(partition.0)];
        let rows = StoredRows {
            store: &self.store,
            partition,
        };
        self.stamp += 1000;
        let written = Version {
            hlc: Hlc(self.stamp),
            region: "eu".parse().unwrap(),
        };
        let replica = ReplicaId {
            region: written.region,
            incarnation: Incarnation::FIRST,
        };
        let (transaction, now) = (Transaction::single(write), WallTime::default());
        let mut builder = EntryBuilder::new(state.clone(), &rows);
        builder
            .add_writes(replica, written.hlc, now, [&transaction])
            .unwrap();
        let built = builder.finish(digest, &RowHasher::default(), now, &NamespaceUsage::new());
        self.store.write(&[built.writes], Durability::Synced).unwrap();
        *state = built.state;
        written
    }

    fn put(&mut self, key: &str, etag: &str, keeps_versions: bool) -> Version {
        let version = ObjectVersion {
            is_delete_marker: etag.is_empty(),
            etag: etag.to_owned(),
            tags: vec![("as".to_owned(), "written".to_owned())],
            ..ObjectVersion::default()
        };
        let version = Arc::new(version);
        self.write(
            key,
            Operation::PutObject {
                version,
                keeps_versions,
            },
        )
    }

    fn page(&self, within: Option<Within>, listing: &ObjectListing) -> ObjectPage {
        let query = ObjectQuery::Listing(listing.clone());
        match read(&self.store, count(), within, &query).unwrap() {
            Answer::Objects(page) => page,
            other => panic!("{other:?} is not a listing"),
        }
    }

    /// Collects all pages of a listing. If `is_shared` is set, merges each page from two halves of
    /// the partitions.
    fn list(&self, listing: &ObjectListing, is_shared: bool) -> Vec<ObjectEntry> {
        let (mut listing, mut entries) = (listing.clone(), Vec::new());
        loop {
            let page = if is_shared {
                let [one, other] = [[0, 1], [2, 3]].map(|ids| {
                    let part: PartitionSet = ids.into_iter().map(PartitionId).collect();
                    let count = count();
                    self.page(Some(Within { part, count }), &listing)
                });
                join(one, other, listing.limit)
            } else {
                self.page(None, &listing)
            };
            assert!(page.entries.len() <= listing.limit);
            entries.extend(page.entries);
            match page.next {
                Some(next) => listing.after = Some(next),
                None => return entries,
            }
        }
    }

    fn object(&self, id: Option<&SubKey>) -> Option<ObjectView> {
        let query = ObjectQuery::Version {
            bucket: bucket(),
            key: Key::new("k").unwrap(),
            id: id.cloned(),
        };
        match read(&self.store, count(), None, &query).unwrap() {
            Answer::Object(object) => object,
            other => panic!("{other:?} is not an object"),
        }
    }

    fn current(&self) -> Option<(SubKey, String)> {
        let current = self.object(None)?;
        Some((current.id, current.version.etag.clone()))
    }
}

fn listing(what: Listed, limit: usize) -> ObjectListing {
    ObjectListing {
        bucket: bucket(),
        what,
        prefix: String::new(),
        delimiter: String::new(),
        after: None,
        limit,
    }
}

fn names(entries: &[ObjectEntry]) -> Vec<&str> {
    entries.iter().map(|entry| entry.place.name.as_str()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn pages_show_each_key_or_common_prefix_once(
        shown in prop::collection::btree_set("[ab/]{1,5}", 0..12),
        hidden in prop::collection::btree_set("[ab/]{1,5}", 0..12),
        prefix in "[ab/]{0,2}",
        delimiter in prop_oneof![Just(""), Just("/"), Just("b"), Just("a/")],
        limit in 1..5_usize,
    ) {
        let mut node = Node::new();
        for key in &hidden {
            node.put(key, "", true);
        }
        for key in &shown {
            node.put(key, "e", false);
        }
        let of = |what| ObjectListing {
            prefix: prefix.clone(),
            delimiter: delimiter.to_owned(),
            ..listing(what, limit)
        };
        for (what, keys) in [
            (Listed::Objects, shown.clone()),
            (Listed::Versions, shown.union(&hidden).cloned().collect()),
        ] {
            let listing = of(what);
            let wanted = keys.iter().filter(|key| key.starts_with(&prefix));
            let wanted: BTreeSet<&str> = wanted
                .map(|key| listing.common_prefix(key).unwrap_or(key))
                .collect();
            for is_shared in [false, true] {
                let entries = node.list(&listing, is_shared);
                // A key may have several versions.
                let mut found = names(&entries);
                found.dedup();
                prop_assert!(found.iter().eq(&wanted), "{:?}: {:?}, not {:?}", what, found, wanted);
                prop_assert!(what == Listed::Versions || entries.len() == wanted.len());
            }
        }
    }
}

#[test]
fn the_newest_version_is_the_current_one_whatever_comes_and_goes() {
    let mut node = Node::new();
    assert_eq!(node.current(), None);
    let first = version_id(node.put("k", "1", true));
    let unversioned = node.put("k", "2", false);
    let third = version_id(node.put("k", "3", true));
    let marker = version_id(node.put("k", "", true));
    let null = null_version();
    assert_eq!(node.current(), Some((marker.clone(), String::new())));
    assert!(node.list(&listing(Listed::Objects, 9), false).is_empty());

    let order = [&marker, &third, &null, &first];
    for limit in 1..6 {
        let versions = node.list(&listing(Listed::Versions, limit), true);
        let shown = versions.iter().map(|entry| match &entry.shown {
            ListedObject::Version { summary, is_current } => (&summary.id, *is_current),
            other => panic!("{other:?} is not a version"),
        });
        assert!(shown.eq(order.map(|id| (id, *id == marker))), "{versions:?}");
    }
    // A listing can resume after the `null` version.
    let behind = ObjectListing {
        after: Some(ObjectPlace {
            name: "k".to_owned(),
            id: Some(NULL_VERSION.to_owned()),
        }),
        ..listing(Listed::Versions, 9)
    };
    assert_eq!(node.list(&behind, false).len(), 1);
    assert_eq!(node.object(Some(&null)).unwrap().written, unversioned);

    let mut remove = |id: &SubKey| {
        node.write("k", Operation::RemoveObjectVersion { id: id.clone() });
        let listed = node.list(&listing(Listed::Objects, 9), false).len();
        (node.current().map(|(id, _)| id), listed)
    };
    assert_eq!(remove(&marker), (Some(third.clone()), 1));
    assert_eq!(remove(&third), (Some(null.clone()), 1));
    assert_eq!(remove(&null), (Some(first.clone()), 1));
    assert_eq!(remove(&first), (None, 0));
}

#[test]
fn tags_count_for_the_version_that_they_were_set_for() {
    let mut node = Node::new();
    let tags = |node: &Node| node.object(None).unwrap().tags[0].0.clone();
    let tag = |of| Operation::TagObject {
        id: null_version(),
        of,
        tags: vec![("later".to_owned(), String::new())],
    };
    let first = node.put("k", "1", false);
    assert_eq!(tags(&node), "as");
    node.write("k", tag(first));
    assert_eq!(tags(&node), "later");
    node.put("k", "2", false);
    assert_eq!(tags(&node), "as");
    node.write("k", tag(first));
    assert_eq!(tags(&node), "as", "the tagged version was overwritten");
}

#[test]
fn an_access_control_list_is_changed_without_the_tags() {
    let mut node = Node::new();
    let share = |of| Operation::ShareObject {
        id: null_version(),
        of,
        acl: "list".to_owned(),
    };
    let first = node.put("k", "1", false);
    assert_eq!(node.object(None).unwrap().acl, None);
    node.write("k", share(first));
    let found = node.object(None).unwrap();
    assert_eq!(
        (found.acl.as_deref(), found.tags[0].0.as_str()),
        (Some("list"), "as")
    );
    node.put("k", "2", false);
    node.write("k", share(first));
    assert_eq!(
        node.object(None).unwrap().acl,
        None,
        "the ACL belongs to the overwritten version"
    );
}

#[test]
fn an_upload_is_listed_once_with_its_parts_in_pages() {
    let mut node = Node::new();
    let update = |parts: &[(&str, u32)], removed: &[(&str, u32)]| {
        let part = |(upload, number): &(&str, u32)| upload_part(upload, *number).unwrap();
        Operation::UpdateUpload {
            set: parts.iter().map(|id| (part(id), Arc::default())).collect(),
            remove: removed.iter().map(part).collect(),
        }
    };
    let begun = node.write("k", update(&[("u1", 0)], &[]));
    node.write("k", update(&[("u1", 1), ("u1", 2), ("u1", 10), ("u2", 7)], &[]));
    for limit in 1..4 {
        let uploads = node.list(&listing(Listed::Uploads, limit), true);
        let shown = uploads.iter().map(|entry| match &entry.shown {
            ListedObject::Upload { begun } => (entry.place.id.as_deref().unwrap(), *begun),
            other => panic!("{other:?} is not an upload"),
        });
        assert!(shown.eq([("u1", Some(begun)), ("u2", None)]), "{uploads:?}");
    }
    let page = |node: &Node, id: &str, after| {
        let query = ObjectQuery::Upload {
            bucket: bucket(),
            key: Key::new("k").unwrap(),
            id: id.to_owned(),
            after,
            limit: 2,
            whole: 10,
        };
        let Answer::Upload(upload) = read(&node.store, count(), None, &query).unwrap() else {
            panic!("expected an upload");
        };
        let numbers: Vec<u32> = upload.parts.iter().map(|part| part.number).collect();
        (upload.begun.is_some(), numbers, upload.next)
    };
    assert_eq!(page(&node, "u1", 0), (true, vec![1, 2], Some(2)));
    assert_eq!(page(&node, "u1", 2), (true, vec![10], None));
    assert_eq!(page(&node, "u", 0), (false, vec![], None));
    node.write("k", update(&[], &[("u1", 0), ("u1", 1), ("u1", 2), ("u1", 10)]));
    assert_eq!(page(&node, "u1", 0), (false, vec![], None));
}

#[test]
fn of_the_parts_of_an_upload_one_comes_with_its_bytes() {
    let mut node = Node::new();
    let bytes = ObjectBytes::Inline("a".into());
    let part = |number| {
        let part = ObjectVersion {
            size: 1,
            bytes: bytes.clone(),
            ..ObjectVersion::default()
        };
        (upload_part("u", number).unwrap(), Arc::new(part))
    };
    let update = Operation::UpdateUpload {
        set: vec![part(1), part(2)],
        remove: Vec::new(),
    };
    node.write("k", update);
    let query = ObjectQuery::Upload {
        bucket: bucket(),
        key: Key::new("k").unwrap(),
        id: "u".to_owned(),
        after: 0,
        limit: 9,
        whole: 2,
    };
    let Answer::Upload(upload) = read(&node.store, count(), None, &query).unwrap() else {
        panic!("expected an upload");
    };
    let found = upload.parts.iter().map(|part| (part.part.size, &part.part.bytes));
    assert!(
        found.eq([(1, &ObjectBytes::default()), (1, &bytes)]),
        "{upload:?}"
    );
}
