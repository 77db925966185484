//! Changes namespace settings and waits until the other nodes and regions enforce them
//! (decision 0054).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::{self, NamespaceCatalog};
use atoll_cluster::metadata::{Quotas, merge_handlers};
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_cluster::tables::drop_record;
use atoll_core::format::merge_handler;
use atoll_core::format::namespace::{self, StoredSetting};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::{FeatureLevel, MemberState};
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::{Decider, NamespaceChange, NamespaceConfiguration, Propagation};
use atoll_core::model::objects::bucket::{BucketChange, BucketRejection};
use atoll_core::model::records::MergeHandler;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency};
use atoll_core::model::request::{Action, Query, Request, WriteRequest};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::store::Store;
use tokio::time::{Instant, timeout_at};

use crate::namespaces::bindings::Bindings;
use crate::namespaces::buckets::Buckets;
use crate::namespaces::confirmations::Confirmations;
use crate::namespaces::elections::ArbiterElections;
use crate::namespaces::handovers::{HandoverMode, Handovers};
use crate::namespaces::settings_store::{SettingsStore, setting_write, store_settings};
use crate::request::Replicas;
use crate::request::execution::{Execution, Subrequests};
use crate::routing::ClusterRegions;

/// Share of the remaining time for checking that all regions respond before a change.
const PREFLIGHT_SHARE: f32 = 0.4;
/// Share of the remaining time for an election.
const ELECTION_SHARE: f32 = 0.8;
/// Share of the remaining time for confirming a stored change.
const CONFIRMATION_SHARE: f32 = 0.7;
/// Share of the remaining time for collecting earlier writes in the home region.
const COLLECTION_SHARE: f32 = 0.9;
/// Maximum wait for regions to confirm a settings change when confirmation is optional. Allows for
/// several intercontinental round trips.
pub const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a valid configuration change.
pub enum Configured {
    /// The change was stored, with this result.
    Stored(NamespaceConfiguration),
    /// Nothing was changed, because another region must execute the change.
    Elsewhere(Decider),
}

/// Validates and applies changes to a namespace's configuration.
pub struct Settings {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub quotas: Arc<Quotas>,
    pub regions: Arc<ClusterRegions>,
    pub replicas: Arc<Replicas>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub buckets: Arc<Buckets>,
    pub handovers: Arc<Handovers>,
    pub elections: Arc<ArbiterElections>,
    /// The global engine's store, which has the merge handlers.
    pub(crate) handler_store: Arc<dyn Store>,
    pub bindings: Arc<Bindings>,
}

impl Settings {
    pub async fn configure(
        &self,
        execution: &Execution<'_>,
        change: &NamespaceChange,
        mut idempotency: Option<Idempotency>,
    ) -> Result<Configured, RequestError> {
        let namespace = &execution.request.namespace;
        let subrequests = execution.subrequests();
        // Only the retry of a drop must be recognized across generations.
        if let Some(keyed) = idempotency.as_mut().filter(|_| !change.is_drop) {
            keyed.scope.namespace = self.namespaces.settings_name(namespace);
        }
        let configuring = async {
            if matches!(change.bucket.as_deref(), Some(BucketChange::Delete))
                && let Some(mut keyed) = idempotency.take()
            {
                // The record identifies the deleted bucket, so that a retry spares its successor.
                let deleted = Box::pin(self.settings_store.stored_fingerprint(&keyed)).await?;
                let current = self.namespaces.get(namespace);
                let id = current.bucket.as_ref().map_or(0, |bucket| bucket.id);
                keyed.fingerprint = Fingerprint::from_parts(&[&id.to_le_bytes()[..]]);
                match deleted {
                    None => idempotency = Some(keyed),
                    // The earlier deletion was rolled back, and must run again.
                    Some(deleted) if deleted == keyed.fingerprint => {}
                    Some(_) => return Ok(Configured::Stored(current)),
                }
            }
            match change.binding.as_deref().filter(|_| !change.is_drop) {
                Some(binding) => Box::pin(self.bindings.execute(execution, binding)).await,
                None => {
                    if Box::pin(self.is_undone_creation(namespace, change, idempotency.as_ref())).await? {
                        return Ok(Configured::Stored(self.namespaces.get(namespace)));
                    }
                    self.change_settings(namespace, change, idempotency, execution.deadline, subrequests)
                        .await
                }
            }
        };
        let configured = timeout_at(execution.deadline, configuring).await;
        match configured.map_err(|_| execution.unknown_outcome_error())? {
            // A request is forwarded between regions only once.
            Ok(Configured::Elsewhere(decider)) if execution.request.origin.region.is_some() => {
                Err(wrong_region_error(decider))
            }
            configured => configured,
        }
    }

