//! Seeds for the messages and batches of the peer protocol.

use std::sync::Arc;

use atoll::model::agreement::{BootstrapAnswer, BootstrapState};
use atoll::model::hlc::{Hlc, WallTime};
use atoll::model::ids::{Incarnation, PartitionCount, PartitionId};
use atoll::model::raft::Term;
use atoll::model::replication::leadership::Leads;
use atoll::wire::batch::Packer;
use atoll::wire::heartbeat::{Acknowledgement, HeartbeatNumber, NodeHeartbeat};
use atoll::wire::messages::{
    AppliedThere, Batch, CallAnswer, CallId, CallRequest, Commits, Heartbeat, Introduction, Message,
    PartitionVector, Ping, Rewind, RewindReason,
};
use atoll::wire::values;
use bytes::Bytes;

use super::binary::{bootstrap_record, member};
use super::values as samples;
use super::{Seed, refused, valid};

fn commits() -> Commits {
    let encoded = |deltas| Bytes::from(values::encode_commit(&samples::commit(deltas)));
    let all = samples::deltas();
    Commits {
        parts: vec![
            (
                PartitionId(3),
                vec![encoded(all.clone()), encoded(all[..1].to_vec())],
            ),
            (PartitionId(700), vec![encoded(all)]),
        ],
    }
}

fn introduction() -> Introduction {
    Introduction {
        protocol_min: 1,
        protocol_max: 300,
        software: "0.1.0".to_owned(),
        cluster: "demo".parse().unwrap(),
        region: "eu-west".parse().unwrap(),
        node: "eu-west-1".parse().unwrap(),
        partitions: PartitionCount::new(64).unwrap(),
        incarnation: Incarnation(1_790_000_000),
        boot_id: 0x6b01_7016_d902_aba0,
        auth_key: Some([7; 32]),
    }
}

fn vectors() -> Vec<PartitionVector> {
    vec![
        (PartitionId(3), samples::vector()),
        (PartitionId(700), samples::vector()),
    ]
}

/// Returns the intra-region messages and the messages common to all connections.
fn messages_inside() -> Vec<Message> {
    let through = Hlc(0x6b01_7016_d902_aba0);
    let heartbeat = NodeHeartbeat {
        number: HeartbeatNumber(70_000),
        clock: WallTime::from_micros(1_790_000_000_000_000),
        through,
        leads: (0..22).map(|number| (PartitionId(3 * number), Term(7))).collect(),
        trusts: [member("n3")].into(),
    };
    let request = |id, body: &'static [u8]| CallRequest {
        id: CallId(id),
        partition: PartitionId(3),
        timeout_ms: 5000,
        body: Bytes::from_static(body),
    };
    let answer = |id, result: Result<&'static [u8], &str>| CallAnswer {
        id: CallId(id),
        result: result.map(Bytes::from_static).map_err(str::to_owned),
    };
    vec![
        Message::Hello(introduction()),
        Message::Welcome(introduction()),
        Message::Requests(vec![request(7, b"append"), request(70_000, b"vote")]),
        Message::Answers(vec![answer(70_000, Ok(b"granted")), answer(7, Err("it stops"))]),
        Message::Question(Bytes::from_static(b"who")),
        Message::AnswerPart(Bytes::from_static(b"value")),
        Message::AnswerEnd(Ok(())),
        Message::NodeHeartbeat(Arc::new(heartbeat)),
        Message::AcknowledgeHeartbeat(Acknowledgement {
            number: HeartbeatNumber(70_000),
            through,
            except: [PartitionId(3), PartitionId(63)].into(),
        }),
        Message::AskBootstrap,
        Message::Bootstrap(BootstrapAnswer {
            member: member("us-east-1"),
            nodes: bootstrap_record().nodes(),
            state: BootstrapState::Complete(bootstrap_record()),
            members: bootstrap_record().members,
        }),
    ]
}

/// Returns the cross-region messages.
fn messages_between() -> Vec<Message> {
    let partition = PartitionId(3);
    vec![
        Message::Heartbeat(Heartbeat {
            sent_at: WallTime::from_micros(1_790_000_000_000_000),
            vectors: vectors(),
            through: Hlc(0x6b01_7016_d902_aba0),
            busy: vec![partition],
            own: Ping {
                boot_id: 7,
                tick: 70_000,
            },
            heard: None,
            leads: Some(Leads::These([(partition, Term(2))].into())),
            name: Some(Incarnation(1_790_000_000)),
        }),
        Message::AskVectors {
            partitions: vec![partition],
        },
        Message::Vectors(AppliedThere {
            vectors: vectors(),
            leads: Leads::All,
            missing: [partition].into_iter().collect(),
        }),
        Message::Traced(Vec::new()),
        Message::Digests {
            sums: vec![(partition, 7), (partition, u64::MAX)],
        },
        Message::OpenLane { lane: 2 },
        Message::Batch(Batch::Plain(commits())),
        Message::Batch(Packer::new(1).pack(commits())),
        Message::Acknowledge(vectors()),
        Message::Rewind(Rewind {
            partition,
            vector: samples::vector(),
            reason: RewindReason::Poison,
            detail: "why".to_owned(),
        }),
        Message::Fetch {
            partition,
            replica: samples::replica("us-east", 1),
            first_seq: 7,
            last_seq: 300,
        },
        Message::Fetched(Packer::new(1).pack(commits())),
        Message::FetchEnd { complete: true },
    ]
}

/// Returns seeds for the message and batch targets.
pub(super) fn messages() -> Vec<Seed> {
    let all = [messages_inside(), messages_between()].concat();
    let mut seeds = valid("message", all.iter().map(|message| message.encode().to_vec()));
    let Batch::Zstd { plain_bytes, bytes } = Packer::new(1).pack(commits()) else {
        panic!("expected a compressed batch")
    };
    let announced = |plain_bytes: u32| [plain_bytes.to_le_bytes().as_slice(), &bytes].concat();
    seeds.extend(valid("batch", [announced(plain_bytes)]));
    seeds.extend(refused(
        "batch",
        [announced(plain_bytes - 1), announced(u32::MAX)],
    ));
    seeds
}
