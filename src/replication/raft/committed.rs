//! Committed log entries, decoded once for all partitions of a group.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::group::ProposalBatch;
use atoll_core::format::raft::{StoredApplied, StoredEntry, StoredPayload, encode_applied};
use atoll_core::model::consensus::{LeaderEpoch, RaftIndex};
use bytes::Bytes;

/// An encoded [`StoredApplied`] and the index of its last entry. Ordered by index, and cheap to
/// clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppliedRecord {
    pub index: RaftIndex,
    pub bytes: Bytes,
}

impl AppliedRecord {
    /// Encodes `applied`. Returns `None` if no entry has been applied.
    #[must_use]
    pub fn new(applied: &StoredApplied) -> Option<Self> {
        Some(Self {
            index: applied.last?.index,
            bytes: encode_applied(applied).into(),
        })
    }
}

/// A committed entry of a group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The group's state after the entry. A partition stores it atomically with the entry's rows.
    pub applied: AppliedRecord,
    /// Epoch in which the entry was logged. `None` for a group's initial membership.
    pub epoch: Option<LeaderEpoch>,
    pub is_membership: bool,
    /// `None` for blank and membership entries, which concern every partition.
    pub batch: Option<ProposalBatch>,
    /// Size of the buffer that the proposals share.
    pub size_bytes: usize,
}

impl CommittedEntry {
    /// Decodes `entry` and advances `applied` to it. `applied` must include every earlier
    /// membership change.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the entry contains a malformed batch.
    pub fn decode(entry: StoredEntry, applied: &mut StoredApplied) -> Result<Self, DecodeError> {
        let StoredEntry { id, payload } = entry;
        let (batch, size_bytes) = match payload {
            StoredPayload::Blank => (None, 0),
            StoredPayload::Proposal(bytes) => (Some(ProposalBatch::decode(&bytes)?), bytes.len()),
            StoredPayload::Members(members) => {
                applied.members_from = Some(id);
                applied.members = members;
                (None, 0)
            }
        };
        applied.last = Some(id);
        let term = id.term.0;
        let index = id.index;
        let bytes = encode_applied(applied).into();
        Ok(Self {
            applied: AppliedRecord { index, bytes },
            epoch: id.leader.member().map(|leader| LeaderEpoch { term, leader }),
            is_membership: applied.members_from == Some(id),
            batch,
            size_bytes,
        })
    }
}