    /// Returns whether an earlier attempt of `change` created a bucket that has since been deleted.
    async fn is_undone_creation(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<&Idempotency>,
    ) -> Result<bool, RequestError> {
        let is_creation = matches!(change.bucket.as_deref(), Some(BucketChange::Create(_)));
        if !is_creation || !self.settings_store.is_retry(idempotency).await? {
            return Ok(false);
        }
        // Waits until the catalog reflects the earlier attempt.
        self.settings_store.configuration_tags(namespace).await?;
        Ok(!change.has_created(&self.namespaces.get(namespace)))
    }

    /// Changes a namespace's settings, then waits for confirmation from the regions that the
    /// change's [`Propagation`] mode requires.
    async fn change_settings(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
        deadline: Instant,
        subrequests: Subrequests<'_>,
    ) -> Result<Configured, RequestError> {
        self.replicas.catch_up_with_configuration(namespace).await?;
        let current = self.namespaces.get(namespace);
        let admission = subrequests.admission;
        self.check_home_role(change, &current)?;
        let propagation = change.propagation(&current);
        if propagation == Propagation::AllOrNothing && !change.has_created(&current) {
            // An invalid change is reported as such, even if other regions are unreachable.
            let proposed = change.applied_to(current.clone()).map_err(bucket_error)?;
            self.validate_configuration(namespace, &current, &proposed, subrequests)
                .await?;
            let until = fraction_of(deadline, PREFLIGHT_SHARE);
            let confirmed = self.confirmations.confirm_settings(until, admission).await;
            confirmed.map_err(|regions| {
                RequestError::unavailable(format!(
                    "this setting must take effect in every region, but {regions} did not respond: \
                     nothing was changed; try again when all regions are reachable"
                ))
            })?;
            if proposed.conflict_policy != current.conflict_policy {
                // The policy may change only while no region has data in the namespace.
                let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
                self.regions
                    .catch_up_with_all_regions(namespace, timeout, subrequests)
                    .await?;
            }
        }
        let configured = loop {
            let latest = self.namespaces.get(namespace);
            if change.has_created(&latest) {
                break Configured::Stored(latest);
            }
            let until = fraction_of(deadline, ELECTION_SHARE);
            let configuring =
                self.configure_namespace(namespace, change, idempotency.clone(), until, subrequests);
            match configuring.await? {
                Some(elsewhere @ Configured::Elsewhere(_)) => return Ok(elsewhere),
                Some(stored) => break stored,
                None => {}
            }
        };
        // Leaves time to send the response, possibly to another region.
        let until = fraction_of(deadline, CONFIRMATION_SHARE);
        if change.is_drop && !change.is_forced {
            Box::pin(self.confirm_drop(namespace, until, admission)).await?;
            return Ok(configured);
        }
        if propagation == Propagation::Reachable {
            let until = until.min(Instant::now() + BEST_EFFORT_TIMEOUT);
            self.confirmations.confirm_where_reachable(until, admission).await;
            return Ok(configured);
        }
        let confirmed = self.confirmations.confirm_settings(until, admission).await;
        confirmed.map_err(|regions| RequestError::Unavailable {
            reason: format!(
                "the setting was stored, but {regions} did not confirm it and may still use the \
                 previous setting: repeat the request until it succeeds"
            ),
            outcome_unknown: true,
        })?;
        if change.restricts_writes() {
            Box::pin(self.collect_earlier_writes(namespace, deadline, subrequests)).await?;
        }
        if change.sets_object_lock() {
            self.check_not_dropped(namespace, deadline, subrequests).await?;
        }
        Ok(configured)
    }

