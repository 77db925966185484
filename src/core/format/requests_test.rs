//! Tests size limits and the rejection of requests that no client API can produce. The fuzz corpus
//! pins the encodings and covers corrupt input.

use std::sync::Arc;

use super::*;
use crate::format::samples_test::replica;
use crate::model::ids::{Key, SubKey};
use crate::model::objects::ChunkScope;
use crate::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery};
use crate::model::objects::object::{ObjectBytes, null_version};
use crate::model::records::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope};
use crate::model::records::{RecordId, RecordType};
use crate::model::time::{Hlc, WallTime};

fn part(text: &str) -> SubKey {
    SubKey::new(text).unwrap()
}

fn content() -> Content {
    Content {
        content_type: "text/plain".to_owned(),
        payload: Bytes::from_static(b"hi"),
        expires_at: Some(WallTime::from_micros(300)),
    }
}

fn write(operation: Operation) -> WriteRequest {
    let namespace = "shop".parse().unwrap();
    let key = Key::new("k").unwrap();
    WriteRequest::new(namespace, key, Precondition::None, operation)
}

fn put(content: Content, context: Option<Vec<Version>>) -> WriteRequest {
    write(Operation::PutRegister { content, context })
}

fn set(add: Vec<SubKey>, remove: Vec<SubKey>) -> WriteRequest {
    write(Operation::UpdateSet { add, remove })
}

fn map(value: Bytes) -> WriteRequest {
    write(Operation::UpdateMap {
        set: vec![(part("f"), value)],
        remove: vec![part("g")],
    })
}

/// Returns an object with `inline` bytes of inline data and `tags` bytes of tags.
fn object(inline: usize, tags: usize) -> Arc<ObjectVersion> {
    Arc::new(ObjectVersion {
        size: inline as u64,
        bytes: ObjectBytes::Inline(vec![7; inline].into()),
        // Each tag has two bytes of overhead.
        tags: vec![(String::new(), "x".repeat(tags - 2))],
        ..ObjectVersion::default()
    })
}

fn version() -> Version {
    Version {
        hlc: Hlc(9),
        region: replica("eu", 2).region,
    }
}

fn execute(request: Request) -> PeerRequest {
    PeerRequest::Execute(Box::new(request))
}

fn decoded(writes: Vec<WriteRequest>) -> Result<PeerRequest, DecodeError> {
    let namespace = writes
        .first()
        .map_or_else(Namespace::system, |first| first.namespace.clone());
    let transaction = Transaction {
        bucket: None,
        writes,
        idempotency: None,
    };
    PeerRequest::decode(&execute(Request::new(namespace, Action::Write(transaction))).encode())
}

#[test]
fn write_limits_are_inclusive() {
    let with_type = |bytes| Content {
        content_type: "x".repeat(bytes),
        ..content()
    };
    let payload = |bytes| Content {
        payload: vec![7; bytes].into(),
        ..content()
    };
    let parts = |count: usize| {
        (0..count)
            .map(|number| part(&number.to_string()))
            .collect::<Vec<_>>()
    };
    let seen = |count| Some(vec![version(); count]);
    let delete = |context| write(Operation::DeleteRegister { context });
    let operations = limits::OPERATIONS_PER_REQUEST_MAX;
    let half = set(parts(operations / 2), Vec::new());
    for (good, bad) in [
        (
            vec![write(Operation::ResetCounter); operations],
            vec![write(Operation::ResetCounter); operations + 1],
        ),
        (
            vec![half.clone(), half.clone()],
            vec![half.clone(), half, delete(None)],
        ),
        (
            vec![put(with_type(limits::CONTENT_TYPE_BYTES_MAX), None)],
            vec![put(with_type(limits::CONTENT_TYPE_BYTES_MAX + 1), None)],
        ),
        (
            vec![put(payload(limits::VALUE_BYTES_MAX), None)],
            vec![put(payload(limits::VALUE_BYTES_MAX + 1), None)],
        ),
        (
            vec![map(vec![b'1'; limits::VALUE_BYTES_MAX].into())],
            vec![map(vec![b'1'; limits::VALUE_BYTES_MAX + 1].into())],
        ),
        (
            // An empty context is valid: a forced namespace change uses it to override all existing
            // versions.
            vec![
                put(content(), seen(0)),
                put(content(), seen(limits::CONTEXT_VERSIONS_MAX)),
            ],
            vec![put(content(), seen(limits::CONTEXT_VERSIONS_MAX + 1))],
        ),
        (
            vec![delete(seen(limits::CONTEXT_VERSIONS_MAX))],
            vec![delete(seen(limits::CONTEXT_VERSIONS_MAX + 1))],
        ),
        (vec![put(content(), None)], vec![put(with_type(0), None)]),
        (
            vec![put(payload(limits::VALUE_BYTES_MAX), None); 3],
            vec![put(payload(limits::VALUE_BYTES_MAX), None); 4],
        ),
    ] {
        assert!(decoded(good.clone()).is_ok(), "{} writes", good.len());
        assert!(decoded(bad).is_err(), "{} writes", good.len());
    }
}

