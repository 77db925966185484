//! Determines the settings that a restore changes, and the differences that remain.
//!
//! The settings are destructured without `..`, so a new setting does not compile until this file
//! handles it. Bucket documents are copied whatever their names, except for the mark of a deletion.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::inject_bug;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::usage::Quota;
use atoll_core::model::namespaces::{NamespaceChange, NamespaceConfiguration};
use atoll_core::model::objects::bucket::{
    ACL, Bucket, BucketChange, DELETING, IMPORT, IMPORTED, LIFECYCLE, NOTIFICATION, OBJECT_LOCK, POLICY,
    Versioning,
};

/// The inputs for restoring the settings of one namespace or tenant.
pub(super) struct SettingsPlan<'a> {
    pub(super) source: Namespace,
    pub(super) destination: &'a Namespace,
    pub(super) wanted: NamespaceConfiguration,
    pub(super) live: NamespaceConfiguration,
    /// If `false`, only the settings that the data needs are changed.
    pub(super) replaces_settings: bool,
    /// The home region while the data is written.
    pub(super) region: RegionId,
    /// The ID for a bucket that the restore creates.
    pub(super) bucket_id: u64,
    pub(super) global_bucket_names: bool,
}

/// The changes to the settings of one namespace or tenant.
pub(super) struct SettingsChanges {
    /// Applied before the data is written.
    pub(super) before: NamespaceChange,
    /// Applied after the data is written.
    pub(super) after: NamespaceChange,
}

impl SettingsPlan<'_> {
    /// Returns the settings to change before and after the data is written. Quotas and lifecycle
    /// rules come last, because they could reject or remove part of the data.
    #[deny(unused_variables)]
    pub(super) fn changes(&self) -> SettingsChanges {
        let NamespaceConfiguration {
            conflict_policy,
            merge_handler,
            home_region,
            writes_at_home,
            // A handover refers to the version vectors of the original cluster.
            takeover: _,
            default_consistency,
            quota: Quota { records, bytes },
            limit,
            bucket,
        } = self.wanted.clone();
        let live = &self.live;
        let mut before = NamespaceChange::default();
        let mut after = NamespaceChange::default();
        let home = (home_region.is_some() && live.home_region.is_none()).then_some(Some(self.region));
        if self.replaces_settings {
            if !self.destination.is_whole_tenant() {
                if conflict_policy != live.conflict_policy || merge_handler != live.merge_handler {
                    before.conflict_policy = Some(conflict_policy);
                    before.merge_handler = merge_handler;
                }
                before.home_region = home;
                before.writes_at_home = (writes_at_home != live.writes_at_home).then_some(writes_at_home);
                // Repeating a global level would require every region.
                let is_repeated = default_consistency == live.default_consistency
                    && Consistency::parse(&default_consistency).is_some_and(Consistency::is_global);
                after.default_consistency = (!is_repeated).then_some(default_consistency);
            }
            after.quota_records = (records != live.quota.records).then_some(records);
            inject_bug!(RestoreOmitsSetting, after.quota_records = None);
            after.quota_bytes = (bytes != live.quota.bytes).then_some(bytes);
            after.limit = (limit != live.limit).then_some(limit);
        }
        if let Some(bucket) = bucket {
            if live.bucket.is_none() {
                before.home_region = home;
                before.claims_global_name = self.global_bucket_names;
            }
            let [first, last] = self.bucket_changes(&bucket);
            before.bucket = first.map(Box::new);
            after.bucket = last.map(Box::new);
        }
        SettingsChanges { before, after }
    }

    /// Returns the changes to the bucket before and after the data is written.
    fn bucket_changes(&self, wanted: &Bucket) -> [Option<BucketChange>; 2] {
        let Bucket {
            id: _,
            changes: _,
            created,
            versioning,
            owner,
            documents,
        } = wanted.clone();
        let mut wanted = Bucket {
            id: self.bucket_id,
            changes: 0,
            created,
            versioning,
            owner,
            documents,
        };
        // The mark would block the writes of the restore and of clients.
        wanted.documents.remove(DELETING);
        // A backup has no exclusions, so a restored import would undo the deletes of clients.
        wanted.documents.remove(IMPORT);
        // These documents name the original bucket, or would expose or expire a copy.
        if self.source != *self.destination {
            for name in [POLICY, ACL, LIFECYCLE, NOTIFICATION] {
                wanted.documents.remove(name);
            }
        }
        let Some(live) = self.live.bucket.as_deref() else {
            let rules = wanted.documents.remove_entry(LIFECYCLE);
            return [Some(BucketChange::Create(wanted)), set_documents(rules)];
        };
        let before = protection_change(live, &wanted);
        let is_replaced = self.replaces_settings || live.id == self.bucket_id;
        wanted.documents.retain(|name, text| match name.as_str() {
            // Restored versions can have the IDs of another store.
            IMPORTED => !live.has_imported_versions(),
            _ => is_replaced && live.documents.get(name) != Some(&*text),
        });
        [before, set_documents(wanted.documents)]
    }

    /// Returns the names of the settings that differ from the backup after [`Self::changes`].
    pub(super) fn omitted(&self) -> Vec<String> {
        let mut restored = self.live.clone();
        let SettingsChanges { before, after } = self.changes();
        for change in [before, after] {
            restored = change.applied_to(restored.clone()).unwrap_or(restored);
        }
        let mut omitted = differences(&self.wanted, &restored);
        if self
            .wanted
            .bucket
            .as_deref()
            .and_then(Bucket::incomplete_import)
            .is_some()
        {
            omitted.push("the unfinished import, whose remaining objects are only in its source".to_owned());
        }
        omitted
    }
}

