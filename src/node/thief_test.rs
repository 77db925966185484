//! Tests that an attacker who has one node's certificate and private key, and sends arbitrary
//! protocol messages over QUIC, cannot impersonate other nodes or regions (decision 0034).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::api::test_client::send;
use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::context::breaches::Breach;
use crate::coordinator::Response;
use crate::model::access::{AccessKeyId, Principal};
use crate::model::change::{Commit, EncodedCommit};
use crate::model::hlc::{Hlc, check_time};
use crate::model::ids::{Incarnation, Key, PartitionCount, PartitionId, ReplicaId};
use crate::model::partition_set::PartitionSet;
use crate::model::placement::partition_of;
use crate::model::raft::{RaftNodeId, Term};
use crate::model::replication::leadership::Leads;
use crate::model::request::{Action, Query, Request};
use crate::model::vector::{Dot, VersionVector};
use crate::node::assemble::{Assembly, NodePorts};
use crate::node::kit::{start, surface};
use crate::node::partial_test::{World, ports_among};
use crate::peers::kit_test::{Addresses, introduction};
use crate::peers::question;
use crate::peers::streams::{next, open};
use crate::ports::clock::{Clock as _, SystemClock};
use crate::ports::link::{Connection, DialTarget, Network as _, Stream};
use crate::ports::link_conformance::within;
use crate::replication::kit_test::{commit, dot, vector};
use crate::transport::QuicNetwork;
use crate::transport::test_cluster::Cluster;
use crate::wire::access_key;
use crate::wire::group::GroupRequest;
use crate::wire::heartbeat::NodeHeartbeat;
use crate::wire::messages::{
    AppliedThere, Batch, CallId, CallRequest, Commits, Heartbeat, Introduction, Message, Ping, Rewind,
};
use crate::wire::raft::StoredVote;
use crate::wire::requests::{PeerRequest, decode_answer};

const REGIONS: &str = "
cluster = 'dev'
partitions = 2
region = [
    { id = 'us', node = [{ id = 'us-1', http = 'a:1', quic = 'a:2' }] },
    { id = 'eu', node = [{ id = 'eu-1', http = 'b:1', quic = 'b:2' }] },
    { id = 'ap', node = [{ id = 'ap-1', http = 'c:1', quic = 'c:2' }] },
]
";

/// The partition of the set that tests write to.
fn partition() -> PartitionId {
    let count = PartitionCount::new(2).unwrap();
    partition_of(&"shop".parse().unwrap(), &Key::new("s").unwrap(), count)
}

fn batch(commit: Commit) -> Batch {
    let parts = vec![(partition(), vec![EncodedCommit::from(commit).bytes])];
    Batch::Plain(Commits { parts })
}

/// Builds the attacker's handshake for a cluster with the given partition count.
fn hello(node: &str, partitions: u32) -> Introduction {
    Introduction {
        partitions: PartitionCount::new(partitions).unwrap(),
        ..introduction(node)
    }
}

