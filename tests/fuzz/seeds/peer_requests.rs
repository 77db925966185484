//! Seeds for the requests that nodes forward on behalf of clients, and for the responses.

use std::sync::Arc;
use std::time::Duration;

use atoll::context::errors::{Committed, RegionError};
use atoll::context::views::{
    Answer, FieldPage, ListedKey, ListedObject, ListingPage, MemberPage, ObjectEntry, ObjectPage, ObjectView,
    RegionState, Shedding, UploadPartView, UploadView,
};
use atoll::model::access::{AccessKeyId, Principal};
use atoll::model::bucket::{BucketChange, Listed, ObjectListing, ObjectPlace, ObjectQuery, Versioning};
use atoll::model::change::ConflictPolicy;
use atoll::model::chunk::ChunkScope;
use atoll::model::digest::DigestSum;
use atoll::model::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope, WriteResult};
use atoll::model::ids::{Key, Namespace, PartitionId, SubKey};
use atoll::model::namespace::{NamespaceChange, NamespaceConfiguration};
use atoll::model::object::{ChunkId, ObjectSummary, null_version, upload_part};
use atoll::model::policy::{ConditionKey, Permission, RequestContext};
use atoll::model::record::RecordType;
use atoll::model::request::{
    Action, Applied, BatchRefusal, Operation, Origin, PageRequest, Precondition, Query, Request, Transaction,
    WriteEffect, WriteRefusal, WriteRequest,
};
use atoll::model::session::{Consistency, SessionToken};
use atoll::model::trace::{SpanId, TraceContext, TraceId};
use atoll::model::usage::Usage;
use atoll::wire::requests::{ChunkRequest, PeerRequest, encode_answer};
use bytes::Bytes;

use super::values as samples;
use super::{Seed, refused, valid};

fn write(operation: Operation, precondition: Precondition) -> WriteRequest {
    WriteRequest {
        namespace: "shop".parse().unwrap(),
        key: Key::new("{user1}:café").unwrap(),
        policy: ConflictPolicy::Siblings,
        precondition,
        operation,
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
                of: samples::version(),
                tags: samples::tags().tags,
            },
            Precondition::None,
        ),
        write(
            Operation::ShareObject {
                id: null_version(),
                of: samples::version(),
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
                of: samples::version(),
                is_current: true,
                keeps_versions: true,
            },
            Precondition::None,
        ),
    ]
}

fn place() -> ObjectPlace {
    ObjectPlace {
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
            namespace: Some(Namespace::all_of("acme".parse().unwrap())),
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
            whole: 8,
        }),
        Query::Objects(ObjectQuery::Listing(ObjectListing {
            bucket: "shop".parse().unwrap(),
            what: Listed::Versions,
            prefix: "a".to_owned(),
            delimiter: "/".to_owned(),
            after: Some(place()),
            limit: 100,
        })),
    ]
}

/// Returns a request with every optional field set.
fn wordy() -> Request {
    let seen = samples::version();
    Request {
        consistency: Some(Consistency::Strong),
        session: SessionToken::from_iter([(seen.region, seen.hlc)]),
        may_answer_elsewhere: true,
        staleness_max: Some(Duration::from_secs(1)),
        origin: Origin {
            region: Some(seen.region),
            node: Some("us-east-1".parse().unwrap()),
            part: Some([PartitionId(3)].into_iter().collect()),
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
        ..plain(Action::Read(Query::Namespaces(None)))
    }
}

fn plain(action: Action) -> Request {
    Request::new("shop".parse().unwrap(), action)
}

fn encoded(request: Request) -> Vec<u8> {
    PeerRequest::Execute(Box::new(request)).encode().to_vec()
}

fn answers() -> Vec<Answer> {
    let answer = |tag: Option<&str>, effect| Applied {
        version: Some(samples::version()),
        tag: tag.map(str::to_owned),
        effect,
    };
    let decided = |outcome| {
        Answer::Written(WriteResult {
            outcome,
            is_repeat: false,
        })
    };
    let made = vec![
        answer(None, WriteEffect::Written),
        answer(Some("us-east@1790000000:12"), WriteEffect::Counter { value: 7 }),
    ];
    let refusal = BatchRefusal {
        position: 1,
        refusal: WriteRefusal::TooManySiblings { count: 64 },
    };
    let (text, next) = (|| "a".to_owned(), Some("b".to_owned()));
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
        decided(Ok(made)),
        decided(Err(refusal)),
        Answer::Row(samples::siblings_row()),
        Answer::Row(samples::counter_row()),
        Answer::Members(MemberPage {
            members: vec![text()],
            next: next.clone(),
        }),
        Answer::Fields(FieldPage {
            fields: vec![(text(), Bytes::from_static(b"[1]"))],
            next: None,
        }),
        Answer::Keys(ListingPage {
            keys: vec![listed],
            next,
        }),
        Answer::Configuration(NamespaceConfiguration::default()),
        Answer::Namespaces([("shop".parse().unwrap(), usage)].into()),
        Answer::Conflicts {
            entries: vec![(Bytes::from_static(b"key"), Bytes::from_static(b"lost"))],
            is_cut: true,
        },
        Answer::Digests(vec![(PartitionId(3), DigestSum(7), samples::vector())]),
        Answer::Barrier,
        Answer::Object(Some(ObjectView {
            id: null_version(),
            written: samples::version(),
            version: samples::object(samples::chunks()),
            tags: samples::tags().tags,
            acl: Some("{}".to_owned()),
        })),
        Answer::Upload(UploadView {
            begun: Some((samples::version(), Arc::default())),
            parts: vec![UploadPartView {
                number: 7,
                written: samples::version(),
                part: samples::object(samples::chunks()),
            }],
            next: Some(7),
        }),
        Answer::Objects(objects()),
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
    };
    let shown = [
        ListedObject::CommonPrefix,
        ListedObject::Version {
            summary,
            is_current: true,
        },
        ListedObject::Upload { begun: None },
    ];
    let entries = shown.map(|shown| ObjectEntry {
        place: place(),
        shown,
    });
    ObjectPage {
        entries: entries.into(),
        next: Some(place()),
    }
}

