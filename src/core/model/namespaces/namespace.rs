//! Namespace configuration and requests to change it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::causality::{Consistency, VersionVector};
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::namespaces::binding::BindingChange;
use crate::model::namespaces::usage::Quota;
use crate::model::objects::bucket::{self, Bucket, BucketChange, BucketRejection};
use crate::model::records::MergeHandler;
use crate::model::records::change::ConflictPolicy;
use crate::model::security::RateLimit;

/// State of a handover from one home region to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The previous home region.
    pub from: RegionId,
    /// Final version vectors of the previous home region, which the new home region must reach
    /// before it starts serving. `None` while the previous home region still has writes in flight.
    /// Empty if the move was forced.
    pub needs: Option<Vec<(PartitionId, VersionVector)>>,
}

/// A partial update of a namespace's configuration. Fields that are `None` remain unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceChange {
    /// New value for [`NamespaceConfiguration::conflict_policy`].
    pub conflict_policy: Option<ConflictPolicy>,
    /// New value for [`NamespaceConfiguration::merge_handler`]. Ignored unless
    /// [`Self::conflict_policy`] is set.
    pub merge_handler: Option<Arc<MergeHandler>>,
    /// New value for [`NamespaceConfiguration::home_region`]. `Some(None)` clears it.
    pub home_region: Option<Option<RegionId>>,
    /// New value for [`NamespaceConfiguration::writes_at_home`].
    pub writes_at_home: Option<bool>,
    /// New value for [`NamespaceConfiguration::default_consistency`].
    pub default_consistency: Option<String>,
    /// New value for [`Quota::records`]. `Some(None)` removes the limit.
    pub quota_records: Option<Option<u64>>,
    /// New value for [`Quota::bytes`]. `Some(None)` removes the limit.
    pub quota_bytes: Option<Option<u64>>,
    /// New value for [`NamespaceConfiguration::limit`]. `Some(None)` removes the limit.
    pub limit: Option<Option<RateLimit>>,
    /// Change to [`NamespaceConfiguration::bucket`]. Boxed to keep other changes small.
    pub bucket: Option<Box<BucketChange>>,
    /// Whether to fail over without involving the current home region. Use this when that region is
    /// permanently lost. The new home region does not see `strong` writes that were acknowledged
    /// but not yet replicated.
    pub is_forced: bool,
    /// Whether the new bucket's name must be unique across all tenants.
    pub claims_global_name: bool,
    /// Whether to drop the namespace, or all namespaces of a tenant, with all data and settings. A
    /// drop ignores every other field except [`Self::is_forced`].
    pub is_drop: bool,
    /// A request of the binding protocol, which ignores every other field except
    /// [`Self::claims_global_name`].
    pub binding: Option<Box<BindingChange>>,
}

/// Regions that must enforce a settings change before it is acknowledged (decision 0054).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Propagation {
    /// Best effort: unreachable regions receive the change later.
    Reachable,
    /// All regions must confirm the change. If a region is unreachable, the request fails but the
    /// change stays in effect in the other regions. This makes it possible to restrict access
    /// during an outage.
    All,
    /// All regions must confirm the change, and it is not applied anywhere unless all are
    /// reachable. Used for settings that guarantee data retention, such as versioning.
    AllOrNothing,
}

impl NamespaceChange {
    /// Returns the change that drops a namespace or a whole tenant.
    #[must_use]
    pub fn dropping() -> Self {
        Self {
            is_drop: true,
            ..Self::default()
        }
    }

    /// Returns whether the change enables or configures Object Lock.
    #[must_use]
    pub fn sets_object_lock(&self) -> bool {
        self.bucket.as_deref().is_some_and(BucketChange::sets_object_lock)
    }

    /// Returns whether the change sets a level or mode that forbids purely local writes, which is a
    /// guarantee only once every region enforces it.
    #[must_use]
    pub fn restricts_writes(&self) -> bool {
        // A region accepts no objects before it has received the bucket together with its level.
        let is_new_bucket = matches!(self.bucket.as_deref(), Some(BucketChange::Create(_)));
        !is_new_bucket && (self.global_level().is_some() || self.writes_at_home == Some(true))
    }

    fn global_level(&self) -> Option<Consistency> {
        Consistency::parse(self.default_consistency.as_deref()?).filter(|level| level.is_global())
    }

    /// Returns the propagation that the consistency level and the write mode require.
    fn write_propagation(&self, current: &NamespaceConfiguration) -> Propagation {
        if !self.restricts_writes() {
            return Propagation::Reachable;
        }
        let changes_level = self
            .global_level()
            .is_some_and(|level| level.name() != current.default_consistency);
        let changes_mode = self.writes_at_home == Some(true) && !current.writes_at_home;
        let moves_home = self.home_region.is_some_and(|home| home != current.home_region);
        if changes_level || changes_mode {
            Propagation::AllOrNothing
        } else if moves_home {
            // A handover that repeats the other settings does not depend on third regions.
            Propagation::Reachable
        } else {
            // Some regions may not have confirmed the first attempt.
            Propagation::All
        }
    }

