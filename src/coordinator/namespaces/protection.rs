//! Records in the global engine that a placement is in use (decision 0099). If the placement later
//! loses all of its copies, it stays closed until it is restored or opened.

use std::sync::Arc;

use atoll_cluster::metadata::RestoreState;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::request::{Action, WriteRequest};
use atoll_core::model::security::Principal;
use tokio::time::timeout_at;

use crate::iam::IamRecords;
use crate::request::Executor;
use crate::request::execution::Execution;

const SYSTEM: PartitionScope = PartitionScope::Partition(SYSTEM_PARTITION);

/// A placement whose loss would not be detected yet.
///
/// All members must have the placement's confirmation before the global engine gets the
/// expectation, because a member that is missing the confirmation would close the placement.
pub struct UnprotectedPlacement {
    id: PlacementId,
    engine: Arc<Executor>,
    global: Arc<Executor>,
}

impl UnprotectedPlacement {
    /// Returns the placement of an engine, if this node can protect the placement and needs to.
    pub fn find(executor: &Executor) -> Option<Self> {
        let id = executor.scope.placement?;
        let catalog = &executor.scope.global_namespaces;
        if catalog.restore.expects_data(id) || !catalog.bindings.placements(None).contains(&id.name) {
            return None;
        }
        let engine = executor.placements.local(Some(id.name))?;
        let global = executor.placements.local(None)?;
        let is_synced = |engine: &Executor| engine.replicas.pending_resync(SYSTEM).is_none();
        let is_ready = engine.scope.placement == Some(id) && is_synced(&engine) && is_synced(&global);
        is_ready.then_some(Self { id, engine, global })
    }

    /// Protects the placement before a client's request stores anything in it.
    pub(crate) async fn protect_before(self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let request = execution.request;
        let namespace = &request.namespace;
        if request.principal == Principal::Store || namespace.is_system() || namespace.is_whole_tenant() {
            return Ok(());
        }
        self.engine.scope.check_request(request, execution.level)?;
        let is_creation = matches!(&request.action, Action::Configure(change, _) if !change.is_drop)
            && !self.engine.namespaces.is_configured(namespace);
        let protecting = async {
            if is_creation {
                self.protect_in_all_regions(execution).await
            } else {
                self.protect().await
            }
        };
        let result = timeout_at(execution.deadline, protecting).await;
        result.map_err(|_| execution.timeout_error("the first use of the placement was not recorded"))?
    }

    /// Protects the placement if that is possible without waiting for another region.
    pub async fn protect(&self) -> Result<(), RequestError> {
        if self.is_protected().await? {
            return Ok(());
        }
        if !self.engine.namespaces.restore.has_data() {
            write(&self.engine, RestoreState::confirm_data()).await?;
        }
        let partitions = &self.engine.partitions;
        let written = partitions.read(SYSTEM_PARTITION, |view| view.vector.clone());
        let peers = &self.engine.peers;
        let is_replicated = peers
            .voters()
            .iter()
            .all(|peer| peer.watermark(SYSTEM_PARTITION).covers_all(&written));
        if is_replicated {
            write(&self.global, RestoreState::expect_data(self.id)).await?;
        }
        Ok(())
    }

    /// Protects the placement or fails. Like the binding that precedes it, this needs all members.
    async fn protect_in_all_regions(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        if self.is_protected().await? {
            return Ok(());
        }
        // The record may exist, but the members confirm only the changes of this region.
        write(&self.engine, RestoreState::confirm_data()).await?;
        let members = &self.engine.confirmations;
        let deadline = execution.deadline - execution.remaining() / 4;
        let confirmed = members.confirm_settings(deadline, execution.admission).await;
        confirmed.map_err(|missing| {
            RequestError::unavailable(format!(
                "the first use of placement {} was not confirmed by {missing}: repeat the request \
                 when all regions of the placement are reachable",
                self.id.name
            ))
        })?;
        write(&self.global, RestoreState::expect_data(self.id)).await?;
        // The expectation must survive the loss of this region.
        let regions = &self.global.confirmations;
        let deadline = execution.deadline - execution.remaining() / 2;
        regions
            .confirm_where_reachable(deadline, execution.admission)
            .await;
        Ok(())
    }

    /// Checks the region's latest state, because a restore may just have written the expectation.
    async fn is_protected(&self) -> Result<bool, RequestError> {
        self.global.replicas.catch_up_with_region(SYSTEM).await?;
        Ok(self.global.namespaces.restore.expects_data(self.id))
    }
}

/// Writes a record, and waits until this node has applied it.
async fn write(executor: &Arc<Executor>, record: WriteRequest) -> Result<(), RequestError> {
    IamRecords::of(executor).write(record).await?;
    executor.replicas.catch_up_with_region(SYSTEM).await
}
