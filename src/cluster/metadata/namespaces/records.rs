//! Applies changed `_system` records to the catalog, and converts settings to their stored form.

use std::sync::atomic::Ordering;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::namespace::{self, StoredDot, StoredHome, StoredSetting, StoredTakeover};
use atoll_core::format::{binding, kms, merge_handler};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{Incarnation, Namespace, PartitionId, ReplicaId};
use atoll_core::model::namespaces::{NamespaceConfiguration, Takeover};
use atoll_core::model::objects::ChunkOwner;
use atoll_core::model::objects::bucket::{self, Bucket};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::security::policy::{Policy, PolicyError};
use atoll_core::model::time::WallTime;

use crate::metadata::namespaces::NamespaceCatalog;
use crate::tables::Catalog;

impl NamespaceCatalog {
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
            self.has_dropped_settings.store(true, Ordering::Release);
        } else {
            self.bindings
                .insert(namespace, binding::decode(&content.payload)?);
            self.changed.notify();
        }
        Ok(())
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

/// Parses a bucket's policy, if any. Parsing can fail if another version of Atoll stored the policy.
fn parse_bucket_policy(namespace: &Namespace, bucket: &Bucket) -> Option<Result<Policy, PolicyError>> {
    let text = bucket.documents.get(bucket::POLICY)?;
    let policy = Policy::for_bucket(text, namespace);
    Some(policy.inspect_err(|error| {
        tracing::error!(%namespace, %error, "failed to parse bucket policy: all access to the bucket is denied until the policy \
             is replaced");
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
