//! This node's cache of namespace configurations.
//!
//! New writes take their conflict policy from the cache. The code that applies committed changes
//! never reads the cache (design rule 8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_core::format::codec::DecodeError;
use atoll_core::format::namespace::{self, StoredDot, StoredHome, StoredSetting, StoredTakeover};
use atoll_core::format::{agreement, binding, kms, merge_handler};
use atoll_core::inject_bug;
use atoll_core::model::causality::vector::{Dot, VersionVector};
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::{HandlerName, Incarnation, Namespace, PartitionId, ReplicaId, Tenant};
use atoll_core::model::limits;
use atoll_core::model::namespaces::binding::{Binding, BindingState};
use atoll_core::model::namespaces::generations::Generations;
use atoll_core::model::namespaces::namespace::{NamespaceConfiguration, Takeover};
use atoll_core::model::namespaces::usage::{Quota, allowance};
use atoll_core::model::objects::bucket::{self, Bucket};
use atoll_core::model::objects::chunk::ChunkOwner;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::records::merge::MergeHandler;
use atoll_core::model::records::record::{RecordId, Version};
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::{Action, Operation, Request, Transaction};
use atoll_core::model::results::{BucketSummary, NamespaceSummary};
use atoll_core::model::security::policy::Policy;
use atoll_core::model::time::hlc::{Hlc, WallTime};
use atoll_runtime::env::store::Store;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use atoll_storage::partition::ReadError;
use parking_lot::RwLock;

use crate::metadata::bindings::BindingCatalog;
use crate::metadata::dns_drains::DnsDrains;
use crate::metadata::link_caps::LinkCaps;
use crate::metadata::restore::{self, RestoreState};
use crate::metadata::retention_caps::{self, RetentionCaps};
use crate::metadata::system_records::{self, Catalog, read_all};
use crate::metadata::tenant_names::{self, TenantName, TenantNames};

/// In-memory cache of all namespace configurations. Holds only the settings of each namespace's
/// current generation.
#[derive(Debug, Default)]
pub struct NamespaceCatalog {
    /// Configuration used for namespaces that were never configured.
    defaults: NamespaceConfiguration,
    configured: RwLock<BTreeMap<Namespace, CatalogEntry>>,
    /// Buckets and their creation times, indexed by name without the tenant prefix.
    buckets: RwLock<BTreeMap<Box<str>, BTreeMap<Namespace, WallTime>>>,
    /// Maps each chunk owner ID back to its tenant or namespace. Contains only owners that have, or
    /// once had, a byte quota.
    chunk_owners: RwLock<BTreeMap<ChunkOwner, Namespace>>,
    /// Deleted buckets that have not been checked for unfinished multipart uploads yet.
    deleted_buckets: RwLock<BTreeSet<Namespace>>,
    /// Changed only under the write lock of `configured`, so that no request combines a new
    /// generation with the home region of the previous generation.
    generations: RwLock<Generations>,
    /// Whether the store may still hold settings of dropped generations.
    pub has_dropped_settings: AtomicBool,
    /// Whether a generation was dropped, or the rows of a dropped generation have changed, since
    /// the flag was last cleared.
    pub has_dropped_rows: AtomicBool,
    /// Stored names of the generations that only this node's rows prove, and no system record.
    inferred: RwLock<BTreeSet<Namespace>>,
    changed: ChangeNotifier,
    pub bindings: BindingCatalog,
    /// Set in a placement's engine to the global catalog, which has the settings of tenants.
    global: Option<Arc<Self>>,
    pub restore: RestoreState,
    pub dns_drains: DnsDrains,
    pub link_caps: LinkCaps,
    pub tenant_names: TenantNames,
    pub retention_caps: RetentionCaps,
}

#[derive(Debug, Default)]
struct CatalogEntry {
    /// Version of the home region setting, or `None` if it was never written.
    home_version: Option<Version>,
    configuration: NamespaceConfiguration,
    /// The parsed bucket policy document.
    policy: Option<Policy>,
}

