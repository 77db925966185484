//! Tests for commit routing and heartbeat contents as leadership moves in the local and remote
//! regions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::Actor as _;
use tokio::sync::mpsc;

use super::*;
use crate::context::peer_region::PeerRegion;
use crate::model::hlc::Hlc;
use crate::model::ids::{LogIndex, PartitionId, Seq};
use crate::model::replication::leadership::Leads;
use crate::model::vector::Dot;
use crate::partition::PartitionMessage;
use crate::replication::kit_test::{P, Q, TestNode, dot, leads, run_all_tasks, vector};
use crate::replication::shipper::{Connected, ShipperActor, ShipperArguments};
use crate::wire::messages::{Heartbeat, Message, PartitionVector, Rewind, RewindReason};
use crate::wire::{batch, values};

/// A shipper and the channels that capture its outgoing frames.
struct Shipping {
    actor: ActorRef<ShipperMessage>,
    region: Arc<PeerRegion>,
    name: &'static str,
    control: mpsc::Receiver<Bytes>,
    lane: mpsc::Receiver<Bytes>,
}

/// Receives the next message, or `None` if none arrives within 100 ms.
async fn next(frames: &mut mpsc::Receiver<Bytes>) -> Option<Message> {
    let received = tokio::time::timeout(Duration::from_millis(100), frames.recv());
    Some(Message::decode(&received.await.ok()??).unwrap())
}

impl Shipping {
    /// Starts a shipper that is connected to a peer with the given version vectors.
    async fn start(node: &TestNode, name: &'static str, vectors: Vec<PartitionVector>) -> Self {
        let peer = node.peer(name);
        let arguments = ShipperArguments {
            context: Arc::clone(&node.context),
            peer: Arc::clone(&peer.region),
            link: Arc::clone(&peer.link),
            partitions: Arc::clone(&node.links.partitions),
        };
        let (actor, _) = ShipperActor::spawn(None, ShipperActor, arguments).await.unwrap();
        let (control, far_control) = mpsc::channel(64);
        let (lane, far_lane) = mpsc::channel(64);
        let connected = Connected {
            control,
            lanes: vec![lane],
            vectors,
        };
        actor.cast(ShipperMessage::Connected(connected)).unwrap();
        Self {
            actor,
            region: peer.region,
            name,
            control: far_control,
            lane: far_lane,
        }
    }

    fn tell(&self, message: ShipperMessage) {
        self.actor.cast(message).unwrap();
    }

    /// Sets the partitions that the peer leads.
    fn leads(&self, terms: &[(PartitionId, u64)]) {
        let link = self.region.link(&self.name.parse().unwrap()).unwrap();
        link.set_leads(Arc::new(leads(terms)));
    }

    /// Drains the lane and returns the shipped sequence numbers.
    async fn shipped(&mut self) -> Vec<(PartitionId, Seq)> {
        let mut seqs = Vec::new();
        while let Some(message) = next(&mut self.lane).await {
            seqs.extend(seqs_of(message));
        }
        seqs
    }

    /// Returns the sequence numbers shipped before any timer fires.
    async fn shipped_at_once(&mut self) -> Vec<(PartitionId, Seq)> {
        run_all_tasks().await;
        let frames = std::iter::from_fn(|| self.lane.try_recv().ok());
        frames
            .flat_map(|frame| seqs_of(Message::decode(&frame).unwrap()))
            .collect()
    }

    /// Returns the next heartbeat's leadership, closed timestamp, and the partitions excluded from
    /// that timestamp.
    async fn heartbeat(&mut self) -> Option<(Option<Leads>, Hlc, Vec<PartitionId>)> {
        match next(&mut self.control).await? {
            Message::Heartbeat(Heartbeat {
                leads, through, busy, ..
            }) => Some((leads, through, busy)),
            other => panic!("{other:?}"),
        }
    }
}

fn seqs_of(message: Message) -> Vec<(PartitionId, Seq)> {
    let Message::Batch(packed) = message else {
        panic!("{message:?}")
    };
    let parts = batch::unpack(packed).unwrap().parts.into_iter();
    let seqs = parts.flat_map(|(partition, encoded)| {
        let seq = |bytes: &Bytes| (partition, values::decode_commit(bytes).unwrap().first_seq);
        encoded.iter().map(seq).collect::<Vec<_>>()
    });
    seqs.collect()
}

fn own(seqs: std::ops::RangeInclusive<Seq>) -> impl Iterator<Item = Dot> {
    seqs.map(|seq| dot("us", seq))
}

fn of_p(seqs: std::ops::RangeInclusive<Seq>) -> Vec<(PartitionId, Seq)> {
    seqs.map(|seq| (P, seq)).collect()
}

