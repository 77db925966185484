//! Simulates the voters of one Raft group to check the safety of leases and closed timestamps.
//!
//! Each node has its own clock, the network delays and drops messages, and crashes lose unpersisted
//! state. [`InjectedBug`] disables one protocol rule at a time to verify that the checker detects
//! the resulting violation.

use std::collections::{BTreeMap, BTreeSet};

use super::candidacy::Candidacy;
use super::closed_timestamp::{ClosedTimestamp, ClosedTimestampFloor};
use super::liveness::Liveness;
use super::member::{LeaderEpoch, MemberId};
use super::voters::Voters;
use super::votes::{VOTER_LEASE_MS, VoterLeases};
use crate::model::consensus::layout::GroupId;
use crate::model::ids::{Incarnation, PartitionId};
use crate::model::time::{Hlc, Tick, WallTime};

pub(super) const GROUP: GroupId = GroupId::single(PartitionId(7));
const MS: u64 = 1000;

/// A deliberate violation of one protocol rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InjectedBug {
    None,
    LeaseStartsAtReceipt,
    LongLease,
    VoteAfterRestart,
    ForgetVote,
    AcknowledgeOldLeader,
    LeaseWhileStoringVote,
    SelfVoteIgnoresLease,
    ClockStopsDuringPause,
    FloorLostOnRestart,
    FloorNotDurable,
    FloorNotReported,
    FloorNotAdopted,
    CloseWithoutQuorum,
    LeaderStoresNothing,
}

/// A violated safety property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Violation {
    /// A node considers its lease valid after a later leader was elected.
    Lease,
    /// A commit was assigned a timestamp that was already closed.
    ClosedTimestamp,
}

/// Deterministic pseudorandom number generator (SplitMix64).
pub(super) struct SplitMix64(pub(super) u64);

impl SplitMix64 {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }

    pub(super) fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

#[derive(Debug, Clone)]
enum Message {
    Heartbeat {
        sent_at: Tick,
        leads: BTreeMap<GroupId, u64>,
        requested: Hlc,
        trusts: BTreeSet<MemberId>,
    },
    Acknowledge {
        sent_at: Tick,
        /// Term in which the voter recognizes the heartbeat's sender as the leader.
        term: Option<u64>,
        timestamp: Hlc,
    },
    RequestVote(LeaderEpoch),
    Vote(LeaderEpoch, Hlc),
    Append(LeaderEpoch, Hlc),
    Appended(LeaderEpoch, Hlc),
}

#[derive(Debug, Clone)]
enum Event {
    Poll,
    Deliver(usize, Message),
    VoteStored(usize, LeaderEpoch),
    FloorStored(Hlc),
    Start,
    Fault,
}

struct Process {
    votes: VoterLeases,
    floor: ClosedTimestampFloor,
    closed_timestamp: Option<(LeaderEpoch, ClosedTimestamp)>,
    /// Send time of the latest heartbeat that each voter acknowledged in this epoch.
    lease_granted_at: BTreeMap<MemberId, Tick>,
    last_timestamp: Hlc,
    campaign: Option<(LeaderEpoch, BTreeMap<MemberId, Hlc>)>,
    /// Epoch of a won election, and the floor that must be durable before the node can lead.
    won: Option<(LeaderEpoch, Hlc)>,
    /// Pending proposals by timestamp: the highest closed timestamp in the group when each was
    /// proposed, and the nodes that have its entry.
    proposals: BTreeMap<Hlc, (Hlc, BTreeSet<MemberId>)>,
    liveness: Liveness,
    candidacy: Candidacy,
    storing: Option<LeaderEpoch>,
    /// Completion time of the latest floor write.
    floor_stored_at: u64,
}

pub(super) struct Node {
    pub(super) id: MemberId,
    /// Rate of the monotonic clock, in thousandths of real time.
    pub(super) rate: u64,
    clock_stopped_for: u64,
    /// Offset of the wall clock, in microseconds.
    skew: u64,
    vote: Option<LeaderEpoch>,
    led: Option<LeaderEpoch>,
    floor: Hlc,
    boot_id: u64,
    paused_until: u64,
    process: Option<Process>,
}

impl Node {
    fn tick(&self, now: u64) -> Tick {
        Tick::from_micros(3_600_000 * MS + now.saturating_sub(self.clock_stopped_for) * self.rate / 1000)
    }

    fn wall(&self, now: u64) -> WallTime {
        WallTime::from_micros(1_800_000_000_000_000 + now + self.skew)
    }

