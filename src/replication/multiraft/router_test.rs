//! Tests that a hung node, such as a frozen process, does not block requests that another node can
//! serve.

use atoll_cluster::rpc::PeerService as _;
use atoll_cluster::rpc::test_kit::{RemoteEnd, connect_to, introduction};
use atoll_cluster::state::FeatureLevels;
use atoll_core::format::{CallRequest, CallResponse, Message};
use atoll_core::model::cluster::{FeatureLevel, LevelState, PeerNode};
use atoll_core::model::consensus::{LocalMembership, MemberId, RaftIndex, ReplicationFactor, Term};
use atoll_core::model::ids::Incarnation;

use super::*;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::leases::Leases;
use crate::multiraft::peers::RegionPeers;
use crate::multiraft::read_index::ReadIndex;
use crate::test_kit::{P, TestNode, next_message};

/// The first of three nodes, with the remote ends of its peer connections.
struct CallingNode {
    node: TestNode,
    router: Arc<Router>,
    peers: Vec<RemoteEnd>,
}

impl CallingNode {
    async fn start() -> Self {
        Self::with_partitions(2).await
    }

    async fn with_partitions(partitions: u32) -> Self {
        let node = TestNode::with_partitions(partitions, 3, &[]).await;
        let members = ["us-1", "us-2", "us-3"].map(|name| MemberId {
            node: name.parse().unwrap(),
            incarnation: Incarnation(1),
        });
        let membership = LocalMembership {
            local: members[0],
            replica: Incarnation::FIRST,
            initial_members: members.into(),
        };
        let consensus = Consensus::new(
            &node.handles.identity,
            Arc::clone(&node.handles.clock),
            &membership,
            ReplicationFactor::for_region(None, members.len()).unwrap(),
            members.iter().map(|member| (member.node, None)).collect(),
            Hlc::ZERO,
            node.handles.groups.layout(),
        );
        let region = node.handles.identity.region;
        let peers = members[1..].iter().map(|member| PeerNode {
            region,
            node: member.node,
        });
        let (connections, peers) = connect_to(&peers.collect::<Vec<_>>()).await;
        let nodes = Arc::clone(&node.handles.nodes);
        let router = Arc::new(Router {
            reloads: parking_lot::Mutex::default(),
            consensus: Arc::new(consensus),
            client: Arc::new(NodeClient { connections, nodes }),
            groups: Arc::clone(&node.handles.groups),
        });
        Self { node, router, peers }
    }

    fn reads(&self) -> ReadIndex {
        let handles = &self.node.handles;
        let partitions = Arc::new(GroupPartitions {
            handles: Vec::new().into(),
            groups: Arc::clone(&handles.groups),
            table: Arc::clone(&handles.partitions),
            quotas: Arc::clone(&handles.quotas),
            store: Arc::clone(&handles.database.store),
        });
        ReadIndex {
            local_node: handles.identity.node,
            router: Arc::clone(&self.router),
            client: Arc::clone(&self.router.client),
            leases: Arc::new(Leases {
                consensus: Arc::clone(&self.router.consensus),
                partitions,
                nodes: Arc::clone(&handles.nodes),
            }),
            running: Arc::default(),
            commit_indexes: Arc::default(),
            lagging: Arc::default(),
            levels: levels(FeatureLevel::LATEST),
            groups: Arc::clone(&handles.groups),
            table: Arc::clone(&handles.partitions),
        }
    }

    fn set_leader(&self, leader: &str, term: u64) {
        let leader = Some((leader.parse().unwrap(), Term(term)));
        let groups = &self.node.handles.groups;
        groups.update(P, |view| view.leader = leader);
    }
}

fn levels(active: FeatureLevel) -> Arc<FeatureLevels> {
    Arc::new(FeatureLevels::new(
        LevelState::finalized(active),
        FeatureLevel::LATEST,
    ))
}

