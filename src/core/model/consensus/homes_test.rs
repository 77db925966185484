//! Tests the tracking of in-flight writes during a home region handover (decision 0018, "Homes").
//!
//! The version vector that the old home reports must cover all of its writes. A model of one
//! partition randomly interleaves leader changes, writes and a handover. Each protocol rule is then
//! omitted in turn to show that it is necessary.

use std::collections::BTreeSet;

use super::*;
use crate::model::consensus::member::MemberId;
use crate::model::ids::Incarnation;

const P: PartitionId = PartitionId(0);
const Q: PartitionId = PartitionId(1);

fn epoch(term: u64, node: usize) -> LeaderEpoch {
    let leader = MemberId {
        node: ["n1", "n2", "n3"][node].parse().unwrap(),
        incarnation: Incarnation(1),
    };
    LeaderEpoch { term, leader }
}

#[test]
fn writes_before_mark_are_in_flight_until_finished() {
    let mut writes = HomeWrites::default();
    let first = writes.start(P, epoch(1, 0));
    let second = writes.start(P, epoch(1, 0));
    let mark = writes.mark();
    writes.finish(&second);
    assert!(writes.is_in_flight(P, epoch(1, 0), mark));
    writes.finish(&first);
    assert!(!writes.is_in_flight(P, epoch(1, 0), mark));
    assert!(
        writes.in_flight.is_empty(),
        "finished writes leave no state behind"
    );
}

#[test]
fn writes_after_mark_are_ignored() {
    let mut writes = HomeWrites::default();
    let before = writes.start(P, epoch(1, 0));
    let mark = writes.mark();
    let _after = writes.start(P, epoch(1, 0));
    assert!(writes.is_in_flight(P, epoch(1, 0), mark));
    writes.finish(&before);
    assert!(!writes.is_in_flight(P, epoch(1, 0), mark));
    assert!(writes.is_in_flight(P, epoch(1, 0), writes.mark()));
}

#[test]
fn other_epochs_and_partitions_are_ignored() {
    let mut writes = HomeWrites::default();
    let _earlier = writes.start(P, epoch(1, 0));
    let _elsewhere = writes.start(Q, epoch(3, 0));
    let mark = writes.mark();
    assert!(!writes.is_in_flight(P, epoch(3, 0), mark));
    assert!(writes.is_in_flight(P, epoch(1, 0), mark));
    assert!(writes.is_in_flight(Q, epoch(3, 0), mark));
}

/// A protocol rule that the model omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OmittedRule {
    None,
    /// Writes are registered only after the home region check.
    RegisterBeforeCheck,
    /// Writes record their epoch only after the home region check.
    EpochBeforeCheck,
    /// The partition proposes a write in its current epoch, regardless of the write's epoch.
    EpochFencing,
    /// The handover does not wait for submitted writes whose clients have disconnected.
    Drain,
    /// The queried node responds without confirming that it is still the leader.
    Confirm,
    /// The handover does not wait for in-flight writes.
    Wait,
    /// A leader responds before applying the entries committed by earlier leaders.
    Barrier,
}

#[derive(Debug)]
enum Step {
    /// Not yet registered.
    New,
    /// Registered as in flight under its epoch.
    Registered(HomeWrite),
    /// Passed the home region check.
    HomeChecked(LeaderEpoch, Option<HomeWrite>),
    /// Submitted to the partition. No longer registered if its client has disconnected.
    Submitted(LeaderEpoch, Option<HomeWrite>),
}

struct Write {
    node: usize,
    step: Step,
}

/// Progress of the handover query on the leader.
#[derive(Debug, Clone, Copy)]
enum HandoverState {
    NotStarted,
    Waiting {
        node: usize,
        epoch: LeaderEpoch,
        mark: HomeMark,
    },
    Draining {
        node: usize,
        epoch: LeaderEpoch,
    },
    Responded,
}

struct World {
    random: u64,
    omitted: OmittedRule,
    /// `true` until the first write of the handover is committed.
    is_home: bool,
    /// Epoch of the latest election.
    epoch: LeaderEpoch,
    /// Latest epoch whose barrier entry is committed.
    served: LeaderEpoch,
    /// Epoch in which each node considers itself the leader.
    leads_in: [Option<LeaderEpoch>; 3],
    /// Whether each node has applied all entries that precede its election.
    serves: [bool; 3],
    /// Epochs of the unresolved proposals that each node has submitted to openraft.
    proposed: [Vec<LeaderEpoch>; 3],
    writes: Vec<Write>,
    trackers: [HomeWrites; 3],
    handover: HandoverState,
    /// Whether a write took effect that the reported version vector does not cover.
    has_missed: bool,
}