fn set_documents(documents: impl IntoIterator<Item = (String, String)>) -> Option<BucketChange> {
    let documents: BTreeMap<_, _> = documents
        .into_iter()
        .map(|(name, text)| (name, Some(text)))
        .collect();
    (!documents.is_empty()).then_some(BucketChange::Change {
        versioning: None,
        documents,
    })
}

/// Returns the names of the settings that differ. The home may be in any region.
#[deny(unused_variables)]
pub(super) fn differences(wanted: &NamespaceConfiguration, live: &NamespaceConfiguration) -> Vec<String> {
    let NamespaceConfiguration {
        conflict_policy,
        merge_handler,
        home_region,
        writes_at_home,
        takeover: _,
        default_consistency,
        quota,
        limit,
        bucket,
    } = wanted;
    let mut settings = vec![
        ("conflict_policy", *conflict_policy == live.conflict_policy),
        ("merge_handler", *merge_handler == live.merge_handler),
        ("home_region", home_region.is_some() == live.home_region.is_some()),
        ("mode", *writes_at_home == live.writes_at_home),
        (
            "default_consistency",
            *default_consistency == live.default_consistency,
        ),
        ("quota", *quota == live.quota),
        ("limit", *limit == live.limit),
    ];
    if let Some((wanted, live)) = bucket.as_deref().zip(live.bucket.as_deref()) {
        let Bucket {
            id: _,
            changes: _,
            created: _,
            versioning,
            owner,
            documents,
        } = wanted;
        settings.push(("versioning", *versioning == live.versioning));
        settings.push(("owner", *owner == live.owner));
        let names: BTreeSet<_> = documents.keys().chain(live.documents.keys()).collect();
        for name in names
            .into_iter()
            .filter(|name| ![DELETING, IMPORT, IMPORTED].contains(&name.as_str()))
        {
            settings.push((name.as_str(), documents.get(name) == live.documents.get(name)));
        }
    }
    settings.retain(|(_, is_equal)| !is_equal);
    settings.into_iter().map(|(name, _)| name.to_owned()).collect()
}

/// Returns the change that lets a live bucket hold the versions and locks of the `wanted` bucket.
fn protection_change(live: &Bucket, wanted: &Bucket) -> Option<BucketChange> {
    let lock = wanted
        .documents
        .get(OBJECT_LOCK)
        .filter(|_| !live.has_object_lock());
    let needs_versioning = live.versioning == Versioning::Off && wanted.versioning != Versioning::Off;
    (needs_versioning || lock.is_some()).then(|| BucketChange::Change {
        versioning: Some(wanted.versioning),
        documents: BTreeMap::from_iter(lock.map(|text| (OBJECT_LOCK.to_owned(), Some(text.clone())))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_of_a_deletion_is_not_restored() {
        let name = Namespace::from_stored("photos").unwrap();
        let mut marked = Bucket::default();
        marked.documents.insert(DELETING.to_owned(), String::new());
        let plan = SettingsPlan {
            source: name.clone(),
            destination: &name,
            wanted: NamespaceConfiguration::default(),
            live: NamespaceConfiguration::default(),
            replaces_settings: true,
            region: "us".parse().unwrap(),
            bucket_id: 1,
            global_bucket_names: false,
        };
        let [Some(BucketChange::Create(created)), None] = plan.bucket_changes(&marked) else {
            panic!("expected only a creation");
        };
        assert!(!created.is_being_deleted());
    }
}
