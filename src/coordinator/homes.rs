//! Home regions: the region that serves `strong` requests for a namespace, and a handover protocol
//! that never allows two homes at once.
//!
//! Only the home changes a namespace's configuration, and only one region may assign the first home
//! ([`Decider`]). A handover takes two configuration writes. The first names the new home, after
//! which the old home starts no new operations. Once its in-flight operations have drained, the
//! second records the version vectors that the new home must apply before it starts. After a crash
//! in between, the old home resumes with the second write.
//!
//! A single-node region tracks its in-flight operations in [`Homes`](crate::catalog::homes::Homes).
//! A multi-node region drains them at the partition leaders, which handle every write
//! (`region/homes.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::admission::Admission;
use crate::catalog::homes::{DRAIN_POLL, NotHome};
use crate::catalog::namespaces;
use crate::coordinator::buckets::bucket_error;
use crate::coordinator::forward::RegionRoute;
use crate::coordinator::local::LocalRegion;
use crate::model::change::{ConflictPolicy, Content};
use crate::model::decider::{Decider, UNAVAILABLE_HINT};
use crate::model::errors::{Committed, RegionError};
use crate::model::idempotency::Idempotency;
use crate::model::ids::{Namespace, PartitionId, RegionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::namespace::{NamespaceChange, NamespaceConfiguration, Takeover};
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::{RecordId, Version};
use crate::model::request::{
    Action, Operation, Precondition, Request, Transaction, WriteRejection, WriteRequest,
};
use crate::model::results::QueryResult;
use crate::model::session::{Consistency, SessionToken};
use crate::model::vector::VersionVector;
use crate::model::workspace::RowSource as _;
use crate::ports::clock::Clock as _;
use crate::storage::partition::StoredRows;
use crate::wire::namespace::{self, Setting, StoredSetting};

/// Interval between checks for unfinished handovers, such as those interrupted by a crash.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to finish a home region handover. After it, recovery moves on to the
/// next namespace.
const HANDOVER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The current ETag of each namespace setting, or `None` for a setting that was never written.
type SettingTags = [Option<String>; Setting::ALL.len()];

impl LocalRegion {
    /// Returns the route to the region that must execute a configuration change, if that is not
    /// this region.
    ///
    /// Returns `None` for other requests, for forced changes, and for changes that another region
    /// has already forwarded.
    pub(super) fn configuration_route(&self, request: &Request) -> Option<RegionRoute> {
        let Action::Configure(change, _) = &request.action else {
            return None;
        };
        if change.is_forced || request.origin.region.is_some() {
            return None;
        }
        let current = self.namespace(&request.namespace).home_region;
        let proposed = change.home_region.unwrap_or(current);
        let decider = Decider::for_change(current, proposed, self.cluster().1);
        let region = decider.region().filter(|region| *region != self.region())?;
        Some(RegionRoute::new(region, decider.to_string()).with_advice(UNAVAILABLE_HINT))
    }

    /// Waits until a configuration change made by another region takes effect locally, so that the
    /// client can rely on it immediately in this region.
    pub(crate) async fn wait_for_configuration(
        &self,
        request: &Request,
        region: RegionId,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<(), RegionError> {
        let waiting = self.wait_for_session(PartitionScope::Partition(SYSTEM_PARTITION), session, None);
        if timeout_at(deadline, waiting).await.is_ok() {
            return Ok(());
        }
        Err(RegionError::TimedOut {
            reason: format!(
                "{region} changed the namespace configuration, but the change did not reach this \
                 region within {} ms: it will be replicated once the regions can communicate",
                request.timeout.as_millis()
            ),
            committed: Committed::Locally {
                version: None,
                session: self.encode_session(session),
            },
        })
    }

    /// Applies a change to a namespace's configuration, which is then replicated like ordinary
    /// data.
    ///
    /// Returns `None` if a bucket change conflicted with a concurrent change and must be retried.
    pub(super) async fn configure_namespace(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
        admission: &Admission,
    ) -> Result<Option<NamespaceConfiguration>, RegionError> {
        let tags = self.configuration_tags(namespace).await?;
        let current = self.parts.context.namespaces.get(namespace);
        let mut proposed = change.applied_to(current.clone()).map_err(bucket_error)?;
        self.validate_configuration(namespace, &current, &proposed, admission)
            .await?;
        let local = self.parts.context.identity.region;
        let decider = Decider::for_change(current.home_region, proposed.home_region, self.cluster().1);
        let remote_decider = decider.region().filter(|region| *region != local);
        if let Some(region) = remote_decider
            && !change.is_forced
        {
            return Err(wrong_region_error(region, decider));
        }
        let is_moving = current.home_region != proposed.home_region;
        if current.home_region == Some(local) && !change.is_forced {
            // A region that is still taking over may be missing the previous home's last changes.
            self.parts
                .context
                .homes
                .check(namespace, PartitionScope::All)
                .map_err(|error| RegionError::Conflict(error.to_string()))?;
            if let Some(takeover) = current.takeover.as_ref().filter(|_| is_moving) {
                self.check_takeover_complete(takeover).await?;
            }
        }
        // A forced change must not silently replace settings that another region wrote or still
        // relies on. The replaced settings are recorded in the conflict log as losing versions.
        let overrides = change.is_forced && (is_moving || remote_decider.is_some());
        proposed.takeover = self.takeover_after(namespace, &current, &proposed, change.is_forced)?;
        // Write the home setting only if it changed, to preserve a concurrent change from another
        // region.
        let includes_home = is_moving || proposed.writes_at_home != current.writes_at_home;
        let mut writes: Vec<WriteRequest> = settings_to_write(change, &proposed, includes_home)
            .map(|setting| Self::setting_write(namespace, &setting, &tags, overrides.then(Vec::new)))
            .collect();
        if change.claims_global_name {
            writes.push(self.claim_global_name(namespace).await?);
        }
        if !writes.is_empty() {
            // A retry with the same idempotency key would only return the recorded conflict again.
            let can_repeat = change.bucket.is_some() && idempotency.is_none();
            match self.store_settings(writes, idempotency, admission).await {
                Err(RegionError::Conflict(_)) if can_repeat => return Ok(None),
                stored => stored?,
            }
        }
        if let Some(deleted) = current.bucket.filter(|_| proposed.bucket.is_none()) {
            self.check_deleted(namespace, deleted, admission).await?;
        }
        if proposed
            .takeover
            .as_ref()
            .is_some_and(|takeover| takeover.needs.is_none())
        {
            let finished = self.finish_handover(namespace).await;
            finished.map_err(|error| handover_started_error(&error))?;
        }
        Ok(Some(self.parts.context.namespaces.get(namespace)))
    }

    /// Returns the home region handover state to store when the configuration changes from
    /// `current` to `proposed`.
    fn takeover_after(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        is_forced: bool,
    ) -> Result<Option<Takeover>, RegionError> {
        let (local, last) = (self.region(), current.takeover.clone());
        Ok(match current.home_region {
            home if home == proposed.home_region => last,
            from if is_forced => {
                tracing::warn!(
                    %local, %namespace, ?from, to = ?proposed.home_region,
                    "home region moved by force: not waiting for writes that the old home \
                     acknowledged but has not shipped"
                );
                None
            }
            // The last home's writes are still needed, even if there was no home for a while.
            None => match last {
                Some(last) if last.needs.is_none() => return Err(handover_unfinished_error(last.from)),
                last => last,
            },
            Some(_) => Some(Takeover {
                from: local,
                needs: None,
            }),
        })
    }

    /// Returns a write that reserves a bucket's name among all tenants. Concurrent claims for one
    /// name write the same record, so only one of them commits.
    async fn claim_global_name(&self, bucket: &Namespace) -> Result<WriteRequest, RegionError> {
        let record = namespace::name_claim_of(bucket);
        let [tag] = self.system_tags(std::array::from_ref(&record)).await?;
        if self
            .context()
            .namespaces
            .bucket_named(bucket.unqualified_name())
            .is_some()
        {
            return Err(RegionError::Conflict(
                "the bucket name is taken: choose another name".to_owned(),
            ));
        }
        Ok(system_write(record, b"{}".to_vec(), tag, None))
    }

    /// Checks that this region has all writes from the previous home region, even in partitions
    /// that this node does not hold. This is required before the home moves again, because the next
    /// home waits only for the writes present in this region.
    async fn check_takeover_complete(&self, takeover: &Takeover) -> Result<(), RegionError> {
        let context = &self.parts.context;
        let mut missing: Vec<_> = takeover.needs.iter().flatten().collect();
        missing.retain(|(partition, needed)| {
            !context
                .partitions
                .read(*partition, |view| view.vector.covers_all(needed))
        });
        if let Some(groups) = self.parts.groups.as_ref().filter(|_| !missing.is_empty()) {
            let partitions = missing.iter().map(|(partition, _)| *partition).collect();
            let leader_vectors: BTreeMap<_, _> =
                groups.drained_vectors(partitions).await?.into_iter().collect();
            missing.retain(|(partition, needed)| {
                !leader_vectors
                    .get(partition)
                    .is_some_and(|vector| vector.covers_all(needed))
            });
        }
        if missing.is_empty() {
            return Ok(());
        }
        let waiting = NotHome::missing_writes(context.identity.region, takeover.from);
        Err(RegionError::Conflict(waiting.to_string()))
    }

    pub(super) async fn validate_configuration(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        let context = &self.parts.context;
        let tenant_settings = || NamespaceConfiguration {
            quota: proposed.quota,
            limit: proposed.limit,
            ..NamespaceConfiguration::default()
        };
        if namespace.is_whole_tenant() && *proposed != tenant_settings() {
            return Err(RegionError::Invalid(
                "a tenant supports only quotas and a rate limit: configure other settings on \
                 each of its namespaces"
                    .to_owned(),
            ));
        }
        if !namespace.is_whole_tenant() && proposed.limit.is_some() {
            return Err(RegionError::Invalid(
                "a namespace cannot have a rate limit: limit its tenant or individual keys \
                 (`atoll key limit`)"
                    .to_owned(),
            ));
        }
        if admission.is_tenant_request() && !context.namespaces.fits_settings_limit(namespace, proposed) {
            return Err(RegionError::Conflict(
                "the tenant has reached its size limit for namespace and bucket settings: reuse \
                 existing namespaces, remove bucket configuration documents, or have a cluster \
                 admin make this change"
                    .to_owned(),
            ));
        }
        if let Some(home) = &proposed.home_region {
            let is_known = *home == context.identity.region || context.peers.region(home).is_some();
            if !is_known {
                return Err(RegionError::Invalid(format!(
                    "home_region {home:?} is not a region of this cluster; use a region from \
                     regions.toml, or null"
                )));
            }
        }
        if proposed.writes_at_home && proposed.home_region.is_none() {
            return Err(RegionError::Invalid(
                "mode \"home_writes\" needs a home_region to execute the writes; specify a \
                 region from regions.toml, or set mode to null"
                    .to_owned(),
            ));
        }
        if proposed.conflict_policy == ConflictPolicy::Custom {
            return Err(RegionError::Invalid(
                "no handler is registered for a custom conflict policy; use lww or siblings".to_owned(),
            ));
        }
        if current.conflict_policy != proposed.conflict_policy
            && self.usage(namespace, admission).await?.records > 0
        {
            return Err(RegionError::Conflict(format!(
                "the conflict policy of the namespace is {} and cannot change once it has data; use another namespace",
                namespace::policy_name(current.conflict_policy)
            )));
        }
        self.check_bucket(namespace, current, proposed, admission).await
    }

    /// Builds a conditional write of a namespace setting. The write succeeds only if the setting
    /// still has the ETag given in `tags`.
    ///
    /// If `context` is an empty list, the write is treated as concurrent with the existing value.
    /// Every region then records the overridden value in its conflict log.
    pub(super) fn setting_write(
        namespace: &Namespace,
        setting: &StoredSetting,
        tags: &SettingTags,
        context: Option<Vec<Version>>,
    ) -> WriteRequest {
        let record = namespace::record_of(namespace, setting.setting());
        let tag = tags[setting.setting() as usize].clone();
        system_write(record, namespace::encode(setting), tag, context)
    }

    pub(super) async fn store_settings(
        &self,
        writes: Vec<WriteRequest>,
        idempotency: Option<Idempotency>,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        let transaction = Transaction {
            writes,
            idempotency,
            bucket: None,
        };
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            // The caller enforces the real deadline.
            timeout: Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX),
            ..Request::new(Namespace::system(), Action::Write(transaction))
        };
        let QueryResult::Written(written) = self.execute_internal(request, admission).await? else {
            return Err(RegionError::unexpected());
        };
        match written.outcome.map_err(|rejected| rejected.rejection) {
            Ok(_) => Ok(()),
            Err(WriteRejection::PreconditionFailed { .. }) => Err(RegionError::Conflict(
                "the namespace configuration was modified concurrently: nothing was changed; try again"
                    .to_owned(),
            )),
            // Other rejections concern counters or siblings, which settings do not use.
            Err(rejection) => Err(RegionError::Internal(rejection.to_string())),
        }
    }

    /// Runs the second handover step in the old home: drains in-flight operations, then records the
    /// version vectors that the new home must apply.
    async fn finish_handover(&self, namespace: &Namespace) -> Result<(), RegionError> {
        loop {
            let tags = self.configuration_tags(namespace).await?;
            let mut configuration = self.parts.context.namespaces.get(namespace);
            let takeover = configuration.takeover.as_mut();
            let Some(takeover) = takeover.filter(|takeover| self.is_pending_handover(takeover)) else {
                return Ok(()); // Already finished, or the home was moved by force.
            };
            takeover.needs = Some(self.drained_vectors(namespace).await?);
            let admission = self.admit(0, None)?;
            let home = StoredSetting::Home(namespaces::stored_home(&configuration));
            let write = Self::setting_write(namespace, &home, &tags, None);
            let stored = self.store_settings(vec![write], None, &admission).await;
            if let Err(RegionError::Conflict(_)) = stored {
                // The background task finished the handover concurrently, or the home was moved by
                // force. Check again.
                continue;
            }
            return stored;
        }
    }

    /// Drains the operations that depend on this region being the home, then returns the version
    /// vectors of the partitions.
    async fn drained_vectors(
        &self,
        namespace: &Namespace,
    ) -> Result<Vec<(PartitionId, VersionVector)>, RegionError> {
        let context = &self.parts.context;
        if let Some(groups) = &self.parts.groups {
            return groups.drained_vectors(context.partitions.ids().collect()).await;
        }
        if !mutation::is_on(Mutation::HandOverWithoutDrain) {
            while !context.homes.is_idle(namespace) {
                tokio::time::sleep(DRAIN_POLL).await;
            }
            self.drain().await.map_err(RegionError::unavailable)?;
        }
        Ok(context.partitions.vectors())
    }

    /// Waits until all writes already received by this region's partition leaders have committed or
    /// failed. Then waits until this node has applied the committed writes.
    pub(crate) async fn settle_writes(&self) -> Result<(), RegionError> {
        let Some(groups) = &self.parts.groups else {
            return self.drain().await.map_err(RegionError::unavailable);
        };
        groups
            .drained_vectors(self.parts.context.partitions.ids().collect())
            .await?;
        self.catch_up_with_region(PartitionScope::All).await
    }

    /// Waits for all pending writes to finish, including writes whose clients have disconnected.
    /// Returns an error message if the outcome of any write is unknown.
    async fn drain(&self) -> Result<(), String> {
        for partition in self.parts.partitions.iter() {
            partition.drain().await.map_err(|error| error.to_string())?;
        }
        let partitions = &self.parts.context.partitions;
        let failure = partitions.ids().find_map(|partition| {
            let reason = partitions.read(partition, |view| view.write_failure.clone())?;
            Some(format!("partition {partition}: {reason}"))
        });
        failure.map_or(Ok(()), Err)
    }

    /// Returns the ETags of a namespace's settings from the store. The in-memory catalog lags
    /// slightly behind the store, so this also waits until the catalog has caught up with these
    /// versions.
    pub(super) async fn configuration_tags(&self, namespace: &Namespace) -> Result<SettingTags, RegionError> {
        let records = Setting::ALL.map(|setting| namespace::record_of(namespace, setting));
        self.system_tags(&records).await
    }

    /// Returns the ETags of system records from the store. Waits until the in-memory catalog has
    /// caught up with these versions.
    async fn system_tags<const N: usize>(
        &self,
        records: &[RecordId; N],
    ) -> Result<[Option<String>; N], RegionError> {
        let partition = SYSTEM_PARTITION;
        // Another node of this region may have changed the records.
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await?;
        let store = self.parts.context.database.store.as_ref();
        let rows = StoredRows { store, partition };
        let tags_now = || -> Result<[Option<String>; N], RegionError> {
            let mut tags = [const { None }; N];
            for (tag, record) in tags.iter_mut().zip(records) {
                let row = rows.row(&record.clone().row())?;
                *tag = row.and_then(|row| row.entity_tag(self.parts.context.clock.now()));
            }
            Ok(tags)
        };
        loop {
            let tags = tags_now()?;
            self.parts.partitions[usize::from(partition.0)].drain().await?;
            // If an update has just arrived from another region, base the change on that update
            // instead of failing.
            if tags_now()? == tags {
                return Ok(tags);
            }
        }
    }

    fn is_pending_handover(&self, takeover: &Takeover) -> bool {
        takeover.from == self.parts.context.identity.region && takeover.needs.is_none()
    }

    /// Background loop that completes handovers interrupted by a crash or a client disconnect. Only
    /// the leader of the partition that stores the configuration does this.
    pub(super) async fn run_handover_recovery(&self) {
        let context = &self.parts.context;
        loop {
            tokio::time::sleep(HANDOVER_POLL_INTERVAL).await;
            for namespace in context.namespaces.configured() {
                let takeover = context.namespaces.get(&namespace).takeover;
                let is_pending = takeover.is_some_and(|takeover| self.is_pending_handover(&takeover));
                if !is_pending || !context.groups.leads(context.homes.setting_partition(&namespace)) {
                    continue;
                }
                // A stuck handover must not block the others.
                let finishing =
                    tokio::time::timeout(HANDOVER_ATTEMPT_TIMEOUT, self.finish_handover(&namespace));
                let error = match finishing.await {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => format!(
                        "in-flight operations did not drain within {} s",
                        HANDOVER_ATTEMPT_TIMEOUT.as_secs()
                    ),
                };
                tracing::warn!(%namespace, %error, "home region handover is not finished; retrying");
            }
        }
    }
}

