//! Tests that an attacker who has one node's certificate and private key, and sends arbitrary
//! protocol messages over QUIC, cannot impersonate other nodes or regions (decision 0034).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::query;
use atoll_cluster::rpc::streams::{next, open};
use atoll_cluster::rpc::test_kit::introduction;
use atoll_coordinator::request::response::Response;
use atoll_core::format::group::GroupRequest;
use atoll_core::format::raft::StoredVote;
use atoll_core::format::{
    AppliedReport, CallId, CallRequest, Commits, Heartbeat, Introduction, Message, NodeHeartbeat,
    PeerRequest, Ping, ReplicationBatch, Rewind, access_key, decode_response,
};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::consensus::{REGION_GROUP, RaftNodeId, Term};
use atoll_core::model::ids::{Incarnation, Key, PartitionCount, PartitionId, ReplicaId};
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::change::{Commit, EncodedCommit};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::{AccessKeyId, Principal};
use atoll_core::model::time::{Hlc, check_time};
use atoll_net::QuicNetwork;
use atoll_replication::test_kit::{commit, dot, vector};
use atoll_runtime::env::link_conformance::within;
use atoll_runtime::env::{Clock as _, Connection, DialTarget, Network as _, Stream, SystemClock};
use atoll_runtime::telemetry::Violation;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::harness::api_client::send;
use crate::harness::{ClusterNode, TestCluster, until};

/// The partition of the set that tests write to.
fn partition() -> PartitionId {
    let count = PartitionCount::new(2).unwrap();
    partition_of(&"shop".parse().unwrap(), &Key::new("s").unwrap(), count)
}

fn batch(commit: Commit) -> ReplicationBatch {
    let parts = vec![(partition(), vec![EncodedCommit::from(commit).bytes])];
    ReplicationBatch::Plain(Commits { parts })
}

/// Builds the attacker's handshake for a cluster with the given partition count.
fn hello(node: &str, partitions: u32) -> Introduction {
    Introduction {
        partitions: PartitionCount::new(partitions).unwrap(),
        ..introduction(node)
    }
}

/// The `us` node and an attacker with the stolen certificate of the `eu` node. Region `ap` is not
/// running.
struct Fixture {
    cluster: TestCluster,
    attacker: Arc<QuicNetwork>,
}

/// A connection opened by the attacker.
struct Session {
    connection: Arc<dyn Connection>,
    control: Stream,
}

impl Fixture {
    async fn start() -> Self {
        Self::start_with(true).await
    }

    /// Starts the fixture. If `is_replica_id_confirmed` is `false`, the node must first confirm its
    /// replica ID with the other regions.
    async fn start_with(is_replica_id_confirmed: bool) -> Self {
        let regions = TestCluster::builder()
            .region("us", 1)
            .region("eu", 1)
            .region("ap", 1);
        let builder = regions.partitions(2).ports(move |_, mut ports| {
            ports.is_replica_id_confirmed = is_replica_id_confirmed;
            ports
        });
        let mut cluster = builder.prepare();
        let attacker = cluster.network.listen("eu", "eu-1");
        cluster.start_nodes(&["us-1"]).await;
        Self { cluster, attacker }
    }

    fn node(&self) -> &ClusterNode {
        self.cluster.node("us-1")
    }

    fn violations(&self, kind: Violation) -> u64 {
        let mut all = self.node().handles().violations.all();
        all.find(|(violation, _)| *violation == kind).unwrap().1
    }

    fn applied(&self) -> VersionVector {
        self.node().partition_view(partition()).vector
    }

    async fn dial(&self) -> Session {
        let target = self.cluster.network.target("us", "us-1");
        let connection = within(self.attacker.dial(&target)).await.unwrap();
        let hello = Message::Hello(hello("eu-1", 2));
        let mut control = open(connection.as_ref(), &hello).await.unwrap();
        // The node responds with a welcome and its version vectors.
        for expected in ["a welcome", "vectors"] {
            within(next(control.receiver.as_mut(), expected)).await.unwrap();
        }
        Session { connection, control }
    }

