//! Lookups of buckets, and the index of their names.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::bucket::Bucket;
use atoll_core::model::request::Transaction;
use atoll_core::model::security::policy::Policy;

use crate::metadata::namespaces::NamespaceCatalog;

impl NamespaceCatalog {
    /// Returns whether a transaction is based on bucket settings that have changed since.
    pub fn is_superseded(&self, transaction: &Transaction) -> bool {
        let (Some(revision), Some(write)) = (transaction.bucket, transaction.writes.first()) else {
            return false;
        };
        self.read(&write.namespace, |config| {
            revision.is_superseded_by(config.bucket.as_deref())
        })
    }

    /// Returns the bucket's policy, if any. A policy that cannot be parsed denies all access,
    /// because it might contain deny rules.
    pub fn policy(&self, bucket: &Namespace) -> Option<Policy> {
        let configured = self.configured.read();
        match configured.get(bucket)?.policy.as_ref()? {
            Ok(policy) => Some(policy.clone()),
            Err(_) => Some(Policy::deny_all()),
        }
    }

    /// Returns a condition that names the first bucket whose policy cannot be parsed, if any.
    pub(crate) fn invalid_policy_condition(&self) -> Option<Condition> {
        let configured = self.configured.read();
        let (bucket, _) = configured
            .iter()
            .find(|(_, entry)| matches!(entry.policy, Some(Err(_))))?;
        Some(Condition {
            subject: Subject::Access,
            severity: Severity::Warning,
            summary: "a bucket denies access because its policy cannot be parsed".to_owned(),
            remedy: format!(
                "Replace the policy of bucket {bucket} with PutBucketPolicy, using an admin's access \
                 key. The node's log has the parse error."
            ),
        })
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
        if self.has_bucket(&own) {
            return own;
        }
        self.bucket_named(own.unqualified_name()).unwrap_or(own)
    }

    /// Returns whether this engine stores the bucket, or has its binding to a placement.
    pub(crate) fn has_bucket(&self, bucket: &Namespace) -> bool {
        self.read(bucket, |config| config.bucket.is_some())
            || self.bindings.read(bucket, |state| state.current.bucket.is_some())
    }

    /// Updates the name index for a bucket. `None` means that the bucket was deleted.
    pub(super) fn index_bucket(&self, namespace: &Namespace, bucket: Option<&Bucket>) {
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

#[cfg(test)]
mod tests {
    use atoll_core::model::time::WallTime;

    use super::*;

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
}
