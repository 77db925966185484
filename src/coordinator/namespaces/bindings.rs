//! Binds namespaces to placements and restricts tenants to placements (decision 0086).
//!
//! ```text
//! settled ──empty──> pending ──confirmed by every region, still empty──> settled (new)
//!                       └─────not empty, not confirmed or abandoned────> settled (old)
//! ```
//!
//! One region performs all transitions, and each transition is a conditional write. Concurrent
//! requests, retries and the rollback of abandoned changes are therefore safe in any order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{NodeIdentity, PartitionTable, PartitionView, PeerRegions};
use atoll_cluster::tables::{SystemRecord, binding_record};
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::{
    Assignment, BindingChange, BindingState, Decider, Location, NamespaceChange, NamespaceConfiguration,
};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::request::{Action, Query, Request, WriteRequest};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Clock as _, ClusterClock};
use tokio::time::{Instant, timeout};

use crate::namespaces::confirmations::Confirmations;
use crate::namespaces::elections::ArbiterElections;
use crate::namespaces::settings::{Configured, fraction_of};
use crate::namespaces::settings_store::{SettingsStore, store_settings};
use crate::request::execution::{Execution, Subrequests};
use crate::routing::placements::unknown_placement;
use crate::routing::{ClusterRegions, PlacementRouter};

/// Share of the remaining time for an emptiness check on another engine's behalf.
const EMPTY_CHECK_SHARE: f32 = 0.9;
/// Share of the remaining time for the transitions of an assignment.
const TRANSITION_SHARE: f32 = 0.8;
/// Share of the remaining time for announcing the outcome of an assignment.
const ANNOUNCEMENT_SHARE: f32 = 0.5;
/// Share of the remaining time for the confirmation that precedes an emptiness check.
const CONFIRMATION_SHARE: f32 = 0.8;
/// Timeout for rolling back one abandoned change. Allows for a leader election.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes the steps of the binding protocol in one engine.
pub struct Bindings {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub clock: Arc<ClusterClock>,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub placements: Arc<PlacementRouter>,
    pub regions: Arc<ClusterRegions>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub elections: Arc<ArbiterElections>,
}

/// One version of a binding record.
struct StoredBinding {
    record: SystemRecord<BindingState>,
    tag: Option<String>,
    state: BindingState,
}

impl StoredBinding {
    /// Stores `next` together with `claim`. Does nothing if either record has changed.
    async fn replace(
        &self,
        next: &BindingState,
        claim: Option<WriteRequest>,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let write = self.record.put_if(next, self.tag.clone());
        let writes = std::iter::once(write).chain(claim).collect();
        match store_settings(writes, None, subrequests).await {
            Err(RequestError::Conflict(_)) => Ok(()),
            stored => stored,
        }
    }

    async fn roll_back(&self, subrequests: Subrequests<'_>) -> Result<(), RequestError> {
        let previous = BindingState::settled(self.state.current.clone());
        self.replace(&previous, None, subrequests).await
    }
}

impl Bindings {
    /// Executes a request of the protocol. The caller enforces the deadline.
    pub async fn execute(
        &self,
        execution: &Execution<'_>,
        change: &BindingChange,
    ) -> Result<Configured, RequestError> {
        match change {
            BindingChange::CheckEmpty => {
                self.check_empty(execution, fraction_of(execution.deadline, EMPTY_CHECK_SHARE))
                    .await?;
            }
            BindingChange::Assign { from, to } => {
                let decider = self.decider()?;
                if decider != self.identity.region {
                    return Ok(Configured::Elsewhere(Decider::Binder(decider)));
                }
                self.assign(execution, from, to).await?;
            }
        }
        Ok(Configured::Stored(NamespaceConfiguration::default()))
    }

    /// Returns the oldest member of the cluster. Adding a region never changes the result, and a
    /// successor takes over only once it has its predecessor's last changes.
    fn decider(&self) -> Result<RegionId, RequestError> {
        let list = self.peers.list();
        let members = list
            .entries()
            .iter()
            .filter(|entry| entry.state != MemberState::Removed);
        let oldest = members
            .min_by_key(|entry| (entry.joined, entry.id))
            .map(|entry| entry.id);
        let is_current = |view: &PartitionView| list.has_final_changes(SYSTEM_PARTITION, &view.vector);
        oldest
            .filter(|_| self.partitions.read(SYSTEM_PARTITION, is_current))
            .ok_or_else(|| {
                RequestError::unavailable(
                    "this region has not received the last changes of a removed region: nothing was \
                 changed; try again",
                )
            })
    }

