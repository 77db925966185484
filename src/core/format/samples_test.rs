//! Sample values for encoding tests.

use std::sync::Arc;

use bytes::Bytes;

use crate::model::causality::Dot;
use crate::model::ids::{Incarnation, Key, ReplicaId, SubKey};
use crate::model::objects::object::ObjectValue;
use crate::model::records::RecordId;
use crate::model::records::change::{Change, Commit, ConflictPolicy, Content, Delta, Replaces};
use crate::model::samples::vector;
use crate::model::time::{Hlc, WallTime};

pub(super) fn replica(region: &str, incarnation: u32) -> ReplicaId {
    ReplicaId {
        region: region.parse().unwrap(),
        incarnation: Incarnation(incarnation),
    }
}

/// Returns every kind of delta, ordered by persisted discriminant.
fn deltas() -> Vec<Delta> {
    let part = || SubKey::new("m").unwrap();
    let dot = Dot {
        replica: replica("eu", 2),
        seq: 9,
    };
    vec![
        Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content: Some(Content {
                content_type: "text/plain".to_owned(),
                payload: Bytes::from_static(b"hi"),
                expires_at: Some(WallTime::from_micros(300)),
            }),
        },
        Delta::Register {
            policy: ConflictPolicy::Siblings,
            replaces: Replaces::Exactly(vec![dot]),
            content: None,
        },
        Delta::CounterTotals {
            increments: 70_000,
            decrements: 3,
            is_first: false,
            expiration: None,
        },
        Delta::CounterFloors {
            floors: vec![(replica("eu", 2), 5, 0)],
        },
        Delta::MemberAdd { member: part() },
        Delta::MemberRemove { member: part() },
        Delta::FieldPut {
            field: part(),
            value: Bytes::from_static(b"[1]"),
        },
        Delta::FieldRemove { field: part() },
        Delta::FlagPut { enabled: true },
        Delta::FlagRemove,
        Delta::ObjectPut {
            part: part(),
            value: ObjectValue::Version(Arc::default()),
        },
        Delta::ObjectRemove { part: part() },
        Delta::UploadPut {
            part: part(),
            value: Arc::default(),
        },
        Delta::UploadRemove { part: part() },
        Delta::Purge(crate::model::records::rows::Purge {
            record_type: crate::model::records::RecordType::Register,
            part: None,
            expired: Vec::new(),
            stable: vec![dot],
        }),
    ]
}

/// A commit with every kind of delta.
pub(super) fn commit() -> Commit {
    let change = |delta: Delta| Change {
        record: RecordId::new(
            "shop".parse().unwrap(),
            delta.record_type(),
            Key::new("k").unwrap(),
        ),
        delta,
    };
    Commit {
        origin: replica("us", 1),
        first_seq: 300,
        hlc: Hlc(0x0102_0304_0506_0708),
        deps: vector(&[("eu", 7)]),
        changes: deltas().into_iter().map(change).collect(),
        notifications: Vec::new(),
    }
}
