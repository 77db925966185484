//! Tests the tracking of in-flight writes during a home region handover (decision 0018, "Homes").
//!
//! The version vector that the old home reports must cover all of its writes. A model of one
//! partition randomly interleaves leader changes, writes and a handover. Each protocol rule is then
//! omitted in turn to show that it is necessary.

use std::collections::BTreeSet;

use super::*;
use crate::model::agreement::member::MemberId;
use crate::model::ids::Incarnation;

const P: PartitionId = PartitionId(0);
const Q: PartitionId = PartitionId(1);

fn epoch(term: u64, node: usize) -> Epoch {
    let leader = MemberId {
        node: ["n1", "n2", "n3"][node].parse().unwrap(),
        incarnation: Incarnation(1),
    };
    Epoch { term, leader }
}

#[test]
fn what_has_begun_before_a_mark_is_under_way_until_it_has_ended() {
    let mut writes = HomeWrites::default();
    let (first, second) = (writes.begin(P, epoch(1, 0)), writes.begin(P, epoch(1, 0)));
    let mark = writes.mark();
    writes.end(&second);
    assert!(writes.is_under_way(P, epoch(1, 0), mark));
    writes.end(&first);
    assert!(!writes.is_under_way(P, epoch(1, 0), mark));
    assert!(
        writes.under_way.is_empty(),
        "finished writes leave no state behind"
    );
}

#[test]
fn what_begins_after_a_mark_is_not_waited_for() {
    let mut writes = HomeWrites::default();
    let before = writes.begin(P, epoch(1, 0));
    let mark = writes.mark();
    let _after = writes.begin(P, epoch(1, 0));
    assert!(writes.is_under_way(P, epoch(1, 0), mark));
    writes.end(&before);
    assert!(!writes.is_under_way(P, epoch(1, 0), mark));
    assert!(writes.is_under_way(P, epoch(1, 0), writes.mark()));
}

#[test]
fn other_epochs_and_partitions_are_not_waited_for() {
    let mut writes = HomeWrites::default();
    let _earlier = writes.begin(P, epoch(1, 0));
    let _elsewhere = writes.begin(Q, epoch(3, 0));
    let mark = writes.mark();
    assert!(!writes.is_under_way(P, epoch(3, 0), mark));
    assert!(writes.is_under_way(P, epoch(1, 0), mark));
    assert!(writes.is_under_way(Q, epoch(3, 0), mark));
}

/// A protocol rule that the model omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Without {
    Nothing,
    /// Writes are registered only after the home region check.
    CountBeforeLook,
    /// Writes record their epoch only after the home region check.
    EpochBeforeLook,
    /// The partition proposes a write in its current epoch, regardless of the write's epoch.
    Bound,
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
    Begun(HomeWrite),
    /// Passed the home region check.
    AtHome(Epoch, Option<HomeWrite>),
    /// Submitted to the partition. No longer registered if its client has disconnected.
    Handed(Epoch, Option<HomeWrite>),
}

struct Write {
    node: usize,
    step: Step,
}

/// Progress of the handover query on the leader.
#[derive(Debug, Clone, Copy)]
enum Asked {
    NotYet,
    Waits {
        node: usize,
        epoch: Epoch,
        mark: HomeMark,
    },
    Drains {
        node: usize,
        epoch: Epoch,
    },
    Answered,
}

struct World {
    random: u64,
    without: Without,
    /// `true` until the first write of the handover is committed.
    is_home: bool,
    /// Epoch of the latest election.
    epoch: Epoch,
    /// Latest epoch whose barrier entry is committed.
    served: Epoch,
    /// Epoch in which each node considers itself the leader.
    leads_in: [Option<Epoch>; 3],
    /// Whether each node has applied all entries that precede its election.
    serves: [bool; 3],
    /// Epochs of the unresolved proposals that each node has submitted to openraft.
    proposed: [Vec<Epoch>; 3],
    writes: Vec<Write>,
    counted: [HomeWrites; 3],
    asked: Asked,
    /// Whether a write took effect that the reported version vector does not cover.
    has_missed: bool,
}