#[test]
fn oversized_object_rows_are_rejected() {
    let put_object = |version| {
        write(Operation::PutObject {
            version,
            keeps_versions: true,
        })
    };
    let upload = |version| {
        write(Operation::UpdateUpload {
            set: vec![(part("u/00001"), version)],
            remove: Vec::new(),
        })
    };
    let tag = |version: Arc<ObjectVersion>| {
        write(Operation::TagObject {
            id: null_version(),
            timestamp: self::version(),
            tags: version.tags.clone(),
        })
    };
    let share = |len: usize| {
        write(Operation::SetObjectAcl {
            id: null_version(),
            timestamp: self::version(),
            acl: "x".repeat(len),
        })
    };
    let inline = limits::OBJECT_INLINE_BYTES_MAX;
    let text = limits::OBJECT_TEXT_BYTES_MAX;
    for (good, bad) in [
        (
            put_object(object(inline, text)),
            put_object(object(inline + 1, text)),
        ),
        (upload(object(inline, text)), upload(object(inline, text + 1))),
        (tag(object(0, text)), tag(object(0, text + 1))),
        (share(text), share(text + 1)),
    ] {
        assert!(decoded(vec![good]).is_ok());
        assert!(
            decoded(vec![bad.clone()]).is_err(),
            "{:?}",
            bad.operation.record_type()
        );
    }
}

#[test]
fn transaction_invariants_are_validated() {
    let several = WriteRequest {
        precondition: Precondition::Exists,
        ..set(vec![part("a"), part("b")], Vec::new())
    };
    assert!(decoded(vec![several]).is_err(), "a precondition on two members");
    for content_type in ["text/é", "a\nb", "a\0"] {
        let content = Content {
            content_type: content_type.to_owned(),
            ..content()
        };
        assert!(decoded(vec![put(content, None)]).is_err(), "{content_type:?}");
    }
    assert!(decoded(Vec::new()).is_err(), "an empty transaction");
    let reset = write(Operation::ResetCounter);
    let mut other_partition = reset.clone();
    let mut other_namespace = reset.clone();
    other_partition.key = Key::new("other").unwrap();
    other_namespace.namespace = "blog".parse().unwrap();
    assert!(
        decoded(vec![reset.clone(), other_partition.clone()]).is_err(),
        "two partitions"
    );
    assert!(
        decoded(vec![reset.clone(), other_namespace]).is_err(),
        "two namespaces"
    );
    // Namespace settings are exempt from the single-partition check.
    let settings = [reset.clone(), other_partition].map(|write| WriteRequest {
        namespace: Namespace::system(),
        ..write
    });
    assert!(decoded(settings.to_vec()).is_ok());
    let idempotent = Transaction {
        bucket: None,
        writes: vec![reset],
        idempotency: Some(Idempotency {
            scope: IdempotencyScope {
                namespace: "shop".parse().unwrap(),
                key: IdempotencyKey::new("id").unwrap(),
            },
            fingerprint: Fingerprint([7; 32]),
            pin_to: None,
        }),
    };
    let good = execute(Request::new("shop".parse().unwrap(), Action::Write(idempotent)));
    let key = b"\x02id";
    let mut bytes = good.encode().to_vec();
    let offset = bytes.windows(3).position(|window| window == key).unwrap();
    bytes[offset + 1] = b'\n';
    assert!(PeerRequest::decode(&bytes).is_err(), "an idempotency key");
}

#[test]
fn invalid_reads_are_rejected() {
    let record = |kind| RecordId::new("shop".parse().unwrap(), kind, Key::new("k").unwrap());
    let page = |limit, after: usize| PageRequest {
        after: Some("k".repeat(after)),
        limit,
    };
    let keys = |prefix: usize| {
        Action::Read(Query::Keys {
            namespace: "shop".parse().unwrap(),
            record_type: RecordType::Set,
            prefix: "k".repeat(prefix),
            page: page(1, 1),
        })
    };
    let conflicts = |limit| {
        Action::Read(Query::Conflicts {
            is_newest_first: false,
            namespace: None,
            from: Bytes::new(),
            limit,
        })
    };
    let members = |page| Action::Read(Query::Parts(record(RecordType::Set), page));
    let key_max = limits::KEY_BYTES_MAX;
    let objects = |limit, name: usize| {
        let listing = ObjectListing {
            bucket: "shop".parse().unwrap(),
            kind: ObjectListingKind::Versions,
            prefix: "k".repeat(name),
            delimiter: "/".to_owned(),
            after: Some(ObjectPosition::after(&"k".repeat(name))),
            limit,
        };
        Action::Read(Query::Objects(ObjectQuery::Listing(listing)))
    };
    let page_max = limits::OBJECT_LISTING_MAX;
    for (good, bad) in [
        (objects(page_max, key_max), objects(page_max + 1, key_max)),
        (objects(1, key_max), objects(1, key_max + 1)),
        (
            Action::Get(record(RecordType::Counter).row()),
            Action::Get(record(RecordType::Set).row()),
        ),
        (
            Action::Get(record(RecordType::Map).sub_row(part("f"))),
            Action::Get(record(RecordType::Register).sub_row(part("f"))),
        ),
        (
            members(page(limits::LISTING_MAX, key_max)),
            Action::Read(Query::Parts(record(RecordType::Counter), page(1, 1))),
        ),
        (members(page(1, 1)), members(page(limits::LISTING_MAX + 1, 1))),
        (members(page(1, 1)), members(page(0, 1))),
        (members(page(1, 1)), members(page(1, key_max + 1))),
        (keys(key_max), keys(key_max + 1)),
        (
            conflicts(limits::CONFLICTS_MAX),
            conflicts(limits::CONFLICTS_MAX + 1),
        ),
    ] {
        let decoded = |action| {
            let request = Request::new("shop".parse().unwrap(), action);
            PeerRequest::decode(&execute(request).encode())
        };
        assert!(decoded(good.clone()).is_ok(), "{good:?}");
        assert!(decoded(bad.clone()).is_err(), "{bad:?}");
    }
}