impl World {
    fn new(seed: u64, omitted: OmittedRule) -> Self {
        let first = epoch(1, 0);
        Self {
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            omitted,
            is_home: true,
            epoch: first,
            served: first,
            leads_in: [Some(first), None, None],
            serves: [true, false, false],
            proposed: [Vec::new(), Vec::new(), Vec::new()],
            writes: Vec::new(),
            trackers: Default::default(),
            handover: HandoverState::NotStarted,
            has_missed: false,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        // xorshift64*: Vigna 2016.
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        usize::try_from(self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 40).unwrap() % bound
    }

    fn apply_write(&mut self) {
        self.has_missed |= matches!(self.handover, HandoverState::Responded);
    }

    fn run(mut self) -> bool {
        for _ in 0..80 {
            match self.below(16) {
                0..=1 => self.elect(),
                2 => {
                    let node = self.below(3);
                    // The node steps down if a later leader was elected.
                    self.leads_in[node] = self.leads_in[node].filter(|led| *led == self.epoch);
                }
                3 => self.is_home = false,
                4..=5 => {
                    let node = self.below(3);
                    let step = Step::New;
                    self.writes.push(Write { node, step });
                }
                6..=10 => self.advance_write(),
                11..=12 => self.commit_next(),
                _ => self.advance_handover(),
            }
        }
        self.has_missed
    }

    /// Elects a random node.
    fn elect(&mut self) {
        let node = self.below(3);
        self.epoch = epoch(self.epoch.term + 1, node);
        self.leads_in[node] = Some(self.epoch);
        self.serves[node] = false;
    }

    fn apply_barrier(&mut self, node: usize) {
        for proposer in 0..3 {
            for proposed_in in std::mem::take(&mut self.proposed[proposer]) {
                // Proposals from before the last committed barrier can no longer commit.
                if proposed_in >= self.served && self.below(2) == 0 {
                    self.apply_write();
                }
            }
        }
        self.served = self.epoch;
        self.serves[node] = true;
    }

    /// Commits the leader's barrier entry if it is pending, or else the leader's oldest proposal.
    /// The barrier either commits or permanently discards each earlier proposal.
    fn commit_next(&mut self) {
        let Some(node) = (0..3).find(|node| self.leads_in[*node] == Some(self.epoch)) else {
            return;
        };
        if !self.serves[node] {
            self.apply_barrier(node);
        } else if !self.proposed[node].is_empty() && self.proposed[node].remove(0) == self.epoch {
            self.apply_write();
        }
    }

    fn advance_write(&mut self) {
        if self.writes.is_empty() {
            return;
        }
        let chosen = self.below(self.writes.len());
        let Write { node, step } = self.writes.swap_remove(chosen);
        let led = self.leads_in[node].filter(|_| self.serves[node]);
        let records_epoch_late = self.omitted == OmittedRule::EpochBeforeCheck;
        let step = match (step, led) {
            (Step::New, Some(epoch)) => {
                if self.omitted == OmittedRule::RegisterBeforeCheck {
                    if self.is_home {
                        Step::HomeChecked(epoch, None)
                    } else {
                        return;
                    }
                } else {
                    Step::Registered(self.trackers[node].start(P, epoch))
                }
            }
            (Step::New, None) => return,
            (Step::Registered(write), _) if self.is_home => Step::HomeChecked(write.epoch, Some(write)),
            (Step::Registered(write), _) => {
                self.trackers[node].finish(&write);
                return;
            }
            (Step::HomeChecked(epoch, None), _) => {
                let write = self.trackers[node].start(P, epoch);
                Step::Submitted(epoch, Some(write))
            }
            (Step::HomeChecked(_, Some(write)), Some(led)) if records_epoch_late && led != write.epoch => {
                self.trackers[node].finish(&write);
                Step::HomeChecked(led, Some(self.trackers[node].start(P, led)))
            }
            (Step::HomeChecked(epoch, Some(write)), _) => {
                // The client may now disconnect at any time, but the partition still processes the
                // write.
                if self.below(3) == 0 {
                    self.trackers[node].finish(&write);
                    Step::Submitted(epoch, None)
                } else {
                    Step::Submitted(epoch, Some(write))
                }
            }
            (Step::Submitted(epoch, write), led) => {
                if let Some(write) = write {
                    self.trackers[node].finish(&write);
                }
                if let Some(led) = led
                    && (led == epoch || self.omitted == OmittedRule::EpochFencing)
                {
                    self.proposed[node].push(led);
                }
                return;
            }
        };
        self.writes.push(Write { node, step });
    }

    fn advance_handover(&mut self) {
        if self.is_home {
            return;
        }
        match self.handover {
            HandoverState::NotStarted => {
                let node = self.below(3);
                let serves = self.serves[node] || self.omitted == OmittedRule::Barrier;
                if let Some(epoch) = self.leads_in[node].filter(|_| serves) {
                    let mark = self.trackers[node].mark();
                    self.handover = HandoverState::Waiting { node, epoch, mark };
                }
            }
            HandoverState::Waiting { node, epoch, mark } => {
                let is_waiting = self.trackers[node].is_in_flight(P, epoch, mark);
                if !is_waiting || self.omitted == OmittedRule::Wait {
                    self.handover = HandoverState::Draining { node, epoch };
                }
            }
            HandoverState::Draining { node, epoch } => {
                let is_submitted =
                    |write: &Write| write.node == node && matches!(write.step, Step::Submitted(..));
                let is_settled = !self.writes.iter().any(is_submitted) && self.proposed[node].is_empty();
                let leads = self.leads_in[node] == Some(epoch);
                let is_confirmed = leads && self.epoch == epoch || self.omitted == OmittedRule::Confirm;
                if !leads && self.omitted != OmittedRule::Confirm {
                    // The requester retries on another node.
                    self.handover = HandoverState::NotStarted;
                } else if is_confirmed && (is_settled || self.omitted == OmittedRule::Drain) {
                    self.handover = HandoverState::Responded;
                }
            }
            HandoverState::Responded => {}
        }
    }
}

fn failing_seeds(omitted: OmittedRule) -> BTreeSet<u64> {
    let seeds = 1..=30_000;
    seeds.filter(|seed| World::new(*seed, omitted).run()).collect()
}

#[test]
fn handover_vector_covers_all_writes_of_old_home() {
    let missed = failing_seeds(OmittedRule::None);
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn each_rule_is_needed() {
    for omitted in [
        OmittedRule::RegisterBeforeCheck,
        OmittedRule::EpochBeforeCheck,
        OmittedRule::EpochFencing,
        OmittedRule::Drain,
        OmittedRule::Confirm,
        OmittedRule::Wait,
        OmittedRule::Barrier,
    ] {
        assert!(
            !failing_seeds(omitted).is_empty(),
            "omitting {omitted:?} caused no violation"
        );
    }
}