fn errors() -> Vec<RegionError> {
    let why = || "why".to_owned();
    let timed_out = |committed| RegionError::TimedOut {
        reason: why(),
        committed,
    };
    vec![
        RegionError::Invalid(why()),
        RegionError::NotFound(why()),
        RegionError::Conflict(why()),
        RegionError::Overloaded(why()),
        RegionError::Shed(Shedding {
            state: RegionState::Degraded,
            retry_after_seconds: 1,
        }),
        RegionError::Unavailable {
            reason: why(),
            outcome_unknown: true,
        },
        timed_out(Committed::No),
        timed_out(Committed::Unknown),
        timed_out(Committed::Here {
            version: Some(samples::version()),
            session: "AQ".to_owned(),
        }),
        RegionError::NotLeader {
            leader: Some("us-east-2".parse().unwrap()),
        },
        RegionError::NotHeld(Box::new([PartitionId(3)].into_iter().collect())),
        RegionError::NotHome(why()),
        RegionError::Internal(why()),
        RegionError::NotAllowed(why()),
        RegionError::QuotaUsedUp(why()),
        RegionError::KeyNeeded(why()),
        RegionError::BucketChanged,
        RegionError::Unreadable(why()),
    ]
}

/// Returns seeds for the request and response targets.
pub(super) fn all() -> Vec<Seed> {
    let each = writes().into_iter().map(Transaction::single);
    let together = Transaction {
        bucket: Some(samples::bucket().revision()),
        writes: writes(),
        idempotency: Some(Idempotency {
            scope: IdempotencyScope {
                namespace: "shop".parse().unwrap(),
                key: IdempotencyKey::new("6f9619ff-8b86").unwrap(),
            },
            fingerprint: Fingerprint::of_parts(&[b"PUT"]),
        }),
    };
    let written = each.chain([together]).map(Action::Write);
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
    let requests = written.chain(read).chain(others).map(plain);
    let chunk = ChunkId::of(b"chunk");
    let others = [
        PeerRequest::Status,
        PeerRequest::Digest,
        PeerRequest::ConfirmSettings {
            change: wordy().session,
            timeout: Duration::from_secs(1),
        },
        PeerRequest::Chunks(ChunkRequest::Get(vec![chunk, chunk])),
        PeerRequest::Chunks(ChunkRequest::Has(vec![chunk])),
        PeerRequest::Chunks(ChunkRequest::Lacks(vec![chunk])),
        PeerRequest::Chunks(ChunkRequest::Put(
            ChunkScope::default(),
            Bytes::from_static(b"chunk"),
        )),
        PeerRequest::Chunks(ChunkRequest::InUse(vec![chunk])),
    ]
    .map(|request| request.encode().to_vec());
    let principals = [Principal::Stranger, Principal::Operator].map(|principal| Request {
        principal,
        ..plain(Action::Read(Query::Namespaces(None)))
    });
    let requests = requests.chain([wordy()]).chain(principals);
    let requests = requests.map(encoded).chain(others);
    let mut seeds = valid("peer-request", requests);
    let two_members = set(vec![samples::part(), SubKey::new("other").unwrap()], Vec::new());
    let unclear = Transaction::single(write(two_members, Precondition::Exists));
    seeds.extend(refused("peer-request", [encoded(plain(Action::Write(unclear)))]));
    let answers = answers().into_iter().map(Ok);
    let answers = answers.chain(errors().into_iter().map(Err));
    seeds.extend(valid(
        "peer-answer",
        answers.map(|answer: Result<Answer, RegionError>| encode_answer(&answer).to_vec()),
    ));
    seeds
}