impl World {
    fn new(seed: u64, without: Without) -> Self {
        let first = epoch(1, 0);
        Self {
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            without,
            is_home: true,
            epoch: first,
            served: first,
            leads_in: [Some(first), None, None],
            serves: [true, false, false],
            proposed: [Vec::new(), Vec::new(), Vec::new()],
            writes: Vec::new(),
            counted: Default::default(),
            asked: Asked::NotYet,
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

    fn make(&mut self) {
        self.has_missed |= matches!(self.asked, Asked::Answered);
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
                6..=10 => self.go_on_with_a_write(),
                11..=12 => self.agree(),
                _ => self.go_on_with_the_hand_over(),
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
            for made_in in std::mem::take(&mut self.proposed[proposer]) {
                // Proposals from before the last committed barrier can no longer commit.
                if made_in >= self.served && self.below(2) == 0 {
                    self.make();
                }
            }
        }
        self.served = self.epoch;
        self.serves[node] = true;
    }

    /// Commits the leader's barrier entry if it is pending, or else the leader's oldest proposal.
    /// The barrier either commits or permanently discards each earlier proposal.
    fn agree(&mut self) {
        let Some(node) = (0..3).find(|node| self.leads_in[*node] == Some(self.epoch)) else {
            return;
        };
        if !self.serves[node] {
            self.apply_barrier(node);
        } else if !self.proposed[node].is_empty() && self.proposed[node].remove(0) == self.epoch {
            self.make();
        }
    }

    fn go_on_with_a_write(&mut self) {
        if self.writes.is_empty() {
            return;
        }
        let chosen = self.below(self.writes.len());
        let Write { node, step } = self.writes.swap_remove(chosen);
        let led = self.leads_in[node].filter(|_| self.serves[node]);
        let notes_late = self.without == Without::EpochBeforeLook;
        let step = match (step, led) {
            (Step::New, Some(epoch)) => {
                if self.without == Without::CountBeforeLook {
                    match self.is_home {
                        true => Step::AtHome(epoch, None),
                        false => return,
                    }
                } else {
                    Step::Begun(self.counted[node].begin(P, epoch))
                }
            }
            (Step::New, None) => return,
            (Step::Begun(write), _) if self.is_home => Step::AtHome(write.epoch, Some(write)),
            (Step::Begun(write), _) => {
                self.counted[node].end(&write);
                return;
            }
            (Step::AtHome(epoch, None), _) => {
                let write = self.counted[node].begin(P, epoch);
                Step::Handed(epoch, Some(write))
            }
            (Step::AtHome(_, Some(write)), Some(led)) if notes_late && led != write.epoch => {
                self.counted[node].end(&write);
                Step::AtHome(led, Some(self.counted[node].begin(P, led)))
            }
            (Step::AtHome(epoch, Some(write)), _) => {
                // The client may now disconnect at any time, but the partition still processes the
                // write.
                if self.below(3) == 0 {
                    self.counted[node].end(&write);
                    Step::Handed(epoch, None)
                } else {
                    Step::Handed(epoch, Some(write))
                }
            }
            (Step::Handed(epoch, write), led) => {
                if let Some(write) = write {
                    self.counted[node].end(&write);
                }
                if let Some(led) = led
                    && (led == epoch || self.without == Without::Bound)
                {
                    self.proposed[node].push(led);
                }
                return;
            }
        };
        self.writes.push(Write { node, step });
    }

    fn go_on_with_the_hand_over(&mut self) {
        if self.is_home {
            return;
        }
        match self.asked {
            Asked::NotYet => {
                let node = self.below(3);
                let serves = self.serves[node] || self.without == Without::Barrier;
                if let Some(epoch) = self.leads_in[node].filter(|_| serves) {
                    let mark = self.counted[node].mark();
                    self.asked = Asked::Waits { node, epoch, mark };
                }
            }
            Asked::Waits { node, epoch, mark } => {
                let is_waiting = self.counted[node].is_under_way(P, epoch, mark);
                if !is_waiting || self.without == Without::Wait {
                    self.asked = Asked::Drains { node, epoch };
                }
            }
            Asked::Drains { node, epoch } => {
                let handed = |write: &Write| write.node == node && matches!(write.step, Step::Handed(..));
                let is_settled = !self.writes.iter().any(handed) && self.proposed[node].is_empty();
                let leads = self.leads_in[node] == Some(epoch);
                let is_confirmed = leads && self.epoch == epoch || self.without == Without::Confirm;
                if !leads && self.without != Without::Confirm {
                    // The requester retries on another node.
                    self.asked = Asked::NotYet;
                } else if is_confirmed && (is_settled || self.without == Without::Drain) {
                    self.asked = Asked::Answered;
                }
            }
            Asked::Answered => {}
        }
    }
}

fn missed_in(without: Without) -> BTreeSet<u64> {
    let seeds = 1..=30_000;
    seeds.filter(|seed| World::new(*seed, without).run()).collect()
}

#[test]
fn no_write_of_the_old_home_is_missing_in_what_it_says_that_the_new_one_needs() {
    let missed = missed_in(Without::Nothing);
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::CountBeforeLook,
        Without::EpochBeforeLook,
        Without::Bound,
        Without::Drain,
        Without::Confirm,
        Without::Wait,
        Without::Barrier,
    ] {
        assert!(
            !missed_in(without).is_empty(),
            "omitting {without:?} caused no violation"
        );
    }
}
