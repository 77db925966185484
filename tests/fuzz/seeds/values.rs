//! Sample model values from which the corpus is encoded.

use std::sync::Arc;

use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{Incarnation, Key, Namespace, ReplicaId, SubKey};
use atoll_core::model::objects::bucket::{Bucket, Versioning};
use atoll_core::model::objects::object::{
    ChunkId, ChunkRef, ManifestRef, ObjectBytes, ObjectTags, ObjectValue, ObjectVersion, null_version,
    upload_part,
};
use atoll_core::model::records::change::{
    Change, ChangeMeta, Commit, ConflictPolicy, Content, Delta, Replaces,
};
use atoll_core::model::records::rows::{self, Collection, Row};
use atoll_core::model::records::{BoundedDelta, CounterExpiration, RecordId, RecordType, RowId, Version};
use atoll_core::model::time::{Hlc, WallTime};
use bytes::Bytes;

pub(crate) fn replica(region: &str, incarnation: u32) -> ReplicaId {
    ReplicaId {
        region: region.parse().unwrap(),
        incarnation: Incarnation(incarnation),
    }
}

/// A dot whose sequence number encodes to three bytes.
pub(crate) fn dot() -> Dot {
    Dot {
        replica: replica("eu-west", 1_790_000_000),
        seq: 900,
    }
}

/// A version vector with three replicas.
pub(crate) fn vector() -> VersionVector {
    let others = [
        Dot {
            replica: replica("ap-south", 1),
            seq: 3,
        },
        Dot {
            replica: replica("eu-west", 7),
            seq: 70_000,
        },
    ];
    others.into_iter().chain([dot()]).collect()
}

pub(crate) fn record(record_type: RecordType) -> RecordId {
    RecordId::new(
        "shop".parse().unwrap(),
        record_type,
        Key::new("{user1}:café").unwrap(),
    )
}

pub(crate) fn row_id(record_type: RecordType) -> RowId {
    RowId {
        record: record(record_type),
        sub_key: record_type.has_parts().then(part),
    }
}

pub(crate) fn system_record() -> RecordId {
    RecordId::new(
        Namespace::system(),
        RecordType::Register,
        Key::new("shop").unwrap(),
    )
}

pub(crate) fn version() -> Version {
    Version {
        hlc: Hlc(0x6b01_7016_d902_aba0),
        region: "us-east".parse().unwrap(),
    }
}

/// A set member or map field name.
pub(crate) fn part() -> SubKey {
    SubKey::new("member é").unwrap()
}

/// The content of a register.
pub(crate) fn content() -> Content {
    Content {
        content_type: "text/plain; charset=utf-8".to_owned(),
        payload: Bytes::from_static(b"hello"),
        expires_at: Some(WallTime::from_micros(1_790_000_000_000_000)),
    }
}

/// Every kind of delta.
pub(crate) fn deltas() -> Vec<Delta> {
    let mut deltas = vec![
        register(ConflictPolicy::Lww, Some(content())),
        Delta::Register {
            policy: ConflictPolicy::Siblings,
            replaces: Replaces::Exactly(vec![dot()]),
            content: None,
        },
        Delta::CounterTotals {
            increments: 70_000,
            decrements: 3,
            is_first: false,
            expiration: None,
        },
        Delta::CounterFloors {
            floors: vec![(replica("eu-west", 2), 5, 0)],
        },
        Delta::MemberAdd { member: part() },
        Delta::MemberRemove { member: part() },
        Delta::FieldPut {
            field: part(),
            value: Bytes::from_static(b"{\"n\": 1.10}"),
        },
        Delta::FieldRemove { field: part() },
        Delta::FlagPut { enabled: true },
        Delta::FlagRemove,
        object_put(ObjectValue::Version(object(ObjectBytes::Inline(
            Bytes::from_static(b"hello"),
        )))),
        object_put(ObjectValue::Tags(tags())),
        object_put(ObjectValue::Tombstone {
            expired: Some(version()),
        }),
        Delta::ObjectRemove { part: null_version() },
        Delta::UploadPut {
            part: upload_part("u", 7).unwrap(),
            value: object(chunks()),
        },
        Delta::UploadRemove {
            part: upload_part("u", 7).unwrap(),
        },
    ];
    deltas.extend(expiring_deltas());
    deltas.extend(bounded_deltas());
    deltas
}

/// The deltas that set a TTL or drop a record.
fn expiring_deltas() -> Vec<Delta> {
    let expires_at = content().expires_at;
    vec![
        Delta::CounterTotals {
            increments: 1,
            decrements: 0,
            is_first: true,
            expiration: expires_at.map(|at| CounterExpiration {
                at,
                others: vec![(replica("eu-west", 2), 5, 0)],
            }),
        },
        Delta::Drop(Collection::Set),
        Delta::MemberAdd { member: part() }.until(expires_at),
        Delta::FieldPut {
            field: part(),
            value: Bytes::from_static(b"1"),
        }
        .until(expires_at),
        Delta::FlagPut { enabled: false }.until(expires_at),
    ]
}

fn object_put(value: ObjectValue) -> Delta {
    let part = null_version();
    Delta::ObjectPut { part, value }
}

pub(crate) fn bucket() -> Bucket {
    Bucket {
        id: 7,
        changes: 2,
        created: WallTime::from_micros(1_790_000_000_000_000),
        versioning: Versioning::Enabled,
        owner: "ada".to_owned(),
        documents: [("cors".to_owned(), "<x/>".to_owned())].into(),
    }
}

fn pairs(name: &str) -> Vec<(String, String)> {
    vec![(name.to_owned(), "é".to_owned())]
}

