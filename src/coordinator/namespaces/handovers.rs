//! Home regions: the region that serves `strong` requests for a namespace, and a handover protocol
//! that never allows two homes at once.
//!
//! Only the home changes a namespace's configuration, and only one region may assign the first home
//! (`ArbiterElections`). A handover takes two configuration writes. The first names the new home, after
//! which the old home starts no new operations. Once its in-flight operations have drained, the
//! second records the version vectors that the new home must apply before it starts. After a crash
//! in between, the old home resumes with the second write.
//!
//! A single-node region tracks its in-flight operations in [`Homes`]. A multi-node region drains
//! them at the partition leaders, which handle every write ([`LeaderWrites`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::{self, NamespaceCatalog};
use atoll_cluster::metadata::{Homes, NotHome};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable};
use atoll_core::format::namespace::StoredSetting;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::{RegionList, RegionVectors};
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::namespaces::{NamespaceChange, NamespaceConfiguration, Takeover, UNAVAILABLE_HINT};
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::Version;
use atoll_core::model::request::{Action, Request};
use atoll_replication::multiraft::LeaderWrites;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};
use tokio::time::timeout;

use crate::namespaces::settings_store::{SettingsStore, setting_write, store_settings};
use crate::request::execution::{Execute, Subrequests};
use crate::request::{Admitter, Writer};

/// Interval between checks for unfinished handovers, such as those interrupted by a crash.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to finish a home region handover. After it, recovery moves on to the
/// next namespace.
const HANDOVER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the rollback check after a restart, which takes one round trip between regions.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a new home region waits for the writes of the old home region.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandoverMode {
    Orderly,
    Forced,
}

/// Moves a namespace's home from this region to another region.
pub struct Handovers {
    pub identity: NodeIdentity,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub homes: Arc<Homes>,
    /// Drains writes at the partition leaders. `None` in a single-node region, which uses `homes`.
    pub(crate) leader_writes: Option<Arc<LeaderWrites>>,
    pub admitter: Arc<Admitter>,
    pub writer: Arc<Writer>,
    pub settings_store: Arc<SettingsStore>,
}

