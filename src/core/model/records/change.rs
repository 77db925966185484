//! Changes and commits, which are stored in the log and replicated between regions.
//!
//! A change is a mergeable delta rather than a command, so every region and every replay applies it
//! identically. It carries the policy that was in effect when it was created.
//! Variant order is persisted, so only append new variants.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use crate::model::causality::{BucketHash, Dot, Frontier, VersionVector};
use crate::model::ids::{Key, ReplicaId, Seq, SinkName};
use crate::model::objects::Notification;
use crate::model::partitions::DecidedOutcome;
use crate::model::records::record::{RecordId, RecordType, Version};
use crate::model::records::rows::{Collection, Purge};
use crate::model::time::{Hlc, WallTime};

pub use crate::model::records::rows::Delta;

/// Estimated encoded size of a change without its delta and its names.
const CHANGE_FIXED_BYTES: usize = 16;
/// Estimated encoded size of a commit's origin, and of each of its dependencies.
const DEPENDENCY_BYTES: usize = 32;

/// Approximate encoded size of a dot in a change.
pub(crate) const DOT_BYTES: usize = 40;

/// Policy for resolving concurrent versions of a register, ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ConflictPolicy {
    /// Last writer wins: keeps the highest timestamp and breaks ties by region name. Losing
    /// versions go to the conflict log.
    Lww,
    /// A registered handler computes the visible value from all concurrent versions.
    Custom,
    /// Keeps all concurrent versions and returns them as siblings.
    Siblings,
}

/// The client-visible part of a register version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// Content type supplied by the writer.
    pub content_type: String,
    pub payload: Bytes,
    /// Expiration time, from which reads no longer return the content. Expired content remains
    /// stored until it is purged.
    pub expires_at: Option<WallTime>,
}

impl Content {
    #[must_use]
    pub fn is_expired(&self, now: WallTime) -> bool {
        has_expired(self.expires_at, now)
    }

    /// Returns whether the payload and content type are equal, ignoring expiration.
    #[must_use]
    pub(crate) fn has_same_value(&self, other: &Self) -> bool {
        self.payload == other.payload && self.content_type == other.content_type
    }

    /// Returns whether this content can replace `other` without loss: it has the same value and
    /// expires no earlier.
    #[must_use]
    pub(crate) fn subsumes(&self, other: &Self) -> bool {
        self.has_same_value(other) && outlives(self.expires_at, other.expires_at)
    }
}

/// Returns whether `expires_at` has been reached at `now`. `None` never expires.
#[must_use]
pub(crate) fn has_expired(expires_at: Option<WallTime>, now: WallTime) -> bool {
    // `<=`: a TTL of n seconds expires after exactly n seconds.
    expires_at.is_some_and(|at| at <= now)
}

/// Returns whether the expiration time `one` is no earlier than `other`. `None` never expires.
#[must_use]
pub(crate) fn outlives(one: Option<WallTime>, other: Option<WallTime>) -> bool {
    // `>=`: equal expiration times qualify.
    one.is_none_or(|one| other.is_some_and(|other| one >= other))
}

/// Returns the latest of several expiration times, or `None` if there are none or any is `None`.
pub(crate) fn latest_expiration(times: impl IntoIterator<Item = Option<WallTime>>) -> Option<WallTime> {
    times
        .into_iter()
        .reduce(|latest, time| Some(latest?.max(time?)))?
}

/// The versions that a write replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replaces {
    /// All versions that the writing region had applied.
    Seen,
    /// Only the siblings that the client read, provided that the writing region had applied them.
    /// Any other version is treated as concurrent.
    Exactly(Vec<Dot>),
}

impl Replaces {
    /// Returns whether `change` replaces the version with this dot.
    pub(crate) fn includes(&self, dot: &Dot, change: &ChangeMeta<'_>) -> bool {
        match self {
            Self::Seen => change.has_seen(dot),
            // The version must be both listed and observed. A client can list a sibling that it read
            // in another region and that the origin had not applied. That sibling survives wherever
            // it arrives after this write, so it must survive everywhere.
            Self::Exactly(dots) => dots.contains(dot) && change.has_seen(dot),
        }
    }
}

/// One change to one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub record: RecordId,
    pub delta: Delta,
}

/// The delta of a redacted change. No write produces a purge without versions.
const REDACTED: Delta = Delta::Purge(Purge {
    record_type: RecordType::Register,
    part: None,
    expired: Vec::new(),
    stable: Vec::new(),
});

impl Change {
    /// Discards everything but the namespace, which identifies the readers that miss the change.
    pub fn redact(&mut self) {
        self.record.record_type = RecordType::Register;
        self.record.key = Key::new("-").expect("the key is valid");
        self.delta = REDACTED;
    }

    #[must_use]
    pub fn is_redacted(&self) -> bool {
        self.delta == REDACTED
    }

    /// Returns whether the delta matches the record's type. A mismatch is a protocol violation by a
    /// peer, and storing it would create rows that decode as the wrong type.
    #[must_use]
    pub(crate) fn matches_record_type(&self) -> bool {
        let record_type = self.record.record_type;
        // A change to a set or map that names no part applies to the drop marker.
        let has_valid_part = record_type.has_parts() == self.delta.part().is_some()
            || Collection::for_type(record_type).is_some();
        record_type == self.delta.record_type() && has_valid_part
    }

