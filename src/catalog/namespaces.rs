//! This node's cache of namespace configurations.
//!
//! New writes take their conflict policy from the cache. The code that applies committed changes
//! never reads the cache (design rule 8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::catalog::restore::RestoreState;
use crate::catalog::system_records::{Catalog, read_all};
use crate::model::bucket::{self, Bucket};
use crate::model::change::ConflictPolicy;
use crate::model::chunk::ChunkOwner;
use crate::model::generations::Generations;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{Incarnation, Namespace, PartitionId, ReplicaId};
use crate::model::limits;
use crate::model::namespace::{NamespaceConfiguration, Takeover};
use crate::model::policy::Policy;
use crate::model::record::{RecordId, Version};
use crate::model::request::Transaction;
use crate::model::rows::RegisterRow;
use crate::model::usage::Quota;
use crate::model::vector::{Dot, VersionVector};
use crate::ports::store::Store;
use crate::storage::partition::ReadError;
use crate::wire::agreement;
use crate::wire::codec::DecodeError;
use crate::wire::namespace::{self, StoredDot, StoredHome, StoredSetting, StoredTakeover};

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
    pub(crate) has_dropped_settings: AtomicBool,
    /// Whether a generation was dropped, or the rows of a dropped generation have changed, since
    /// the flag was last cleared.
    pub(crate) has_dropped_rows: AtomicBool,
    /// Stored names of the generations that only this node's rows prove, and no system record.
    inferred: RwLock<BTreeSet<Namespace>>,
    pub restore: RestoreState,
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
        Ok(catalog)
    }

    /// Returns a clone of a namespace's configuration, or the defaults if it was never configured.
    pub fn get(&self, namespace: &Namespace) -> NamespaceConfiguration {
        self.read(namespace, NamespaceConfiguration::clone)
    }

    /// Calls `read` with a namespace's configuration, under the read lock.
    pub fn read<T>(&self, namespace: &Namespace, read: impl FnOnce(&NamespaceConfiguration) -> T) -> T {
        let configured = self.configured.read();
        let entry = configured.get(&namespace.without_generation());
        read(entry.map_or(&self.defaults, |entry| &entry.configuration))
    }

    /// Calls `read` with the generations of all namespaces, under the read lock.
    pub fn generations<T>(&self, read: impl FnOnce(&Generations) -> T) -> T {
        read(&self.generations.read())
    }

    /// Returns the name under which the current settings of a namespace or tenant are stored.
    pub fn settings_name(&self, namespace: &Namespace) -> Namespace {
        namespace.with_generation(self.generations.read().current(namespace))
    }

    /// Returns the name under which a namespace's current rows and usage are stored. The usage of
    /// a whole tenant has no generation: it includes dropped data until that data is reclaimed.
    pub fn stored_name(&self, namespace: &Namespace) -> Namespace {
        match namespace.is_whole_tenant() {
            true => namespace.clone(),
            false => self.settings_name(namespace),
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
            .map(|(name, _)| name);
        let names = names.take_while(|name| namespace.covers(name));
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
        generations.advance(&namespace, generation);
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

    /// Returns the bucket's policy, if any.
    pub fn policy(&self, bucket: &Namespace) -> Option<Policy> {
        self.configured.read().get(bucket)?.policy.clone()
    }

    /// Resolves a bucket name across all tenants. If regions concurrently created several buckets
    /// with the name, the oldest wins.
    pub fn bucket_named(&self, name: &str) -> Option<Namespace> {
        let buckets = self.buckets.read();
        let named = buckets.get(name)?.iter();
        let first = named.min_by_key(|(_, created)| **created);
        first.map(|(bucket, _)| bucket.clone())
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

    /// Returns the namespaces that have a quota, sorted by name.
    pub fn quotas(&self) -> Vec<(Namespace, Quota)> {
        let configured = self.configured.read();
        let quotas = configured
            .iter()
            .map(|(namespace, entry)| (namespace.clone(), entry.configuration.quota));
        quotas.filter(|(_, quota)| *quota != Quota::default()).collect()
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
        let holder = self.chunk_owners.read().get(&owner)?.clone();
        let quota_bytes = self.read(&holder, |config| config.quota.bytes)?;
        Some((holder, quota_bytes))
    }

    /// Returns whether any setting of the namespace was ever written.
    pub fn is_configured(&self, namespace: &Namespace) -> bool {
        self.configured.read().contains_key(namespace)
    }

    /// Returns whether the configuration `proposed` fits within the tenant's size limit for
    /// settings. The limit exists because every node keeps all settings in memory.
    pub fn fits_settings_limit(&self, namespace: &Namespace, proposed: &NamespaceConfiguration) -> bool {
        let Some(tenant) = namespace.whole_tenant() else {
            return true;
        };
        let configured = self.configured.read();
        let size = |entry: &CatalogEntry| entry.configuration.size_bytes();
        let before = configured.get(namespace).map_or(0, size);
        let tenant_entries = configured.range::<Namespace, _>(&tenant..);
        let tenant_entries = tenant_entries.take_while(|(name, _)| tenant.covers(name));
        let total: usize = tenant_entries.map(|(_, entry)| size(entry)).sum();
        let after = proposed.size_bytes();
        // A change that does not increase the size is always allowed. The limit is inclusive.
        after <= before || total - before + after <= limits::TENANT_SETTINGS_BYTES_MAX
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
        let Some(namespace) = namespace::namespace_of(record) else {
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
        let entry = configured.entry(namespace).or_default();
        match stored {
            StoredSetting::ConflictPolicy { conflict_policy } => {
                entry.configuration.conflict_policy =
                    namespace::parse_policy(&conflict_policy).ok_or_else(|| {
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
        assert!(configuration.size_bytes() > entries * 2 * size_of::<String>());
    }
}
