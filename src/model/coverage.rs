//! Tracks how current a partition is relative to each other region: the timestamp through which all
//! changes are applied, and the local time as of which that holds. Session tokens wait on the
//! former, and bounded-staleness reads on the latter.
//!
//! Each heartbeat carries the sender's version vector, its closed timestamp, and the last local
//! tick that it received from this node. A report stays pending until its version vector has been
//! applied locally. Remote clocks are never compared with the local clock.

use std::collections::{BTreeMap, VecDeque};

use crate::model::hlc::Hlc;
use crate::model::ids::RegionId;
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};

/// Progress of a partition as reported in one heartbeat by its leader in another region.
///
/// Each report is valid on its own, regardless of which node sent it. A leader reads the version
/// vector after the closed timestamp, so the version vector covers every commit up to that
/// timestamp. This also holds for a deposed leader, because its successors issue greater timestamps
/// (decision 0018).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Said {
    /// The sending region's own changes that it had applied.
    pub vector: VersionVector,
    /// Closed timestamp: the region's later commits have greater timestamps. `None` if a commit was
    /// being written to disk.
    pub through: Option<Hlc>,
    /// A local tick that precedes the report. `None` until the sender has received a tick from this
    /// node.
    pub after: Option<Tick>,
}

impl Said {
    /// Returns whether the region has moved to another incarnation without all the changes of an
    /// earlier heartbeat. These changes were lost in a rollback and may never arrive.
    fn abandons(&self, earlier: &Self) -> bool {
        let is_new = |dot: Dot| earlier.vector.get(&dot.replica) == 0;
        !self.vector.covers_all(&earlier.vector) && self.vector.iter().any(is_new)
    }
}

/// Maximum number of pending reports per peer. The newest is kept, and so is the oldest, so that a
/// busy partition still makes progress.
const WAITING_MAX: usize = 2;

#[derive(Debug, Clone, Default)]
struct Peer {
    through: Hlc,
    after: Option<Tick>,
    waiting: VecDeque<Said>,
}

impl Peer {
    fn take_over(&mut self, said: &Said) {
        self.through = self.through.max(said.through.unwrap_or_default());
        self.after = self.after.max(said.after);
    }

    fn advance(&mut self, applied: &VersionVector) {
        while self
            .waiting
            .front()
            .is_some_and(|said| applied.covers_all(&said.vector))
        {
            if let Some(said) = self.waiting.pop_front() {
                self.take_over(&said);
            }
        }
    }
}

/// A partition's replication progress relative to every other region.
#[derive(Debug, Clone, Default)]
pub struct Coverage(BTreeMap<RegionId, Peer>);

impl Coverage {
    /// Records a report from `region`. `applied` is the partition's local version vector.
    pub fn hear(&mut self, region: RegionId, said: Said, applied: &VersionVector) {
        let peer = self.0.entry(region).or_default();
        peer.advance(applied);
        peer.waiting.retain(|earlier| !said.abandons(earlier));
        // Apply a covered report immediately instead of queuing it. A lagging node's report is
        // valid, but must not evict a more advanced report from the queue.
        if applied.covers_all(&said.vector) {
            peer.take_over(&said);
            return;
        }
        if peer.waiting.len() == WAITING_MAX {
            peer.waiting.pop_back();
        }
        peer.waiting.push_back(said);
    }

    /// Applies the pending reports that `applied` now covers.
    pub fn advance(&mut self, applied: &VersionVector) {
        for peer in self.0.values_mut() {
            peer.advance(applied);
        }
    }

    /// Returns the highest closed timestamp of `region` through which all its changes have been
    /// applied.
    #[must_use]
    pub fn through(&self, region: RegionId) -> Hlc {
        self.0.get(&region).map(|peer| peer.through).unwrap_or_default()
    }

    /// Returns a local tick such that every write that `region` had acknowledged by then has been
    /// applied. Returns `None` if no such report has been applied since startup.
    #[must_use]
    pub fn as_of(&self, region: RegionId) -> Option<Tick> {
        self.0.get(&region).and_then(|peer| peer.after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Incarnation, ReplicaId};
    use crate::model::vector::Dot;

    fn us() -> RegionId {
        "us".parse().unwrap()
    }

    fn vector(seq: u64) -> VersionVector {
        let replica = ReplicaId {
            region: us(),
            incarnation: Incarnation(1),
        };
        VersionVector::from_iter([Dot { replica, seq }])
    }

    fn said(seq: u64, through: u64, after: u64) -> Said {
        Said {
            vector: vector(seq),
            through: Some(Hlc(through)),
            after: Some(Tick::from_micros(after)),
        }
    }

    #[test]
    fn a_promise_holds_once_what_was_there_when_it_was_made_is_here() {
        let mut coverage = Coverage::default();
        coverage.hear(us(), said(5, 100, 1000), &vector(4));
        assert_eq!((coverage.through(us()), coverage.as_of(us())), (Hlc::ZERO, None));
        coverage.advance(&vector(5));
        assert_eq!(coverage.through(us()), Hlc(100));
        assert_eq!(coverage.as_of(us()), Some(Tick::from_micros(1000)));
    }

    #[test]
    fn a_partition_that_is_always_a_little_behind_still_gets_on() {
        let mut coverage = Coverage::default();
        for seq in 1..100 {
            coverage.hear(us(), said(seq, seq * 10, seq), &vector(seq - 1));
        }
        assert!(coverage.through(us()) >= Hlc(970), "{:?}", coverage.through(us()));
    }

    #[test]
    fn a_node_that_is_behind_does_not_take_the_place_of_its_leader() {
        let mut coverage = Coverage::default();
        coverage.hear(us(), said(5, 100, 1000), &vector(4));
        coverage.hear(us(), said(9, 200, 2000), &vector(4));
        // A deposed leader sends a stale report in between.
        coverage.hear(us(), said(3, 50, 2100), &vector(4));
        assert_eq!(coverage.through(us()), Hlc(50));
        coverage.advance(&vector(9));
        assert_eq!(coverage.through(us()), Hlc(200));
    }

    #[test]
    fn nothing_moves_back_and_a_busy_partition_promises_nothing() {
        let mut coverage = Coverage::default();
        coverage.hear(us(), said(5, 100, 1000), &vector(5));
        let busy = Said {
            through: None,
            ..said(5, 0, 900)
        };
        coverage.hear(us(), busy, &vector(5));
        assert_eq!(coverage.through(us()), Hlc(100));
        assert_eq!(coverage.as_of(us()), Some(Tick::from_micros(1000)));
    }
}