    /// Returns the approximate encoded size of the change within a commit.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let name = self.record.namespace.as_str().len() + self.record.key.as_str().len();
        self.delta.size_bytes() + name + CHANGE_FIXED_BYTES
    }
}

/// A batch of changes that one partition commits atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The replica that created the changes.
    pub origin: ReplicaId,
    /// Sequence number of the first change. The remaining changes are numbered consecutively.
    pub first_seq: Seq,
    /// Timestamp of the first change. The change at index n has this timestamp plus n.
    pub hlc: Hlc,
    /// The origin's version vector for the partition when the commit was prepared. Omits the
    /// origin's own entry, which is `first_seq - 1`, and the entries that the partition's
    /// [`Lineage`](crate::model::causality::Lineage) implies.
    pub deps: VersionVector,
    /// The changes, in order. Never empty.
    pub changes: Vec<Change>,
    /// The S3 events to deliver, each with the index of its change.
    pub notifications: Vec<(usize, Notification)>,
}

impl Commit {
    /// Returns the sequence number of the last change.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        self.first_seq + self.changes.len() as u64 - 1
    }

    /// Returns the timestamp of the last change.
    #[must_use]
    pub fn last_hlc(&self) -> Hlc {
        self.hlc.plus(self.changes.len() as u64 - 1)
    }

    /// Returns the latest wall time that appears in the commit. Considers both the timestamp of the
    /// last change and the start times of all incarnations that the commit references.
    #[must_use]
    pub fn latest_wall_time(&self) -> WallTime {
        let started_at = self
            .origin
            .incarnation
            .started_at()
            .max(self.deps.latest_incarnation_start());
        started_at.max(self.last_hlc().wall())
    }

    /// Returns the dot, timestamp and explicit dependencies of the change at `position`.
    #[must_use]
    pub fn change_meta(&self, position: usize) -> ChangeMeta<'_> {
        let offset = position as u64;
        ChangeMeta {
            dot: Dot {
                replica: self.origin,
                seq: self.first_seq + offset,
            },
            hlc: self.hlc.plus(offset),
            deps: &self.deps,
        }
    }

    /// Returns whether the change at `position` has a notification for `sink`.
    #[must_use]
    pub fn notifies(&self, position: usize, sink: SinkName) -> bool {
        self.notifications
            .iter()
            .any(|(of, notification)| *of == position && notification.sink == sink)
    }

    /// Returns whether the commit consists only of purges.
    #[must_use]
    pub fn is_purge(&self) -> bool {
        self.changes
            .iter()
            .all(|change| matches!(change.delta, Delta::Purge(_)))
    }

    /// Returns the approximate encoded size of the commit.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let notifications = self
            .notifications
            .iter()
            .map(|(_, notification)| notification.size_bytes());
        self.changes
            .iter()
            .map(Change::size_bytes)
            .chain(notifications)
            .sum::<usize>()
            + DEPENDENCY_BYTES * (self.deps.len() + 1)
    }
}

/// The optional parts of a commit, which require feature level 3.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitTrailer {
    /// The changes in other partitions that a region must apply before the commit.
    pub frontier: Frontier,
    /// The buckets of the commit's releases. Empty if all have earlier releases in the partition.
    pub buckets: BTreeSet<BucketHash>,
    /// The outcomes of the commit's writes that have idempotency keys.
    pub outcomes: Vec<DecidedOutcome>,
}

impl CommitTrailer {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frontier.is_empty() && self.buckets.is_empty() && self.outcomes.is_empty()
    }
}

/// A commit together with its encoding. The log and replication share one format, so received bytes
/// are appended to the log unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Bytes")]
pub struct EncodedCommit {
    pub commit: Commit,
    pub trailer: CommitTrailer,
    pub bytes: Bytes,
}

impl Serialize for EncodedCommit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes.serialize(serializer)
    }
}

/// The dot, timestamp and causal context of one change.
#[derive(Debug, Clone, Copy)]
pub struct ChangeMeta<'a> {
    /// Unique ID of the change.
    pub dot: Dot,
    pub hlc: Hlc,
    /// The changes from other replicas that causally precede the commit.
    pub deps: &'a VersionVector,
}

impl ChangeMeta<'_> {
    /// Returns whether `other` causally precedes this change. Otherwise the two are treated as
    /// concurrent.
    #[must_use]
    pub fn has_seen(&self, other: &Dot) -> bool {
        if other.replica == self.dot.replica {
            // `<`: a change follows all earlier changes of its replica, but not itself.
            return other.seq < self.dot.seq;
        }
        self.deps.covers(other)
    }

    /// Returns the version assigned to the data that this change writes.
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
    fn change_has_seen_only_its_causal_predecessors() {
        let dot = |region: &str, incarnation, seq| Dot {
            replica: ReplicaId {
                region: region.parse().unwrap(),
                incarnation: Incarnation(incarnation),
            },
            seq,
        };
        let deps: VersionVector = [dot("b", 1, 4), dot("a", 1, 9)].into_iter().collect();
        let meta = ChangeMeta {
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
            assert_eq!(meta.has_seen(&other), is_seen, "{other:?}");
        }
    }
}
