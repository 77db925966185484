//! Conversions between openraft's types and the on-disk types in [`atoll_core::format::raft`].

use atoll_core::format::raft::{StoredEntry, StoredLogId, StoredMembers, StoredPayload, StoredVote};
use atoll_core::model::consensus::{RaftIndex, Term};
use openraft::{CommittedLeaderId, EntryPayload};

use super::types::{EncodedProposal, LogId, OpenraftEntry, OpenraftMembership, OpenraftVote};

/// Converts an openraft type to its on-disk form. The orphan rule forbids `From`, because other
/// crates define both types.
pub(super) trait IntoStored {
    type Stored;

    fn into_stored(self) -> Self::Stored;
}

/// The inverse of [`IntoStored`].
pub(super) trait IntoOpenraft {
    type Openraft;

    fn into_openraft(self) -> Self::Openraft;
}

impl IntoStored for LogId {
    type Stored = StoredLogId;

    fn into_stored(self) -> StoredLogId {
        StoredLogId {
            term: Term(self.leader_id.term),
            leader: self.leader_id.node_id,
            index: RaftIndex(self.index),
        }
    }
}

impl IntoOpenraft for StoredLogId {
    type Openraft = LogId;

    fn into_openraft(self) -> LogId {
        LogId::new(CommittedLeaderId::new(self.term.0, self.leader), self.index.0)
    }
}

impl IntoStored for OpenraftVote {
    type Stored = StoredVote;

    fn into_stored(self) -> StoredVote {
        StoredVote {
            term: Term(self.leader_id.term),
            leader: self.leader_id.node_id,
            is_committed: self.committed,
        }
    }
}

impl IntoOpenraft for StoredVote {
    type Openraft = OpenraftVote;

    fn into_openraft(self) -> OpenraftVote {
        let StoredVote {
            term,
            leader,
            is_committed,
        } = self;
        if is_committed {
            OpenraftVote::new_committed(term.0, leader)
        } else {
            OpenraftVote::new(term.0, leader)
        }
    }
}

impl IntoStored for &OpenraftMembership {
    type Stored = StoredMembers;

    fn into_stored(self) -> StoredMembers {
        StoredMembers {
            voters: self.get_joint_config().clone(),
            nodes: self.nodes().map(|(node, role)| (*node, *role)).collect(),
        }
    }
}

impl IntoOpenraft for StoredMembers {
    type Openraft = OpenraftMembership;

    fn into_openraft(self) -> OpenraftMembership {
        OpenraftMembership::new(self.voters, self.nodes)
    }
}

impl IntoStored for OpenraftEntry {
    type Stored = StoredEntry;

    fn into_stored(self) -> StoredEntry {
        let payload = match self.payload {
            EntryPayload::Blank => StoredPayload::Blank,
            EntryPayload::Normal(EncodedProposal(bytes)) => StoredPayload::Proposal(bytes),
            EntryPayload::Membership(membership) => StoredPayload::Members(membership.into_stored()),
        };
        StoredEntry {
            id: self.log_id.into_stored(),
            payload,
        }
    }
}

impl IntoOpenraft for StoredEntry {
    type Openraft = OpenraftEntry;

    fn into_openraft(self) -> OpenraftEntry {
        let payload = match self.payload {
            StoredPayload::Blank => EntryPayload::Blank,
            StoredPayload::Proposal(bytes) => EntryPayload::Normal(EncodedProposal(bytes)),
            StoredPayload::Members(members) => EntryPayload::Membership(members.into_openraft()),
        };
        OpenraftEntry {
            log_id: self.id.into_openraft(),
            payload,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use atoll_core::model::consensus::{NodeRole, RaftNodeId};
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
            let stored = entry.clone().into_stored();
            assert_eq!(stored.into_openraft(), entry);
        }
        for vote in [
            OpenraftVote::default(),
            OpenraftVote::new(4, node("a")),
            OpenraftVote::new_committed(4, node("a")),
        ] {
            assert_eq!(vote.into_stored().into_openraft(), vote);
        }
    }
}
