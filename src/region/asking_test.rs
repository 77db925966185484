//! Tests that a hung node, such as a frozen process, does not block requests that another node can
//! serve.

use std::sync::Arc;

use super::*;
use crate::model::agreement::ReplicationFactor;
use crate::model::ids::Incarnation;
use crate::model::raft::Term;
use crate::peers::PeerService as _;
use crate::peers::kit_test::{OtherEnd, connect_to, introduction};
use crate::region::MultiRaftParts;
use crate::region::peers::RegionPeers;
use crate::replication::kit_test::{P, TestNode, next_message};
use crate::wire::messages::{CallAnswer, CallRequest, Message};

/// The first of three nodes, with the remote ends of its peer connections.
struct Asker {
    node: TestNode,
    raft: Arc<MultiRaft>,
    others: Vec<OtherEnd>,
}

impl Asker {
    async fn start() -> Self {
        let node = TestNode::start(3, &[]).await;
        let members = ["us-1", "us-2", "us-3"].map(|name| MemberId {
            node: name.parse().unwrap(),
            incarnation: Incarnation(1),
        });
        let raft = MultiRaft::new(MultiRaftParts {
            earliest_incarnation: crate::model::ids::Incarnation::FIRST,
            forces_new_incarnation: false,
            own: members[0],
            initial_members: members.into(),
            factor: ReplicationFactor::of_region(None, members.len()).unwrap(),
            nodes: members.iter().map(|member| (member.node, None)).collect(),
            context: Arc::clone(&node.context),
            partitions: Arc::clone(&node.links.partitions),
            floor: Hlc::ZERO,
        });
        let region = node.context.identity.region;
        let others = members[1..].iter().map(|member| PeerNode {
            region,
            node: member.node,
        });
        let (connections, others) = connect_to(&others.collect::<Vec<_>>()).await;
        raft.connect(connections);
        Self { node, raft, others }
    }

    fn hears_of_leader(&self, leader: &str, term: u64) {
        let leader = Some((leader.parse().unwrap(), Term(term)));
        let groups = &self.node.context.groups;
        groups.update(P, |view| view.leader = leader);
    }
}

/// Receives the next small request sent to a node. Panics if none arrives promptly.
async fn asked(node: &mut OtherEnd) -> CallRequest {
    match next_message(&mut node.calls).await {
        Some(Message::Requests(mut requests)) => requests.remove(0),
        other => panic!("expected a request, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_turns_to_the_next_leader_when_the_last_one_hangs() {
    let mut asker = Asker::start().await;
    asker.hears_of_leader("us-2", 1);
    let raft = Arc::clone(&asker.raft);
    let reading = tokio::spawn(async move { raft.catch_up_with_leader(P).await });
    asked(&mut asker.others[0]).await;
    asker.hears_of_leader("us-3", 2);
    let next = &mut asker.others[1];
    let id = asked(next).await.id;
    let result = Ok(GroupAnswer::ReadAt(RaftIndex(0)).encode());
    let answers = Message::Answers(vec![CallAnswer { id, result }]);
    next.calls.sender.send(answers.encode()).await.unwrap();
    reading.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn who_is_asked_for_what_it_holds_is_given_up_when_it_is_not_heard_any_more() {
    let mut asker = Asker::start().await;
    let (raft, holder) = (Arc::clone(&asker.raft), asker.raft.others()[0]);
    let asking = tokio::spawn(async move {
        let timeout = Duration::from_secs(3600);
        raft.call(holder, Asked::AsHolder, Bytes::new(), timeout).await
    });
    let _unanswered = asker.others[0].questions.recv().await.unwrap();
    asker.node.clock.set_ms(10_000);
    let error = asking.await.unwrap().unwrap_err();
    assert_eq!(error.reason, "us-2 is no longer reachable");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_starting_again_has_written_nothing() {
    let mut asker = Asker::start().await;
    asker.hears_of_leader("us-2", 1);
    let (leader, context) = (asker.raft.others()[0], &asker.node.context);
    let (clock, nodes) = (Arc::clone(&context.clock), Arc::clone(&context.nodes));
    let (starting, _questions) = RegionPeers::open(clock, nodes, context.identity.partitions);
    let (own, other) = (introduction("us-1"), &mut asker.others[0]);
    let answering = async {
        let CallRequest { id, body, .. } = asked(other).await;
        let result = Ok(starting.answer(own.node, P, body).await.unwrap());
        let answers = Message::Answers(vec![CallAnswer { id, result }]);
        other.calls.sender.send(answers.encode()).await.unwrap();
        let mut stream = other.questions.recv().await.unwrap();
        let question = next_message(&mut stream).await.unwrap();
        starting.serve(&own, question, stream).await.unwrap();
    };
    let asking = async {
        for way in [Asked::ToWrite(P), Asked::AsLeader(P)] {
            let told = asker.raft.call(leader, way, Bytes::new(), Duration::from_secs(5));
            assert_eq!(
                told.await,
                Err(CallError::new("node us-2 is starting".to_owned(), false))
            );
        }
    };
    tokio::join!(answering, asking);
}