/// Builds a conditional write of a system record. The write succeeds only if the record's ETag
/// still equals `tag`, where `None` means that the record must not exist.
fn system_write(
    record: RecordId,
    payload: Vec<u8>,
    tag: Option<String>,
    context: Option<Vec<Version>>,
) -> WriteRequest {
    let content = Content {
        content_type: "application/json".to_owned(),
        payload: payload.into(),
        expires_at: None,
    };
    let precondition = tag.map_or(Precondition::Absent, |tag| Precondition::Matches(vec![tag]));
    let operation = Operation::PutRegister { content, context };
    WriteRequest::new(record.namespace, record.key, precondition, operation)
}

/// Returns the settings specified in `change`, plus the home setting if `includes_home` is set.
fn settings_to_write(
    change: &NamespaceChange,
    proposed: &NamespaceConfiguration,
    includes_home: bool,
) -> impl Iterator<Item = StoredSetting> {
    let settings = [
        includes_home.then(|| StoredSetting::Home(namespaces::stored_home(proposed))),
        change
            .conflict_policy
            .map(|policy| StoredSetting::ConflictPolicy {
                conflict_policy: namespace::policy_name(policy).to_owned(),
            }),
        change
            .default_consistency
            .clone()
            .map(|default_consistency| StoredSetting::DefaultConsistency { default_consistency }),
        change
            .quota_records
            .map(|quota_records| StoredSetting::QuotaRecords { quota_records }),
        change
            .quota_bytes
            .map(|quota_bytes| StoredSetting::QuotaBytes { quota_bytes }),
        change.bucket.is_some().then(|| StoredSetting::Bucket {
            bucket: proposed.bucket.clone(),
        }),
        change.limit.map(|limit| StoredSetting::Limit { limit }),
    ];
    settings.into_iter().flatten()
}

fn wrong_region_error(region: RegionId, decider: Decider) -> RegionError {
    RegionError::unavailable(format!(
        "the namespace configuration can only be changed by {region}, {decider}: send the \
         request there; {UNAVAILABLE_HINT}"
    ))
}

fn handover_unfinished_error(last: RegionId) -> RegionError {
    RegionError::unavailable(format!(
        "{last}, the previous home region of the namespace, has not finished its handover: \
         {UNAVAILABLE_HINT}"
    ))
}

/// Builds the error for a handover whose first step committed and whose second step failed.
fn handover_started_error(reason: &RegionError) -> RegionError {
    RegionError::Unavailable {
        reason: format!(
            "the namespace currently has no home region: the handover has started and continues \
             automatically once this region's in-flight writes have completed or been aborted; \
             {reason}"
        ),
        outcome_unknown: true,
    }
}