    /// Waits until every region that is up enforces a drop. A node that has not applied the drop
    /// would acknowledge writes to the old generation, which are discarded (decision 0069).
    async fn confirm_drop(
        &self,
        namespace: &Namespace,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let stored = self.settings_store.read(&drop_record(namespace));
        let stored = stored.map_err(|error| error.after_commit("the drop was recorded"))?;
        let written = stored.map(|record| record.version);
        let confirming = self
            .confirmations
            .confirm_unless_down(written, deadline, admission);
        confirming.await.map_err(|regions| RequestError::Unavailable {
            reason: format!(
                "the drop was recorded, but {regions} did not confirm it and may still accept writes \
                 that the drop discards: repeat the request until it succeeds, or force the drop and do \
                 not reuse the name until `atoll status` reports no problems"
            ),
            outcome_unknown: true,
        })
    }

    /// Waits until the home region has the writes that any region accepted under the previous level
    /// or mode. `strong` reads and listings would otherwise omit those writes.
    async fn collect_earlier_writes(
        &self,
        namespace: &Namespace,
        deadline: Instant,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let Some(home) = self.namespaces.read(namespace, |config| config.home_region) else {
            return Ok(());
        };
        let timeout = fraction_of(deadline, COLLECTION_SHARE).saturating_duration_since(Instant::now());
        let collected = self
            .regions
            .catch_up_in(home, namespace, timeout, subrequests)
            .await;
        collected.map_err(|_| RequestError::Unavailable {
            reason: format!(
                "the setting is in effect, but earlier writes have not all reached {home}, the home region: \
                 repeat the request until it succeeds"
            ),
            outcome_unknown: true,
        })
    }

    /// Checks that no region dropped a bucket before that region enforced the bucket's Object Lock.
    async fn check_not_dropped(
        &self,
        bucket: &Namespace,
        deadline: Instant,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        let catching_up = self
            .regions
            .catch_up_with_all_regions(bucket, timeout, subrequests);
        if catching_up.await.is_ok() && self.namespaces.has_object_lock(bucket) {
            return Ok(());
        }
        Err(RequestError::Unavailable {
            reason: "Object Lock was stored, but the bucket may have been dropped concurrently: set the \
                     Object Lock configuration again until the request succeeds"
                .to_owned(),
            outcome_unknown: true,
        })
    }