impl Handovers {
    /// Returns the home region handover state to store when the configuration changes from
    /// `current` to `proposed`.
    pub(crate) fn takeover_after(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        mode: HandoverMode,
    ) -> Result<Option<Takeover>, RequestError> {
        let local = self.identity.region;
        let last = current.takeover.clone();
        Ok(match current.home_region {
            home if home == proposed.home_region => last,
            from if mode == HandoverMode::Forced => {
                tracing::warn!(
                    %local, %namespace, ?from, to = ?proposed.home_region,
                    "home region moved by force: not waiting for writes that the old home \
                     acknowledged but has not shipped"
                );
                // Retries use the former home to detect that their outcome is unknown.
                from.map(|from| Takeover {
                    from,
                    needs: Some(Vec::new()),
                })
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

    /// Checks that this region, as the home, may change the configuration. A region that is still
    /// taking over may be missing the previous home's last changes.
    pub(crate) async fn check_active_home(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        is_moving: bool,
    ) -> Result<(), RequestError> {
        let checked = self.homes.check(namespace, PartitionScope::All);
        checked.map_err(|error| RequestError::unavailable(error.to_string()))?;
        if is_moving {
            self.wait_until_verified().await?;
        }
        match &current.takeover {
            Some(takeover) if is_moving => self.check_has_previous_home_writes(takeover).await,
            _ => Ok(()),
        }
    }

    /// Waits briefly until a rollback has been ruled out. The next home waits only for the writes
    /// that this region has.
    async fn wait_until_verified(&self) -> Result<(), RequestError> {
        let verified = self
            .homes
            .wait_until_verified(PartitionScope::All, VERIFICATION_TIMEOUT)
            .await;
        verified.map_err(|error| RequestError::unavailable(error.to_string()))
    }

    /// Checks that this region has all writes from the previous home region, even in partitions
    /// that this node does not hold. This is required before the home moves again, because the next
    /// home waits only for the writes present in this region.
    async fn check_has_previous_home_writes(&self, takeover: &Takeover) -> Result<(), RequestError> {
        let mut missing: Vec<_> = takeover.needs.iter().flatten().collect();
        missing.retain(|(partition, needed)| {
            !self
                .partitions
                .read(*partition, |view| view.vector.covers_all(needed))
        });
        if let Some(leader_writes) = self.leader_writes.as_ref().filter(|_| !missing.is_empty()) {
            let partitions = missing.iter().map(|(partition, _)| *partition).collect();
            let leader_vectors: BTreeMap<_, _> = leader_writes
                .drained_vectors(partitions)
                .await?
                .into_iter()
                .collect();
            missing.retain(|(partition, needed)| {
                !leader_vectors
                    .get(partition)
                    .is_some_and(|vector| vector.covers_all(needed))
            });
        }
        if missing.is_empty() {
            return Ok(());
        }
        let waiting = NotHome::missing_writes(self.identity.region, takeover.from);
        Err(RequestError::unavailable(waiting.to_string()))
    }

    /// Runs the second handover step in the old home: drains in-flight operations, then records the
    /// version vectors that the new home must apply.
    pub(crate) async fn finish_handover(
        &self,
        namespace: &Namespace,
        executor: &dyn Execute,
    ) -> Result<(), RequestError> {
        loop {
            let tags = self.settings_store.configuration_tags(namespace).await?;
            let mut configuration = self.namespaces.get(namespace);
            let takeover = configuration.takeover.as_mut();
            let Some(takeover) = takeover.filter(|takeover| self.is_pending_handover(takeover)) else {
                return Ok(()); // Already finished, or the home was moved by force.
            };
            self.wait_until_verified().await?;
            takeover.needs = Some(self.drained_vectors(namespace).await?);
            let admission = &self.admitter.admit(0, None)?;
            let home = StoredSetting::Home(namespaces::stored_home(&configuration));
            let write = setting_write(namespace, &home, &tags, None);
            let stored = store_settings(vec![write], None, Subrequests { executor, admission }).await;
            if let Err(RequestError::Conflict(_)) = stored {
                // The worker finished the handover concurrently, or the home was moved by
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
    ) -> Result<Vec<(PartitionId, VersionVector)>, RequestError> {
        if let Some(leader_writes) = &self.leader_writes {
            return leader_writes
                .drained_vectors(self.partitions.ids().collect())
                .await;
        }
        inject_bug!(HandOverWithoutDrain, return Ok(self.partitions.vectors()));
        self.homes.wait_until_idle(namespace).await;
        self.writer.drain().await.map_err(RequestError::unavailable)?;
        Ok(self.partitions.vectors())
    }

    /// Returns the namespaces whose home is `region`, or whose handover `region` has not finished.
    pub fn dependents(&self, region: RegionId) -> Vec<Namespace> {
        let depends = |configuration: &NamespaceConfiguration| {
            let takeover = configuration.takeover.as_ref();
            configuration.home_region == Some(region)
                || takeover.is_some_and(|takeover| takeover.from == region && takeover.needs.is_none())
        };
        let mut namespaces = self.namespaces.configured();
        namespaces.retain(|namespace| self.namespaces.read(namespace, depends));
        namespaces
    }

    /// Moves the home of a namespace from this region to `successor`, or finishes a handover that
    /// has already started.
    pub async fn hand_over(
        &self,
        namespace: &Namespace,
        successor: RegionId,
        executor: &dyn Execute,
    ) -> Result<(), RequestError> {
        if self.namespaces.get(namespace).home_region != Some(self.identity.region) {
            let finishing = timeout(
                HANDOVER_ATTEMPT_TIMEOUT,
                self.finish_handover(namespace, executor),
            );
            let timed_out = |_| RequestError::unavailable("in-flight operations have not drained");
            return finishing.await.map_err(timed_out)?;
        }
        let change = NamespaceChange {
            home_region: Some(Some(successor)),
            ..NamespaceChange::default()
        };
        let request = Request {
            timeout: HANDOVER_ATTEMPT_TIMEOUT,
            ..Request::new(namespace.clone(), Action::Configure(change, None))
        };
        let admission = &self.admitter.admit(0, None)?;
        Subrequests { executor, admission }
            .execute(request)
            .await
            .map(drop)
    }

    /// Returns the namespaces whose home region setting this region must repair, each with the
    /// version of that setting. See [`RegionList::home_repairer`].
    pub fn orphans(&self, list: &RegionList) -> Vec<(Namespace, Option<Version>)> {
        let orphans = self.namespaces.configured().into_iter().filter_map(|namespace| {
            // Read the version first, so that `adopt` detects a concurrent change.
            let version = self.namespaces.home_version(&namespace);
            let repairer = self
                .namespaces
                .read(&namespace, |current| list.home_repairer(current));
            (repairer == Some(self.identity.region)).then_some((namespace, version))
        });
        orphans.collect()
    }

    /// Completes a handover on behalf of a removed region, unless the setting has changed since
    /// [`Self::orphans`] returned it. This region becomes the home, if the namespace has one, and
    /// starts to serve when it has applied `needs`.
    pub async fn adopt(
        &self,
        (namespace, version): (Namespace, Option<Version>),
        needs: &RegionVectors,
        executor: &dyn Execute,
    ) -> Result<(), RequestError> {
        let local = self.identity.region;
        let tags = self.settings_store.configuration_tags(&namespace).await?;
        let mut configuration = self.namespaces.get(&namespace);
        let previous_home = configuration.home_region.filter(|home| *home != local);
        let from = previous_home.or(configuration.takeover.as_ref().map(|takeover| takeover.from));
        let Some(from) = from.filter(|_| self.namespaces.home_version(&namespace) == version) else {
            return Ok(());
        };
        configuration.home_region = configuration.home_region.map(|_| local);
        let needs = Some(needs.clone().into_iter().collect());
        configuration.takeover = Some(Takeover { from, needs });
        let home = StoredSetting::Home(namespaces::stored_home(&configuration));
        let admission = &self.admitter.admit(0, None)?;
        let write = setting_write(&namespace, &home, &tags, None);
        store_settings(vec![write], None, Subrequests { executor, admission }).await?;
        tracing::info!(%local, %namespace, %from, "took over the home of a namespace from a removed region");
        Ok(())
    }

    fn is_pending_handover(&self, takeover: &Takeover) -> bool {
        takeover.from == self.identity.region && takeover.needs.is_none()
    }

    /// Starts the worker that completes handovers interrupted by a crash or a client disconnect.
    pub fn start(self: Arc<Self>, executor: Arc<dyn Execute>, supervisor: &Supervisor) {
        let spec = Spec::new("handovers");
        let schedule = Schedule::every(HANDOVER_POLL_INTERVAL);
        supervisor.spawn_periodic(spec, schedule, (self, executor), Self::finish_pending);
    }

    /// Tries to finish every pending handover. Only the leader of the partition that stores the
    /// configuration does this.
    async fn finish_pending(
        (this, executor): (Arc<Self>, Arc<dyn Execute>),
        _: Activity,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        for namespace in this.namespaces.configured() {
            let takeover = this.namespaces.get(&namespace).takeover;
            let is_pending = takeover.is_some_and(|takeover| this.is_pending_handover(&takeover));
            if !is_pending || !this.groups.leads(this.homes.setting_partition(&namespace)) {
                continue;
            }
            // A stuck handover must not block the others.
            let finishing = this.finish_handover(&namespace, executor.as_ref());
            let error = match timeout(HANDOVER_ATTEMPT_TIMEOUT, finishing).await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!(
                    "in-flight operations did not drain within {} s",
                    HANDOVER_ATTEMPT_TIMEOUT.as_secs()
                ),
            };
            result = Err(format!(
                "the home region handover of {namespace} is not finished: {error}"
            ));
        }
        result.map_err(external)
    }
}

fn handover_unfinished_error(last: RegionId) -> RequestError {
    RequestError::unavailable(format!(
        "{last}, the previous home region of the namespace, has not finished its handover: \
         {UNAVAILABLE_HINT}"
    ))
}
