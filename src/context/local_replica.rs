//! The replica ID under which this region writes, and whether it has been confirmed as safe to use.
//! See [`incarnation`](crate::model::replication::incarnation).

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::model::ids::{Incarnation, RegionId, ReplicaId};

/// The replica ID that identifies this region as the origin of its changes.
#[derive(Debug)]
pub struct LocalReplicaId {
    region: RegionId,
    incarnation: AtomicU32,
    is_confirmed: AtomicBool,
}

impl LocalReplicaId {
    /// Wraps the replica ID stored in the data directory. Writes cannot use the ID until it is
    /// confirmed.
    pub fn new(replica: ReplicaId, is_confirmed: bool) -> Self {
        Self {
            region: replica.region,
            incarnation: AtomicU32::new(replica.incarnation.0),
            is_confirmed: AtomicBool::new(is_confirmed),
        }
    }

    /// Returns the replica ID, which never changes once confirmed.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId {
            region: self.region,
            incarnation: Incarnation(self.incarnation.load(Ordering::Acquire)),
        }
    }

    /// Returns whether writes may use the replica ID.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// Returns the incarnation used for writes, or `None` until it is confirmed.
    pub fn confirmed(&self) -> Option<Incarnation> {
        self.is_confirmed().then(|| self.replica().incarnation)
    }

    /// Enables writes under `incarnation`, which must already be persisted.
    pub fn confirm(&self, incarnation: Incarnation) {
        self.incarnation.store(incarnation.0, Ordering::Release);
        self.is_confirmed.store(true, Ordering::Release);
    }
}
