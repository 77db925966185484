//! Checks that depend on the Object Lock settings of buckets and tenants.

use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::objects::bucket::Bucket;
use atoll_core::model::objects::import::ImportChange;
use atoll_core::model::request::{Action, Operation, Request, Transaction};

use crate::metadata::namespaces::NamespaceCatalog;

impl NamespaceCatalog {
    /// Returns a tenant's Object Lock limit, or `None` if no cluster admin has set it.
    pub fn max_retention_days(&self, tenant: Tenant) -> Option<u32> {
        self.tenants
            .retention_caps
            .days(tenant, self.tenant_generation(tenant))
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

    /// Returns whether a transaction changes a lock or removes a version in a bucket with Object
    /// Lock. Such a transaction needs the bucket's home region and a majority of regions (decision
    /// 0089).
    pub fn decides_locks(&self, transaction: &Transaction) -> bool {
        transaction.writes.iter().any(|write| {
            let affects_lock = match &write.operation {
                Operation::LockObject { .. }
                | Operation::RemoveObjectVersion { .. }
                | Operation::ExpireVersion { .. } => true,
                Operation::Import { change, .. } => matches!(
                    **change,
                    ImportChange::Refresh { .. } | ImportChange::Prune { .. }
                ),
                _ => false,
            };
            affects_lock && self.has_object_lock(&write.namespace)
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
}

/// Returns the error for an operation that would destroy the versions of a bucket with Object Lock.
pub fn object_lock_error(bucket: &Namespace) -> RequestError {
    RequestError::Conflict(format!(
        "the request was rejected because the bucket {} has Object Lock enabled: delete its versions \
         once their locks have ended, and then delete the bucket",
        bucket.unqualified_name()
    ))
}