#[test]
fn unknown_default_consistency_is_rejected() {
    for (level, is_valid) in [("strong", true), ("strongest", false)] {
        let change = NamespaceChange {
            default_consistency: Some(level.to_owned()),
            ..NamespaceChange::default()
        };
        let request = Request::new("shop".parse().unwrap(), Action::Configure(change, None));
        let decoded = PeerRequest::decode(&execute(request).encode());
        assert_eq!(decoded.is_ok(), is_valid, "{level}");
    }
}

#[test]
fn largest_batch_fits_in_peer_request() {
    // Builds the largest batch that fits in an HTTP body: values up to the commit size limit, and
    // entity tags for the remainder.
    let value = Content {
        payload: vec![7; limits::VALUE_BYTES_MAX - 4096].into(),
        ..content()
    };
    let tags = limits::BATCH_BODY_BYTES_MAX - limits::COMMIT_BYTES_MAX;
    let mut writes = vec![put(value, None); 4];
    writes.extend(vec![write(Operation::ResetCounter); 996 / 8]);
    writes[0].precondition = Precondition::Matches(vec!["x".repeat(tags)]);
    let transaction = Transaction {
        bucket: None,
        writes,
        idempotency: None,
    };
    let request = execute(Request::new("shop".parse().unwrap(), Action::Write(transaction)));
    let bytes = request.encode();
    // Leaves room for the envelope.
    let max_bytes = limits::CALL_BODY_BYTES_MAX - 64;
    assert!(bytes.len() <= max_bytes, "{} bytes", bytes.len());
    assert!(bytes.len() > limits::BATCH_BODY_BYTES_MAX - 64 * 1024);
    assert!(PeerRequest::decode(&bytes).is_ok());
}

#[test]
fn uploaded_chunk_is_framed_and_decoded_without_a_copy() {
    use crate::format::Message;

    for len in [1, 300, limits::CHUNK_BYTES_MAX, limits::CHUNK_BYTES_MAX + 1] {
        let encoded =
            PeerRequest::Chunks(ChunkRequest::Put(ChunkScope::default(), vec![7; len].into())).encode();
        let shared = PeerRequest::decode_shared(&encoded);
        assert!(shared == PeerRequest::decode(&encoded));
        if let Ok(PeerRequest::Chunks(ChunkRequest::Put(_, data))) = shared {
            assert!(encoded.as_ptr_range().contains(&data.as_ptr()));
        }
        let frame = [&Message::stream_request_prefix(&encoded)[..], &encoded[..]].concat();
        assert!(frame == Message::StreamRequest(encoded).encode());
    }
}

#[test]
fn chunk_request_limits_are_enforced() {
    let decoded = |request| PeerRequest::decode(&PeerRequest::Chunks(request).encode());
    let ids = |count| vec![ChunkId::in_default_scope(b"x"); count];
    let put = |len: usize| ChunkRequest::Put(ChunkScope::default(), vec![7; len].into());
    for good in [
        ChunkRequest::Get(ids(limits::CHUNK_PAGE_MAX)),
        ChunkRequest::Has(ids(limits::CHUNK_PAGE_MAX)),
        ChunkRequest::Missing(ids(limits::CHUNK_PAGE_MAX)),
        put(limits::CHUNK_BYTES_MAX),
    ] {
        assert_eq!(decoded(good.clone()), Ok(PeerRequest::Chunks(good)));
    }
    assert!(decoded(ChunkRequest::Has(ids(limits::CHUNK_PAGE_MAX + 1))).is_err());
    assert!(decoded(put(limits::CHUNK_BYTES_MAX + 1)).is_err());
}
