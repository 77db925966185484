//! How a namespace is configured, and what an operator wants to be different.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::bucket::{self, Bucket, BucketChange, BucketRefusal};
use crate::model::change::ConflictPolicy;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::rate_limit::RateLimit;
use crate::model::usage::Quota;
use crate::model::vector::VersionVector;

/// A home region takes over from another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The one before.
    pub from: RegionId,
    /// What the one before had when it had stopped: the new one starts when it has that. None while it still finishes
    /// what it has begun.
    pub needs: Option<Vec<(PartitionId, VersionVector)>>,
}

/// What an operator wants to be different in a namespace's configuration. What is not given stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceChange {
    /// See [`NamespaceConfiguration::conflict_policy`].
    pub conflict_policy: Option<ConflictPolicy>,
    /// See [`NamespaceConfiguration::home_region`]; `Some(None)` is for none.
    pub home_region: Option<Option<RegionId>>,
    /// See [`NamespaceConfiguration::writes_at_home`].
    pub writes_at_home: Option<bool>,
    /// See [`NamespaceConfiguration::default_consistency`].
    pub default_consistency: Option<String>,
    /// See [`Quota::records`]; `Some(None)` is for no limit.
    pub quota_records: Option<Option<u64>>,
    /// See [`Quota::bytes`]; `Some(None)` is for no limit.
    pub quota_bytes: Option<Option<u64>>,
    /// See [`NamespaceConfiguration::limit`]; `Some(None)` is for none.
    pub limit: Option<Option<RateLimit>>,
    /// See [`NamespaceConfiguration::bucket`]. In a box: other changes need no room for it.
    pub bucket: Option<Box<BucketChange>>,
    /// The home region is lost for good: move the home without it. What it had acknowledged at `strong` and not shipped
    /// is not seen by the new one.
    pub is_forced: bool,
    /// The new bucket's name must be unique among all tenants.
    pub claims_global_name: bool,
}

/// Regions that must enforce a settings change before it is acknowledged (decision 0054).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// Best effort: unreachable regions receive the change later.
    Reachable,
    /// All regions. If a region is unreachable, the request fails but the change stays in force
    /// in the other regions, so that access can be restricted during an outage.
    All,
    /// All regions, and nothing changes unless all are reachable. For settings that promise
    /// clients that data is retained.
    AllOrNothing,
}

impl NamespaceChange {
    /// Returns how far this change must propagate, given the `current` configuration.
    #[must_use]
    pub fn propagation(&self, current: &NamespaceConfiguration) -> Propagation {
        let (sets_versioning, sets_rules) = match self.bucket.as_deref() {
            Some(BucketChange::Change {
                versioning,
                documents,
            }) => (
                versioning.is_some(),
                documents.keys().any(|name| name != bucket::TAGS),
            ),
            _ => (false, false),
        };
        // A repeated `siblings` counts, because the first attempt may have been left unconfirmed.
        let sets_policy = self
            .conflict_policy
            .is_some_and(|policy| policy != current.conflict_policy || policy == ConflictPolicy::Siblings);
        if self.is_forced {
            Propagation::Reachable
        } else if sets_versioning || sets_policy {
            Propagation::AllOrNothing
        } else if sets_rules {
            Propagation::All
        } else {
            Propagation::Reachable
        }
    }

    /// A configuration with the change made.
    ///
    /// # Errors
    /// [`BucketRefusal`].
    pub fn applied_to(
        &self,
        current: NamespaceConfiguration,
    ) -> Result<NamespaceConfiguration, BucketRefusal> {
        let bucket = match &self.bucket {
            Some(change) => change.applied_to(current.bucket.as_deref())?.map(Arc::new),
            None => current.bucket,
        };
        Ok(NamespaceConfiguration {
            conflict_policy: self.conflict_policy.unwrap_or(current.conflict_policy),
            home_region: self.home_region.unwrap_or(current.home_region),
            writes_at_home: self.writes_at_home.unwrap_or(current.writes_at_home),
            takeover: current.takeover,
            default_consistency: self
                .default_consistency
                .clone()
                .unwrap_or(current.default_consistency),
            quota: Quota {
                records: self.quota_records.unwrap_or(current.quota.records),
                bytes: self.quota_bytes.unwrap_or(current.quota.bytes),
            },
            limit: self.limit.unwrap_or(current.limit),
            bucket,
        })
    }
}

/// How a namespace is configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceConfiguration {
    /// How concurrent register writes are resolved.
    pub conflict_policy: ConflictPolicy,
    /// The region that serves `strong`; none by default.
    pub home_region: Option<RegionId>,
    /// Whether all writes are made by the home region, whatever their level.
    pub writes_at_home: bool,
    /// Its home region takes over, or has, from another.
    pub takeover: Option<Takeover>,
    /// The level of requests that name none: `eventual`, `local_quorum`, `global_quorum` or `strong`.
    pub default_consistency: String,
    /// How much it may take in each region.
    pub quota: Quota,
    /// How often all keys of a tenant together may ask each region; only of what stands for a whole tenant.
    pub limit: Option<RateLimit>,
    /// Set where it is a bucket. It has a home region then.
    pub bucket: Option<Arc<Bucket>>,
}

impl NamespaceConfiguration {
    /// About how many bytes it takes in the memory of each node.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let documents = self.bucket.iter().flat_map(|bucket| &bucket.documents);
        let documents = documents.map(|(name, text)| match name.as_str() {
            // Only policies are also kept in parsed form.
            bucket::POLICY => name.len() + text.len() * limits::POLICY_MEMORY_FACTOR,
            _ => name.len() + text.len(),
        });
        limits::SETTINGS_BYTES + documents.sum::<usize>()
    }
}

impl Default for NamespaceConfiguration {
    fn default() -> Self {
        Self {
            conflict_policy: ConflictPolicy::Lww,
            home_region: None,
            writes_at_home: false,
            takeover: None,
            default_consistency: "local_quorum".to_owned(),
            quota: Quota::default(),
            limit: None,
            bucket: None,
        }
    }
}