async fn until(mut is_so: impl FnMut() -> bool) {
    within(async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// The `us` node and an attacker with the stolen certificate of the `eu` node. Region `ap` is not
/// running.
struct Scene {
    _certificates: Cluster,
    node: Assembly,
    target: DialTarget,
    thief: Arc<QuicNetwork>,
}

/// A connection opened by the attacker.
struct Session {
    connection: Arc<dyn Connection>,
    control: Stream,
}

impl Scene {
    async fn start() -> Self {
        Self::start_as(true).await
    }

    /// Starts the fixture. If `is_named` is `false`, the node must first confirm its replica ID
    /// with the other regions.
    async fn start_as(is_named: bool) -> Self {
        let config = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
        let (certificates, addresses) = (Cluster::new("dev"), Addresses::default());
        let quic = certificates.bind("us", "us-1");
        let thief = certificates.bind("eu", "eu-1");
        let address = thief.local_address().to_string();
        addresses.lock().unwrap().insert("eu-1".parse().unwrap(), address);
        let ports = NodePorts {
            is_named,
            ..ports_among(&Arc::default(), &quic, &addresses)
        };
        Self {
            _certificates: certificates,
            node: start(&config, "us-1", ports, surface()).await,
            target: DialTarget {
                region: "us".parse().unwrap(),
                node: "us-1".parse().unwrap(),
                address: quic.local_address().to_string(),
            },
            thief,
        }
    }

    fn context(&self) -> &Arc<NodeContext> {
        self.node.context()
    }

    fn breaches(&self, wanted: Breach) -> u64 {
        let mut all = self.context().breaches.all();
        all.find(|(breach, _)| *breach == wanted).unwrap().1
    }

    fn applied(&self) -> VersionVector {
        self.context().partitions.view(partition()).vector
    }

    async fn dial(&self) -> Session {
        let connection = within(self.thief.dial(&self.target)).await.unwrap();
        let hello = Message::Hello(hello("eu-1", 2));
        let mut control = open(connection.as_ref(), &hello).await.unwrap();
        // The node responds with a welcome and its version vectors.
        for expected in ["a welcome", "vectors"] {
            within(next(control.receiver.as_mut(), expected)).await.unwrap();
        }
        Session { connection, control }
    }

    /// Accepts the node's outbound connection and completes the handshake.
    async fn dialled(&self) -> Dialled {
        let connection = self.thief.accept().await.unwrap();
        let mut control = connection.accept_stream().await.unwrap();
        next(control.receiver.as_mut(), "a hello").await.unwrap();
        for message in [
            Message::Welcome(hello("eu-1", 2)),
            Message::Acknowledge(Vec::new()),
        ] {
            control.sender.send(message.encode()).await.unwrap();
        }
        let (told, questions) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(mut stream) = connection.accept_stream().await {
                let told = told.clone();
                // Some streams are opened long before their first message.
                tokio::spawn(async move {
                    if let Ok(asked) = next(stream.receiver.as_mut(), "a request").await {
                        let _ = told.send((asked, stream));
                    }
                });
            }
        });
        Dialled {
            questions,
            others: vec![control],
        }
    }

    /// Adds a member to the set through the HTTP API.
    async fn add(&self, member: &str) {
        let body = format!(r#"{{"add": ["{member}"]}}"#);
        let headers = [("content-type", "application/json")];
        let answer = send(&self.node, "POST /v1/data/shop/sets/s", &headers, body).await;
        answer.expect(200);
    }
}

/// A connection that the node opened to the attacker.
struct Dialled {
    /// Each incoming stream with its first message.
    questions: mpsc::UnboundedReceiver<(Message, Stream)>,
    /// Unrelated streams, retained so that they stay open.
    others: Vec<Stream>,
}

impl Dialled {
    /// Waits for a stream whose first message is of type `name`.
    async fn asks(&mut self, name: &str) -> (Message, Stream) {
        loop {
            let (asked, stream) = self.questions.recv().await.expect("the connection is open");
            if asked.name() == name {
                return (asked, stream);
            }
            self.others.push(stream);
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

    async fn ends_saying(&self, words: &str) {
        let end = within(self.connection.closed()).await.to_string();
        assert!(end.contains(words), "{end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_sends_changes_of_its_own_region_and_the_present_only() {
    let scene = Scene::start().await;
    let session = scene.dial().await;
    let taken = session.ship(commit(dot("eu", 1))).await;
    assert!(matches!(taken, Message::Acknowledge(_)), "{taken:?}");
    let (mut later, mut seen_later) = (commit(dot("eu", 1)), commit(dot("eu", 2)));
    later.origin.incarnation = Incarnation(u32::MAX);
    seen_later.deps = vector(&[Dot {
        replica: later.origin,
        seq: 1,
    }]);
    for (refused, words) in [
        (commit(dot("ap", 1)), "eu sent unsolicited changes from ap@1"),
        (commit(dot("us", 1)), "eu sent unsolicited changes from us@1"),
        (later, "days ahead"),
        (seen_later, "days ahead"),
    ] {
        let Message::Rewind(Rewind { detail, .. }) = session.ship(refused).await else {
            panic!("expected a rejection: {words}");
        };
        assert!(detail.contains(words), "{detail}");
    }
    assert_eq!(scene.applied(), vector(&[dot("eu", 1)]));
    let counts = [Breach::ForeignChanges, Breach::FarFuture].map(|breach| scene.breaches(breach));
    assert_eq!(counts, [2, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_relays_nothing_but_what_it_was_asked_for() {
    let scene = Scene::start().await;
    let session = scene.dial().await;
    let mut dependent = commit(dot("eu", 1));
    dependent.deps = vector(&[dot("ap", 1)]);
    let _lane = session.lane(dependent).await;
    let mut dialled = within(scene.dialled()).await;
    let (asked, mut stream) = within(dialled.asks("fetch")).await;
    assert!(matches!(asked, Message::Fetch { last_seq: 1, .. }), "{asked:?}");
    let unasked = Message::Fetched(batch(commit(dot("ap", 2))));
    stream.sender.send(unasked.encode()).await.unwrap();
    until(|| scene.breaches(Breach::ForeignChanges) == 1).await;
    assert_eq!(scene.applied(), VersionVector::new());
    // The node fetches from the attacker again because the origin region is down.
    let (_, mut stream) = within(dialled.asks("fetch")).await;
    for answer in [
        Message::Fetched(batch(commit(dot("ap", 1)))),
        Message::FetchEnd { complete: true },
    ] {
        stream.sender.send(answer.encode()).await.unwrap();
    }
    let both = vector(&[dot("ap", 1), dot("eu", 1)]);
    until(|| scene.applied() == both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_that_claims_changes_of_others_neither_stops_them_nor_makes_them_skip_any() {
    let scene = Scene::start().await;
    scene.add("before").await;
    let mut session = scene.dial().await;
    let (context, own) = (scene.context(), scene.context().name.replica());
    let claim = vector(&[Dot {
        replica: own,
        seq: 1_000_000,
    }]);
    let heartbeat = Message::Heartbeat(Heartbeat {
        sent_at: SystemClock::default().now(),
        vectors: vec![(partition(), claim)],
        through: Hlc::ZERO,
        busy: Vec::new(),
        own: Ping { boot_id: 1, tick: 1 },
        heard: None,
        leads: Some(Leads::All),
        name: Some(Incarnation(1)),
    });
    session.control.sender.send(heartbeat.encode()).await.unwrap();
    let eu = context.peer(&"eu".parse().unwrap()).unwrap();
    let acknowledged = || eu.watermark(partition()).get(&own);
    until(|| scene.breaches(Breach::UnmadeChanges) > 0).await;
    for member in ["after", "later"] {
        scene.add(member).await;
    }
    assert_eq!(context.name.replica(), own);
    let view = context.partitions.view(partition());
    assert_eq!((view.stopped, view.vector.get(&own)), (None, 3));
    assert_eq!(acknowledged(), 0, "the claim must not count toward a quorum");
    assert_eq!(view.forked_from, [eu.region()].into());
    let reasons = context.health.look(context).reasons.join("; ");
    assert!(reasons.contains("--new-incarnation"), "{reasons}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_does_not_take_the_name_of_a_region_into_the_future() {
    let scene = Scene::start_as(false).await;
    let name = &scene.context().name;
    let own = name.replica();
    let later = ReplicaId {
        incarnation: Incarnation(u32::MAX),
        ..own
    };
    let claim = async {
        let mut dialled = scene.dialled().await;
        let (_, mut stream) = dialled.asks("ask-vectors").await;
        let told = AppliedThere {
            vectors: vec![(
                partition(),
                vector(&[Dot {
                    replica: later,
                    seq: 1,
                }]),
            )],
            leads: Leads::All,
            missing: PartitionSet::default(),
        };
        stream.sender.send(Message::Vectors(told).encode()).await.unwrap();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = claim => {}
        () = until(|| name.is_confirmed()) => {}
    }
    let begun = name.replica().incarnation.begun();
    assert_eq!(check_time(SystemClock::default().now(), begun), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_is_neither_a_node_nor_an_operator_of_another_region() {
    let scene = Scene::start().await;
    let mut session = scene.dial().await;
    let connection = session.connection.as_ref();
    let members = CallRequest {
        id: CallId(0),
        partition: PartitionId(0),
        timeout_ms: 10_000,
        body: GroupRequest::Members.encode(),
    };
    let mut requests = open(connection, &Message::Requests(vec![members])).await.unwrap();
    let answered = within(next(requests.receiver.as_mut(), "responses")).await;
    let Message::Answers(answers) = answered.unwrap() else {
        panic!("expected a batch of responses");
    };
    assert!(
        answers[0]
            .result
            .as_ref()
            .unwrap_err()
            .contains("not supported between regions")
    );

    let ledger = Query::Conflicts {
        namespace: None,
        from: Bytes::new(),
        limit: 1,
    };
    let key_of_client = access_key::record_of(AccessKeyId::new(7)).row();
    for action in [Action::Read(ledger), Action::Get(key_of_client)] {
        let request = Request {
            principal: Principal::Stranger,
            ..Request::new("shop".parse().unwrap(), action)
        };
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let answer = question::ask(connection, request, Duration::from_secs(60)).await;
        let response: Response = decode_answer(&answer.unwrap()).unwrap();
        let refusal = response.result.unwrap_err().to_string();
        assert!(refusal.contains("nothing was changed"), "{refusal}");
    }
    assert_eq!(scene.breaches(Breach::Administration), 2);

    let _bootstrap = open(connection, &Message::AskBootstrap).await;
    session
        .ends_saying("protocol violation: expected a lane or a query, got ask-bootstrap")
        .await;
    session = scene.dial().await;
    let heartbeat = Message::NodeHeartbeat(Arc::new(NodeHeartbeat::default()));
    session.control.sender.send(heartbeat.encode()).await.unwrap();
    session
        .ends_saying("protocol violation: expected a heartbeat, got node-heartbeat")
        .await;
}

/// Uses the certificate of `n3` to request a vote for `n2`, and returns the target's error. Returns
/// `None` if the real `n3` displaced the connection.
async fn stand_as_another(thief: &QuicNetwork, target: &DialTarget) -> Option<String> {
    let connection = thief.dial(target).await.ok()?;
    let hello = Message::Hello(hello("n3", 8));
    let mut control = open(connection.as_ref(), &hello).await.ok()?;
    next(control.receiver.as_mut(), "a welcome").await.ok()?;
    let vote = StoredVote {
        term: Term(1 << 40),
        leader: RaftNodeId::new("n2".parse().unwrap(), Incarnation(7)),
        is_committed: false,
    };
    let request = CallRequest {
        id: CallId(0),
        partition: PartitionId(0),
        timeout_ms: 10_000,
        body: GroupRequest::Vote { vote, last: None }.encode(),
    };
    let request = Message::Requests(vec![request]);
    let mut requests = open(connection.as_ref(), &request).await.ok()?;
    match next(requests.receiver.as_mut(), "responses").await.ok()? {
        Message::Answers(answers) => answers[0].result.clone().err(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thief_in_a_region_stands_for_election_for_nobody_else() {
    let world = World::start(3).await;
    let thief = world.certificates.bind("eu", "n3");
    let node = "n1".parse().unwrap();
    let target = DialTarget {
        region: "eu".parse().unwrap(),
        node,
        address: world.addresses.lock().unwrap()[&node].clone(),
    };
    let refused = within(async {
        loop {
            if let Some(refused) = stand_as_another(&thief, &target).await {
                return refused;
            }
        }
    })
    .await;
    assert!(refused.contains("it claims to be n2@7"), "{refused}");
    world.stop().await;
}
