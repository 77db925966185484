//! The generations of tenants, and the key prefixes that depend on them (decision 0118).

use atoll_core::format::{kms, merge_handler};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::time::Hlc;

use crate::metadata::namespaces::NamespaceCatalog;
use crate::metadata::tenant_names::TenantName;

impl NamespaceCatalog {
    /// Returns the timestamp of a tenant's latest drop, or zero. Older records that name the tenant
    /// belong to a predecessor (decision 0118).
    pub fn tenant_generation(&self, tenant: Tenant) -> Hlc {
        let restored = self
            .tenant_name(tenant)
            .map_or(Hlc::ZERO, |(name, _)| name.generation);
        let generations = self.tenants.generations.read();
        if generations.is_empty() {
            return restored;
        }
        generations.current(&Namespace::for_tenant(tenant)).max(restored)
    }

    fn tenant_name(&self, tenant: Tenant) -> Option<(TenantName, Hlc)> {
        self.tenants.tenant_names.get(tenant)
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

    /// Returns the key prefix of the merge handlers in a tenant's current generation.
    pub fn handler_prefix(&self, tenant: Option<Tenant>) -> String {
        merge_handler::prefix_of(self.tenant_settings_name(tenant).as_ref())
    }

    /// Returns the key prefix of the KMS keys in a tenant's current generation.
    pub fn kms_prefix(&self, tenant: Option<Tenant>) -> String {
        kms::prefix_of(self.tenant_settings_name(tenant).as_ref())
    }

    fn tenant_settings_name(&self, tenant: Option<Tenant>) -> Option<Namespace> {
        let namespace = Namespace::for_tenant(tenant?);
        let generation = self.tenants.generations.read().current(&namespace);
        Some(namespace.with_generation(generation))
    }
}
