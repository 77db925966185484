//! Values in the `raft` family: entries, votes and markers. Each has its own format number.
//!
//! The types mirror openraft's so that a library upgrade cannot change the on-disk format.
//! `replication/raft/stored.rs` converts between the two.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::consensus::{NodeRole, RaftIndex, RaftNodeId, SplitLevel, Term};
use crate::model::time::Hlc;

const ENTRY_FORMAT: u8 = 1;
const VOTE_FORMAT: u8 = 1;
const LOG_ID_FORMAT: u8 = 1;
const APPLIED_FORMAT: u8 = 1;
const TIMESTAMP_FORMAT: u8 = 1;
const DROPPED_FORMAT: u8 = 1;
const SPLIT_LEVEL_FORMAT: u8 = 1;

/// Uniquely identifies a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLogId {
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The leader that proposed the entry.
    pub leader: RaftNodeId,
    pub index: RaftIndex,
}

impl StoredLogId {
    /// Returns whether the log index is below the maximum. Code that reads a log ID relies on being
    /// able to increment the index.
    fn is_in_range(&self) -> bool {
        self.index < RaftIndex::END
    }

    /// Returns the key by which Raft compares logs. The log whose last entry ranks higher is more
    /// up to date.
    #[must_use]
    pub fn rank(&self) -> (Term, RaftNodeId, RaftIndex) {
        (self.term, self.leader, self.index)
    }
}

/// The candidate that a node voted for, or the leader that it follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVote {
    pub term: Term,
    /// The candidate or leader for this term.
    pub leader: RaftNodeId,
    /// Whether a majority has granted the vote.
    pub is_committed: bool,
}

/// The membership of a Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMembers {
    /// The sets of voting members. Committing an entry requires a majority in each set. There are
    /// two sets during a membership change (joint consensus).
    pub voters: Vec<BTreeSet<RaftNodeId>>,
    /// All members and their roles. A member that is not in any voter set is a learner. Roles are
    /// meaningful only in the group that defines the region's membership; other groups use the
    /// default role.
    pub nodes: BTreeMap<RaftNodeId, NodeRole>,
}

/// The payload of a Raft entry. Variant order is part of the storage format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredPayload {
    /// The no-op entry that a new leader appends.
    Blank,
    /// An encoded [`ProposalBatch`](crate::format::group::ProposalBatch).
    Proposal(Bytes),
    /// A membership change.
    Members(StoredMembers),
}

/// A Raft log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEntry {
    pub id: StoredLogId,
    pub payload: StoredPayload,
}

/// A position in a group's log and the membership at that position. Stored as each partition's
/// applied state and as the group's checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredApplied {
    /// The last applied entry.
    pub last: Option<StoredLogId>,
    /// The entry that set `members`.
    pub members_from: Option<StoredLogId>,
    /// The membership as of the last applied entry.
    pub members: StoredMembers,
}

/// The marker that remains after a node drops its replica of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDrop {
    /// The highest log ID that this node has ever stored for the partition. The node's copy of that
    /// entry may have counted toward a quorum, so the node does not vote for candidates with an
    /// older log.
    pub last: Option<StoredLogId>,
    /// Whether the drop is unfinished. If so, the replica's remaining data must be deleted before
    /// the partition is read.
    pub is_in_progress: bool,
}

#[must_use]
pub fn encode_entry(entry: &StoredEntry) -> Vec<u8> {
    codec::encode_versioned(ENTRY_FORMAT, entry)
}

/// Decodes the output of [`encode_entry`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_entry(bytes: &[u8]) -> Result<StoredEntry, DecodeError> {
    decode("a raft entry", ENTRY_FORMAT, bytes, |entry: &StoredEntry| {
        entry.id.is_in_range()
    })
}

#[must_use]
pub fn encode_vote(vote: &StoredVote) -> Vec<u8> {
    codec::encode_versioned(VOTE_FORMAT, vote)
}

/// Decodes the output of [`encode_vote`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_vote(bytes: &[u8]) -> Result<StoredVote, DecodeError> {
    codec::decode_versioned("a raft vote", VOTE_FORMAT, bytes)
}

/// Encodes a standalone timestamp, used for a node's closed timestamp floor.
#[must_use]
pub fn encode_timestamp(timestamp: Hlc) -> Vec<u8> {
    codec::encode_versioned(TIMESTAMP_FORMAT, &timestamp)
}

/// Decodes the output of [`encode_timestamp`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_timestamp(bytes: &[u8]) -> Result<Hlc, DecodeError> {
    codec::decode_versioned("a timestamp", TIMESTAMP_FORMAT, bytes)
}

#[must_use]
pub fn encode_log_id(id: &StoredLogId) -> Vec<u8> {
    codec::encode_versioned(LOG_ID_FORMAT, id)
}

/// Decodes the output of [`encode_log_id`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_log_id(bytes: &[u8]) -> Result<StoredLogId, DecodeError> {
    decode("a raft log ID", LOG_ID_FORMAT, bytes, StoredLogId::is_in_range)
}

#[must_use]
pub fn encode_applied(applied: &StoredApplied) -> Vec<u8> {
    codec::encode_versioned(APPLIED_FORMAT, applied)
}

/// Decodes the output of [`encode_applied`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_applied(bytes: &[u8]) -> Result<StoredApplied, DecodeError> {
    const SUBJECT: &str = "a raft group's applied state";
    decode(SUBJECT, APPLIED_FORMAT, bytes, |applied: &StoredApplied| {
        let ids = [&applied.last, &applied.members_from];
        ids.into_iter().flatten().all(StoredLogId::is_in_range)
    })
}

#[must_use]
pub fn encode_drop(dropped: &StoredDrop) -> Vec<u8> {
    codec::encode_versioned(DROPPED_FORMAT, dropped)
}

/// Decodes the output of [`encode_drop`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_drop(bytes: &[u8]) -> Result<StoredDrop, DecodeError> {
    const SUBJECT: &str = "a dropped-replica marker";
    decode(SUBJECT, DROPPED_FORMAT, bytes, |dropped: &StoredDrop| {
        dropped.last.as_ref().is_none_or(StoredLogId::is_in_range)
    })
}

#[must_use]
pub fn encode_split_level(level: SplitLevel) -> Vec<u8> {
    codec::encode_versioned(SPLIT_LEVEL_FORMAT, &level)
}

/// Decodes the output of [`encode_split_level`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_split_level(bytes: &[u8]) -> Result<SplitLevel, DecodeError> {
    codec::decode_versioned("a split level", SPLIT_LEVEL_FORMAT, bytes)
}

fn decode<T: DeserializeOwned>(
    subject: &'static str,
    format: u8,
    bytes: &[u8],
    is_in_range: impl FnOnce(&T) -> bool,
) -> Result<T, DecodeError> {
    let value = codec::decode_versioned(subject, format, bytes)?;
    if is_in_range(&value) {
        Ok(value)
    } else {
        Err(DecodeError::new(subject, "its index is out of range"))
    }
}

#[cfg(test)]
#[path = "raft_test.rs"]
mod tests;
