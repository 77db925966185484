//! Golden encodings of Raft metadata, and validation of log IDs. The fuzzer's corpus pins the
//! encoding of entries.

use data_encoding::HEXLOWER;

use super::*;
use crate::model::ids::Incarnation;

fn node(name: &str) -> RaftNodeId {
    RaftNodeId::new(name.parse().unwrap(), Incarnation(300))
}

fn id(index: u64) -> StoredLogId {
    StoredLogId {
        term: Term(7),
        leader: node("n1"),
        index: RaftIndex(index),
    }
}

fn members() -> StoredMembers {
    StoredMembers {
        voters: vec![[node("n1")].into(), [node("n1"), node("n2")].into()],
        nodes: [
            (node("n1"), NodeRole::Active),
            (node("n2"), NodeRole::Drained),
            (node("n3"), NodeRole::Leaving),
        ]
        .into(),
    }
}

fn applied() -> StoredApplied {
    StoredApplied {
        last: Some(id(772)),
        members_from: Some(id(9)),
        members: members(),
    }
}

const N1: &str = "01026e31fb2c01";
const N2: &str = "01026e32fb2c01";
const N3: &str = "01026e33fb2c01";

fn golden_members() -> String {
    format!("0201{N1}02{N1}{N2}03{N1}00{N2}01{N3}02")
}

#[test]
fn vote_encoding_is_stable() {
    let vote = StoredVote {
        term: Term(300),
        leader: node("n2"),
        is_committed: true,
    };
    assert_eq!(HEXLOWER.encode(&encode_vote(&vote)), format!("01fb2c01{N2}01"));
    assert_eq!(decode_vote(&encode_vote(&vote)), Ok(vote));
    let none = StoredVote {
        term: Term(0),
        leader: RaftNodeId::default(),
        is_committed: false,
    };
    assert_eq!(HEXLOWER.encode(&encode_vote(&none)), "01000000");
    assert_eq!(decode_vote(&encode_vote(&none)), Ok(none));
}

#[test]
fn log_id_and_applied_state_encodings_are_stable() {
    assert_eq!(
        HEXLOWER.encode(&encode_log_id(&id(772))),
        format!("0107{N1}fb0403")
    );
    assert_eq!(decode_log_id(&encode_log_id(&id(772))), Ok(id(772)));
    assert_eq!(
        HEXLOWER.encode(&encode_applied(&applied())),
        format!("010107{N1}fb04030107{N1}09{}", golden_members())
    );
    assert_eq!(decode_applied(&encode_applied(&applied())), Ok(applied()));
    let empty = StoredApplied::default();
    assert_eq!(HEXLOWER.encode(&encode_applied(&empty)), "0100000000");
    assert_eq!(decode_applied(&encode_applied(&empty)), Ok(empty));
}

#[test]
fn drop_marker_encoding_is_stable() {
    for (last, is_in_progress, bytes) in [
        (Some(id(772)), true, format!("010107{N1}fb040301")),
        (None, false, "010000".to_owned()),
    ] {
        let dropped = StoredDrop { last, is_in_progress };
        assert_eq!(
            HEXLOWER.encode(&encode_drop(&dropped)),
            bytes,
            "the persisted bytes have changed"
        );
        assert_eq!(decode_drop(&encode_drop(&dropped)), Ok(dropped));
    }
}

#[test]
fn log_id_with_max_index_is_rejected() {
    assert!(decode_log_id(&encode_log_id(&id(u64::MAX))).is_err());
    assert!(decode_log_id(&encode_log_id(&id(u64::MAX - 1))).is_ok());
    for applied in [
        StoredApplied {
            last: Some(id(u64::MAX)),
            ..applied()
        },
        StoredApplied {
            members_from: Some(id(u64::MAX)),
            ..applied()
        },
    ] {
        assert!(decode_applied(&encode_applied(&applied)).is_err());
    }
}
