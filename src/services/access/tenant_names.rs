//! Retires the name of a dropped tenant, and releases it for a new tenant (decision 0118).

use std::time::Duration;

use atoll_cluster::metadata::{Quotas, TENANT_NAMES, TenantName};
use atoll_core::model::RequestError;
use atoll_core::model::ids::Tenant;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::rows::RegisterRow;
use atoll_runtime::wait::ChangeWaiter;
use tokio::time::Instant;

use crate::access::access_keys::AccessKeyAdmin;

/// Maximum wait for a drop to complete. Suffices for a small tenant in a healthy cluster.
const DROP_TIMEOUT: Duration = Duration::from_secs(4);

impl AccessKeyAdmin {
    /// Returns whether a name is retired, according to the region's latest state.
    pub async fn is_name_retired(&self, tenant: Tenant) -> Result<bool, RequestError> {
        self.replicas
            .catch_up_with_region(PartitionScope::Partition(SYSTEM_PARTITION))
            .await?;
        Ok(self.namespaces.is_retired(tenant))
    }

    /// Invalidates all credentials of a tenant, including any that other regions still issue.
    pub(crate) async fn retire_name(&self, tenant: Tenant) -> Result<(), RequestError> {
        let record = TENANT_NAMES.record(&tenant);
        let row = self.iam.read(record.id()).await?;
        let state = TenantName {
            generation: self.namespaces.tenant_generation(tenant),
            is_retired: true,
        };
        self.iam.write(record.replace(&state, &row)).await
    }

    /// Starts a new tenant under a retired name, after the drop has completed.
    pub async fn reuse_name(&self, tenant: Tenant, quotas: &Quotas) -> Result<(), RequestError> {
        let record = TENANT_NAMES.record(&tenant);
        let row = self.iam.read(record.id()).await?;
        if !self.is_name_retired(tenant).await? {
            return Ok(());
        }
        let deadline = Instant::now() + DROP_TIMEOUT;
        let partitions = &self.partitions;
        let changes = || {
            partitions
                .subscribe_to_views(PartitionScope::Partition(SYSTEM_PARTITION))
                .or(self.peers.subscribe_to_watermarks())
                .or(quotas.subscribe_to_reclamation())
                .or_at(deadline)
        };
        let mut waiter = ChangeWaiter::default();
        while let Some(obstacle) = self.obstacle_to_reuse(tenant, &row, quotas) {
            if Instant::now() >= deadline {
                return Err(RequestError::Conflict(format!(
                    "the name of the dropped tenant {tenant} cannot be reused yet, because {obstacle}: \
                     try again later, or choose another name"
                )));
            }
            waiter.wait(changes).await;
        }
        let state = TenantName {
            generation: self.namespaces.tenant_generation(tenant),
            is_retired: false,
        };
        // The write is conditional, because a second release would invalidate the first new keys.
        let written = self.iam.compare_and_set(&record, &state, &row).await;
        if self.is_name_retired(tenant).await? {
            written
        } else {
            Ok(())
        }
    }

    fn obstacle_to_reuse(&self, tenant: Tenant, retirement: &RegisterRow, quotas: &Quotas) -> Option<String> {
        for peer in self.peers.voters() {
            let watermark = peer.watermark(SYSTEM_PARTITION);
            let has_drop = retirement
                .versions()
                .iter()
                .all(|version| watermark.covers(&version.dot));
            // The release must causally follow every key that the peer created before the drop arrived.
            let has_keys = self
                .partitions
                .read(SYSTEM_PARTITION, |view| view.vector.covers_all(&watermark));
            if !has_drop || !has_keys {
                return Some(format!("region {} has not confirmed the drop", peer.region()));
            }
        }
        quotas
            .has_dropped_data(tenant)
            .then(|| "its data is still being reclaimed".to_owned())
    }
}
