//! Round-trip tests for messages between Raft group members.

use super::*;
use crate::format::raft::StoredPayload;
use crate::model::causality::Dot;
use crate::model::cluster::pauses::PauseTimestamp;
use crate::model::consensus::{NodeRole, RaftNodeId, Term};
use crate::model::health::RegionState;
use crate::model::ids::{Incarnation, ReplicaId};
use crate::model::time::WallTime;

const GROUP: GroupId = GroupId {
    first: PartitionId(3),
    last: PartitionId(200),
};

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
            group: GROUP,
            vote: vote(),
            previous: Some(id()),
            entries,
            committed: None,
        },
        GroupRequest::Vote {
            group: GROUP,
            vote: vote(),
            last: None,
        },
        GroupRequest::ReadIndex,
        GroupRequest::ReadIndexes(GROUP),
        GroupRequest::Execute(Bytes::from_static(b"write")),
        GroupRequest::Yield {
            group: GROUP,
            epoch: LeaderEpoch {
                term: 9,
                leader: member(),
            },
            next: "n2".parse().unwrap(),
        },
        GroupRequest::ChangeNode {
            node: "n2".parse().unwrap(),
            change: NodeChange::Remove { fewer_replicas: true },
        },
        GroupRequest::Members,
        GroupRequest::Pauses(pauses()),
        GroupRequest::Committed(vec![CommittedUpto {
            group: GROUP,
            vote: vote(),
            upto: id(),
        }]),
        GroupRequest::DrainHome,
        GroupRequest::ResendCommitted,
        GroupRequest::Groups([GROUP].into()),
        GroupRequest::Health,
        GroupRequest::LocalThrough,
        GroupRequest::Recover(RecoveryStep::Fence([member()].into())),
    ] {
        let bytes = request.encode();
        assert_eq!(GroupRequest::decode(&bytes).unwrap(), request);
        assert!(GroupRequest::decode(&bytes[..bytes.len() - 1]).is_err());
    }
}

#[test]
fn snapshot_requests_round_trip() {
    let group = GROUP;
    let partition = GROUP.last;
    let vote = vote();
    let position = PartitionPosition {
        partition,
        last: Some(id()),
        vector: vector(),
    };
    let snapshot = GroupSnapshot {
        checkpoint: StoredApplied::default(),
        partitions: vec![position.clone()],
    };
    let id = SnapshotId(5);
    let chunk = Bytes::from_static(b"chunk");
    for request in [
        GroupRequest::BeginSnapshot {
            group,
            vote,
            snapshot: snapshot.clone(),
        },
        GroupRequest::Snapshot {
            group,
            partition,
            id,
            chunk,
        },
        GroupRequest::Install {
            group,
            id,
            vote,
            position,
        },
        GroupRequest::FinishSnapshot {
            group,
            vote,
            snapshot,
        },
    ] {
        assert_eq!(request.group(), Some(group));
        assert_eq!(GroupRequest::decode(&request.encode()).unwrap(), request);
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
        GroupResponse::ReadAtEach([(GROUP.last, RaftIndex(5))].into()),
        GroupResponse::Executed(Bytes::from_static(b"written")),
        GroupResponse::LocalThrough(Hlc(9)),
        GroupResponse::NotLeader(Some("n2".parse().unwrap())),
        GroupResponse::Released,
        GroupResponse::NextSnapshotChunk(Some(3)),
        GroupResponse::Installed,
        GroupResponse::PartitionsNeeded([GROUP.last].into()),
        GroupResponse::SnapshotFinished(vote()),
        GroupResponse::Pauses(pauses()),
        GroupResponse::CommittedRejected(vec![GROUP]),
        GroupResponse::HomeDrained(vector()),
        GroupResponse::CommittedResent,
        GroupResponse::Starting,
        GroupResponse::Recovered(Err("why".to_owned())),
        GroupResponse::Groups(vec![LedGroup {
            group: GROUP,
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
fn proposal_batch_round_trips_without_copying_and_rejects_malformed_input() {
    let entries = [None, Some(Bytes::new()), Some(Bytes::from_static(b"entry"))];
    let proposals = entries.map(|entry| PartitionProposal { number: 12, entry });
    let mut batch = ProposalBatch {
        epoch: LeaderEpoch {
            term: 9,
            leader: member(),
        },
        boot_id: 11,
        proposals: (1..).map(PartitionId).zip(proposals).collect(),
    };
    let bytes = batch.encode();
    let decoded = ProposalBatch::decode(&bytes).unwrap();
    assert_eq!(decoded, batch);
    let entry = decoded.proposals[2].1.entry.as_ref().unwrap();
    assert!(bytes.as_ptr_range().contains(&entry.as_ptr()));
    assert!((0..bytes.len()).all(|len| ProposalBatch::decode(&bytes.slice(..len)).is_err()));
    assert!(ProposalBatch::decode(&[&bytes[..], &[0]].concat().into()).is_err());
    batch.proposals[1].0 = PartitionId(1);
    assert!(ProposalBatch::decode(&batch.encode()).is_err());
}
