//! Conditional writes of the system records that store namespace settings.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::tables::{
    SystemRecord, drop_record, generation_start_record, name_claim_record, setting_record,
};
use atoll_core::format::idempotency::decode_record;
use atoll_core::format::keys::idempotency::OutcomeKey;
use atoll_core::format::namespace::{self, Setting, StoredSetting};
use atoll_core::model::ids::Namespace;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency};
use atoll_core::model::records::{RecordId, RowSource as _, Version};
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::Hlc;
use atoll_core::model::{RequestError, limits};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::env::store::Family;
use atoll_storage::Database;
use atoll_storage::partition::{StoredRows, read_value};
use bytes::Bytes;

use crate::request::Replicas;
use crate::request::execution::Subrequests;
use crate::system_transaction::SystemTransaction;

/// The ETags of the settings of one generation of a namespace.
pub(crate) struct SettingTags {
    generation: Hlc,
    /// The current ETag of each setting, or `None` for a setting that was never written.
    tags: [Option<String>; Setting::ALL.len()],
}

/// The current value of a system record on this node.
pub struct StoredRecord {
    /// The ETag on which the next write must be conditional.
    pub tag: String,
    pub version: Version,
    pub payload: Bytes,
}

/// Reads the ETags on which writes of settings are conditional.
pub struct SettingsStore {
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub namespaces: Arc<NamespaceCatalog>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    pub replicas: Arc<Replicas>,
}

impl SettingsStore {
    /// Returns the ETags of a namespace's settings from the store. The in-memory catalog lags
    /// slightly behind the store, so this also waits until the catalog has caught up with these
    /// versions.
    pub(crate) async fn configuration_tags(
        &self,
        namespace: &Namespace,
    ) -> Result<SettingTags, RequestError> {
        loop {
            let stored = self.namespaces.settings_name(namespace);
            let records = Setting::ALL.map(|setting| namespace::record_of(&stored, setting));
            let tags = self.system_tags(&records).await?;
            // Catching up may have revealed a drop.
            if self.namespaces.settings_name(namespace) == stored {
                let generation = stored.generation();
                return Ok(SettingTags { generation, tags });
            }
        }
    }

    /// Drops a namespace or tenant by starting a new generation (decision 0069).
    pub(crate) async fn start_generation(
        &self,
        namespace: &Namespace,
        idempotency: Option<Idempotency>,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let dropped = self
            .namespaces
            .generations(|known| known.others_in_tenant(namespace));
        if subrequests.admission.is_tenant_request() && dropped >= limits::TENANT_DROPPED_NAMES_MAX {
            return Err(RequestError::Conflict(format!(
                "the tenant has reached the limit of {} dropped namespace names: nothing was \
                 changed; reuse names, or have a cluster admin drop the namespace",
                limits::TENANT_DROPPED_NAMES_MAX
            )));
        }
        let before = self.namespaces.settings_name(namespace);
        let is_retry = self.is_retry(idempotency.as_ref()).await?;
        store_settings(vec![drop_record(namespace).put(&())], idempotency, subrequests).await?;
        if is_retry || self.namespaces.settings_name(namespace) != before {
            return Ok(());
        }
        // The current generation was inferred from rows, and its timestamp is ahead of the clock.
        let next = before.with_generation(before.generation().plus(1));
        let started = store_settings(vec![generation_start_record(&next).put(&())], None, subrequests).await;
        started.map_err(|error| error.after_commit("the drop was recorded"))
    }

    /// Returns whether this region has stored the outcome of a change with the same idempotency key.
    pub async fn is_retry(&self, idempotency: Option<&Idempotency>) -> Result<bool, RequestError> {
        let Some(keyed) = idempotency else {
            return Ok(false);
        };
        Ok(self.stored_fingerprint(keyed).await?.is_some())
    }