/// Receives the next small request sent to a node. Panics if none arrives promptly.
async fn next_request(node: &mut RemoteEnd) -> CallRequest {
    match next_message(&mut node.calls).await {
        Some(Message::Requests(mut requests)) => requests.remove(0),
        message => panic!("expected a request, got {message:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn read_fails_over_to_new_leader_when_old_leader_hangs() {
    let mut caller = CallingNode::start().await;
    caller.set_leader("us-2", 1);
    let reads = caller.reads();
    let reading = tokio::spawn(async move { reads.catch_up_with_leader(P).await });
    next_request(&mut caller.peers[0]).await;
    caller.set_leader("us-3", 2);
    let next = &mut caller.peers[1];
    let id = next_request(next).await.id;
    let result = Ok(GroupResponse::ReadAt(RaftIndex(0)).encode());
    let responses = Message::Responses(vec![CallResponse { id, result }]);
    next.calls.sender.send(responses.encode()).await.unwrap();
    reading.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn listing_sends_one_request_per_group_and_repeats_omitted_partitions() {
    // Each case has a feature level, the partitions that the leader omits, and the request count.
    for (level, omitted, expected) in [
        (FeatureLevel::V3, 0, 1),
        (FeatureLevel::V3, 2, 3),
        (FeatureLevel::COMMIT_CHECKSUMS, 0, 21),
    ] {
        let mut caller = CallingNode::with_partitions(64).await;
        let groups = &caller.node.handles.groups;
        let partitions = Vec::from_iter(groups.layout().group_of(PartitionId(1)).partitions());
        for partition in &partitions {
            groups.update(*partition, |view| {
                view.leader = Some(("us-2".parse().unwrap(), Term(1)));
            });
        }
        let mut reads = caller.reads();
        reads.levels = levels(level);
        let reading = tokio::spawn(async move { reads.catch_up_with_leaders(&partitions).await });
        let respond = |request: &CallRequest| {
            let response = match GroupRequest::decode(&request.body).unwrap() {
                GroupRequest::ReadIndexes(group) => {
                    let led = group.partitions().skip(omitted);
                    GroupResponse::ReadAtEach(led.map(|id| (id, RaftIndex(0))).collect())
                }
                _ => GroupResponse::ReadAt(RaftIndex(0)),
            };
            CallResponse {
                id: request.id,
                result: Ok(response.encode()),
            }
        };
        let calls = &mut caller.peers[0].calls;
        let mut received = 0;
        while let Some(Message::Requests(requests)) = next_message(calls).await {
            received += requests.len();
            let responses = Message::Responses(requests.iter().map(respond).collect());
            calls.sender.send(responses.encode()).await.unwrap();
        }
        reading.await.unwrap().unwrap();
        assert_eq!(received, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn call_to_holder_fails_when_it_becomes_unreachable() {
    let mut caller = CallingNode::start().await;
    let router = Arc::clone(&caller.router);
    let holder = caller.router.reachable_peers()[0];
    let request = tokio::spawn(async move {
        let timeout = Duration::from_secs(3600);
        router
            .send_request(holder, CallKind::AnyReplica, Bytes::new(), timeout)
            .await
    });
    let _pending = caller.peers[0].queries.recv().await.unwrap();
    caller.node.clock.set_ms(10_000);
    let error = request.await.unwrap().unwrap_err();
    assert_eq!(error.reason, "us-2 is no longer reachable");
}

#[tokio::test(start_paused = true)]
async fn restarting_leader_reports_request_as_not_executed() {
    let mut caller = CallingNode::start().await;
    caller.set_leader("us-2", 1);
    let leader = caller.router.reachable_peers()[0];
    let handles = &caller.node.handles;
    let clock = Arc::clone(&handles.clock);
    let nodes = Arc::clone(&handles.nodes);
    let (starting, _queries) = RegionPeers::open(clock, nodes, handles.identity.partitions);
    let local = introduction("us-1");
    let peer = &mut caller.peers[0];
    let responder = async {
        let CallRequest { id, body, .. } = next_request(peer).await;
        let result = Ok(starting.handle_call(local.node, P, body).await.unwrap());
        let responses = Message::Responses(vec![CallResponse { id, result }]);
        peer.calls.sender.send(responses.encode()).await.unwrap();
        let mut stream = peer.queries.recv().await.unwrap();
        let query = next_message(&mut stream).await.unwrap();
        starting.serve(&local, query, stream).await.unwrap();
    };
    let request = async {
        for kind in [CallKind::Write(P), CallKind::Leader(P)] {
            let call = caller
                .router
                .send_request(leader, kind, Bytes::new(), Duration::from_secs(5));
            assert_eq!(
                call.await,
                Err(CallError::not_sent("node us-2 is starting".to_owned()))
            );
        }
    };
    tokio::join!(responder, request);
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_leader_ends_when_the_quorum_is_lost() {
    let caller = CallingNode::start().await;
    let mut waiting = std::pin::pin!(caller.router.leader_of(P));
    let early = tokio::time::timeout(Duration::from_millis(1), waiting.as_mut()).await;
    assert!(early.is_err());
    caller.node.clock.set_ms(10_000);
    let result = tokio::time::timeout(Duration::from_secs(1), waiting).await;
    assert!(result.unwrap().is_err());
}
