//! This node's cache of namespace configurations.
//!
//! New writes take their conflict policy from the cache. The code that applies committed changes
//! never reads the cache, so that every replica computes the same result.

mod buckets;
mod generations;
mod object_lock;
mod quotas;
mod records;
mod tenants;

pub use object_lock::object_lock_error;
pub use records::stored_home;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use atoll_core::model::ids::{HandlerName, Namespace, Tenant};
use atoll_core::model::namespaces::{Binding, BindingState, Generations, NamespaceConfiguration};
use atoll_core::model::objects::{ChunkOwner, bucket};
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::records::{MergeHandler, Version};
use atoll_core::model::results::{BucketSummary, NamespaceSummary};
use atoll_core::model::security::policy::{Policy, PolicyError};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::Store;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use atoll_storage::partition::ReadError;
use parking_lot::RwLock;

use crate::metadata::bindings::BindingCatalog;
use crate::metadata::dns_drains::DnsDrains;
use crate::metadata::link_caps::LinkCaps;
use crate::metadata::restore::RestoreState;
use crate::metadata::retention_caps::RetentionCaps;
use crate::metadata::tenant_names::TenantNames;
use crate::tables::{Catalog, load_catalog};

/// In-memory cache of all namespace configurations. Holds only the settings of each namespace's
/// current generation.
#[derive(Debug)]
pub struct NamespaceCatalog {
    /// Configuration used for namespaces that were never configured.
    defaults: NamespaceConfiguration,
    configured: Arc<RwLock<BTreeMap<Namespace, CatalogEntry>>>,
    /// Buckets and their creation times, indexed by name without the tenant prefix.
    buckets: RwLock<BTreeMap<Box<str>, BTreeMap<Namespace, WallTime>>>,
    /// Maps each chunk owner ID back to its tenant or namespace. Contains only owners that have, or
    /// once had, a byte quota.
    chunk_owners: Arc<RwLock<BTreeMap<ChunkOwner, Namespace>>>,
    /// Deleted buckets that have not been checked for unfinished multipart uploads yet.
    deleted_buckets: RwLock<BTreeSet<Namespace>>,
    /// Changed only under the write lock of `configured`, so that no request combines a new
    /// generation with the home region of the previous generation.
    generations: Arc<RwLock<Generations>>,
    /// Whether the store may still hold settings of dropped generations.
    pub has_dropped_settings: AtomicBool,
    /// Whether a generation was dropped, or the rows of a dropped generation have changed, since
    /// the flag was last cleared.
    pub has_dropped_rows: AtomicBool,
    /// Stored names of the generations that only this node's rows prove, and no system record.
    inferred: RwLock<BTreeSet<Namespace>>,
    changed: ChangeNotifier,
    pub bindings: BindingCatalog,
    tenants: TenantTables,
    pub restore: RestoreState,
    pub dns_drains: DnsDrains,
    pub link_caps: LinkCaps,
    pub tenant_names: Arc<TenantNames>,
    pub retention_caps: Arc<RetentionCaps>,
}

/// The cluster-wide tables that define the tenants. Every engine reads the same instances, which
/// the catalog of the global engine updates.
#[derive(Debug, Clone, Default)]
struct TenantTables {
    configured: Arc<RwLock<BTreeMap<Namespace, CatalogEntry>>>,
    chunk_owners: Arc<RwLock<BTreeMap<ChunkOwner, Namespace>>>,
    generations: Arc<RwLock<Generations>>,
    tenant_names: Arc<TenantNames>,
    retention_caps: Arc<RetentionCaps>,
}

impl Default for NamespaceCatalog {
    /// Creates an empty catalog whose own records define the tenants.
    fn default() -> Self {
        let tenants = TenantTables::default();
        Self {
            configured: Arc::clone(&tenants.configured),
            chunk_owners: Arc::clone(&tenants.chunk_owners),
            generations: Arc::clone(&tenants.generations),
            tenant_names: Arc::clone(&tenants.tenant_names),
            retention_caps: Arc::clone(&tenants.retention_caps),
            tenants,
            defaults: NamespaceConfiguration::default(),
            buckets: RwLock::default(),
            deleted_buckets: RwLock::default(),
            has_dropped_settings: AtomicBool::default(),
            has_dropped_rows: AtomicBool::default(),
            inferred: RwLock::default(),
            changed: ChangeNotifier::default(),
            bindings: BindingCatalog::default(),
            restore: RestoreState::default(),
            dns_drains: DnsDrains::default(),
            link_caps: LinkCaps::default(),
        }
    }
}

#[derive(Debug, Default)]
struct CatalogEntry {
    /// Version of the home region setting, or `None` if it was never written.
    home_version: Option<Version>,
    configuration: NamespaceConfiguration,
    /// The result of parsing the bucket's policy document, if it has one.
    policy: Option<Result<Policy, PolicyError>>,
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
        let catalog = Self::default();
        catalog.configured.write().insert(Namespace::iam(), iam_entry);
        for part in catalog.catalogs() {
            load_catalog(part, store)?;
        }
        Ok(catalog)
    }

    /// Returns this catalog and the table caches that it contains.
    pub(super) fn catalogs(&self) -> [&dyn Catalog; 6] {
        [
            self,
            &self.restore,
            &self.dns_drains.0,
            &self.link_caps.0,
            &self.tenant_names.0,
            &self.retention_caps.0,
        ]
    }

    /// Makes the catalog read the settings of tenants from the cluster-wide catalog.
    #[must_use]
    pub(crate) fn with_tenants_of(self, cluster: &Self) -> Self {
        Self {
            tenants: cluster.tenants.clone(),
            ..self
        }
    }

    /// Returns a clone of a namespace's configuration, or the defaults if it was never configured.
    pub fn get(&self, namespace: &Namespace) -> NamespaceConfiguration {
        self.read(namespace, NamespaceConfiguration::clone)
    }

    /// Calls `read` with a namespace's configuration, under the read lock.
    pub fn read<T>(&self, namespace: &Namespace, read: impl FnOnce(&NamespaceConfiguration) -> T) -> T {
        let configured = if namespace.is_whole_tenant() {
            self.tenants.configured.read()
        } else {
            self.configured.read()
        };
        let entry = configured.get(&namespace.without_generation());
        read(entry.map_or(&self.defaults, |entry| &entry.configuration))
    }

    /// Subscribes to changes of this engine's namespace settings, bindings and generations.
    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }

    /// Returns the location of a namespace. Only the global engine's catalog has bindings.
    pub fn binding(&self, namespace: &Namespace) -> Binding {
        if namespace.is_whole_tenant() {
            Binding::Global
        } else {
            self.bindings.read(namespace, BindingState::binding)
        }
    }

    /// Returns the version of a namespace's home region setting, or `None` if it was never written.
    pub fn home_version(&self, namespace: &Namespace) -> Option<Version> {
        let configured = self.configured.read();
        configured.get(namespace).and_then(|entry| entry.home_version)
    }

    /// Returns whether any setting of the namespace was ever written.
    pub fn is_configured(&self, namespace: &Namespace) -> bool {
        self.configured.read().contains_key(namespace)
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
}