    /// Accepts the node's outbound connection and completes the handshake.
    async fn accept(&self) -> AcceptedConnection {
        let connection = self.attacker.accept().await.unwrap();
        let mut control = connection.accept_stream().await.unwrap();
        next(control.receiver.as_mut(), "a hello").await.unwrap();
        for message in [
            Message::Welcome(hello("eu-1", 2)),
            Message::Acknowledge(Vec::new()),
        ] {
            control.sender.send(message.encode()).await.unwrap();
        }
        let (request_tx, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(mut stream) = connection.accept_stream().await {
                let request_tx = request_tx.clone();
                // Some streams are opened long before their first message.
                tokio::spawn(async move {
                    if let Ok(request) = next(stream.receiver.as_mut(), "a request").await {
                        let _ = request_tx.send((request, stream));
                    }
                });
            }
        });
        AcceptedConnection {
            requests,
            other_streams: vec![control],
        }
    }

    /// Adds a member to the set through the HTTP API.
    async fn add(&self, member: &str) {
        let body = format!(r#"{{"add": ["{member}"]}}"#);
        let headers = [("content-type", "application/json")];
        let reply = send(self.node(), "POST /v1/data/shop/sets/s", &headers, body).await;
        reply.expect(200);
    }
}

/// A connection that the node opened to the attacker.
struct AcceptedConnection {
    /// Each incoming stream with its first message.
    requests: mpsc::UnboundedReceiver<(Message, Stream)>,
    /// Unrelated streams, retained so that they stay open.
    other_streams: Vec<Stream>,
}

impl AcceptedConnection {
    /// Waits for a stream whose first message is of type `name`.
    async fn wait_for_request(&mut self, name: &str) -> (Message, Stream) {
        loop {
            let (request, stream) = self.requests.recv().await.expect("the connection is open");
            if request.name() == name {
                return (request, stream);
            }
            self.other_streams.push(stream);
        }
    }
}

impl Session {
    async fn lane(&self, commit: Commit) -> Stream {
        let open_lane = Message::OpenLane { lane: 0 };
        let mut lane = open(self.connection.as_ref(), &open_lane).await.unwrap();
        let batch = Message::Batch(batch(commit));
        lane.sender.send(batch.encode()).await.unwrap();
        lane
    }

    /// Ships a commit and returns the node's response.
    async fn ship(&self, commit: Commit) -> Message {
        let mut lane = self.lane(commit).await;
        within(next(lane.receiver.as_mut(), "a receipt")).await.unwrap()
    }

