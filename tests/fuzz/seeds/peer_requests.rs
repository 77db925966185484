//! Seeds for the requests that nodes forward on behalf of clients, and for the responses.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::packs::PackRequest;
use atoll_core::format::{
    ChunkRequest, DepartureRequest, LogFilter, LogRequest, PeerRequest, encode_response,
};
use atoll_core::model::causality::{Consistency, Lineage, SessionToken};
use atoll_core::model::cluster::{Ballot, Epoch, Proposal};
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::{Key, Namespace, PartitionId, SubKey};
use atoll_core::model::namespaces::usage::Usage;
use atoll_core::model::namespaces::{NamespaceChange, NamespaceConfiguration};
use atoll_core::model::objects::bucket::{
    BucketChange, ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery, Versioning,
};
use atoll_core::model::objects::lock::LockChange;
use atoll_core::model::objects::object::{ChunkId, null_version, upload_part};
use atoll_core::model::objects::{
    Attribute, ChunkScope, Comparison, PackChange, PackId, Search, SearchCondition, SearchPage, StorageClass,
};
use atoll_core::model::partitions::DigestSum;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::records::idempotency::{
    Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope, WriteResult,
};
use atoll_core::model::records::rows::ObjectSummary;
use atoll_core::model::records::{BoundedOperation, RecordType};
use atoll_core::model::request::{
    Action, Applied, BatchRejection, Operation, Origin, PageRequest, Precondition, Query, Request,
    Transaction, WriteEffect, WriteRejection, WriteRequest,
};
use atoll_core::model::results::{
    FieldPage, ListedKey, ListedObject, ListingPage, MemberPage, ObjectEntry, ObjectPage, ObjectView,
    PartitionDigest, QueryResult, UploadPartView, UploadView,
};
use atoll_core::model::security::policy::{ConditionKey, Permission, RequestContext};
use atoll_core::model::security::{AccessKeyId, Principal};
use atoll_core::model::{Committed, RequestError, Shedding, SpanId, TraceContext, TraceId};
use bytes::Bytes;

use super::{Seed, rejected, valid, values as samples};

fn write(operation: Operation, precondition: Precondition) -> WriteRequest {
    WriteRequest {
        namespace: "shop".parse().unwrap(),
        key: Key::new("{user1}:café").unwrap(),
        policy: ConflictPolicy::Siblings,
        precondition,
        operation,
        expires_at: None,
        notifications: Vec::new(),
        lock_time: atoll_core::model::time::WallTime::default(),
    }
}

fn set(add: Vec<SubKey>, remove: Vec<SubKey>) -> Operation {
    Operation::UpdateSet { add, remove }
}

fn tags() -> Vec<String> {
    vec!["us-east@1790000000:12".to_owned()]
}

/// Returns writes that cover every operation and precondition.
fn writes() -> Vec<WriteRequest> {
    let part = samples::part;
    let put = Operation::PutRegister {
        content: samples::content(),
        context: Some(vec![samples::version()]),
    };
    let map = Operation::UpdateMap {
        set: vec![(part(), Bytes::from_static(b"[1]"))],
        remove: vec![SubKey::new("other").unwrap()],
    };
    vec![
        write(put, Precondition::DiffersFrom(tags())),
        write(Operation::DeleteRegister { context: None }, Precondition::Exists),
        write(
            Operation::AddCounter { amount: -7 },
            Precondition::Matches(tags()),
        ),
        write(Operation::ResetCounter, Precondition::Absent),
        write(set(vec![part()], vec![part()]), Precondition::Exists),
        write(map, Precondition::None),
        write(Operation::PutFlag { enabled: true }, Precondition::None),
        write(Operation::DeleteFlag, Precondition::None),
        write(Operation::Bounded(BoundedOperation::Add(-2)), Precondition::None),
        write(
            Operation::PutObject {
                version: samples::object(samples::chunks()),
                keeps_versions: true,
            },
            Precondition::Absent,
        ),
        write(
            Operation::RemoveObjectVersion { id: null_version() },
            Precondition::Exists,
        ),
        write(
            Operation::TagObject {
                id: null_version(),
                timestamp: samples::version(),
                tags: samples::tags().tags,
            },
            Precondition::None,
        ),
        write(
            Operation::SetObjectAcl {
                id: null_version(),
                timestamp: samples::version(),
                acl: "{}".to_owned(),
            },
            Precondition::None,
        ),
        write(
            Operation::UpdateUpload {
                set: vec![(
                    upload_part("u", 7).unwrap(),
                    samples::object(samples::manifests()),
                )],
                remove: vec![upload_part("u", 8).unwrap()],
            },
            Precondition::None,
        ),
        write(
            Operation::ExpireVersion {
                id: null_version(),
                timestamp: samples::version(),
                is_current: true,
                keeps_versions: true,
            },
            Precondition::None,
        ),
        write(
            Operation::LockObject {
                id: null_version(),
                change: LockChange::LegalHold(true),
            },
            Precondition::None,
        ),
    ]
}