pub(crate) fn tags() -> ObjectTags {
    ObjectTags {
        version: version(),
        tags: pairs("tag"),
    }
}

/// Object data stored as two chunks.
pub(crate) fn chunks() -> ObjectBytes {
    let chunk = |bytes: &[u8], len| ChunkRef {
        id: ChunkId::in_default_scope(bytes),
        len,
    };
    ObjectBytes::Chunks(vec![chunk(b"one", 1024 * 1024), chunk(b"two", 3)])
}

/// Object data stored through one manifest.
pub(crate) fn manifests() -> ObjectBytes {
    let id = ChunkId::in_default_scope(b"manifest");
    let len = 5 << 30;
    ObjectBytes::Manifests(vec![ManifestRef { id, len }])
}

/// An object version with the given data.
pub(crate) fn object(bytes: ObjectBytes) -> Arc<ObjectVersion> {
    let size = match &bytes {
        ObjectBytes::Inline(bytes) => bytes.len() as u64,
        ObjectBytes::Chunks(chunks) => chunks.iter().map(|chunk| u64::from(chunk.len)).sum(),
        ObjectBytes::Manifests(manifests) => manifests.iter().map(|manifest| manifest.len).sum(),
    };
    Arc::new(ObjectVersion {
        is_delete_marker: false,
        size,
        etag: "5d41402abc4b2a76b9719d911017c592".to_owned(),
        headers: pairs("content-type"),
        metadata: pairs("name"),
        checksums: pairs("crc64nvme"),
        part_sizes: vec![5, 70_000],
        tags: pairs("tag"),
        bytes,
        ..ObjectVersion::default()
    })
}

fn register(policy: ConflictPolicy, content: Option<Content>) -> Delta {
    Delta::Register {
        policy,
        replaces: Replaces::Seen,
        content,
    }
}

/// A commit that contains `deltas`.
pub(crate) fn commit(deltas: Vec<Delta>) -> Commit {
    let change = |delta: Delta| Change {
        record: record(delta.record_type()),
        delta,
    };
    Commit {
        origin: replica("us-east", 1_790_000_001),
        first_seq: 300,
        hlc: Hlc(0x6b01_7016_d902_aba0),
        deps: vector(),
        changes: deltas.into_iter().map(change).collect(),
        notifications: Vec::new(),
    }
}

/// Merges concurrent deltas into a row.
fn row(deltas: &[Delta]) -> Row {
    let no_deps = VersionVector::new();
    let mut row = None;
    for (delta, number) in deltas.iter().zip(1_u64..) {
        let metadata = ChangeMeta {
            dot: Dot {
                replica: replica(&format!("r{number}"), 1),
                seq: 250 + number,
            },
            hlc: Hlc(number << 40),
            deps: &no_deps,
        };
        row = rows::merge(row, delta, &metadata).unwrap().0;
    }
    row.unwrap()
}

/// A register with one version.
pub(crate) fn register_row() -> Row {
    row(&[register(ConflictPolicy::Lww, Some(content()))])
}

/// A register with three siblings, including a tombstone.
pub(crate) fn siblings_row() -> Row {
    let version = |content| register(ConflictPolicy::Siblings, content);
    row(&[version(Some(content())), version(None), version(Some(content()))])
}

/// A counter that two replicas have changed.
pub(crate) fn counter_row() -> Row {
    let totals = |increments| Delta::CounterTotals {
        increments,
        decrements: 3,
        is_first: false,
        expiration: None,
    };
    let floors = vec![(replica("r1", 1), 5, 0)];
    row(&[totals(70_000), totals(u64::MAX), Delta::CounterFloors { floors }])
}

/// A member that was added twice.
pub(crate) fn member_row() -> Row {
    row(&[
        Delta::MemberAdd { member: part() },
        Delta::MemberAdd { member: part() },
    ])
}

/// A field with two values.
pub(crate) fn field_row() -> Row {
    let put = |value| Delta::FieldPut {
        field: part(),
        value: Bytes::from_static(value),
    };
    row(&[put(b"{\"n\": 1.10}"), put(b"null")])
}

fn bounded_deltas() -> [Delta; 3] {
    let replica = replica("r1", 1);
    let seq = 1;
    let ledger = Dot { replica, seq };
    let update = BoundedDelta::Update {
        ledger,
        account: None,
        balances: [(replica, -3)].into(),
        absorbed: vec![ledger],
        added: -3,
    };
    [
        BoundedDelta::Create { rights: 9, floor: -1 },
        update,
        BoundedDelta::Remove(vec![ledger]),
    ]
    .map(|delta| Delta::Bounded(Box::new(delta)))
}

/// A newly created bounded counter.
pub(crate) fn bounded_row() -> Row {
    row(&bounded_deltas()[..1])
}

/// A flag that was concurrently enabled and disabled.
pub(crate) fn flag_row() -> Row {
    row(&[true, false].map(|enabled| Delta::FlagPut { enabled }))
}

/// An object with two concurrent versions.
pub(crate) fn object_row() -> Row {
    let put = |bytes| object_put(ObjectValue::Version(object(bytes)));
    row(&[put(chunks()), put(manifests())])
}

/// Object tags that were set after the upload.
pub(crate) fn tags_row() -> Row {
    row(&[object_put(ObjectValue::Tags(tags()))])
}

/// One part of a multipart upload.
pub(crate) fn upload_row() -> Row {
    row(&[Delta::UploadPut {
        part: upload_part("u", 7).unwrap(),
        value: object(chunks()),
    }])
}