impl NamespaceCatalog {
    /// Reads all configurations from the store.
    pub fn load(store: &dyn Store) -> Result<Self, ReadError> {
        // Concurrent changes to an access key are kept as siblings, so a revocation in either
        // region takes effect.
        let iam_entry = CatalogEntry {
            configuration: NamespaceConfiguration {
                conflict_policy: ConflictPolicy::Siblings,
                ..NamespaceConfiguration::default()
            },
            ..CatalogEntry::default()
        };
        let catalog = Self {
            configured: RwLock::new(BTreeMap::from([(Namespace::iam(), iam_entry)])),
            ..Self::default()
        };
        read_all(&catalog, store)?;
        for record in system_records::record_ids_with_prefix(store, &Namespace::iam(), restore::KEY)? {
            system_records::read(&catalog.restore, store, &record)?;
        }
        for record in
            system_records::record_ids_with_prefix(store, &Namespace::iam(), retention_caps::PREFIX)?
        {
            system_records::read(&catalog.retention_caps, store, &record)?;
        }
        for record in system_records::record_ids_with_prefix(store, &Namespace::iam(), tenant_names::PREFIX)?
        {
            system_records::read(&catalog.tenant_names, store, &record)?;
        }
        Ok(catalog)
    }

    /// Makes the catalog read the settings of tenants from `global`.
    #[must_use]
    pub fn with_tenants_of(self, global: Option<Arc<Self>>) -> Self {
        Self { global, ..self }
    }

    /// Returns a clone of a namespace's configuration, or the defaults if it was never configured.
    pub fn get(&self, namespace: &Namespace) -> NamespaceConfiguration {
        self.read(namespace, NamespaceConfiguration::clone)
    }

    /// Calls `read` with a namespace's configuration, under the read lock.
    pub fn read<T>(&self, namespace: &Namespace, read: impl FnOnce(&NamespaceConfiguration) -> T) -> T {
        let global = self.global.as_deref().filter(|_| namespace.is_whole_tenant());
        let configured = global.unwrap_or(self).configured.read();
        let entry = configured.get(&namespace.without_generation());
        read(entry.map_or(&self.defaults, |entry| &entry.configuration))
    }