fn position() -> ObjectPosition {
    ObjectPosition {
        name: "a".to_owned(),
        id: Some("b".to_owned()),
    }
}

fn queries() -> Vec<Query> {
    let page = || PageRequest {
        after: Some("a".to_owned()),
        limit: 100,
    };
    vec![
        Query::Parts(samples::record(RecordType::Set), page()),
        Query::Keys {
            namespace: "shop".parse().unwrap(),
            record_type: RecordType::Register,
            prefix: "a".to_owned(),
            page: page(),
        },
        Query::Configuration("shop".parse().unwrap()),
        Query::Namespaces(Some("shop".parse().unwrap())),
        Query::Conflicts {
            is_newest_first: false,
            namespace: Some(Namespace::for_tenant("acme".parse().unwrap())),
            from: Bytes::from_static(b"from"),
            limit: 100,
        },
        Query::Digests,
        Query::Barrier {
            namespace: "shop".parse().unwrap(),
            key: Some(Key::new("k").unwrap()),
        },
        Query::Objects(ObjectQuery::Version {
            bucket: "shop".parse().unwrap(),
            key: Key::new("k").unwrap(),
            id: Some(null_version()),
        }),
        Query::Objects(ObjectQuery::Upload {
            bucket: "shop".parse().unwrap(),
            key: Key::new("k").unwrap(),
            id: "u".to_owned(),
            after: 7,
            limit: 100,
            inline_part: 8,
        }),
        Query::Objects(ObjectQuery::Listing(ObjectListing {
            bucket: "shop".parse().unwrap(),
            kind: ObjectListingKind::Versions,
            prefix: "a".to_owned(),
            delimiter: "/".to_owned(),
            after: Some(position()),
            limit: 100,
        })),
        Query::Objects(ObjectQuery::Search(Search {
            bucket: "shop".parse().unwrap(),
            conditions: vec![SearchCondition {
                attribute: Attribute::Tag("env".to_owned()),
                comparison: Comparison::AtLeast,
                operand: vec![7],
            }],
            prefix: "a".to_owned(),
            after: None,
            limit: 100,
        })),
    ]
}

/// Returns a request with every optional field set.
fn full_request() -> Request {
    let seen = samples::version();
    Request {
        consistency: Some(Consistency::Strong),
        session: SessionToken::from_iter([(seen.region, seen.hlc)]),
        may_serve_remotely: true,
        staleness_max: Some(Duration::from_secs(1)),
        origin: Origin {
            region: Some(seen.region),
            node: Some("us-east-1".parse().unwrap()),
            partitions: Some([PartitionId(3)].into_iter().collect()),
        },
        trace: Some(TraceContext {
            trace: TraceId(7),
            span: SpanId(8),
            is_sampled: true,
        }),
        is_low_priority: true,
        principal: Principal::Key(AccessKeyId::new(u128::MAX)),
        context: Some(Box::new(RequestContext {
            permission: Some(Permission::DeleteObject),
            values: vec![(ConditionKey::SourceIp, "10.0.0.7".to_owned())],
        })),
        ..minimal_request(Action::Read(Query::Namespaces(None)))
    }
}

fn minimal_request(action: Action) -> Request {
    Request::new("shop".parse().unwrap(), action)
}

fn encoded(request: Request) -> Vec<u8> {
    PeerRequest::Execute(Box::new(request)).encode().to_vec()
}

