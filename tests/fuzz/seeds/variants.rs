//! Minimal seeds for the message and value variants that the other seed modules omit, so that the
//! corpus pins the encoding of every variant.

use atoll_core::format::bootstrap::encode_bootstrap;
use atoll_core::format::group::encode_entry;
use atoll_core::format::keys::idempotency::{OutcomeKey, OutcomeTimeKey};
use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::raft::{self, StoredEntry, StoredLogId, StoredMembers, StoredPayload};
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::format::values::{self, ConflictLogEntry};
use atoll_core::format::{LevelReport, Message, Rewind, RewindReason, idempotency};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::{FeatureLevel, LevelState, NodeAddress, RegionList};
use atoll_core::model::consensus::{
    BootstrapRecord, BootstrapResponse, BootstrapState, GroupId, MemberId, NodeRole, RaftIndex, RaftNodeId,
    Term,
};
use atoll_core::model::ids::{Incarnation, PartitionId};
use atoll_core::model::objects::lock::LockRejection;
use atoll_core::model::partitions::repair::{RowRepair, RowSelection};
use atoll_core::model::partitions::{DigestSum, Entry, LeafId, ResyncStep};
use atoll_core::model::records::RecordType;
use atoll_core::model::records::idempotency::{
    Fingerprint, IdempotencyKey, IdempotencyRecord, IdempotencyScope,
};
use atoll_core::model::records::rows::{LossReason, Summary};
use atoll_core::model::request::{Applied, BatchRejection, WriteEffect, WriteRejection};
use atoll_core::model::time::WallTime;
use atoll_core::model::{SpanId, TraceContext, TraceId};
use bytes::Bytes;

use super::{Seed, numbered, values as samples};

const P: PartitionId = PartitionId(3);

fn valid(target: &'static str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Vec<Seed> {
    numbered(target, "valid-variant", inputs)
}

fn rejected(target: &'static str, inputs: impl IntoIterator<Item = Vec<u8>>) -> Vec<Seed> {
    numbered(target, "refused-variant", inputs)
}

fn member(node: &str, incarnation: u32) -> MemberId {
    MemberId {
        node: node.parse().unwrap(),
        incarnation: Incarnation(incarnation),
    }
}

fn messages() -> Vec<Seed> {
    let dot = Dot {
        replica: samples::replica("us", 1),
        seq: 7,
    };
    let vector: VersionVector = [dot].into_iter().collect();
    let trace = TraceContext {
        trace: TraceId(7),
        span: SpanId(8),
        is_sampled: true,
    };
    let reasons = [
        RewindReason::Full,
        RewindReason::Clock,
        RewindReason::Storage,
        RewindReason::NotLeader,
    ];
    let rewinds = reasons.map(|reason| {
        Message::Rewind(Rewind {
            partition: P,
            vector: vector.clone(),
            reason,
            detail: "why".to_owned(),
        })
    });
    let others = [
        Message::Traced(vec![(P, dot, vec![trace])]),
        Message::GetRows {
            partition: P,
            snapshot: SnapshotId(7),
            wanted: RowSelection {
                leaves: [LeafId(5)].into(),
                known: [9].into(),
            },
        },
        Message::ResponseEnd(Err("why".to_owned())),
        Message::GetDigest {
            partition: P,
            sums: vec![Some(7), None],
            has_differed: true,
        },
        Message::Digest {
            vector,
            leaves: vec![(LeafId(5), 7)],
        },
        Message::Starting,
        Message::Fenced([member("n1", 1)].into()),
        Message::Regions(region_list().into()),
        Message::Level(LevelState::requiring(FeatureLevel(2))),
        Message::LevelReport(LevelReport {
            state: LevelState::finalized(FeatureLevel(2)),
            epoch: region_list().epoch(),
            nodes: vec!["n1".parse().unwrap()],
        }),
    ];
    // Two incarnations of the same node cannot both be members.
    let invalid = Message::Bootstrap(BootstrapResponse {
        member: member("n1", 1),
        nodes: ["n1".parse().unwrap()].into(),
        state: BootstrapState::Recorded(BootstrapRecord {
            replica: Incarnation(7),
            members: [member("n1", 1), member("n1", 2)].into(),
        }),
        members: [].into(),
    });
    let encode = |message: &Message| message.encode().to_vec();
    [
        valid("message", rewinds.iter().chain(&others).map(encode)),
        rejected("message", [encode(&invalid)]),
    ]
    .concat()
}

