//! Test fixtures: replica and member IDs in their first incarnation, dots, version vectors and
//! access keys.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use crate::model::causality::{Dot, VersionVector};
use crate::model::consensus::MemberId;
use crate::model::ids::{Incarnation, ReplicaId, Seq};
use crate::model::security::{AccessKeyRecord, Grant, KeySecret};

pub fn replica(region: &str) -> ReplicaId {
    ReplicaId {
        region: region.parse().unwrap(),
        incarnation: Incarnation::FIRST,
    }
}

pub fn dot(region: &str, seq: Seq) -> Dot {
    let replica = replica(region);
    Dot { replica, seq }
}

pub fn vector(entries: &[(&str, Seq)]) -> VersionVector {
    entries.iter().map(|(region, seq)| dot(region, *seq)).collect()
}

pub fn member(node: &str) -> MemberId {
    MemberId {
        node: node.parse().unwrap(),
        incarnation: Incarnation::FIRST,
    }
}

pub fn access_key(grant: Grant, secrets: Vec<KeySecret>) -> AccessKeyRecord {
    AccessKeyRecord {
        name: "web".to_owned(),
        grant,
        limit: None,
        is_limit_locked: false,
        is_revoked: false,
        revision: 0,
        secrets,
    }
}