    /// Subscribes to changes of this engine's namespace settings, bindings and generations.
    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }

    /// Returns the smallest byte quota of any tenant.
    pub fn tenant_quota_bytes_min(&self) -> Option<u64> {
        let configured = self.global.as_deref().unwrap_or(self).configured.read();
        let tenants = configured
            .iter()
            .filter(|(namespace, _)| namespace.is_whole_tenant());
        tenants
            .filter_map(|(_, entry)| entry.configuration.quota.bytes)
            .min()
    }

    /// Returns the location of a namespace. Only the global engine's catalog has bindings.
    pub fn binding(&self, namespace: &Namespace) -> Binding {
        if namespace.is_whole_tenant() {
            Binding::Global
        } else {
            self.bindings.read(namespace, BindingState::binding)
        }
    }

    /// Loads the binding of `namespace`, unless the record belongs to a dropped tenant.
    fn apply_binding(
        &self,
        namespace: Namespace,
        record: &RecordId,
        row: &RegisterRow,
    ) -> Result<(), DecodeError> {
        let Some((_, content)) = row.visible(WallTime::default()).next() else {
            return Ok(());
        };
        if let Some((tenant, generation)) =
            namespace::namespace_of(record).zip(namespace::generation_of(record))
        {
            self.on_dropped(&tenant, generation);
        }
        // Excludes a concurrent drop.
        let _configured = self.configured.read();
        if self.is_dropped_setting(record) {
            self.has_dropped_settings.store(true, Ordering::Release)
        } else {
            self.bindings
                .insert(namespace, binding::decode(&content.payload)?);
            self.changed.notify();
        }
        Ok(())
    }

    /// Calls `read` with the generations of all namespaces, under the read lock.
    pub fn generations<T>(&self, read: impl FnOnce(&Generations) -> T) -> T {
        read(&self.generations.read())
    }

    /// Returns the timestamp of a tenant's latest drop, or zero. Older records that name the tenant
    /// belong to a predecessor (decision 0118).
    pub fn tenant_generation(&self, tenant: Tenant) -> Hlc {
        let restored = self
            .tenant_name(tenant)
            .map_or(Hlc::ZERO, |(name, _)| name.generation);
        let generations = self.global.as_deref().unwrap_or(self).generations.read();
        if generations.is_empty() {
            return restored;
        }
        generations.current(&Namespace::for_tenant(tenant)).max(restored)
    }

    fn tenant_name(&self, tenant: Tenant) -> Option<(TenantName, Hlc)> {
        self.global.as_deref().unwrap_or(self).tenant_names.get(tenant)
    }

    /// Returns whether a tenant was dropped and its name has not been reused.
    pub fn is_retired(&self, tenant: Tenant) -> bool {
        self.tenant_name(tenant).is_some_and(|(name, _)| name.is_retired)
    }

    /// Returns the timestamp at which a tenant's name was last dropped or reused, or zero.
    pub fn tenant_start(&self, tenant: Tenant) -> Hlc {
        let reused = self.tenant_name(tenant).map_or(Hlc::ZERO, |(_, written)| written);
        self.tenant_generation(tenant).max(reused)
    }

    /// Returns whether an access key with the timestamp `written` belongs to a dropped tenant.
    pub fn is_of_dropped_tenant(&self, tenant: Tenant, written: Hlc) -> bool {
        self.is_retired(tenant) || written < self.tenant_start(tenant)
    }

    /// Returns a tenant's Object Lock limit, or `None` if no cluster admin has set it.
    pub fn max_retention_days(&self, tenant: Tenant) -> Option<u32> {
        let global = self.global.as_deref().unwrap_or(self);
        global.retention_caps.days(tenant, self.tenant_generation(tenant))
    }

    /// Checks that the tenant of `bucket` may use Object Lock with a retention of `days`.
    pub fn check_retention(&self, bucket: &Namespace, days: u64) -> Result<(), RequestError> {
        let Some(tenant) = bucket.tenant() else {
            return Ok(());
        };
        // Version 1.0.0 had no limits, so a tenant that already uses Object Lock may continue.
        let uses_locks = || {
            self.has_object_lock(bucket) || self.check_no_object_lock(&Namespace::for_tenant(tenant)).is_err()
        };
        match self.max_retention_days(tenant) {
            None if uses_locks() => Ok(()),
            None | Some(0) => Err(RequestError::NotAllowed(
                "the bucket's tenant may not use Object Lock: have a cluster admin run \
                 `atoll namespace put TENANT/ --max-retention-days DAYS`"
                    .to_owned(),
            )),
            Some(max) if days > u64::from(max) => Err(RequestError::NotAllowed(format!(
                "a retention of {days} days exceeds the tenant's limit of {max}: shorten the requested \
                 or default retention, or have a cluster admin raise max_retention_days"
            ))),
            Some(_) => Ok(()),
        }
    }

    /// Returns the name under which the current settings of a namespace or tenant are stored.
    pub fn settings_name(&self, namespace: &Namespace) -> Namespace {
        namespace.with_generation(self.generations.read().current(namespace))
    }

    /// Returns the name under which a namespace's current rows and usage are stored. The usage of
    /// a whole tenant has no generation: it includes dropped data until that data is reclaimed.
    pub fn stored_name(&self, namespace: &Namespace) -> Namespace {
        if namespace.is_whole_tenant() {
            namespace.clone()
        } else {
            self.settings_name(namespace)
        }
    }

    /// Returns whether the rows stored under the name `stored` belong to a dropped generation.
    pub fn is_dropped(&self, stored: &Namespace) -> bool {
        !stored.is_whole_tenant() && stored.generation() < self.generations.read().current(stored)
    }

    /// Returns whether a system record is a setting of a dropped generation, or a vote on its home
    /// region.
    pub fn is_dropped_setting(&self, record: &RecordId) -> bool {
        if let Some(stored) = agreement::namespace_of(record) {
            return self.is_dropped(&stored);
        }
        let setting = namespace::namespace_of(record).zip(namespace::generation_of(record));
        setting
            .is_some_and(|(namespace, generation)| generation < self.generations.read().current(&namespace))
    }

    /// Records that rows stored under the name `stored` were written or loaded. A write to a new
    /// generation can arrive before the drop does, because the drop is in another partition.
    pub fn on_rows_changed(&self, stored: &Namespace) {
        let current = self.generations.read().current(stored);
        if stored.generation() > current {
            self.inferred.write().insert(stored.clone());
            self.on_dropped(stored, stored.generation());
        } else if stored.generation() < current && !stored.is_whole_tenant() {
            self.has_dropped_rows.store(true, Ordering::Release);
        }
    }

    /// Returns the stored names of the generations that no system record proves yet.
    pub fn inferred_generations(&self) -> Vec<Namespace> {
        self.inferred.read().iter().cloned().collect()
    }

    /// Records that a namespace or tenant was dropped at `generation`, and discards the settings of
    /// earlier generations. Does nothing if that drop or a later one is already known.
    fn on_dropped(&self, namespace: &Namespace, generation: Hlc) {
        if generation <= self.generations.read().current(namespace) {
            return;
        }
        let namespace = namespace.without_generation();
        let mut configured = self.configured.write();
        let mut generations = self.generations.write();
        let names = configured
            .range::<Namespace, _>(&namespace..)
            .map(|(name, _)| name)
            .take_while(|name| namespace.covers(name));
        let dropped: Vec<Namespace> = names
            .filter(|name| generations.current(name) < generation)
            .cloned()
            .collect();
        for name in dropped {
            let entry = configured.remove(&name);
            if entry.is_some_and(|entry| entry.configuration.bucket.is_some()) {
                self.index_bucket(&name, None);
            }
        }
        if let Some(tenant) = namespace
            .as_tenant()
            .filter(|_| generations.current(&namespace) < generation)
        {
            self.bindings.remove_tenant(tenant);
        }
        generations.advance(&namespace, generation);
        self.changed.notify();
        self.has_dropped_settings.store(true, Ordering::Release);
        self.has_dropped_rows.store(true, Ordering::Release);
    }

    /// Returns the version of a namespace's home region setting, or `None` if it was never written.
    pub fn home_version(&self, namespace: &Namespace) -> Option<Version> {
        let configured = self.configured.read();
        configured.get(namespace).and_then(|entry| entry.home_version)
    }

    /// Returns whether a transaction is based on bucket settings that have changed since.
    pub fn is_superseded(&self, transaction: &Transaction) -> bool {
        let (Some(revision), Some(write)) = (transaction.bucket, transaction.writes.first()) else {
            return false;
        };
        self.read(&write.namespace, |config| {
            revision.is_superseded_by(config.bucket.as_deref())
        })
    }

    /// Returns whether a transaction changes a lock or removes a version in a bucket with Object
    /// Lock. Such a transaction needs the bucket's home region and a majority of regions (decision
    /// 0089).
    pub fn decides_locks(&self, transaction: &Transaction) -> bool {
        transaction.writes.iter().any(|write| {
            matches!(
                write.operation,
                Operation::LockObject { .. }
                    | Operation::RemoveObjectVersion { .. }
                    | Operation::ExpireVersion { .. }
            ) && self.has_object_lock(&write.namespace)
        })
    }

    /// Returns whether [`Self::decides_locks`] holds for the writes of a request.
    pub fn is_lock_decision(&self, request: &Request) -> bool {
        inject_bug!(DecideLocksLocally, return false);
        matches!(&request.action, Action::Write(transaction) if self.decides_locks(transaction))
    }

    pub fn has_object_lock(&self, namespace: &Namespace) -> bool {
        self.read(namespace, |config| {
            config.bucket.as_deref().is_some_and(Bucket::has_object_lock)
        })
    }

    /// Checks that a namespace or tenant has no bucket with Object Lock.
    ///
    /// # Errors
    /// Returns a conflict that names such a bucket.
    pub fn check_no_object_lock(&self, scope: &Namespace) -> Result<(), RequestError> {
        let mut buckets = self.buckets().into_iter();
        match buckets.find(|(name, bucket)| scope.covers(name) && bucket.has_object_lock()) {
            None => Ok(()),
            Some((name, _)) => Err(object_lock_error(&name)),
        }
    }

    /// Returns the bucket's policy, if any.
    pub fn policy(&self, bucket: &Namespace) -> Option<Policy> {
        self.configured.read().get(bucket)?.policy.clone()
    }

    /// Resolves a bucket name across all tenants. If regions concurrently created several buckets
    /// with the name, the oldest wins.
    pub fn bucket_named(&self, name: &str) -> Option<Namespace> {
        let placed = self.bindings.claim(name);
        let buckets = self.buckets.read();
        let named = buckets
            .get(name)
            .into_iter()
            .flatten()
            .map(|(bucket, created)| (*created, bucket.clone()));
        named.chain(placed).min().map(|(_, bucket)| bucket)
    }

    /// Resolves a bucket name that is unique across tenants. The caller's own bucket takes
    /// precedence. Only the global engine's catalog has the names of all buckets.
    pub fn resolve_bucket(&self, own: Namespace) -> Namespace {
        if self.read(&own, |config| config.bucket.is_some())
            || self.bindings.read(&own, |state| state.current.bucket.is_some())
        {
            return own;
        }
        self.bucket_named(own.unqualified_name()).unwrap_or(own)
    }

    /// Updates the indexes that are derived from a setting.
    fn index_setting(&self, namespace: &Namespace, stored: &StoredSetting) {
        if let StoredSetting::Bucket { bucket } = stored {
            self.index_bucket(namespace, bucket.as_deref());
        }
        if let StoredSetting::QuotaBytes { quota_bytes: Some(_) } = stored {
            self.chunk_owners
                .write()
                .insert(ChunkOwner::for_namespace(namespace), namespace.clone());
        }
    }

    /// Updates the name index for a bucket. `None` means that the bucket was deleted.
    fn index_bucket(&self, namespace: &Namespace, bucket: Option<&Bucket>) {
        let mut buckets = self.buckets.write();
        let named = buckets.entry(namespace.unqualified_name().into()).or_default();
        let previous = match bucket {
            Some(bucket) => named.insert(namespace.clone(), bucket.created),
            None => named.remove(namespace),
        };
        if previous.is_some() && previous != bucket.map(|bucket| bucket.created) {
            self.deleted_buckets.write().insert(namespace.clone());
        }
    }

    /// Returns the buckets that were deleted since the previous call, including re-created ones.
    pub fn take_deleted_buckets(&self) -> BTreeSet<Namespace> {
        std::mem::take(&mut self.deleted_buckets.write())
    }

    /// Returns the tenants and namespaces that have a quota.
    pub fn quotas(&self) -> Vec<(Namespace, Quota)> {
        let mut found = self.global.as_deref().map(Self::quotas).unwrap_or_default();
        found.retain(|(holder, _)| holder.is_whole_tenant());
        let configured = self.configured.read();
        let quotas = configured
            .iter()
            .map(|(namespace, entry)| (namespace.clone(), entry.configuration.quota));
        found.extend(quotas.filter(|(_, quota)| *quota != Quota::default()));
        found
    }

    /// Returns the byte quotas that apply to a namespace: its own, followed by that of its tenant.
    pub fn byte_quotas(&self, namespace: &Namespace) -> Vec<(Namespace, u64)> {
        let tenant = namespace.whole_tenant().filter(|tenant| tenant != namespace);
        let with_quota =
            |holder: Namespace| Some((holder.clone(), self.read(&holder, |config| config.quota.bytes)?));
        std::iter::once(namespace.clone())
            .chain(tenant)
            .filter_map(with_quota)
            .collect()
    }

    /// Returns the owner that is charged for a bucket's new chunks. This is normally the tenant. If
    /// the bucket has a byte quota and the tenant does not, the bucket itself is charged.
    pub fn chunk_owner(&self, bucket: &Namespace) -> ChunkOwner {
        let widest = self.byte_quotas(bucket).pop().map(|(holder, _)| holder);
        let holder = widest.or_else(|| bucket.whole_tenant());
        holder.as_ref().map(ChunkOwner::for_namespace).unwrap_or_default()
    }

    /// Returns the name and byte quota of a chunk owner, or `None` if the owner has no byte quota.
    pub fn quota_of_owner(&self, owner: ChunkOwner) -> Option<(Namespace, u64)> {
        let mut catalogs = std::iter::once(self).chain(self.global.as_deref());
        let holder = catalogs.find_map(|catalog| catalog.chunk_owners.read().get(&owner).cloned())?;
        let quota_bytes = self.read(&holder, |config| config.quota.bytes)?;
        Some((holder, quota_bytes))
    }

    /// Returns whether any setting of the namespace was ever written.
    pub fn is_configured(&self, namespace: &Namespace) -> bool {
        self.configured.read().contains_key(namespace)
    }

    /// Returns the size limit that applies separately to the settings, the access keys and the KMS
    /// keys of the whole tenant `tenant`.
    pub fn metadata_bytes_max(&self, tenant: &Namespace) -> usize {
        let quota = self.read(tenant, |config| config.quota.bytes);
        let allowed = quota.and_then(|bytes| usize::try_from(allowance(bytes)).ok());
        allowed
            .unwrap_or(usize::MAX)
            .min(limits::TENANT_SETTINGS_BYTES_MAX)
    }

    /// Returns whether the configuration `proposed` fits within the tenant's size limit for
    /// settings. The limit exists because every node keeps all settings in memory.
    pub fn fits_settings_limit(&self, namespace: &Namespace, proposed: &NamespaceConfiguration) -> bool {
        let Some(tenant) = namespace.whole_tenant() else {
            return true;
        };
        let bytes_max = self.metadata_bytes_max(&tenant);
        let configured = self.configured.read();
        let size = |entry: &CatalogEntry| entry.configuration.size_bytes();
        let before = configured.get(namespace).map_or(0, size);
        let tenant_entries = configured
            .range::<Namespace, _>(&tenant..)
            .take_while(|(name, _)| tenant.covers(name));
        let total: usize = tenant_entries.map(|(_, entry)| size(entry)).sum();
        let after = proposed.size_bytes();
        // A change that does not increase the size is always allowed. The limit is inclusive.
        after <= before || total - before + after <= bytes_max
    }

    /// Returns the key prefix of the merge handlers in a tenant's current generation.
    pub fn handler_prefix(&self, tenant: Option<Tenant>) -> String {
        merge_handler::prefix_of(self.tenant_settings_name(tenant).as_ref())
    }

    /// Returns the key prefix of the KMS keys in a tenant's current generation.
    pub fn kms_prefix(&self, tenant: Option<Tenant>) -> String {
        kms::prefix_of(self.tenant_settings_name(tenant).as_ref())
    }

    fn tenant_settings_name(&self, tenant: Option<Tenant>) -> Option<Namespace> {
        let global = self.global.as_deref().unwrap_or(self);
        tenant.map(|tenant| global.settings_name(&Namespace::for_tenant(tenant)))
    }

    /// Returns the namespaces whose conflict policy uses one of a tenant's uploaded handlers.
    pub fn using_handler(&self, tenant: Option<Tenant>, name: HandlerName) -> Vec<Namespace> {
        let configured = self.configured.read();
        let handler = MergeHandler::Module(name);
        let using = configured.iter().filter(|(namespace, entry)| {
            entry.configuration.merge_handler.as_deref() == Some(&handler) && namespace.tenant() == tenant
        });
        using.map(|(namespace, _)| namespace.clone()).collect()
    }

    /// Returns all configured namespaces.
    pub fn configured(&self) -> Vec<Namespace> {
        self.configured.read().keys().cloned().collect()
    }

    /// Returns the stored names of the buckets whose search index is enabled.
    pub fn indexed_buckets(&self) -> BTreeSet<Namespace> {
        let configured = self.configured.read();
        let indexed = configured
            .iter()
            .filter(|(_, entry)| entry.configuration.search_index() == Some(true));
        indexed.map(|(name, _)| self.stored_name(name)).collect()
    }

    /// Returns the configured namespaces of a tenant, or of the whole engine.
    pub fn summaries(&self, tenant: Option<Tenant>) -> BTreeMap<Namespace, NamespaceSummary> {
        let configured = self.configured.read();
        let within = configured
            .iter()
            .filter(|(name, _)| tenant.is_none_or(|tenant| name.name_in(tenant).is_some()));
        let summaries = within.map(|(name, entry)| {
            let quota = entry.configuration.quota;
            let bucket = entry.configuration.bucket.as_ref().map(|bucket| BucketSummary {
                created: bucket.created,
                location: bucket.documents.get(bucket::LOCATION).cloned(),
                has_object_lock: bucket.has_object_lock(),
            });
            let merge_handler = entry.configuration.merge_handler.as_deref().cloned();
            (
                name.clone(),
                NamespaceSummary {
                    quota,
                    bucket,
                    merge_handler,
                },
            )
        });
        summaries.collect()
    }

    /// Returns all namespaces that are buckets.
    pub fn buckets(&self) -> Vec<(Namespace, Arc<Bucket>)> {
        let configured = self.configured.read();
        let buckets = configured.iter().filter_map(|(name, entry)| {
            let bucket = entry.configuration.bucket.as_ref()?;
            Some((name.clone(), Arc::clone(bucket)))
        });
        buckets.collect()
    }
}