    async fn assert_closed_with(&self, expected: &str) {
        let end = within(self.connection.closed()).await.to_string();
        assert!(end.contains(expected), "{end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attacker_cannot_send_foreign_or_future_changes() {
    let fixture = Fixture::start().await;
    let session = fixture.dial().await;
    let receipt = session.ship(commit(dot("eu", 1))).await;
    assert!(matches!(receipt, Message::Acknowledge(_)), "{receipt:?}");
    let mut later = commit(dot("eu", 1));
    let mut seen_later = commit(dot("eu", 2));
    later.origin.incarnation = Incarnation(u32::MAX);
    seen_later.deps = vector(&[Dot {
        replica: later.origin,
        seq: 1,
    }]);
    for (rejected, expected) in [
        (commit(dot("ap", 1)), "eu sent unsolicited changes from ap@1"),
        (commit(dot("us", 1)), "eu sent unsolicited changes from us@1"),
        (later, "days ahead"),
        (seen_later, "days ahead"),
    ] {
        let Message::Rewind(Rewind { detail, .. }) = session.ship(rejected).await else {
            panic!("expected a rejection: {expected}");
        };
        assert!(detail.contains(expected), "{detail}");
    }
    assert_eq!(fixture.applied(), vector(&[dot("eu", 1)]));
    let counts =
        [Violation::ForeignChanges, Violation::FarFuture].map(|violation| fixture.violations(violation));
    assert_eq!(counts, [2, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attacker_can_relay_only_requested_commits() {
    let fixture = Fixture::start().await;
    let session = fixture.dial().await;
    let mut dependent = commit(dot("eu", 1));
    dependent.deps = vector(&[dot("ap", 1)]);
    let _lane = session.lane(dependent).await;
    let mut accepted = within(fixture.accept()).await;
    let (request, mut stream) = within(accepted.wait_for_request("fetch")).await;
    assert!(
        matches!(request, Message::Fetch { last_seq: 1, .. }),
        "{request:?}"
    );
    let unsolicited = Message::Fetched(batch(commit(dot("ap", 2))));
    stream.sender.send(unsolicited.encode()).await.unwrap();
    until(async || fixture.violations(Violation::ForeignChanges) == 1).await;
    assert_eq!(fixture.applied(), VersionVector::new());
    // The node fetches from the attacker again because the origin region is down.
    let (_, mut stream) = within(accepted.wait_for_request("fetch")).await;
    for reply in [
        Message::Fetched(batch(commit(dot("ap", 1)))),
        Message::FetchEnd { complete: true },
    ] {
        stream.sender.send(reply.encode()).await.unwrap();
    }
    let both = vector(&[dot("ap", 1), dot("eu", 1)]);
    until(async || fixture.applied() == both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_watermark_neither_stops_writes_nor_skips_changes() {
    let fixture = Fixture::start().await;
    fixture.add("before").await;
    let mut session = fixture.dial().await;
    let handles = fixture.node().handles();
    let local = fixture.node().replica_id();
    let claim = vector(&[Dot {
        replica: local,
        seq: 1_000_000,
    }]);
    let heartbeat = Message::Heartbeat(Heartbeat {
        sent_at: SystemClock::default().now(),
        vectors: vec![(partition(), claim)],
        through: Hlc::ZERO,
        busy: Vec::new(),
        ping: Ping { boot_id: 1, tick: 1 },
        echo: None,
        leads: Some(LeadershipClaim::All),
        incarnation: Some(Incarnation(1)),
    });
    session.control.sender.send(heartbeat.encode()).await.unwrap();
    let eu = handles.peers.region(&"eu".parse().unwrap()).unwrap();
    let acknowledged = || eu.watermark(partition()).get(&local);
    until(async || fixture.violations(Violation::NonexistentChanges) > 0).await;
    for member in ["after", "later"] {
        fixture.add(member).await;
    }
    assert_eq!(fixture.node().replica_id(), local);
    let view = fixture.node().partition_view(partition());
    assert_eq!((view.stopped, view.vector.get(&local)), (None, 3));
    assert_eq!(acknowledged(), 0, "the claim must not count toward a quorum");
    assert_eq!(view.forked_from, [eu.region()].into());
    let reasons = handles.health_checker.check().reasons.join("; ");
    assert!(reasons.contains("--new-incarnation"), "{reasons}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attacker_cannot_force_future_incarnation() {
    let fixture = Fixture::start_with(false).await;
    let name = &fixture.node().handles().local_replica;
    let local = name.replica();
    let later = ReplicaId {
        incarnation: Incarnation(u32::MAX),
        ..local
    };
    let claim = async {
        let mut accepted = fixture.accept().await;
        let (_, mut stream) = accepted.wait_for_request("get-vectors").await;
        let report = AppliedReport {
            vectors: vec![(
                partition(),
                vector(&[Dot {
                    replica: later,
                    seq: 1,
                }]),
            )],
            leads: LeadershipClaim::All,
            missing: PartitionSet::default(),
        };
        stream
            .sender
            .send(Message::Vectors(report).encode())
            .await
            .unwrap();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = claim => {}
        () = until(async || name.is_confirmed()) => {}
    }
    let started_at = name.replica().incarnation.started_at();
    assert_eq!(check_time(SystemClock::default().now(), started_at), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attacker_cannot_act_as_member_or_operator_of_other_region() {
    let fixture = Fixture::start().await;
    let mut session = fixture.dial().await;
    let connection = session.connection.as_ref();
    let members = CallRequest {
        id: CallId(0),
        partition: PartitionId(0),
        timeout_ms: 10_000,
        body: GroupRequest::Members.encode(),
    };
    let mut requests = open(connection, &Message::Requests(vec![members])).await.unwrap();
    let received = within(next(requests.receiver.as_mut(), "responses")).await;
    let Message::Responses(responses) = received.unwrap() else {
        panic!("expected a batch of responses");
    };
    assert!(
        responses[0]
            .result
            .as_ref()
            .unwrap_err()
            .contains("not supported between regions")
    );

    let conflict_log = Query::Conflicts {
        is_newest_first: false,
        namespace: None,
        from: Bytes::new(),
        limit: 1,
    };
    let access_key_row = access_key::record_of(AccessKeyId::new(7)).row();
    for action in [Action::Read(conflict_log), Action::Get(access_key_row)] {
        let request = Request {
            principal: Principal::Anonymous,
            ..Request::new("shop".parse().unwrap(), action)
        };
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let reply = query::send_request(connection, request, Duration::from_secs(60)).await;
        let response: Response = decode_response(&reply.unwrap()).unwrap();
        let rejection = response.result.unwrap_err().to_string();
        assert!(rejection.contains("nothing was changed"), "{rejection}");
    }
    assert_eq!(fixture.violations(Violation::Administration), 2);

    let _bootstrap = open(connection, &Message::GetBootstrap).await;
    session
        .assert_closed_with("protocol violation: expected a lane or a query, got get-bootstrap")
        .await;
    session = fixture.dial().await;
    let heartbeat = Message::NodeHeartbeat(Arc::new(NodeHeartbeat::default()));
    session.control.sender.send(heartbeat.encode()).await.unwrap();
    session
        .assert_closed_with("protocol violation: expected a heartbeat, got node-heartbeat")
        .await;
}

/// Uses the certificate of `eu-3` to request a vote for `eu-2`, and returns the target's error.
/// Returns `None` if the real `eu-3` displaced the connection.
async fn request_forged_vote(attacker: &QuicNetwork, target: &DialTarget) -> Option<String> {
    let connection = attacker.dial(target).await.ok()?;
    let hello = Message::Hello(hello("eu-3", 8));
    let mut control = open(connection.as_ref(), &hello).await.ok()?;
    next(control.receiver.as_mut(), "a welcome").await.ok()?;
    let vote = StoredVote {
        term: Term(1 << 40),
        leader: RaftNodeId::new("eu-2".parse().unwrap(), Incarnation(7)),
        is_committed: false,
    };
    let request = CallRequest {
        id: CallId(0),
        partition: PartitionId(0),
        timeout_ms: 10_000,
        body: GroupRequest::Vote {
            group: REGION_GROUP,
            vote,
            last: None,
        }
        .encode(),
    };
    let request = Message::Requests(vec![request]);
    let mut requests = open(connection.as_ref(), &request).await.ok()?;
    match next(requests.receiver.as_mut(), "responses").await.ok()? {
        Message::Responses(responses) => responses[0].result.clone().err(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attacker_cannot_campaign_as_another_node() {
    let cluster = TestCluster::builder().region("eu", 3).partitions(8).start().await;
    let attacker = cluster.network.bind("eu", "eu-3");
    let target = cluster.network.target("eu", "eu-1");
    let rejected = within(async {
        loop {
            if let Some(rejected) = request_forged_vote(&attacker, &target).await {
                return rejected;
            }
        }
    })
    .await;
    assert!(rejected.contains("it claims to be eu-2@7"), "{rejected}");
    cluster.stop().await;
}
