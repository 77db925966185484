//! Determines the replica ID of a single-node region after startup. The decision is made in
//! [`incarnation`](atoll_core::model::replication::incarnation).

use std::path::Path;
use std::sync::Arc;

use atoll_cluster::state::{FeatureLevels, LocalReplica, NodeIdentity, PartitionTable};
use atoll_core::model::ids::Incarnation;
use atoll_core::model::replication::incarnation::{IncarnationDecision, LocalProgress, decide};
use atoll_core::model::time::Tick;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{Clock as _, ClusterClock, error_chain};
use atoll_runtime::supervision::{Failure, external};
use atoll_storage::{Database, bump_incarnation};

use crate::geo::region_survey::PeerSurvey;
use crate::partition::{PartitionHandle, PartitionMessage};

/// Confirms the stored replica ID, or replaces it if the disk may have lost local changes.
pub struct ReplicaIdCheck {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub levels: Arc<FeatureLevels>,
    pub local_replica: Arc<LocalReplica>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
}

impl ReplicaIdCheck {
    pub(super) fn is_confirmed(&self) -> bool {
        self.local_replica.is_confirmed()
    }

    /// Enables writes once the replica ID is settled. Keeps the stored ID if that is safe, and
    /// otherwise starts a new incarnation. The timeout for peer reports counts from `started`.
    pub(super) async fn confirm(&self, survey: &PeerSurvey, started: Tick) -> Result<(), Failure> {
        let local = self.local_replica.replica();
        let changes = |partition| LocalProgress {
            applied: self.partitions.read(partition, |view| view.vector.get(&local)),
            reports: survey.reports(partition),
        };
        let changes: Vec<LocalProgress> = self.partitions.ids().map(changes).collect();
        let waited_ms = self.clock.tick().millis_since(started);
        // A region without peers is checked only if its region list may be outdated.
        let decision = if changes.iter().all(|progress| progress.reports.is_empty()) {
            IncarnationDecision::StartNew {
                after: local.incarnation,
                reason: "a region that is missing from the stored list may have later changes".to_owned(),
            }
        } else {
            decide(local, &changes, waited_ms)
        };
        let incarnation = match decision {
            IncarnationDecision::Wait => return Ok(()),
            IncarnationDecision::Keep => local.incarnation,
            IncarnationDecision::StartNew { after, reason } => {
                // Recovered changes may belong to a later incarnation than the one stored in the
                // data directory.
                let last = |id| {
                    self.partitions
                        .read(id, |view| view.vector.last_incarnation(local.region))
                };
                let after = self.partitions.ids().filter_map(last).fold(after, Ord::max);
                let now = self.clock.now();
                let after =
                    after.skip_if_ahead_of(Incarnation::starting_at(now, None), self.identity.boot_id);
                let lock = self.levels.lock_identity().await;
                let bump = move |store: &dyn Store| {
                    let _lock = lock;
                    bump_incarnation(store, Path::new("of this node"), now, Some(after))
                };
                let identity = self.database.run(bump).await?.map_err(|error| {
                    let error = error_chain(&error);
                    external(format!("failed to store the new incarnation: {error}"))
                })?;
                tracing::warn!(region = %local.region, incarnation = identity.incarnation.0, %reason, "this region is continuing as a new incarnation");
                identity.incarnation
            }
        };
        self.local_replica.confirm(incarnation);
        for partition in self.handles.iter() {
            partition.send(PartitionMessage::ReplicaIdConfirmed);
        }
        Ok(())
    }
}