impl Catalog for NamespaceCatalog {
    fn namespace(&self) -> Namespace {
        Namespace::system()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if let Some(bound) = binding::namespace_of(record) {
            return self.apply_binding(bound, record, row);
        }
        let is_setting = merge_handler::name_of(record).is_none() && kms::parse(record).is_none();
        let Some(namespace) = namespace::namespace_of(record).filter(|_| is_setting) else {
            self.has_dropped_settings
                .fetch_or(self.is_dropped_setting(record), Ordering::AcqRel);
            return Ok(());
        };
        // Settings are deleted only after their generation was dropped.
        let Some((version, content)) = row.visible(WallTime::default()).next() else {
            return Ok(());
        };
        // Records are not loaded in causal order, so a setting can reveal a drop.
        let generation = namespace::generation_of(record).unwrap_or(version.hlc);
        self.on_dropped(&namespace, generation);
        let is_proven = |stored: &Namespace| namespace.covers(stored) && stored.generation() <= generation;
        self.inferred.write().retain(|stored| !is_proven(stored));
        if !namespace::holds_setting(record) {
            return Ok(());
        }
        let stored = namespace::decode(&content.payload)?;
        let policy = match &stored {
            StoredSetting::Bucket { bucket: Some(bucket) } => parse_bucket_policy(&namespace, bucket),
            _ => None,
        };
        let mut configured = self.configured.write();
        if generation < self.generations.read().current(&namespace) {
            self.has_dropped_settings.store(true, Ordering::Release);
            return Ok(());
        }
        self.index_setting(&namespace, &stored);
        self.changed.notify();
        let entry = configured.entry(namespace).or_default();
        match stored {
            StoredSetting::ConflictPolicy { conflict_policy } => {
                let config = &mut entry.configuration;
                (config.conflict_policy, config.merge_handler) = namespace::parse_policy(&conflict_policy)
                    .ok_or_else(|| {
                        DecodeError::new("a namespace's configuration", "unknown conflict policy")
                    })?;
            }
            StoredSetting::DefaultConsistency { default_consistency } => {
                entry.configuration.default_consistency = default_consistency;
            }
            StoredSetting::QuotaRecords { quota_records } => {
                entry.configuration.quota.records = quota_records;
            }
            StoredSetting::QuotaBytes { quota_bytes } => entry.configuration.quota.bytes = quota_bytes,
            StoredSetting::Bucket { bucket } => {
                entry.configuration.bucket = bucket;
                entry.policy = policy;
            }
            StoredSetting::Limit { limit } => entry.configuration.limit = limit,
            StoredSetting::Home(home) => {
                entry.home_version = Some(version.version());
                entry.configuration.home_region = home.home_region;
                entry.configuration.writes_at_home = home.mode.as_deref() == Some(namespace::HOME_WRITES);
                entry.configuration.takeover = home.takeover.as_ref().map(from_stored_takeover);
            }
        }
        Ok(())
    }
}

