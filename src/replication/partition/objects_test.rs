//! Tests object reads as versions are added and removed. Also compares bucket listings with a plain
//! key list, both on one node and merged from two nodes that each hold half of the partitions.

use std::collections::BTreeSet;

use atoll_cluster::state::PartitionTable;
use atoll_core::model::ids::{Incarnation, Namespace, PartitionId, ReplicaId};
use atoll_core::model::namespaces::usage::NamespaceUsage;
use atoll_core::model::objects::object::{ObjectVersion, version_id};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, PartitionSet, RowHasher};
use atoll_core::model::records::Version;
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::results::ObjectView;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::store::{Durability, WriteSet};
use atoll_storage::MemoryStore;
use atoll_storage::partition::{EntryBuilder, SearchIndexGoal};
use proptest::prelude::*;

use super::*;

pub(crate) fn count() -> PartitionCount {
    PartitionCount::new(4).unwrap()
}

pub(crate) fn bucket() -> Namespace {
    "photos".parse().unwrap()
}

/// A node with all partitions.
pub(crate) struct Node {
    pub(crate) store: MemoryStore,
    partitions: Vec<(PartitionState, DigestTree)>,
    timestamp: u64,
}

impl Node {
    pub(crate) fn new() -> Self {
        let partitions = count().ids();
        Self {
            store: MemoryStore::new(),
            partitions: partitions
                .map(|partition| (PartitionState::new(partition), DigestTree::default()))
                .collect(),
            timestamp: 0,
        }
    }

    /// Applies an operation to an object and returns the version of its first change.
    pub(crate) fn write(&mut self, key: &str, operation: Operation) -> Version {
        let write = WriteRequest::new(bucket(), Key::new(key).unwrap(), Precondition::None, operation);
        let partition = partition_of(&write.namespace, &write.key, count());
        let (state, digest) = &mut self.partitions[usize::from(partition.0)];
        let rows = StoredRows {
            store: &self.store,
            partition,
        };
        self.timestamp += 1000;
        let written = Version {
            hlc: Hlc(self.timestamp),
            region: "eu".parse().unwrap(),
        };
        let replica = ReplicaId {
            region: written.region,
            incarnation: Incarnation::FIRST,
        };
        let transaction = Transaction::single(write);
        let now = WallTime::default();
        let mut builder = EntryBuilder::new(state.clone(), &rows);
        builder
            .add_writes(replica, written.hlc, now, [&transaction])
            .unwrap();
        let built = builder
            .finish(digest, &RowHasher::default(), now, &NamespaceUsage::new())
            .unwrap();
        self.store.write(&[built.writes], Durability::Synced).unwrap();
        *state = built.state;
        written
    }