#[tokio::test(start_paused = true)]
async fn commits_go_from_the_leader_here_to_the_leader_there() {
    let node = TestNode::start(3, &[("eu", 2)]).await;
    let mut first = Shipping::start(&node, "eu-1", Vec::new()).await;
    let mut second = Shipping::start(&node, "eu-2", Vec::new()).await;
    let moved = |first: &Shipping, second: &Shipping| {
        first.tell(ShipperMessage::LeadersChanged);
        second.tell(ShipperMessage::LeadersChanged);
    };
    first.leads(&[(P, 1), (Q, 1)]);
    moved(&first, &second);
    node.write(P, own(1..=2));
    assert_eq!(first.shipped().await, [], "only the local leader ships commits");
    node.lead(P, 1, 0);
    node.write(P, own(3..=3));
    node.write(Q, own(1..=1));
    assert_eq!(
        first.shipped().await,
        of_p(1..=3),
        "a leader also ships its predecessor's commits"
    );
    assert_eq!(second.shipped().await, []);
    // eu-1 applied two commits in its region but was deposed before acknowledging them.
    second.tell(ShipperMessage::PeerAdvanced(vec![(P, vector(&[dot("us", 2)]))]));
    second.leads(&[(P, 2)]);
    moved(&first, &second);
    assert_eq!(
        second.shipped().await,
        of_p(3..=3),
        "shipping resumes from the peer region's vector"
    );
    node.write(P, own(4..=4));
    assert_eq!(
        (first.shipped().await, second.shipped().await),
        (vec![], of_p(4..=4))
    );
    node.follow(P, 2);
    node.write(P, own(5..=5));
    assert_eq!((first.shipped().await, second.shipped().await), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_no_others_when_none_was_shipped_just_before() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    node.write(P, own(1..=1));
    assert_eq!(link.shipped_at_once().await, of_p(1..=1));
    // On a high-latency link, the first commit is still unacknowledged.
    node.clock.set_ms(10);
    node.write(P, own(2..=2));
    assert_eq!(link.shipped_at_once().await, of_p(2..=2));
}

#[tokio::test(start_paused = true)]
async fn others_have_their_turn_between_the_batches_of_a_backlog() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    node.write(P, own(1..=300));
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    for _ in 0..100 {
        if link.lane.is_empty() {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(
        link.lane.len(),
        1,
        "only the first of three batches should be sent"
    );
    assert_eq!(link.shipped().await, of_p(1..=300));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_shipped_while_nobody_leads_there_and_all_of_it_then() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let mut link = Shipping::start(&node, "eu-1", vec![(P, vector(&[dot("us", 1)]))]).await;
    node.write(P, own(1..=3));
    assert_eq!(link.shipped().await, []);
    link.leads(&[(P, 1)]);
    link.tell(ShipperMessage::LeadersChanged);
    assert_eq!(link.shipped().await, of_p(2..=3));
}

#[tokio::test(start_paused = true)]
async fn the_only_node_of_a_region_is_shipped_everything_before_it_has_told_anything() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    node.write(P, own(1..=2));
    assert_eq!(link.shipped().await, of_p(1..=2));
    assert_eq!(
        link.heartbeat().await,
        Some((Some(Leads::All), Hlc::ZERO, vec![]))
    );
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_has_got_elsewhere_what_the_log_lacks_needs_no_resync_any_more() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    node.write(P, own(1..=2));
    node.cut_log(P, LogIndex(3), vector(&[dot("us", 2)]));
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    assert_eq!(link.shipped().await, []);
    assert!(link.region.needs_resync());
    link.tell(ShipperMessage::PeerAdvanced(vec![(P, vector(&[dot("us", 2)]))]));
    assert_eq!(link.shipped().await, []);
    assert!(!link.region.needs_resync());
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_asks_before_it_takes_a_log_that_was_cut_by_its_predecessor_for_too_short() {
    let node = TestNode::start(3, &[("eu", 2)]).await;
    let mut link = Shipping::start(&node, "eu-1", vec![(P, vector(&[dot("us", 1)]))]).await;
    link.leads(&[(P, 1)]);
    link.tell(ShipperMessage::LeadersChanged);
    node.write(P, own(1..=4));
    assert_eq!(link.shipped().await, [], "this node is not the leader");
    // Only the previous leader has received the peer's acknowledgment of three commits.
    node.cut_log(P, LogIndex(4), vector(&[dot("us", 3)]));
    node.lead(P, 2, 0);
    link.tell(ShipperMessage::LeadersChanged);
    assert_eq!(link.shipped().await, []);
    assert!(
        !link.region.needs_resync(),
        "the peer's current vector is not known yet"
    );
    link.tell(ShipperMessage::PeerAdvanced(vec![(P, vector(&[dot("us", 3)]))]));
    assert_eq!(link.shipped().await, of_p(4..=4));
    assert!(!link.region.needs_resync());
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_down_does_not_show_what_its_last_connection_lacked() {
    let node = TestNode::start(3, &[("eu", 2)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    link.leads(&[(P, 1)]);
    node.write(P, own(1..=2));
    node.cut_log(P, LogIndex(3), vector(&[dot("us", 2)]));
    node.lead(P, 1, 0);
    link.tell(ShipperMessage::LeadersChanged);
    assert_eq!(link.shipped().await, []);
    link.tell(ShipperMessage::PeerAdvanced(Vec::new()));
    assert_eq!(link.shipped().await, []);
    assert!(
        link.region.needs_resync(),
        "the peer confirmed that its vector is empty"
    );
    link.tell(ShipperMessage::Disconnected);
    link.tell(ShipperMessage::PeerAdvanced(Vec::new()));
    assert_eq!(link.shipped().await, []);
    assert!(!link.region.needs_resync());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_refuses_what_it_does_not_lead_is_sent_it_when_it_tells_again() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    link.leads(&[(P, 1)]);
    link.tell(ShipperMessage::LeadersChanged);
    node.write(P, own(1..=1));
    assert_eq!(link.shipped().await, of_p(1..=1));
    let refusal = || {
        ShipperMessage::Rewound(Rewind {
            partition: P,
            vector: vector(&[]),
            reason: RewindReason::NotLeader,
            detail: String::new(),
        })
    };
    link.tell(refusal());
    node.write(P, own(2..=2));
    assert_eq!(link.shipped().await, []);
    // Either this heartbeat was in flight during the rejection, or the peer is the leader again.
    link.tell(ShipperMessage::PeerAdvanced(Vec::new()));
    assert_eq!(link.shipped().await, of_p(1..=2));
    link.tell(refusal());
    assert_eq!(link.shipped().await, []);
    link.leads(&[]);
    link.tell(ShipperMessage::PeerAdvanced(Vec::new()));
    assert_eq!(link.shipped().await, []);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_tell_what_is_led_when_it_is_new_and_promise_what_the_others_have_stored() {
    let node = TestNode::start(3, &[("eu", 1)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    let nothing = Some(Leads::nothing());
    assert_eq!(link.heartbeat().await, Some((nothing, Hlc::ZERO, vec![])));
    node.context.partitions.note_own_stamp(Hlc(9));
    node.lead(P, 1, 5);
    node.lead(Q, 2, 3);
    link.tell(ShipperMessage::Heartbeat);
    let led = Some(leads(&[(P, 1), (Q, 2)]));
    assert_eq!(link.heartbeat().await, Some((led, Hlc(5), vec![Q])));
    node.lead(Q, 2, 12);
    link.tell(ShipperMessage::Heartbeat);
    assert_eq!(link.heartbeat().await, Some((None, Hlc(9), vec![P])));
    node.context.partitions.begin_stamping(Q);
    node.lead(P, 3, 12);
    link.tell(ShipperMessage::Heartbeat);
    let led = Some(leads(&[(P, 3), (Q, 2)]));
    assert_eq!(link.heartbeat().await, Some((led, Hlc(9), vec![Q])));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_can_promise_nothing_new_does_not_try_all_the_time() {
    let node = TestNode::start(3, &[("eu", 1)]).await;
    let mut link = Shipping::start(&node, "eu-1", Vec::new()).await;
    assert!(link.heartbeat().await.is_some(), "expected the initial heartbeat");
    node.lead(P, 1, 5);
    node.context.partitions.note_own_stamp(Hlc(9));
    node.context.partitions.announce(P);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(
        link.heartbeat().await.map(|(_, through, _)| through),
        Some(Hlc(5))
    );
    assert_eq!(link.heartbeat().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_welcome_shows_a_loss_only_to_the_only_node_of_its_region() {
    for (nodes, heard) in [(1, 1), (3, 0)] {
        let node = TestNode::start(nodes, &[("eu", 1)]).await;
        if nodes > 1 {
            node.lead(P, 1, 0);
        }
        let _link = Shipping::start(&node, "eu-1", vec![(P, vector(&[dot("us", 4)]))]).await;
        let messages = node.told(P).await;
        let caught = messages.iter();
        let caught = caught.filter(|message| matches!(message, PartitionMessage::CatchUp { .. }));
        assert_eq!(caught.count(), heard, "{nodes} nodes");
    }
}
