//! Changes and commits: what the log holds and regions exchange.
//!
//! A change is a mergeable delta, never a command: every region and every replay applies the same thing. It carries
//! the policy it was made under (design rule 8). The order of the variants is persisted: append only.

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{ReplicaId, Seq};
use crate::model::record::{RecordId, Version};
use crate::model::vector::{Dot, VersionVector};

pub use crate::model::rows::Delta;

/// About how many bytes a dot takes in a change.
pub const DOT_BYTES: usize = 40;

/// How concurrent versions of a register are resolved. Ordered by strength.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ConflictPolicy {
    /// The highest stamp stays, the region's name breaks ties; the others go to the ledger.
    Lww,
    /// A registered handler computes the visible value from all.
    Custom,
    /// All stay and are shown.
    Siblings,
}

/// The visible part of a register's version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// As the writer gave it.
    pub content_type: String,
    /// The bytes.
    pub payload: Bytes,
    /// From when on it is hidden on read; it stays stored until its region deletes it.
    pub expires_at: Option<WallTime>,
}

impl Content {
    /// Whether it is hidden at `now`.
    #[must_use]
    pub fn is_expired(&self, now: WallTime) -> bool {
        is_over(self.expires_at, now)
    }

    /// Whether readers are shown the same, however long each lives.
    #[must_use]
    pub fn shows_same(&self, other: &Self) -> bool {
        self.payload == other.payload && self.content_type == other.content_type
    }

    /// Whether nobody misses `other` where this is there instead: it shows the same, for as long at least.
    #[must_use]
    pub fn makes_up_for(&self, other: &Self) -> bool {
        self.shows_same(other) && outlives(self.expires_at, other.expires_at)
    }
}

/// Whether what expires at a moment, or never, has expired at `now`.
#[must_use]
pub fn is_over(expires_at: Option<WallTime>, now: WallTime) -> bool {
    // `<=`: with a life of n seconds it is gone when n seconds have passed.
    expires_at.is_some_and(|at| at <= now)
}

/// Whether what expires at the one moment is there for as long as what expires at the other; none is for ever.
#[must_use]
pub fn outlives(one: Option<WallTime>, other: Option<WallTime>) -> bool {
    // `>=`: equal lives are equal.
    one.is_none_or(|one| other.is_some_and(|other| one >= other))
}

/// Which versions a register write takes the place of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replaces {
    /// All that its region had applied.
    Seen,
    /// Exactly these, if its region had applied them: the client showed which siblings it had read. Whatever else is
    /// there is resolved as if it were concurrent.
    Exactly(Vec<Dot>),
}

/// One change to one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// What is changed.
    pub record: RecordId,
    /// How.
    pub delta: Delta,
}

impl Change {
    /// Whether the delta is one of the record's type. Only a peer that breaks the protocol sends others; stored, they
    /// would make rows that decode as something else.
    #[must_use]
    pub fn fits(&self) -> bool {
        self.record.record_type == self.delta.record_type()
    }

    /// About how many bytes it takes in a commit.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let name = self.record.namespace.as_str().len() + self.record.key.as_str().len();
        self.delta.size_bytes() + name + 16
    }
}

/// What one partition agrees on at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The replica whose changes these are.
    pub origin: ReplicaId,
    /// The seq of the first change; the others follow without gaps.
    pub first_seq: Seq,
    /// The stamp of the first change; the n-th after it has this plus n.
    pub hlc: Hlc,
    /// The origin's partition vector when the commit was prepared, without the origin's own entry, which is
    /// `first_seq - 1`.
    pub deps: VersionVector,
    /// At least one.
    pub changes: Vec<Change>,
}

impl Commit {
    /// The seq of the last change.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        self.first_seq + self.changes.len() as u64 - 1
    }

    /// The stamp of the last change.
    #[must_use]
    pub fn last_hlc(&self) -> Hlc {
        self.hlc.plus(self.changes.len() as u64 - 1)
    }

    /// The latest moment that it names: its own stamp, or the beginning of an incarnation.
    #[must_use]
    pub fn latest_moment(&self) -> WallTime {
        let begun = self.origin.incarnation.begun().max(self.deps.latest_beginning());
        begun.max(self.last_hlc().wall())
    }

    /// The `position`-th change with its name, stamp and what it had seen.
    #[must_use]
    pub fn stamped(&self, position: usize) -> Stamped<'_> {
        let offset = position as u64;
        Stamped {
            dot: Dot {
                replica: self.origin,
                seq: self.first_seq + offset,
            },
            hlc: self.hlc.plus(offset),
            deps: &self.deps,
        }
    }

    /// About how many bytes it takes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.changes.iter().map(Change::size_bytes).sum::<usize>() + 32 * (self.deps.len() + 1)
    }
}

/// A commit with its bytes, which are the same in the log and between regions: what came goes into the log as it is.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Bytes")]
pub struct EncodedCommit {
    pub commit: Commit,
    pub bytes: Bytes,
}

impl Serialize for EncodedCommit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes.serialize(serializer)
    }
}

/// Name, stamp and causal context of one change.
#[derive(Debug, Clone, Copy)]
pub struct Stamped<'a> {
    /// Its name.
    pub dot: Dot,
    /// Its stamp.
    pub hlc: Hlc,
    /// What its commit had seen of other replicas.
    pub deps: &'a VersionVector,
}

impl Stamped<'_> {
    /// Whether this change was made with knowledge of `other`; if not, the two are concurrent (design rule 3).
    #[must_use]
    pub fn has_seen(&self, other: &Dot) -> bool {
        if other.replica == self.dot.replica {
            // `<`: a replica has seen all of its own earlier changes, but a change has not seen itself.
            return other.seq < self.dot.seq;
        }
        self.deps.covers(other)
    }

    /// The version that it gives to what it writes.
    #[must_use]
    pub fn version(&self) -> Version {
        Version {
            hlc: self.hlc,
            region: self.dot.replica.region,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Incarnation;

    #[test]
    fn a_change_has_seen_what_came_before_it_and_neither_itself_nor_what_is_concurrent() {
        let dot = |region: &str, incarnation, seq| Dot {
            replica: ReplicaId {
                region: region.parse().unwrap(),
                incarnation: Incarnation(incarnation),
            },
            seq,
        };
        let deps: VersionVector = [dot("b", 1, 4), dot("a", 1, 9)].into_iter().collect();
        let stamped = Stamped {
            dot: dot("a", 2, 6),
            hlc: Hlc(1),
            deps: &deps,
        };
        for (other, is_seen) in [
            (dot("a", 2, 5), true),
            (dot("a", 2, 6), false),
            (dot("a", 2, 7), false),
            (dot("a", 1, 9), true),
            (dot("a", 1, 10), false),
            (dot("b", 1, 4), true),
            (dot("b", 1, 5), false),
            (dot("b", 2, 1), false),
            (dot("c", 1, 1), false),
        ] {
            assert_eq!(stamped.has_seen(&other), is_seen, "{other:?}");
        }
    }
}