    async fn load(&self, namespace: &Namespace) -> Result<StoredBinding, RequestError> {
        self.settings_store.catch_up().await?;
        let tenant = namespace
            .whole_tenant()
            .map(|tenant| self.namespaces.settings_name(&tenant));
        let record = binding_record(tenant.as_ref(), namespace);
        let [tag] = self
            .settings_store
            .system_tags(std::array::from_ref(record.id()))
            .await?;
        let state = self
            .settings_store
            .read(&record)?
            .map(|stored| record.decode(&stored.payload))
            .transpose()
            .map_err(|error| RequestError::Internal(error.to_string()))?;
        Ok(StoredBinding {
            record,
            tag,
            state: state.unwrap_or_default(),
        })
    }

    /// Performs transitions until the assignment is `to`, continuing any earlier attempt.
    async fn assign(
        &self,
        execution: &Execution<'_>,
        from: &[Location],
        to: &Assignment,
    ) -> Result<(), RequestError> {
        let subrequests = execution.subrequests();
        // Leaves time for a rollback and for the response.
        let until = fraction_of(execution.deadline, TRANSITION_SHARE);
        let result = loop {
            let stored = self.load(&execution.request.namespace).await?;
            let current = &stored.state.current;
            match &stored.state.pending {
                Some(_) if stored.state.is_overdue(self.clock.now()) => {
                    stored.roll_back(subrequests).await?;
                }
                Some((next, _)) if next.is_equivalent(to) => {
                    let finishing = async {
                        self.check_vacated(execution, current, to, until).await?;
                        // Either this refresh returns a concurrent deletion of the placement, or that
                        // deletion finds the pending change and fails.
                        self.placements.refresh(until).await?;
                        self.commit(execution, &stored, to, until).await
                    };
                    if let Err(error) = finishing.await {
                        stored.roll_back(subrequests).await?;
                        // A concurrent request may have finished the same change.
                        let latest = self.load(&execution.request.namespace).await?;
                        if !latest.state.current.is_equivalent(to) {
                            break Err(error);
                        }
                    }
                }
                None if current.is_equivalent(to) => break Ok(()),
                // The location is unchanged, so claiming a bucket name needs no emptiness check.
                None if current.locations == to.locations && to.bucket.is_some() => {
                    self.commit(execution, &stored, to, until).await?;
                }
                None if current.locations == from => {
                    self.validate(execution, to)?;
                    // A change that is certain to fail must not interrupt writes.
                    self.check_vacated(execution, current, to, until).await?;
                    let next = BindingState {
                        current: current.clone(),
                        pending: Some((to.clone(), self.clock.now().plus(execution.remaining()))),
                    };
                    stored.replace(&next, None, subrequests).await?;
                }
                _ => {
                    let reason = "another request changed the placement concurrently: nothing was \
                                  changed; check the settings, then try again";
                    return Err(RequestError::Conflict(reason.to_owned()));
                }
            }
        };
        // A region that misses the outcome rejects writes until it receives the outcome.
        let until = fraction_of(execution.deadline, ANNOUNCEMENT_SHARE);
        self.confirmations
            .confirm_where_reachable(until, execution.admission)
            .await;
        result
    }

    /// Stores `to` as the current assignment. Also claims a new bucket's global name if required.
    async fn commit(
        &self,
        execution: &Execution<'_>,
        stored: &StoredBinding,
        to: &Assignment,
        until: Instant,
    ) -> Result<(), RequestError> {
        let namespace = &execution.request.namespace;
        let mut claim = None;
        if matches!(&execution.request.action, Action::Configure(change, _) if change.claims_global_name)
            && to.bucket.is_some()
            && stored.state.current.bucket.is_none()
        {
            claim = Some(self.settings_store.claim_global_name(namespace).await?);
            self.elections
                .reserve_name(namespace, execution.executor, until)
                .await?;
        }
        self.validate(execution, to)?;
        let next = BindingState::settled(to.clone());
        stored.replace(&next, claim, execution.subrequests()).await
    }

    fn validate(&self, execution: &Execution<'_>, to: &Assignment) -> Result<(), RequestError> {
        let namespace = &execution.request.namespace;
        let bindings = &self.namespaces.bindings;
        let is_well_formed = match to.locations.as_slice() {
            all if namespace.is_whole_tenant() => {
                to.bucket.is_none() && BTreeSet::from_iter(all).len() == all.len()
            }
            [] => to.bucket.is_none(),
            all => matches!(all, [Some(_)]),
        };
        if !is_well_formed {
            let reason = "specify one placement for a namespace, or distinct placements for a tenant";
            return Err(RequestError::Invalid(reason.to_owned()));
        }
        // Releasing a bucket name must work even if the placement is no longer usable.
        if to.bucket.is_none() && bindings.read(namespace, |state| state.current.locations == to.locations) {
            return Ok(());
        }
        let list = self.peers.list();
        let is_usable = |name| {
            list.placement(name)
                .is_some_and(|placement| placement.deleting.is_none())
        };
        if let Some(unknown) = to.locations.iter().flatten().find(|name| !is_usable(*name)) {
            return Err(unknown_placement(*unknown));
        }
        if execution.admission.is_tenant_request() && !bindings.has_room_for(namespace) {
            return Err(RequestError::Conflict(format!(
                "the tenant has reached the limit of {} placed names: reuse names, or have a cluster \
                 admin make this change",
                limits::TENANT_BINDINGS_MAX
            )));
        }
        if namespace.is_whole_tenant() {
            Ok(())
        } else {
            bindings.check_allowed(to.location(), namespace)
        }
    }

