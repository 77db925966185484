//! Conversions between openraft's types and the on-disk types in [`atoll_core::format::raft`].

use atoll_core::format::raft::{StoredEntry, StoredLogId, StoredMembers, StoredPayload, StoredVote};
use atoll_core::model::consensus::raft::{RaftIndex, Term};
use openraft::{CommittedLeaderId, EntryPayload};

use super::types::{EncodedProposal, LogId, OpenraftEntry, OpenraftMembership, OpenraftVote};

impl From<LogId> for StoredLogId {
    fn from(id: LogId) -> Self {
        Self {
            term: Term(id.leader_id.term),
            leader: id.leader_id.node_id,
            index: RaftIndex(id.index),
        }
    }
}

impl From<StoredLogId> for LogId {
    fn from(stored: StoredLogId) -> Self {
        Self::new(
            CommittedLeaderId::new(stored.term.0, stored.leader),
            stored.index.0,
        )
    }
}

impl From<OpenraftVote> for StoredVote {
    fn from(vote: OpenraftVote) -> Self {
        Self {
            term: Term(vote.leader_id.term),
            leader: vote.leader_id.node_id,
            is_committed: vote.committed,
        }
    }
}

impl From<StoredVote> for OpenraftVote {
    fn from(stored: StoredVote) -> Self {
        let StoredVote {
            term,
            leader,
            is_committed,
        } = stored;
        if is_committed {
            Self::new_committed(term.0, leader)
        } else {
            Self::new(term.0, leader)
        }
    }
}

impl From<&OpenraftMembership> for StoredMembers {
    fn from(membership: &OpenraftMembership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(node, role)| (*node, *role)).collect(),
        }
    }
}

impl From<StoredMembers> for OpenraftMembership {
    fn from(stored: StoredMembers) -> Self {
        Self::new(stored.voters, stored.nodes)
    }
}

impl From<OpenraftEntry> for StoredEntry {
    fn from(entry: OpenraftEntry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => StoredPayload::Blank,
            EntryPayload::Normal(EncodedProposal(bytes)) => StoredPayload::Proposal(bytes),
            EntryPayload::Membership(membership) => StoredPayload::Members((&membership).into()),
        };
        Self {
            id: entry.log_id.into(),
            payload,
        }
    }
}

impl From<StoredEntry> for OpenraftEntry {
    fn from(stored: StoredEntry) -> Self {
        let payload = match stored.payload {
            StoredPayload::Blank => EntryPayload::Blank,
            StoredPayload::Proposal(bytes) => EntryPayload::Normal(EncodedProposal(bytes)),
            StoredPayload::Members(members) => EntryPayload::Membership(members.into()),
        };
        Self {
            log_id: stored.id.into(),
            payload,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use atoll_core::model::consensus::NodeRole;
    use atoll_core::model::consensus::raft::RaftNodeId;
    use atoll_core::model::ids::Incarnation;
    use bytes::Bytes;

    use super::*;

    fn node(name: &str) -> RaftNodeId {
        RaftNodeId::new(name.parse().unwrap(), Incarnation(3))
    }

    #[test]
    fn entries_and_votes_round_trip() {
        let joint: Vec<BTreeSet<_>> = vec![[node("a"), node("b")].into(), [node("b"), node("c")].into()];
        let nodes: BTreeMap<_, _> = [
            (node("a"), NodeRole::Active),
            (node("b"), NodeRole::Drained),
            (node("c"), NodeRole::Leaving),
            (node("d"), NodeRole::Active),
        ]
        .into();
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(EncodedProposal(Bytes::from_static(b"group"))),
            EntryPayload::Membership(OpenraftMembership::new(joint, nodes)),
            EntryPayload::Membership(OpenraftMembership::default()),
        ];
        for payload in payloads {
            let entry = OpenraftEntry {
                log_id: LogId::new(CommittedLeaderId::new(5, node("a")), 9),
                payload,
            };
            let stored = StoredEntry::from(entry.clone());
            assert_eq!(OpenraftEntry::from(stored), entry);
        }
        for vote in [
            OpenraftVote::default(),
            OpenraftVote::new(4, node("a")),
            OpenraftVote::new_committed(4, node("a")),
        ] {
            assert_eq!(OpenraftVote::from(StoredVote::from(vote)), vote);
        }
    }
}