/// Parses a bucket's policy. A policy that cannot be parsed denies all access, because it might
/// contain deny rules. This can happen if a newer Atoll version stored the policy.
fn parse_bucket_policy(namespace: &Namespace, bucket: &Bucket) -> Option<Policy> {
    let text = bucket.documents.get(bucket::POLICY)?;
    let policy = Policy::for_bucket(text, namespace);
    Some(policy.unwrap_or_else(|error| {
        tracing::error!(%namespace, %error, "failed to parse bucket policy: all access to the bucket is denied until the policy \
             is replaced");
        Policy::deny_all()
    }))
}

fn from_stored_takeover(stored: &StoredTakeover) -> Takeover {
    let to_vector = |(partition, dots): &(PartitionId, Vec<StoredDot>)| {
        let dots = dots.iter().map(|dot| Dot {
            replica: ReplicaId {
                region: dot.region,
                incarnation: Incarnation(dot.incarnation),
            },
            seq: dot.seq,
        });
        (*partition, dots.collect())
    };
    Takeover {
        from: stored.from,
        needs: stored
            .needs
            .as_ref()
            .map(|needs| needs.iter().map(to_vector).collect()),
    }
}

/// Converts a configuration's home region settings to their stored form.
pub fn stored_home(configuration: &NamespaceConfiguration) -> StoredHome {
    StoredHome {
        home_region: configuration.home_region,
        mode: configuration
            .writes_at_home
            .then(|| namespace::HOME_WRITES.to_owned()),
        takeover: configuration.takeover.as_ref().map(to_stored_takeover),
    }
}