    /// Returns which regions must enforce this change before it is acknowledged, given the
    /// `current` configuration.
    #[must_use]
    pub fn propagation(&self, current: &NamespaceConfiguration) -> Propagation {
        let (sets_versioning, sets_rules) = match self.bucket.as_deref() {
            Some(BucketChange::Change {
                versioning,
                documents,
            }) => (
                versioning.is_some(),
                documents
                    .keys()
                    .any(|name| name != bucket::TAGS && name != bucket::SEARCH_INDEX),
            ),
            _ => (false, false),
        };
        // Setting a policy that keeps siblings always counts as a change, because some regions may
        // not have confirmed the first attempt.
        let sets_policy = self
            .conflict_policy
            .is_some_and(|policy| policy != current.conflict_policy || policy != ConflictPolicy::Lww);
        if self.is_forced || self.is_drop {
            Propagation::Reachable
        } else if sets_versioning || sets_policy || self.sets_object_lock() {
            Propagation::AllOrNothing
        } else if sets_rules {
            self.write_propagation(current).max(Propagation::All)
        } else {
            self.write_propagation(current)
        }
    }

    /// Returns whether this change is a retry of the request that created the current bucket. All
    /// attempts of a request propose IDs with the same [`Bucket::request_bits`].
    /// The default ID identifies no request.
    #[must_use]
    pub fn has_created(&self, current: &NamespaceConfiguration) -> bool {
        matches!((self.bucket.as_deref(), &current.bucket), (Some(BucketChange::Create(new)), Some(existing))
            if new.id != 0 && new.request_bits() == existing.request_bits() && new.owner == existing.owner)
    }

    /// Returns the configuration that results from applying this change to `current`.
    ///
    /// # Errors
    /// Returns [`BucketRejection`] if the bucket change is rejected.
    pub fn applied_to(
        &self,
        current: NamespaceConfiguration,
    ) -> Result<NamespaceConfiguration, BucketRejection> {
        let bucket = match &self.bucket {
            Some(change) => change.applied_to(current.bucket.as_deref())?.map(Arc::new),
            None => current.bucket,
        };
        Ok(NamespaceConfiguration {
            conflict_policy: self.conflict_policy.unwrap_or(current.conflict_policy),
            merge_handler: self
                .conflict_policy
                .map_or(current.merge_handler, |_| self.merge_handler.clone()),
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

/// The configuration of a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceConfiguration {
    /// Policy for resolving concurrent register writes.
    pub conflict_policy: ConflictPolicy,
    /// The handler of a [`ConflictPolicy::Custom`] policy. `None` under any other policy.
    pub merge_handler: Option<Arc<MergeHandler>>,
    /// The region that serves `strong` requests. `None` by default.
    pub home_region: Option<RegionId>,
    /// Whether the home region executes all writes, regardless of their consistency level.
    pub writes_at_home: bool,
    /// The ongoing or completed handover from a previous home region.
    pub takeover: Option<Takeover>,
    /// Consistency level for requests that do not specify one: `eventual`, `local_quorum`,
    /// `global_quorum` or `strong`.
    pub default_consistency: String,
    /// Storage quota, enforced per region.
    pub quota: Quota,
    /// Per-region request rate limit shared by all access keys of a tenant. Only applies in the
    /// configuration of a whole tenant, such as `acme/`.
    pub limit: Option<RateLimit>,
    /// Bucket settings, if the namespace is a bucket. A bucket always has a home region.
    pub bucket: Option<Arc<Bucket>>,
}

impl NamespaceConfiguration {
    /// Returns whether the search index is enabled, or `None` if the namespace is not a bucket.
    #[must_use]
    pub fn search_index(&self) -> Option<bool> {
        Some(self.bucket.as_ref()?.documents.contains_key(bucket::SEARCH_INDEX))
    }

    /// Returns whether other regions are queried for a missing object, or `None` if the namespace is
    /// not a bucket.
    #[must_use]
    pub fn read_after_create(&self) -> Option<bool> {
        Some(!self.bucket.as_ref()?.documents.contains_key(bucket::LOCAL_MISSES))
    }

    /// Returns the approximate memory that the configuration uses on each node.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let documents =
            self.bucket
                .iter()
                .flat_map(|bucket| &bucket.documents)
                .map(|(name, text)| match name.as_str() {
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
            merge_handler: None,
            home_region: None,
            writes_at_home: false,
            takeover: None,
            default_consistency: Consistency::LocalQuorum.name().to_owned(),
            quota: Quota::default(),
            limit: None,
            bucket: None,
        }
    }
}