    /// Performs one step of the search index in each partition, and publishes the new states.
    pub(crate) fn advance_index(&mut self, is_enabled: bool, table: &PartitionTable) {
        for (state, digest) in &mut self.partitions {
            let store = &self.store;
            let partition = state.partition;
            let now = WallTime::default();
            let rows = StoredRows { store, partition };
            let mut builder = EntryBuilder::new(state.clone(), &rows);
            let goal = if is_enabled {
                SearchIndexGoal::Built
            } else {
                SearchIndexGoal::Removed
            };
            builder.advance_search_index(&bucket(), goal, now).unwrap();
            let built = builder
                .finish(digest, &RowHasher::default(), now, &NamespaceUsage::new())
                .unwrap();
            store.write(&[built.writes], Durability::Synced).unwrap();
            *state = built.state;
            table.update(partition, |view| view.update(state, digest.root()));
        }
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

    fn page(&self, within: Option<PartitionFilter>, listing: &ObjectListing) -> ObjectPage {
        let query = ObjectQuery::Listing(listing.clone());
        match read(&self.store, count(), within, &query).unwrap() {
            QueryResult::Objects(page) => page,
            other => panic!("{other:?} is not a listing"),
        }
    }

    /// Collects all pages of a listing. If `is_split` is set, merges each page from two halves of
    /// the partitions.
    fn list(&self, listing: &ObjectListing, is_split: bool) -> Vec<ObjectEntry> {
        let mut listing = listing.clone();
        let mut entries = Vec::new();
        loop {
            let page = if is_split {
                let [one, other] = [[0, 1], [2, 3]].map(|ids| {
                    let part: PartitionSet = ids.into_iter().map(PartitionId).collect();
                    let count = count();
                    self.page(
                        Some(PartitionFilter {
                            partitions: part,
                            count,
                        }),
                        &listing,
                    )
                });
                merge_pages(one, other, listing.limit)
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
            QueryResult::Object(object) => object,
            other => panic!("{other:?} is not an object"),
        }
    }

    fn current(&self) -> Option<(SubKey, String)> {
        let current = self.object(None)?;
        Some((current.id, current.version.etag.clone()))
    }
}

fn listing(kind: ObjectListingKind, limit: usize) -> ObjectListing {
    ObjectListing {
        bucket: bucket(),
        kind,
        prefix: String::new(),
        delimiter: String::new(),
        after: None,
        limit,
    }
}

fn names(entries: &[ObjectEntry]) -> Vec<&str> {
    entries.iter().map(|entry| entry.position.name.as_str()).collect()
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
        let listing_for = |kind| ObjectListing {
            prefix: prefix.clone(),
            delimiter: delimiter.to_owned(),
            ..listing(kind, limit)
        };
        for (kind, keys) in [
            (ObjectListingKind::Objects, shown.clone()),
            (ObjectListingKind::Versions, shown.union(&hidden).cloned().collect()),
        ] {
            let listing = listing_for(kind);
            let wanted = keys.iter().filter(|key| key.starts_with(&prefix));
            let wanted: BTreeSet<&str> = wanted
                .map(|key| listing.common_prefix(key).unwrap_or(key))
                .collect();
            for is_shared in [false, true] {
                let entries = node.list(&listing, is_shared);
                // A key may have several versions.
                let mut found = names(&entries);
                found.dedup();
                prop_assert!(found.iter().eq(&wanted), "{:?}: {:?}, not {:?}", kind, found, wanted);
                prop_assert!(kind == ObjectListingKind::Versions || entries.len() == wanted.len());
            }
        }
    }
}

#[test]
fn newest_remaining_version_is_current() {
    let mut node = Node::new();
    assert_eq!(node.current(), None);
    let first = version_id(node.put("k", "1", true));
    let unversioned = node.put("k", "2", false);
    let third = version_id(node.put("k", "3", true));
    let marker = version_id(node.put("k", "", true));
    let null = null_version();
    assert_eq!(node.current(), Some((marker.clone(), String::new())));
    assert!(
        node.list(&listing(ObjectListingKind::Objects, 9), false)
            .is_empty()
    );

    let order = [&marker, &third, &null, &first];
    for limit in 1..6 {
        let versions = node.list(&listing(ObjectListingKind::Versions, limit), true);
        let visible = versions.iter().map(|entry| match &entry.item {
            ListedObject::Version { summary, is_current } => (&summary.id, *is_current),
            other => panic!("{other:?} is not a version"),
        });
        assert!(visible.eq(order.map(|id| (id, *id == marker))), "{versions:?}");
    }
    // A listing can resume after the `null` version.
    let after_null = ObjectListing {
        after: Some(ObjectPosition {
            name: "k".to_owned(),
            id: Some(NULL_VERSION.to_owned()),
        }),
        ..listing(ObjectListingKind::Versions, 9)
    };
    assert_eq!(node.list(&after_null, false).len(), 1);
    assert_eq!(node.object(Some(&null)).unwrap().written, unversioned);

    let mut remove = |id: &SubKey| {
        node.write("k", Operation::RemoveObjectVersion { id: id.clone() });
        let listed = node.list(&listing(ObjectListingKind::Objects, 9), false).len();
        (node.current().map(|(id, _)| id), listed)
    };
    assert_eq!(remove(&marker), (Some(third.clone()), 1));
    assert_eq!(remove(&third), (Some(null.clone()), 1));
    assert_eq!(remove(&null), (Some(first.clone()), 1));
    assert_eq!(remove(&first), (None, 0));
}

#[test]
fn tags_apply_only_to_tagged_version() {
    let mut node = Node::new();
    let tags = |node: &Node| node.object(None).unwrap().tags[0].0.clone();
    let tag = |timestamp| Operation::TagObject {
        id: null_version(),
        timestamp,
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
fn setting_acl_preserves_tags() {
    let mut node = Node::new();
    let set_acl = |timestamp| Operation::SetObjectAcl {
        id: null_version(),
        timestamp,
        acl: "list".to_owned(),
    };
    let first = node.put("k", "1", false);
    assert_eq!(node.object(None).unwrap().acl, None);
    node.write("k", set_acl(first));
    let found = node.object(None).unwrap();
    assert_eq!(
        (found.acl.as_deref(), found.tags[0].0.as_str()),
        (Some("list"), "as")
    );
    node.put("k", "2", false);
    node.write("k", set_acl(first));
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
    let started = node.write("k", update(&[("u1", 0)], &[]));
    node.write("k", update(&[("u1", 1), ("u1", 2), ("u1", 10), ("u2", 7)], &[]));
    for limit in 1..4 {
        let uploads = node.list(&listing(ObjectListingKind::Uploads, limit), true);
        let visible = uploads.iter().map(|entry| match &entry.item {
            ListedObject::Upload {
                initiated: started, ..
            } => (entry.position.id.as_deref().unwrap(), *started),
            other => panic!("{other:?} is not an upload"),
        });
        assert!(visible.eq([("u1", Some(started)), ("u2", None)]), "{uploads:?}");
    }
    let page = |node: &Node, id: &str, after| {
        let query = ObjectQuery::Upload {
            bucket: bucket(),
            key: Key::new("k").unwrap(),
            id: id.to_owned(),
            after,
            limit: 2,
            inline_part: 10,
        };
        let QueryResult::Upload(upload) = read(&node.store, count(), None, &query).unwrap() else {
            panic!("expected an upload");
        };
        let numbers: Vec<u32> = upload.parts.iter().map(|part| part.number).collect();
        (upload.initiated.is_some(), numbers, upload.next)
    };
    assert_eq!(page(&node, "u1", 0), (true, vec![1, 2], Some(2)));
    assert_eq!(page(&node, "u1", 2), (true, vec![10], None));
    assert_eq!(page(&node, "u", 0), (false, vec![], None));
    node.write("k", update(&[], &[("u1", 0), ("u1", 1), ("u1", 2), ("u1", 10)]));
    assert_eq!(page(&node, "u1", 0), (false, vec![], None));
}

#[test]
fn upload_query_returns_data_only_for_requested_part() {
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
        inline_part: 2,
    };
    let QueryResult::Upload(upload) = read(&node.store, count(), None, &query).unwrap() else {
        panic!("expected an upload");
    };
    let found = upload.parts.iter().map(|part| (part.part.size, &part.part.bytes));
    assert!(
        found.eq([(1, &ObjectBytes::default()), (1, &bytes)]),
        "{upload:?}"
    );
}

#[test]
fn listing_seeks_past_hash_tags_of_excluded_partitions() {
    let mut node = Node::new();
    let partition = |key: &str| partition_of(&bucket(), &Key::new(key).unwrap(), count());
    let mut keys: Vec<String> = (0..40).map(|number| format!("a{{tag}}{number:02}")).collect();
    keys.extend((0..8).map(|number| format!("a{{tag~{number}")));
    for key in &keys {
        node.put(key, "etag", false);
    }
    // A scan that reaches the end of the run fails on this malformed key.
    let last = RecordId::new(bucket(), RecordType::Object, Key::new("a{tag}39").unwrap());
    let mut malformed = NameKey::encode(&last);
    malformed.push(0xff);
    let mut set = WriteSet::new();
    set.put(Family::Names, &malformed, b"");
    node.store.write(&[set], Durability::Synced).unwrap();

    let mut partitions = PartitionSet::all(count());
    partitions.remove(partition("{tag}"));
    let listing = ObjectListing {
        bucket: bucket(),
        kind: ObjectListingKind::Objects,
        prefix: String::new(),
        delimiter: String::new(),
        after: None,
        limit: 100,
    };
    let page = node.page(
        Some(PartitionFilter {
            partitions,
            count: count(),
        }),
        &listing,
    );
    let listed: Vec<String> = page
        .entries
        .into_iter()
        .map(|entry| entry.position.name)
        .collect();
    keys.retain(|key| partitions.contains(partition(key)));
    assert!(!keys.is_empty());
    assert_eq!(listed, keys);
}