    /// Waits until every region enforces the stored state. Then checks that the engines that the
    /// namespace or tenant is leaving hold none of its data.
    async fn check_vacated(
        &self,
        execution: &Execution<'_>,
        from: &Assignment,
        to: &Assignment,
        until: Instant,
    ) -> Result<(), RequestError> {
        let namespace = &execution.request.namespace;
        let sources: Vec<Location> = match namespace.as_tenant() {
            Some(tenant) => {
                let used = self
                    .namespaces
                    .bindings
                    .placements(Some(tenant))
                    .into_iter()
                    .map(Some)
                    .chain([None]);
                used.filter(|location| !to.allows(*location)).collect()
            }
            None => vec![from.location()],
        };
        if sources.contains(&None) {
            self.check_empty(execution, until).await?;
        } else {
            self.confirm(execution, until).await?;
        }
        for source in sources.into_iter().flatten() {
            if self.placements.may_have_data(source) {
                let change = NamespaceChange {
                    binding: Some(Box::new(BindingChange::CheckEmpty)),
                    ..NamespaceChange::default()
                };
                let request = Request {
                    timeout: until.saturating_duration_since(Instant::now()),
                    ..Request::new(namespace.clone(), Action::Configure(change, None))
                };
                self.placements.execute(Some(source), &request).await?;
            }
        }
        Ok(())
    }

    /// Waits until every region of this engine has this region's settings and has finished the
    /// writes that it accepted earlier.
    async fn confirm(&self, execution: &Execution<'_>, until: Instant) -> Result<(), RequestError> {
        let confirmed = self
            .confirmations
            .confirm_settings(until, execution.admission)
            .await;
        confirmed.map_err(|regions| {
            RequestError::unavailable(format!(
                "a placement can be assigned only while every region is reachable, but {regions} did \
                 not respond: nothing was changed; try again, or evict a region that is permanently lost"
            ))
        })
    }

    async fn check_empty(&self, execution: &Execution<'_>, until: Instant) -> Result<(), RequestError> {
        // Existing data is reported as such, even if other regions are unreachable.
        let confirmed = self
            .confirm(execution, fraction_of(until, CONFIRMATION_SHARE))
            .await;
        let namespace = &execution.request.namespace;
        let subrequests = execution.subrequests();
        let remaining = || until.saturating_duration_since(Instant::now());
        if confirmed.is_ok() {
            self.regions
                .catch_up_with_all_regions(namespace, remaining(), subrequests)
                .await?;
        }
        // A tenant's total includes dropped data, so its namespaces are checked individually.
        let query = Query::Namespaces(Some(namespace.clone()).filter(|name| !name.is_whole_tenant()));
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: remaining(),
            ..Request::new(namespace.clone(), Action::Read(query))
        };
        let mut found = subrequests.execute(request).await?.into_namespaces()?;
        found.entry(namespace.clone()).or_default();
        let used = found.iter().find(|(name, usage)| {
            let is_bucket = || self.namespaces.read(name, |config| config.bucket.is_some());
            namespace.covers(name) && !name.is_whole_tenant() && (usage.has_data() || is_bucket())
        });
        Err(RequestError::Conflict(match used {
            None => return confirmed,
            Some((name, _)) if namespace.is_whole_tenant() => format!(
                "{name} has data or a bucket outside these placements: nothing was changed; allow its \
                 placement too, or drop it first"
            ),
            Some(_) => "the placement of a namespace that has data or a bucket cannot change: use \
                        another name, or drop the namespace first"
                .to_owned(),
        }))
    }

    /// Rolls back the changes that a crash or a disconnected client left unfinished.
    pub async fn roll_back_abandoned(&self, subrequests: Subrequests<'_>) -> Result<(), RequestError> {
        for (namespace, state) in self.namespaces.bindings.abandoned(self.clock.now()) {
            let rolling_back = async {
                let stored = self.load(&namespace).await?;
                if self.decider()? == self.identity.region && stored.state == state {
                    stored.roll_back(subrequests).await?;
                }
                Ok::<(), RequestError>(())
            };
            let timed_out =
                |_| RequestError::unavailable(format!("rolling back the binding of {namespace} timed out"));
            timeout(ROLLBACK_TIMEOUT, rolling_back)
                .await
                .map_err(timed_out)??;
        }
        Ok(())
    }
}