fn query_results() -> Vec<QueryResult> {
    let applied = |tag: Option<&str>, effect| Applied {
        version: Some(samples::version()),
        tag: tag.map(str::to_owned),
        effect,
    };
    let decided = |outcome| {
        QueryResult::Written(WriteResult {
            outcome,
            is_repeat: false,
        })
    };
    let successes = vec![
        applied(None, WriteEffect::Written),
        applied(Some("us-east@1790000000:12"), WriteEffect::Counter { value: 7 }),
    ];
    let rejection = BatchRejection {
        position: 1,
        rejection: WriteRejection::TooManySiblings { count: 64 },
    };
    let text = || "a".to_owned();
    let next = Some("b".to_owned());
    let usage = Usage {
        records: 3,
        bytes: 70_000,
        footprint: 70_000,
    };
    let listed = ListedKey {
        key: text(),
        size: 5,
        content_type: Some("text/plain".to_owned()),
        version: Some(samples::version()),
    };
    vec![
        decided(Ok(successes)),
        decided(Err(rejection)),
        QueryResult::Row(samples::siblings_row()),
        QueryResult::Row(samples::counter_row()),
        QueryResult::Members(MemberPage {
            members: vec![text()],
            next: next.clone(),
            expirations: std::collections::BTreeMap::new(),
        }),
        QueryResult::Fields(FieldPage {
            fields: vec![(text(), Bytes::from_static(b"[1]"))],
            next: None,
            expirations: std::collections::BTreeMap::new(),
        }),
        QueryResult::Keys(ListingPage {
            keys: vec![listed],
            next,
        }),
        QueryResult::Configuration(NamespaceConfiguration::default()),
        QueryResult::Namespaces([("shop".parse().unwrap(), usage)].into()),
        QueryResult::Conflicts {
            entries: vec![(Bytes::from_static(b"key"), Bytes::from_static(b"lost"))],
            is_truncated: true,
        },
        QueryResult::Digests(vec![PartitionDigest {
            partition: PartitionId(3),
            root: DigestSum(7),
            vector: samples::vector(),
            lineage: Lineage::default(),
        }]),
        QueryResult::Barrier,
        QueryResult::Object(Some(ObjectView {
            id: null_version(),
            written: samples::version(),
            version: samples::object(samples::chunks()),
            tags: samples::tags().tags,
            acl: Some("{}".to_owned()),
        })),
        QueryResult::Upload(UploadView {
            initiated: Some((samples::version(), Arc::default())),
            parts: vec![UploadPartView {
                number: 7,
                written: samples::version(),
                part: samples::object(samples::chunks()),
            }],
            next: Some(7),
        }),
        QueryResult::Objects(objects()),
        QueryResult::Search(SearchPage::default()),
    ]
}

/// Returns a listing page with every kind of entry.
fn objects() -> ObjectPage {
    let summary = ObjectSummary {
        id: null_version(),
        version: samples::version(),
        is_delete_marker: true,
        size: 0,
        etag: String::new(),
        storage: StorageClass::Standard.into(),
    };
    let listed = [
        ListedObject::CommonPrefix,
        ListedObject::Version {
            summary,
            is_current: true,
        },
        ListedObject::Upload {
            initiated: None,
            class: StorageClass::StandardIa,
        },
    ];
    let entries = listed.map(|listed| ObjectEntry {
        position: position(),
        item: listed,
    });
    ObjectPage {
        entries: entries.into(),
        next: Some(position()),
    }
}

fn errors() -> Vec<RequestError> {
    let reason = || "why".to_owned();
    let timed_out = |committed| RequestError::TimedOut {
        reason: reason(),
        committed,
    };
    vec![
        RequestError::Invalid(reason()),
        RequestError::NotFound(reason()),
        RequestError::Conflict(reason()),
        RequestError::Overloaded(reason()),
        RequestError::Shed(Shedding {
            state: RegionState::Degraded,
            retry_after_seconds: 1,
        }),
        RequestError::Unavailable {
            reason: reason(),
            outcome_unknown: true,
        },
        timed_out(Committed::No),
        timed_out(Committed::Unknown),
        timed_out(Committed::Locally {
            version: Some(samples::version()),
            session: "AQ".to_owned(),
        }),
        RequestError::NotLeader {
            leader: Some("us-east-2".parse().unwrap()),
        },
        RequestError::NotHeld(Box::new([PartitionId(3)].into_iter().collect())),
        RequestError::NotHome(reason()),
        RequestError::Internal(reason()),
        RequestError::NotAllowed(reason()),
        RequestError::QuotaExceeded(reason()),
        RequestError::KeyRequired(reason()),
        RequestError::BucketChanged,
        RequestError::Unreadable(reason()),
    ]
}