    /// Returns the fingerprint of the change that this region has stored under the key of `keyed`.
    pub(crate) async fn stored_fingerprint(
        &self,
        keyed: &Idempotency,
    ) -> Result<Option<Fingerprint>, RequestError> {
        self.catch_up().await?;
        let key = OutcomeKey {
            partition: SYSTEM_PARTITION,
            scope: keyed.scope.clone(),
        };
        let store = self.database.store.as_ref();
        let record = read_value(store, Family::Idempotency, &key.encode(), decode_record)?;
        Ok(record.map(|record| record.fingerprint))
    }

    /// Returns a write that reserves a bucket's name among all tenants. Concurrent claims for one
    /// name write the same record, so only one of them commits.
    pub(crate) async fn claim_global_name(&self, bucket: &Namespace) -> Result<WriteRequest, RequestError> {
        let record = name_claim_record(bucket);
        let [tag] = self.system_tags(std::array::from_ref(record.id())).await?;
        if self.namespaces.bucket_named(bucket.unqualified_name()).is_some() {
            return Err(name_taken());
        }
        Ok(record.put_if(&(), tag))
    }

    /// Waits until this node has the system records that any node of this region has written.
    pub async fn catch_up(&self) -> Result<(), RequestError> {
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        self.replicas.catch_up_with_region(scope).await
    }

    /// Reads a system record from this node's store. Returns `None` if it does not exist.
    pub fn read<V>(&self, record: &SystemRecord<V>) -> Result<Option<StoredRecord>, RequestError> {
        let Some(row) = record.row(self.database.store.as_ref())? else {
            return Ok(None);
        };
        let now = self.clock.expiry_time();
        let current = row.entity_tag(now).zip(row.visible(now).next());
        Ok(current.map(|(tag, (version, content))| StoredRecord {
            tag,
            version: version.version(),
            payload: content.payload.clone(),
        }))
    }

    /// Returns the ETags of system records from the store. Waits until the in-memory catalog has
    /// caught up with these versions.
    pub(crate) async fn system_tags<const N: usize>(
        &self,
        records: &[RecordId; N],
    ) -> Result<[Option<String>; N], RequestError> {
        let partition = SYSTEM_PARTITION;
        self.catch_up().await?;
        let store = self.database.store.as_ref();
        let rows = StoredRows { store, partition };
        let tags_now = || -> Result<[Option<String>; N], RequestError> {
            let mut tags = [const { None }; N];
            for (tag, record) in tags.iter_mut().zip(records) {
                let row = rows.row(&record.clone().row())?;
                *tag = row.and_then(|row| row.entity_tag(self.clock.expiry_time()));
            }
            Ok(tags)
        };
        loop {
            let tags = tags_now()?;
            self.handles[usize::from(partition.0)].drain().await?;
            // If an update has just arrived from another region, base the change on that update
            // instead of failing.
            if tags_now()? == tags {
                return Ok(tags);
            }
        }
    }
}

pub(crate) fn name_taken() -> RequestError {
    RequestError::Conflict("the bucket name is taken: choose another name".to_owned())
}

/// Builds a conditional write of a namespace setting. The write succeeds only if the setting
/// still has the ETag given in `tags`.
///
/// If `context` is an empty list, the write is treated as concurrent with the existing value.
/// Every region then records the overridden value in its conflict log.
pub(crate) fn setting_write(
    namespace: &Namespace,
    setting: &StoredSetting,
    tags: &SettingTags,
    context: Option<Vec<Version>>,
) -> WriteRequest {
    let record = setting_record(&namespace.with_generation(tags.generation), setting.setting());
    let tag = tags.tags[setting.setting() as usize].clone();
    record.put_if_with_context(setting, tag, context)
}

/// Commits conditional writes of settings atomically. Fails with `Conflict` if an ETag has changed.
pub async fn store_settings(
    writes: Vec<WriteRequest>,
    idempotency: Option<Idempotency>,
    subrequests: Subrequests<'_>,
) -> Result<(), RequestError> {
    let transaction = SystemTransaction {
        namespace: Namespace::system(),
        writes,
        idempotency,
        // The caller enforces the real deadline.
        timeout: Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX),
    };
    transaction
        .commit_conditional("the namespace configuration", subrequests)
        .await
}