    /// Returns the epoch in which this node considers itself the leader.
    pub(super) fn leads(&self) -> Option<LeaderEpoch> {
        self.process
            .as_ref()?
            .closed_timestamp
            .as_ref()
            .map(|(epoch, _)| *epoch)
    }

    fn step_down(&mut self) {
        if let Some(process) = &mut self.process {
            process.closed_timestamp = None;
            process.lease_granted_at.clear();
            process.won = None;
            process.proposals.clear();
        }
    }
}

pub(super) struct World {
    pub(super) now: u64,
    pub(super) nodes: Vec<Node>,
    voters: Voters,
    rng: SplitMix64,
    bug: InjectedBug,
    /// Enables chaos mode, in which nodes campaign at random and faults are injected.
    is_chaotic: bool,
    /// Probability that a message is delayed in chaos mode.
    late_percent: u64,
    campaign_percent: u64,
    /// Upper bound on the time to persist a vote.
    vote_write_ms_max: u64,
    floor_write_ms_max: u64,
    fault_interval_ms_max: u64,
    events: BTreeMap<(u64, u64), (usize, u64, Event)>,
    events_count: u64,
    /// End time of the network partition on each directed link, keyed by `(from, to)`.
    pub(super) blocked_links: BTreeMap<(usize, usize), u64>,
    /// Node with a hung disk. It persists no votes and claims no leadership in its heartbeats.
    pub(super) hung: Option<usize>,
    pub(super) elected: Option<LeaderEpoch>,
    pub(super) elections: u64,
    pub(super) valid_lease_checks: u64,
    pub(super) commits: u64,
    pub(super) max_closed: Hlc,
    pub(super) violation: Option<Violation>,
}

impl World {
    pub(super) fn new(seed: u64, count: usize, is_chaotic: bool, bug: InjectedBug) -> Self {
        let mut rng = SplitMix64(seed);
        let node = |index: usize| MemberId {
            node: format!("n-{index}").parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        let nodes: Vec<Node> = (0..count)
            .map(|index| Node {
                id: node(index),
                rate: 910 + rng.below(181),
                clock_stopped_for: 0,
                skew: rng.below(20_000 * MS),
                vote: None,
                led: None,
                floor: Hlc::ZERO,
                boot_id: 0,
                paused_until: 0,
                process: None,
            })
            .collect();
        let mut world = Self {
            now: 0,
            voters: Voters::new(nodes.iter().map(|node| node.id).collect()),
            nodes,
            late_percent: rng.below(30),
            campaign_percent: 2 + rng.below(30),
            vote_write_ms_max: if is_chaotic { 1 + rng.below(150) } else { 5 },
            floor_write_ms_max: if is_chaotic { 1 + rng.below(1000) } else { 5 },
            fault_interval_ms_max: 300 + rng.below(1200),
            rng,
            bug,
            is_chaotic,
            events: BTreeMap::new(),
            events_count: 0,
            blocked_links: BTreeMap::new(),
            hung: None,
            elected: None,
            elections: 0,
            valid_lease_checks: 0,
            commits: 0,
            max_closed: Hlc::ZERO,
            violation: None,
        };
        for index in 0..count {
            world.schedule(0, index, Event::Start);
        }
        if is_chaotic {
            world.schedule(1500 * MS, 0, Event::Fault);
        }
        world
    }

    /// Runs until simulated time `end_ms` or the first violation.
    pub(super) fn run_until(&mut self, end_ms: u64) {
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > end_ms * MS || self.violation.is_some() {
                break;
            }
            let ((at, _), (node, boot_id, event)) = entry.remove_entry();
            self.now = at;
            let is_process_event = !matches!(event, Event::Start | Event::Fault);
            if is_process_event && self.nodes[node].paused_until > at {
                let paused_until = self.nodes[node].paused_until;
                self.insert(paused_until, node, boot_id, event);
            } else if !is_process_event
                || (self.nodes[node].process.is_some() && boot_id == self.nodes[node].boot_id)
            {
                self.handle(node, event);
                self.check();
            }
        }
    }

    pub(super) fn crash(&mut self, index: usize) {
        let survives = self.rng.percent(50);
        let node = &mut self.nodes[index];
        if let Some(process) = node.process.take() {
            // An in-flight write may have reached the disk.
            if survives {
                node.vote = node.vote.max(process.storing);
            }
        }
        node.boot_id += 1;
    }

    pub(super) fn restart(&mut self, index: usize, after_ms: u64) {
        self.crash(index);
        self.schedule(after_ms * MS, index, Event::Start);
    }

    fn schedule(&mut self, after: u64, node: usize, event: Event) {
        let boot_id = self.nodes[node].boot_id;
        self.insert(self.now + after, node, boot_id, event);
    }