fn to_stored_takeover(takeover: &Takeover) -> StoredTakeover {
    let to_dots = |(partition, vector): &(PartitionId, VersionVector)| {
        let dots = vector.iter().map(|dot| StoredDot {
            region: dot.replica.region,
            incarnation: dot.replica.incarnation.0,
            seq: dot.seq,
        });
        (*partition, dots.collect())
    };
    StoredTakeover {
        from: takeover.from,
        needs: takeover
            .needs
            .as_ref()
            .map(|needs| needs.iter().map(to_dots).collect()),
    }
}

/// Returns the error for an operation that would destroy the versions of a bucket with Object Lock.
pub fn object_lock_error(bucket: &Namespace) -> RequestError {
    RequestError::Conflict(format!(
        "the request was rejected because the bucket {} has Object Lock enabled: delete its versions \
         once their locks have ended, and then delete the bucket",
        bucket.unqualified_name()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_size_is_limited_per_tenant() {
        let name = |name: &str| Namespace::from_stored(name).unwrap();
        let documents = "x".repeat(limits::TENANT_SETTINGS_BYTES_MAX / 2);
        let half = || NamespaceConfiguration {
            bucket: Some(Arc::new(Bucket {
                documents: [("cors".to_owned(), documents.clone())].into(),
                ..Bucket::default()
            })),
            ..NamespaceConfiguration::default()
        };
        let entry = CatalogEntry {
            configuration: half(),
            ..CatalogEntry::default()
        };
        let catalog = NamespaceCatalog {
            configured: RwLock::new([(name("acme/shop"), entry)].into()),
            ..NamespaceCatalog::default()
        };
        assert!(!catalog.fits_settings_limit(&name("acme/bank"), &half()));
        assert!(catalog.fits_settings_limit(&name("acme/bank"), &NamespaceConfiguration::default()));
        for other in ["acme/shop", "acme2/bank", "bank"] {
            assert!(catalog.fits_settings_limit(&name(other), &half()), "{other}");
        }
    }

    #[test]
    fn global_name_resolves_to_oldest_bucket() {
        let name = |name: &str| Namespace::from_stored(name).unwrap();
        let catalog = NamespaceCatalog::default();
        let created_at = |millis| Bucket {
            created: WallTime::from_millis(millis),
            ..Bucket::default()
        };
        for (namespace, bucket, first) in [
            ("acme/photos", Some(created_at(7)), Some("acme/photos")),
            ("photos", Some(created_at(8)), Some("acme/photos")),
            ("other/photos", Some(created_at(5)), Some("other/photos")),
            ("other/photos", None, Some("acme/photos")),
            ("acme/photos", None, Some("photos")),
            ("photos", None, None),
        ] {
            catalog.index_bucket(&name(namespace), bucket.as_ref());
            assert_eq!(catalog.bucket_named("photos"), first.map(name), "{namespace}");
        }
    }

    #[test]
    fn bucket_policies_are_charged_for_their_parsed_size() {
        let entries = 10_000;
        let configuration = NamespaceConfiguration {
            bucket: Some(Arc::new(Bucket {
                documents: [(bucket::POLICY.to_owned(), "1,".repeat(entries))].into(),
                ..Bucket::default()
            })),
            ..NamespaceConfiguration::default()
        };
        assert!(configuration.size_bytes() > entries * 2 * limits::POLICY_MEMORY_FACTOR);
    }
}
