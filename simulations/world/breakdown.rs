//! Simulates a bug by making a partition actor panic while it handles a message. No other
//! simulation code sends messages to partitions directly.

use std::sync::Arc;

use atoll::model::change::{Change, Commit, Delta};
use atoll::model::hlc::Hlc;
use atoll::model::ids::{Incarnation, Key, Namespace, PartitionId, RegionId, ReplicaId, SubKey};
use atoll::model::record::{RecordId, RecordType};
use atoll::model::vector::VersionVector;
use atoll::partition::{Origin, PartitionHandle, PartitionMessage, Receipts};
use atoll::wire::messages::RewindReason;

/// The partitions of a node.
pub type Partitions = Arc<[PartitionHandle]>;

/// Message of an injected panic. Any other panic is a real bug.
pub const INJECTED_PANIC: &str = "deliberate: injected partition panic";

/// A receipt handler that panics on every call.
struct PanickingReceipts;

impl Receipts for PanickingReceipts {
    fn applied(&self, _partition: PartitionId, _vector: VersionVector) {
        panic!("{INJECTED_PANIC}");
    }

    fn rewind(
        &self,
        _partition: PartitionId,
        _vector: VersionVector,
        _reason: RewindReason,
        _detail: String,
    ) {
        panic!("{INJECTED_PANIC}");
    }
}

/// Makes a partition actor panic by offering it an invalid commit. The panic occurs when the actor
/// reports the rejection.
pub fn inject_panic(handle: &PartitionHandle, region: RegionId) {
    let namespace: Namespace = "nowhere".parse().expect("a valid name");
    let key = Key::new("k").expect("a valid key");
    let record = RecordId::new(namespace, RecordType::Set, key);
    let commit = Commit {
        // A future incarnation of the local region is never a valid origin.
        origin: ReplicaId {
            region,
            incarnation: Incarnation(u32::MAX),
        },
        first_seq: 1,
        hlc: Hlc(1),
        deps: VersionVector::new(),
        changes: vec![Change {
            record,
            delta: Delta::MemberAdd {
                member: SubKey::new("m").expect("a valid member"),
            },
        }],
    };
    let origin = Origin {
        region,
        receipts: Some(Arc::new(PanickingReceipts)),
    };
    handle.send(PartitionMessage::Offer {
        origin,
        commits: vec![commit.into()],
        permit: None,
    });
}