/// Returns seeds for the request and response targets.
pub(super) fn all() -> Vec<Seed> {
    let each = writes().into_iter().map(Transaction::single);
    let batch = Transaction {
        bucket: Some(samples::bucket().revision()),
        writes: writes(),
        idempotency: Some(Idempotency {
            scope: IdempotencyScope {
                namespace: "shop".parse().unwrap(),
                key: IdempotencyKey::new("6f9619ff-8b86").unwrap(),
            },
            fingerprint: Fingerprint::from_parts(&[b"PUT"]),
            pin_to: Some(Box::new("eu".parse().unwrap())),
        }),
    };
    let written = each.chain([batch]).map(Action::Write);
    let read = queries().into_iter().map(Action::Read);
    let others = [
        Action::Get(samples::row_id(RecordType::Map)),
        Action::Configure(NamespaceChange::default(), None),
        Action::Configure(
            NamespaceChange {
                bucket: Some(Box::new(BucketChange::Create(samples::bucket()))),
                ..NamespaceChange::default()
            },
            None,
        ),
        Action::Configure(
            NamespaceChange {
                bucket: Some(Box::new(BucketChange::Change {
                    versioning: Some(Versioning::Suspended),
                    documents: [("cors".to_owned(), None)].into(),
                })),
                ..NamespaceChange::default()
            },
            None,
        ),
    ];
    let requests = written.chain(read).chain(others).map(minimal_request);
    let chunk = ChunkId::in_default_scope(b"chunk");
    let others = [
        PeerRequest::Status,
        PeerRequest::Digest,
        PeerRequest::LogEnds,
        PeerRequest::ExecuteIn(
            "eu".parse().unwrap(),
            Box::new(minimal_request(Action::Read(Query::Summaries(None)))),
        ),
        PeerRequest::Log(
            PartitionId(3),
            Box::new(LogRequest::Read(Default::default(), LogFilter::Commits)),
        ),
        PeerRequest::ConfirmSettings {
            change: full_request().session,
            timeout: Duration::from_secs(1),
        },
        PeerRequest::Vote {
            subject: "home:shop".to_owned(),
            proposal: Proposal {
                instance: 1,
                ballot: Ballot(2),
                value: Some(Bytes::from_static(b"eu")),
            },
        },
        PeerRequest::Chunks(ChunkRequest::Get(vec![chunk, chunk])),
        PeerRequest::Chunks(ChunkRequest::Has(vec![chunk])),
        PeerRequest::Chunks(ChunkRequest::Missing(vec![chunk])),
        PeerRequest::Chunks(ChunkRequest::Put(
            ChunkScope::default(),
            Bytes::from_static(b"chunk"),
        )),
        PeerRequest::Chunks(ChunkRequest::InUse(vec![chunk])),
        PeerRequest::Departure(DepartureRequest::Vectors(Epoch(3))),
        PeerRequest::Departure(DepartureRequest::Epoch(Epoch(3))),
        PeerRequest::Departure(DepartureRequest::Obstacle("eu".parse().unwrap())),
        PeerRequest::Departure(DepartureRequest::Chunks(Some(chunk))),
        PeerRequest::Departure(DepartureRequest::Unshipped(PartitionId(3), None)),
        PeerRequest::Relay(Bytes::from_static(b"sealed")),
        PeerRequest::Packs(Box::new(PackRequest::Survey {
            chunks: vec![chunk],
            is_linearizable: true,
        })),
        PeerRequest::Packs(Box::new(PackRequest::Commit(PackChange::Delete {
            id: PackId(7),
            revision: 2,
            released: vec![chunk],
        }))),
    ]
    .map(|request| request.encode().to_vec());
    let principals = [Principal::Anonymous, Principal::Operator].map(|principal| Request {
        principal,
        ..minimal_request(Action::Read(Query::Namespaces(None)))
    });
    let requests = requests
        .chain([full_request()])
        .chain(principals)
        .map(encoded)
        .chain(others);
    let mut seeds = valid("peer-request", requests);
    let two_members = set(vec![samples::part(), SubKey::new("other").unwrap()], Vec::new());
    let ambiguous = Transaction::single(write(two_members, Precondition::Exists));
    seeds.extend(rejected(
        "peer-request",
        [encoded(minimal_request(Action::Write(ambiguous)))],
    ));
    let results = query_results()
        .into_iter()
        .map(Ok)
        .chain(errors().into_iter().map(Err));
    seeds.extend(valid(
        "peer-answer",
        results.map(|result: Result<QueryResult, RequestError>| encode_response(&result).to_vec()),
    ));
    seeds
}