fn stored() -> Vec<Seed> {
    let lost = |reason| ConflictLogEntry {
        content_type: None,
        record: samples::record(RecordType::Register),
        field: None,
        winner: samples::version(),
        losing_version: samples::version(),
        value: None,
        reason,
    };
    let losses = [
        LossReason::ConcurrentDelete,
        LossReason::DeleteOverruled,
        LossReason::Overruled,
    ];
    let bootstrap = [
        BootstrapState::NoRecord(None),
        BootstrapState::Recorded(BootstrapRecord {
            replica: Incarnation(7),
            members: [member("n1", 1), member("n2", 2)].into(),
        }),
    ];
    let parts = Applied {
        version: None,
        tag: None,
        effect: WriteEffect::Parts { added: 0, removed: 2 },
    };
    let rejection = |position, rejection| Err(BatchRejection { position, rejection });
    let current = Some("tag".to_owned());
    let outcomes = [
        Ok(vec![parts]),
        rejection(1, WriteRejection::PreconditionFailed { current }),
        rejection(2, WriteRejection::TooManySiblings { count: 64 }),
        rejection(0, WriteRejection::Pinned("eu".parse().unwrap())),
        rejection(0, WriteRejection::Locked(LockRejection::Compliance)),
    ];
    let outcomes = outcomes.map(|outcome| IdempotencyRecord {
        fingerprint: Fingerprint::from_parts(&[b"PUT"]),
        at: WallTime::from_micros(300),
        outcome,
    });
    let steps = [ResyncStep::Join, ResyncStep::StartEmpty, ResyncStep::Discard];
    let entries = steps.map(|step| Entry {
        repairs: vec![RowRepair {
            key: Bytes::from_static(b"key"),
            found: Some(DigestSum(9)),
            row: None,
        }],
        resync_step: Some(step),
        digest: 11,
        ..Entry::default()
    });
    [
        valid(
            "ledger-entry",
            losses.map(|reason| values::encode_conflict_log_entry(&lost(reason))),
        ),
        valid("bootstrap", bootstrap.iter().map(encode_bootstrap)),
        valid(
            "remembered-outcome",
            outcomes.iter().map(idempotency::encode_record),
        ),
        valid("entry", entries.iter().map(encode_entry)),
        // A register without versions never appears in the listing index.
        rejected(
            "summary",
            [values::encode_summary(&Summary::Register(Vec::new()))],
        ),
    ]
    .concat()
}

fn raft_entries() -> Vec<Seed> {
    let node = |name: &str| RaftNodeId::from(member(name, 300));
    let members = StoredMembers {
        voters: vec![[node("n1")].into(), [node("n1"), node("n2")].into()],
        nodes: [
            (node("n1"), NodeRole::Active),
            (node("n2"), NodeRole::Drained),
            (node("n3"), NodeRole::Leaving),
        ]
        .into(),
    };
    let entry = |index, payload| {
        let id = StoredLogId {
            term: Term(7),
            leader: node("n1"),
            index: RaftIndex(index),
        };
        raft::encode_entry(&StoredEntry { id, payload })
    };
    let payloads = [
        StoredPayload::Blank,
        StoredPayload::Proposal(Bytes::from_static(b"ab")),
        StoredPayload::Members(members),
    ];
    [
        valid("raft-entry", payloads.map(|payload| entry(772, payload))),
        // The maximum index is invalid because it has no successor.
        rejected("raft-entry", [entry(u64::MAX, StoredPayload::Blank)]),
    ]
    .concat()
}

fn keys() -> Vec<Seed> {
    let partition = PartitionId(258);
    let scope = || IdempotencyScope {
        namespace: "shop".parse().unwrap(),
        key: IdempotencyKey::new("k-1").unwrap(),
    };
    let outcome = OutcomeKey {
        partition,
        scope: scope(),
    };
    let time = OutcomeTimeKey {
        partition,
        at: WallTime::from_micros(258),
        scope: scope(),
    };
    let entry = RaftEntryKey {
        group: GroupId::single(partition),
        index: RaftIndex(772),
    };
    valid("key", [outcome.encode(), time.encode(), entry.encode()])
}

pub(super) fn all() -> Vec<Seed> {
    [messages(), stored(), raft_entries(), keys()].concat()
}

fn region_list() -> RegionList {
    let node = NodeAddress {
        node: "n1".parse().unwrap(),
        address: "n1:7101".to_owned(),
    };
    RegionList::provisional([("eu".parse().unwrap(), vec![node])]).recorded()
}