    /// Applies a change to a namespace's configuration, which is then replicated like ordinary
    /// data.
    ///
    /// Returns `None` if a bucket change must be retried because the settings have changed.
    async fn configure_namespace(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
        election_deadline: Instant,
        subrequests: Subrequests<'_>,
    ) -> Result<Option<Configured>, RequestError> {
        if change.is_drop {
            let dropping = self.drop_namespace(namespace, change, idempotency, subrequests);
            return dropping.await.map(Some);
        }
        let tags = self.settings_store.configuration_tags(namespace).await?;
        let current = self.namespaces.get(namespace);
        let mut proposed = change.applied_to(current.clone()).map_err(bucket_error)?;
        self.validate_configuration(namespace, &current, &proposed, subrequests)
            .await?;
        let local = self.identity.region;
        let executor = subrequests.executor;
        let elections = &self.elections;
        let assigns_home = proposed.home_region.is_some() && !change.is_forced;
        let mut decider = current.home_region.map(Decider::Home);
        if decider.is_none() && assigns_home {
            let electing = elections.elect_arbiter(namespace, executor, election_deadline);
            decider = Some(Decider::Arbiter(electing.await?));
        }
        let remote_decider = decider.filter(|decider| decider.region() != local);
        if let Some(decider) = remote_decider.filter(|_| !change.is_forced) {
            return Ok(Some(Configured::Elsewhere(decider)));
        }
        let is_moving = current.home_region != proposed.home_region;
        if current.home_region == Some(local) && !change.is_forced {
            self.handovers
                .check_active_home(namespace, &current, is_moving)
                .await?;
        }
        let deleted = current.bucket.clone().filter(|_| proposed.bucket.is_none());
        let is_mark_enforced = self.peers.levels.active() >= FeatureLevel::V3;
        let mut uses_mark = true;
        inject_bug!(DeleteBucketBeforeCheck, uses_mark = false);
        inject_bug!(MarkBucketOnlyAfterFinalize, uses_mark = is_mark_enforced);
        if let Some(bucket) = deleted.as_ref().filter(|_| uses_mark) {
            let buckets = &self.buckets;
            if !Box::pin(buckets.prepare_deletion(namespace, bucket, &tags, subrequests)).await? {
                return Ok(None);
            }
            if !is_mark_enforced {
                let mut unchecked = buckets.unchecked.lock();
                unchecked.insert(namespace.clone(), Arc::clone(bucket));
            }
        }
        // A forced change must not silently replace settings that another region wrote or still
        // relies on. The replaced settings are recorded in the conflict log as losing versions.
        let overrides = change.is_forced && (is_moving || remote_decider.is_some());
        let mode = if change.is_forced {
            HandoverMode::Forced
        } else {
            HandoverMode::Orderly
        };
        proposed.takeover = self
            .handovers
            .takeover_after(namespace, &current, &proposed, mode)?;
        // Write the home setting only if it changed, to preserve a concurrent change from another
        // region.
        let includes_home = is_moving || proposed.writes_at_home != current.writes_at_home;
        let mut writes: Vec<WriteRequest> = settings_to_write(change, &proposed, includes_home)
            .map(|setting| setting_write(namespace, &setting, &tags, overrides.then(Vec::new)))
            .collect();
        if change.claims_global_name {
            writes.push(self.settings_store.claim_global_name(namespace).await?);
            let reserving = elections.reserve_name(namespace, executor, election_deadline);
            reserving.await?;
        }
        if !writes.is_empty() {
            // With an explicit idempotency key, repeating would only return the recorded conflict.
            let can_repeat = change.bucket.is_some() && idempotency.iter().all(Idempotency::is_implicit);
            match store_settings(writes, idempotency, subrequests).await {
                Err(RequestError::Conflict(_)) if can_repeat => return Ok(None),
                stored => stored?,
            }
        }
        if let Some(deleted) = deleted.filter(|_| !uses_mark || !is_mark_enforced) {
            self.buckets
                .check_deleted(namespace, deleted, subrequests)
                .await?;
        }
        if proposed.takeover.is_some_and(|takeover| takeover.needs.is_none()) {
            let finishing = self.handovers.finish_handover(namespace, executor);
            finishing.await.map_err(|error| handover_started_error(&error))?;
        }
        Ok(Some(Configured::Stored(self.namespaces.get(namespace))))
    }

