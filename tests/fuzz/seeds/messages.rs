//! Seeds for the messages and batches of the peer protocol.

use std::sync::Arc;

use atoll_core::format::batch::BatchEncoder;
use atoll_core::format::{
    Acknowledgement, AppliedReport, CallId, CallRequest, CallResponse, Commits, Heartbeat, HeartbeatNumber,
    Introduction, Message, NodeHeartbeat, PartitionVector, Ping, ReplicationBatch, Rewind, RewindReason,
    values,
};
use atoll_core::model::cluster::{Announcement, PeerNode};
use atoll_core::model::consensus::{BootstrapResponse, BootstrapState, GroupId, SplitLevel, Term};
use atoll_core::model::ids::{Incarnation, PartitionCount, PartitionId};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::{Hlc, WallTime};
use bytes::Bytes;

use super::binary::{bootstrap_record, member};
use super::{Seed, rejected, valid, values as samples};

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
        regions: None,
    }
}

fn vectors() -> Vec<PartitionVector> {
    vec![
        (PartitionId(3), samples::vector()),
        (PartitionId(700), samples::vector()),
    ]
}

/// Returns the intra-region messages and the messages common to all connections.
fn intra_region_messages() -> Vec<Message> {
    let through = Hlc(0x6b01_7016_d902_aba0);
    let group = |first, last| GroupId {
        first: PartitionId(first),
        last: PartitionId(last),
    };
    let heartbeat = NodeHeartbeat {
        number: HeartbeatNumber(70_000),
        clock: WallTime::from_micros(1_790_000_000_000_000),
        through,
        leads: [(group(0, 0), Term(7)), (group(8, 14), Term(7))].into(),
        trusts: [member("n3")].into(),
        level: SplitLevel(1),
    };
    let request = |id, body: &'static [u8]| CallRequest {
        id: CallId(id),
        partition: PartitionId(3),
        timeout_ms: 5000,
        body: Bytes::from_static(body),
    };
    let response = |id, result: Result<&'static [u8], &str>| CallResponse {
        id: CallId(id),
        result: result.map(Bytes::from_static).map_err(str::to_owned),
    };
    vec![
        Message::Hello(introduction()),
        Message::Welcome(introduction()),
        Message::Requests(vec![request(7, b"append"), request(70_000, b"vote")]),
        Message::Responses(vec![
            response(70_000, Ok(b"granted")),
            response(7, Err("it stops")),
        ]),
        Message::StreamRequest(Bytes::from_static(b"who")),
        Message::ResponsePart(Bytes::from_static(b"value")),
        Message::ResponseEnd(Ok(())),
        Message::NodeHeartbeat(Arc::new(heartbeat)),
        Message::AcknowledgeHeartbeat(Acknowledgement {
            number: HeartbeatNumber(70_000),
            through,
            except: [group(8, 14)].into(),
        }),
        Message::GetBootstrap,
        Message::Bootstrap(BootstrapResponse {
            member: member("us-east-1"),
            nodes: bootstrap_record().nodes(),
            state: BootstrapState::Complete(bootstrap_record()),
            members: bootstrap_record().members,
        }),
    ]
}

/// Returns the cross-region messages.
fn cross_region_messages() -> Vec<Message> {
    let partition = PartitionId(3);
    vec![
        Message::Heartbeat(Heartbeat {
            sent_at: WallTime::from_micros(1_790_000_000_000_000),
            vectors: vectors(),
            through: Hlc(0x6b01_7016_d902_aba0),
            busy: vec![partition],
            ping: Ping {
                boot_id: 7,
                tick: 70_000,
            },
            echo: None,
            leads: Some(LeadershipClaim::Partitions([(partition, Term(2))].into())),
            incarnation: Some(Incarnation(1_790_000_000)),
        }),
        Message::GetVectors {
            partitions: vec![partition],
        },
        Message::Vectors(AppliedReport {
            vectors: vectors(),
            leads: LeadershipClaim::All,
            missing: [partition].into_iter().collect(),
        }),
        Message::Traced(Vec::new()),
        Message::Digests {
            sums: vec![(partition, 7), (partition, u64::MAX)],
        },
        Message::OpenLane { lane: 2 },
        Message::Batch(ReplicationBatch::Plain(commits())),
        Message::Batch(BatchEncoder::new(1).pack(commits())),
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
        Message::Fetched(BatchEncoder::new(1).pack(commits())),
        Message::FetchEnd { complete: true },
    ]
}

/// Returns the messages of clusters with hubs.
fn hub_messages() -> Vec<Message> {
    let node = PeerNode {
        region: "eu".parse().unwrap(),
        node: "eu-1".parse().unwrap(),
    };
    let ping = Ping { boot_id: 7, tick: 9 };
    vec![
        Message::Routes(Announcement {
            routes: [(node, vec![node])].into(),
            subscriptions: [node.region].into(),
        }),
        Message::OpenTunnel(vec![node; 3]),
        Message::Proxy(Bytes::from_static(b"sealed")),
        Message::TunnelOpened {
            round_trip_micros: 80_000,
            certificate_expires: Some(1_790_000_000),
        },
        Message::Echo {
            ping,
            echo: Some(ping),
        },
        Message::Placement(atoll_core::model::cluster::placement::PlacementId {
            name: "eu".parse().expect("the name is valid"),
            created: atoll_core::model::cluster::Epoch(2),
        }),
        Message::PlacementReady(true),
    ]
}

/// Returns seeds for the message and batch targets.
pub(super) fn messages() -> Vec<Seed> {
    let all = [intra_region_messages(), cross_region_messages(), hub_messages()].concat();
    let mut seeds = valid("message", all.iter().map(|message| message.encode().to_vec()));
    let ReplicationBatch::Zstd { plain_bytes, bytes } = BatchEncoder::new(1).pack(commits()) else {
        panic!("expected a compressed batch")
    };
    let with_length = |plain_bytes: u32| [plain_bytes.to_le_bytes().as_slice(), &bytes].concat();
    seeds.extend(valid("batch", [with_length(plain_bytes)]));
    seeds.extend(rejected(
        "batch",
        [with_length(plain_bytes - 1), with_length(u32::MAX)],
    ));
    seeds
}
