//! Round-trip tests for messages between Raft group members.

use super::*;
use crate::model::consensus::NodeRole;
use crate::model::health::RegionState;
use crate::model::hlc::WallTime;
use crate::model::ids::{Incarnation, ReplicaId};
use crate::model::pauses::PauseTimestamp;
use crate::model::raft::{RaftNodeId, Term};
use crate::model::vector::Dot;
use crate::wire::raft::StoredPayload;

fn member() -> MemberId {
    MemberId {
        node: "n1".parse().unwrap(),
        incarnation: Incarnation(3),
    }
}

fn pauses() -> Vec<(RegionId, LinkPause)> {
    let timestamp = PauseTimestamp {
        at: WallTime::from_micros(300),
        node: "n1".parse().unwrap(),
    };
    let is_paused = true;
    vec![("eu".parse().unwrap(), LinkPause { is_paused, timestamp })]
}

fn vector() -> VersionVector {
    let replica = ReplicaId {
        region: "eu".parse().unwrap(),
        incarnation: Incarnation(3),
    };
    VersionVector::from_iter([Dot { replica, seq: 8 }])
}

fn vote() -> StoredVote {
    StoredVote {
        term: Term(4),
        leader: RaftNodeId::from(member()),
        is_committed: true,
    }
}

fn id() -> StoredLogId {
    StoredLogId {
        term: Term(4),
        leader: RaftNodeId::from(member()),
        index: RaftIndex(8),
    }
}

#[test]
fn requests_round_trip() {
    let entries = vec![StoredEntry {
        id: id(),
        payload: StoredPayload::Proposal(Bytes::from_static(b"group")),
    }];
    for request in [
        GroupRequest::Append {
            vote: vote(),
            previous: Some(id()),
            entries,
            committed: None,
        },
        GroupRequest::Vote {
            vote: vote(),
            last: None,
        },
        GroupRequest::ReadIndex,
        GroupRequest::Execute(Bytes::from_static(b"write")),
        GroupRequest::Yield {
            epoch: Epoch {
                term: 9,
                leader: member(),
            },
            next: "n2".parse().unwrap(),
        },
        GroupRequest::Snapshot {
            id: SnapshotId(5),
            chunk: Bytes::from_static(b"chunk"),
        },
        GroupRequest::Install {
            id: SnapshotId(5),
            vote: vote(),
            applied: StoredApplied::default(),
            vector: VersionVector::new(),
        },
        GroupRequest::ChangeNode {
            node: "n2".parse().unwrap(),
            change: NodeChange::Remove { fewer_replicas: true },
        },
        GroupRequest::Members,
        GroupRequest::Pauses(pauses()),
        GroupRequest::Committed(vec![CommittedUpto {
            partition: PartitionId(3),
            vote: vote(),
            upto: id(),
        }]),
        GroupRequest::DrainHome,
        GroupRequest::ResendCommitted,
        GroupRequest::Groups([PartitionId(3), PartitionId(200)].into_iter().collect()),
        GroupRequest::Health,
        GroupRequest::LocalThrough,
    ] {
        let bytes = request.encode();
        assert_eq!(GroupRequest::decode(&bytes).unwrap(), request);
        assert!(GroupRequest::decode(&bytes[..bytes.len() - 1]).is_err());
    }
}

#[test]
fn responses_round_trip() {
    for response in [
        GroupResponse::Health(NodeHealth {
            state: RegionState::Degraded,
            reasons: vec!["why".to_owned()],
        }),
        GroupResponse::Appended(Appended::All),
        GroupResponse::NodeChanged(Err(ChangeNodeError::NotAMember("n2".parse().unwrap()))),
        GroupResponse::Members([(member(), NodeRole::Drained)].into()),
        GroupResponse::Appended(Appended::Upto(Some(id()))),
        GroupResponse::Appended(Appended::Conflict),
        GroupResponse::Appended(Appended::HigherVote(vote())),
        GroupResponse::Voted {
            vote: vote(),
            is_granted: true,
            last: Some(id()),
            voter: member(),
            floor: Hlc(77),
        },
        GroupResponse::ReadAt(RaftIndex(5)),
        GroupResponse::Executed(Bytes::from_static(b"written")),
        GroupResponse::LocalThrough(Hlc(9)),
        GroupResponse::NotLeader(Some("n2".parse().unwrap())),
        GroupResponse::Released,
        GroupResponse::NextSnapshotChunk(Some(3)),
        GroupResponse::Installed(vote()),
        GroupResponse::Pauses(pauses()),
        GroupResponse::CommittedRejected(vec![PartitionId(3)]),
        GroupResponse::HomeDrained(vector()),
        GroupResponse::CommittedResent,
        GroupResponse::Starting,
        GroupResponse::Groups(vec![LedGroup {
            partition: PartitionId(3),
            vote: vote(),
            members: StoredMembers {
                voters: vec![[member().into()].into()],
                nodes: [(member().into(), NodeRole::Active)].into(),
            },
        }]),
    ] {
        let bytes = response.encode();
        assert_eq!(GroupResponse::decode(&bytes).unwrap(), response);
        assert!(GroupResponse::decode(&bytes[1..]).is_err());
    }
}

#[test]
fn proposals_round_trip() {
    for entry in [None, Some(Bytes::from_static(b"entry"))] {
        let proposal = Proposal {
            epoch: Epoch {
                term: 9,
                leader: member(),
            },
            boot_id: 11,
            number: 12,
            entry,
        };
        assert_eq!(Proposal::decode(&proposal.encode()).unwrap(), proposal);
    }
}