    /// Makes this region, or its primary, the home region of the request's namespace unless the
    /// namespace has one. Returns the elected region if only that region may assign the home.
    pub(crate) async fn assign_home(
        &self,
        execution: &Execution<'_>,
    ) -> Result<Option<Decider>, RequestError> {
        let namespace = &execution.request.namespace;
        let subrequests = execution.subrequests();
        let tags = self.settings_store.configuration_tags(namespace).await?;
        let current = self.namespaces.get(namespace);
        if current.home_region.is_some() {
            return Ok(None);
        }
        let mut proposed = current.clone();
        proposed.home_region = Some(self.peers.primary_of(self.identity.region));
        proposed.takeover =
            self.handovers
                .takeover_after(namespace, &current, &proposed, HandoverMode::Orderly)?;
        self.validate_configuration(namespace, &current, &proposed, subrequests)
            .await?;
        let until = fraction_of(execution.deadline, ELECTION_SHARE);
        let arbiter = self
            .elections
            .elect_arbiter(namespace, execution.executor, until)
            .await?;
        if arbiter != self.identity.region {
            return Ok(Some(Decider::Arbiter(arbiter)));
        }
        let setting = StoredSetting::Home(namespaces::stored_home(&proposed));
        let write = setting_write(namespace, &setting, &tags, None);
        match store_settings(vec![write], None, subrequests).await {
            // A conflict means that a concurrent request has assigned a home.
            Ok(()) | Err(RequestError::Conflict(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Drops a namespace or tenant. Unless the drop is forced, it must run in the namespace's home
    /// region, so that later `strong` requests observe it.
    async fn drop_namespace(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
        subrequests: Subrequests<'_>,
    ) -> Result<Configured, RequestError> {
        self.namespaces.check_no_object_lock(namespace)?;
        let home = self.namespaces.read(namespace, |config| config.home_region);
        if let Some(home) = home.filter(|home| *home != self.identity.region && !change.is_forced) {
            return Ok(Configured::Elsewhere(Decider::Home(home)));
        }
        self.settings_store
            .start_generation(namespace, idempotency, subrequests)
            .await?;
        Ok(Configured::Stored(self.namespaces.get(namespace)))
    }

    /// Rejects a secondary as a new home region, unless the change is forced because the current
    /// home is lost.
    fn check_home_role(
        &self,
        change: &NamespaceChange,
        current: &NamespaceConfiguration,
    ) -> Result<(), RequestError> {
        if let Some(Some(home)) = change.home_region
            && !change.is_forced
            && current.home_region != Some(home)
            && self.peers.secondary_of(home).is_some()
        {
            return Err(RequestError::Conflict(format!(
                "region {home} is a secondary and cannot become a home region; use a primary, or run \
                 `atoll region promote {home}` first"
            )));
        }
        Ok(())
    }

    fn validate_home(
        &self,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
    ) -> Result<(), RequestError> {
        if let Some(home) = &proposed.home_region
            && !self.regions.contains(home)
        {
            return Err(RequestError::Invalid(format!(
                "home_region {home:?} is not a region of this cluster; use a region from \
                 `atoll region list`, or null"
            )));
        }
        if let Some(home) = proposed.home_region
            && current.home_region != Some(home)
            && self.peers.list().state(&home) == Some(MemberState::Leaving)
        {
            return Err(RequestError::Conflict(format!(
                "region {home} is being decommissioned and cannot become a home region; use another region"
            )));
        }
        if proposed.writes_at_home && proposed.home_region.is_none() {
            return Err(RequestError::Invalid(
                "mode \"home_writes\" needs a home_region to execute the writes; specify a \
                 region from `atoll region list`, or set mode to null"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn validate_handler(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
    ) -> Result<(), RequestError> {
        if proposed.merge_handler.is_some() != (proposed.conflict_policy == ConflictPolicy::Custom) {
            let reason = "a merge handler and the custom conflict policy must be set together";
            return Err(RequestError::Invalid(reason.to_owned()));
        }
        if let Some(MergeHandler::Module(name)) = proposed.merge_handler.as_deref()
            && proposed.merge_handler != current.merge_handler
        {
            let record = merge_handler::record_of(&self.namespaces.handler_prefix(namespace.tenant()), *name);
            if merge_handlers::find(self.handler_store.as_ref(), &record)?.is_none() {
                return Err(RequestError::Invalid(format!(
                    "no handler named \"{name}\" is registered: upload it with `atoll handler add`, or \
                     use a name from `atoll handler list`"
                )));
            }
        }
        Ok(())
    }

    /// Runs the checks that depend on neither the namespace's data nor its bucket.
    fn validate_values(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
    ) -> Result<(), RequestError> {
        if !namespace.is_whole_tenant() && proposed.limit.is_some() {
            return Err(RequestError::Invalid(
                "a namespace cannot have a rate limit: limit its tenant or individual keys \
                 (`atoll key limit`)"
                    .to_owned(),
            ));
        }
        self.validate_home(current, proposed)?;
        self.validate_handler(namespace, current, proposed)
    }

    /// Validates the settings that accompany a change of placement. They are stored after the
    /// binding, so an invalid setting would otherwise fail a request that has already moved the name.
    pub(crate) fn validate_before_binding(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
    ) -> Result<(), RequestError> {
        let defaults = NamespaceConfiguration::default();
        match change.applied_to(defaults.clone()) {
            Ok(proposed) if change.bucket.is_none() => {
                self.check_home_role(change, &defaults)?;
                self.validate_values(namespace, &defaults, &proposed)
            }
            _ => Ok(()),
        }
    }

    async fn validate_configuration(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let tenant_settings = || NamespaceConfiguration {
            quota: proposed.quota,
            limit: proposed.limit,
            ..NamespaceConfiguration::default()
        };
        if namespace.is_whole_tenant() && *proposed != tenant_settings() {
            return Err(RequestError::Invalid(
                "a tenant supports only quotas and a rate limit: configure other settings on \
                 each of its namespaces"
                    .to_owned(),
            ));
        }
        let is_tenant = subrequests.admission.is_tenant_request();
        if is_tenant && !self.namespaces.fits_settings_limit(namespace, proposed) {
            return Err(RequestError::Conflict(
                "the tenant has reached its size limit for namespace and bucket settings: reuse \
                 existing namespaces, remove bucket configuration documents, or have a cluster \
                 admin make this change"
                    .to_owned(),
            ));
        }
        let enables_index = current.search_index() == Some(false) && proposed.search_index() == Some(true);
        if is_tenant && enables_index && !self.quotas.has_room_for_index(namespace) {
            return Err(RequestError::QuotaExceeded(
                "the search index was not enabled, because indexing the existing objects could exceed \
                 the quota: delete objects, or have a cluster admin raise the quota or enable the index"
                    .to_owned(),
            ));
        }
        self.validate_values(namespace, current, proposed)?;
        // All policies other than `lww` store the same versions, so they are interchangeable.
        let changes_policy = (current.conflict_policy == ConflictPolicy::Lww)
            != (proposed.conflict_policy == ConflictPolicy::Lww);
        if changes_policy && has_records(namespace, subrequests).await? {
            return Err(RequestError::Conflict(format!(
                "the conflict policy of the namespace is {} and cannot change once it has data; use another namespace",
                namespace::format_policy(current)
            )));
        }
        self.buckets
            .check_bucket(namespace, current, proposed, subrequests)
            .await
    }
}

/// Returns whether a namespace has records, including those that a lagging replica has not applied.
async fn has_records(namespace: &Namespace, subrequests: Subrequests<'_>) -> Result<bool, RequestError> {
    let query = Query::Namespaces(Some(namespace.clone()));
    let request = Request {
        consistency: Some(Consistency::LocalQuorum),
        ..Request::new(namespace.clone(), Action::Read(query))
    };
    let found = subrequests.execute(request).await?.into_namespaces()?;
    Ok(found.get(namespace).is_some_and(|usage| usage.records > 0))
}

/// Returns an earlier deadline that allows only `fraction` of the time remaining until `deadline`.
pub(crate) fn fraction_of(deadline: Instant, fraction: f32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now).mul_f32(fraction)
}

/// Returns the settings specified in `change`, plus the home setting if `includes_home` is set.
fn settings_to_write(
    change: &NamespaceChange,
    proposed: &NamespaceConfiguration,
    includes_home: bool,
) -> impl Iterator<Item = StoredSetting> {
    let settings = [
        includes_home.then(|| StoredSetting::Home(namespaces::stored_home(proposed))),
        change.conflict_policy.map(|_| StoredSetting::ConflictPolicy {
            conflict_policy: namespace::format_policy(proposed),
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

/// Converts a rejected bucket configuration change into a region error.
fn bucket_error(rejection: BucketRejection) -> RequestError {
    let reason = rejection.to_string();
    match rejection {
        BucketRejection::Exists | BucketRejection::ObjectLock => RequestError::Conflict(reason),
        BucketRejection::NotFound => RequestError::NotFound(reason),
        BucketRejection::TooLarge(_) => RequestError::Invalid(reason),
    }
}

fn wrong_region_error(decider: Decider) -> RequestError {
    let region = decider.region();
    let advice = decider.advice();
    RequestError::unavailable(format!(
        "the namespace configuration can only be changed by {region}, {decider}: send the \
         request there; {advice}"
    ))
}

/// Builds the error for a handover whose first step committed and whose second step failed.
fn handover_started_error(reason: &RequestError) -> RequestError {
    RequestError::Unavailable {
        reason: format!(
            "the namespace currently has no home region: the handover has started and continues \
             automatically once this region's in-flight writes have completed or been aborted; \
             {reason}"
        ),
        outcome_unknown: true,
    }
}
