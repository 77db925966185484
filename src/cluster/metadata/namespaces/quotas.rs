//! The configured quotas, and the size limit for the settings of a tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_core::model::namespaces::usage::{Quota, allowance};
use atoll_core::model::objects::ChunkOwner;

use crate::metadata::namespaces::{CatalogEntry, NamespaceCatalog};

impl NamespaceCatalog {
    /// Returns the smallest byte quota of any tenant.
    pub fn tenant_quota_bytes_min(&self) -> Option<u64> {
        let configured = self.tenants.configured.read();
        let tenants = configured
            .iter()
            .filter(|(namespace, _)| namespace.is_whole_tenant());
        tenants
            .filter_map(|(_, entry)| entry.configuration.quota.bytes)
            .min()
    }

    /// Returns the tenants and namespaces that have a quota.
    pub fn quotas(&self) -> Vec<(Namespace, Quota)> {
        let mut found = Vec::new();
        // The tables of the engine that defines the tenants already include their quotas.
        if !Arc::ptr_eq(&self.configured, &self.tenants.configured) {
            found = quotas_in(&self.tenants.configured.read());
            found.retain(|(holder, _)| holder.is_whole_tenant());
        }
        found.extend(quotas_in(&self.configured.read()));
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
    pub(crate) fn quota_of_owner(&self, owner: ChunkOwner) -> Option<(Namespace, u64)> {
        let holder = [&self.chunk_owners, &self.tenants.chunk_owners]
            .into_iter()
            .find_map(|owners| owners.read().get(&owner).cloned())?;
        let quota_bytes = self.read(&holder, |config| config.quota.bytes)?;
        Some((holder, quota_bytes))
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
}

fn quotas_in(configured: &BTreeMap<Namespace, CatalogEntry>) -> Vec<(Namespace, Quota)> {
    configured
        .iter()
        .map(|(namespace, entry)| (namespace.clone(), entry.configuration.quota))
        .filter(|(_, quota)| *quota != Quota::default())
        .collect()
}

#[cfg(test)]
mod tests {

    use atoll_core::model::objects::bucket::{self, Bucket};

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
        let catalog = NamespaceCatalog::default();
        catalog.configured.write().insert(name("acme/shop"), entry);
        assert!(!catalog.fits_settings_limit(&name("acme/bank"), &half()));
        assert!(catalog.fits_settings_limit(&name("acme/bank"), &NamespaceConfiguration::default()));
        for other in ["acme/shop", "acme2/bank", "bank"] {
            assert!(catalog.fits_settings_limit(&name(other), &half()), "{other}");
        }
    }

    #[test]
    fn engines_share_only_the_quotas_of_tenants() {
        let cluster = NamespaceCatalog::default();
        let placed = NamespaceCatalog::default().with_tenants_of(&cluster);
        let tenant = Namespace::for_tenant("acme".parse().unwrap());
        for holder in [tenant.clone(), Namespace::system()] {
            let mut entry = CatalogEntry::default();
            entry.configuration.quota.bytes = Some(1);
            cluster.configured.write().insert(holder, entry);
        }
        assert_eq!(cluster.quotas().len(), 2);
        assert_eq!(placed.quotas().len(), 1);
        assert_eq!(placed.get(&tenant).quota.bytes, Some(1));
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