    fn insert(&mut self, at: u64, node: usize, boot_id: u64, event: Event) {
        self.events_count += 1;
        self.events
            .insert((at, self.events_count), (node, boot_id, event));
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let is_blocked = self
            .blocked_links
            .get(&(from, to))
            .is_some_and(|until| *until > self.now);
        if is_blocked || (self.is_chaotic && self.rng.percent(3)) {
            return;
        }
        let is_late = self.is_chaotic && self.rng.percent(self.late_percent);
        let delay = self.rng.below(if is_late { 1500 * MS } else { 10 * MS });
        self.schedule(delay, to, Event::Deliver(from, message));
    }

    fn broadcast(&mut self, from: usize, message: &Message) {
        for to in (0..self.nodes.len()).filter(|to| *to != from) {
            self.send(from, to, message.clone());
        }
    }

    fn handle(&mut self, index: usize, event: Event) {
        match event {
            Event::Fault => self.fault(),
            Event::Start => self.start(index),
            Event::Poll => self.poll(index),
            Event::Deliver(from, message) => self.deliver(index, from, message),
            Event::VoteStored(to, epoch) => self.on_vote_stored(index, to, epoch),
            Event::FloorStored(step) => {
                self.nodes[index].floor = step;
                self.nodes[index]
                    .process
                    .as_mut()
                    .unwrap()
                    .floor
                    .record(Some(step));
                self.maybe_lead(index);
            }
        }
    }

    fn fault(&mut self) {
        let count = self.nodes.len() as u64;
        let victim = usize::try_from(self.rng.below(count)).unwrap();
        let millis = self.rng.below(3000);
        match self.rng.below(5) {
            0 if self.nodes[victim].process.is_some() => self.restart(victim, millis / 2),
            1 => {
                let node = &mut self.nodes[victim];
                node.paused_until = self.now + millis * MS;
                if self.bug == InjectedBug::ClockStopsDuringPause {
                    node.clock_stopped_for += millis * MS;
                }
            }
            2 => self.nodes[victim].skew = self.rng.below(20_000 * MS),
            3 => {
                for other in 0..self.nodes.len() {
                    self.blocked_links.insert((victim, other), self.now + millis * MS);
                    self.blocked_links.insert((other, victim), self.now + millis * MS);
                }
            }
            _ => {
                let other = usize::try_from(self.rng.below(count)).unwrap();
                self.blocked_links.insert((victim, other), self.now + millis * MS);
                if self.rng.percent(50) {
                    self.blocked_links.insert((other, victim), self.now + millis * MS);
                }
            }
        }
        let pause = self.rng.below(self.fault_interval_ms_max);
        self.schedule(pause * MS, 0, Event::Fault);
    }

    fn start(&mut self, index: usize) {
        let bug = self.bug;
        let now = self.nodes[index].tick(self.now);
        let peers: Vec<MemberId> = self.nodes.iter().map(|node| node.id).collect();
        let node = &mut self.nodes[index];
        // Drops the messages that were sent while the node was down.
        node.boot_id += 1;
        let delays_voting = bug != InjectedBug::VoteAfterRestart;
        let started = now.minus_millis(if delays_voting { 0 } else { VOTER_LEASE_MS });
        let mut votes = VoterLeases::new(started);
        if let Some(vote) = node.vote.filter(|_| bug != InjectedBug::ForgetVote) {
            votes.observe_epoch(GROUP, vote);
        }
        let restores_floor = bug != InjectedBug::FloorLostOnRestart;
        let mut process = Process {
            votes,
            floor: ClosedTimestampFloor::new(if restores_floor { node.floor } else { Hlc::ZERO }),
            closed_timestamp: None,
            lease_granted_at: BTreeMap::new(),
            last_timestamp: Hlc::ZERO,
            campaign: None,
            won: None,
            proposals: BTreeMap::new(),
            liveness: Liveness::new(node.id, peers, now),
            candidacy: Candidacy::default(),
            storing: None,
            floor_stored_at: 0,
        };
        // As in openraft, a leader keeps its leadership across a restart.
        if let Some(epoch) = node.led.filter(|led| node.vote == Some(*led)) {
            let closed_timestamp = ClosedTimestamp::new(node.id, process.floor.floor());
            process.last_timestamp = closed_timestamp.floor();
            process.closed_timestamp = Some((epoch, closed_timestamp));
        }
        node.process = Some(process);
        let phase = self.rng.below(100 * MS);
        self.schedule(phase, index, Event::Poll);
    }
}

#[path = "cluster_steps_test.rs"]
mod steps;
