//! Checks whether this region is a namespace's home region, and tracks in-flight work that depends
//! on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_core::format::namespace::{Setting, record_of};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{HomeWrite, HomeWrites, LeaderEpoch};
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION, partition_of};
use atoll_runtime::wait::{ChangeNotifier, Subscription, wait_until_before};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metadata::namespaces::NamespaceCatalog;
use crate::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable};

/// Reason why this region cannot act as a namespace's home region. Messages omit the namespace,
/// because the client may refer to it by a different name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotHome {
    #[error(
        "the namespace has no home region, which strong consistency requires: configure one \
         (`atoll namespace put`), or use global_quorum"
    )]
    None,
    #[error("the home region of the namespace is {0}")]
    Elsewhere(RegionId),
    /// This region is taking over as the home region but has not caught up yet.
    #[error("{home} is taking over as the home region of the namespace and {waits_for}: try again")]
    TakingOver { home: RegionId, waits_for: String },
    /// This region is the home, but may be missing writes that it lost in a rollback.
    #[error(
        "home region {0} has restarted and is recovering its latest writes from the other regions; retry the request"
    )]
    Recovering(RegionId),
    /// This region is the home, but has not ruled out a rollback since it restarted.
    #[error(
        "home region {0} has restarted, and an unreachable node or region may have writes that it has \
         lost: try again, or run `atoll status` in {0} for the remedy"
    )]
    Unverified(RegionId),
}

impl NotHome {
    pub fn missing_writes(home: RegionId, last_home: RegionId) -> Self {
        let waits_for = format!("is waiting for writes from {last_home}");
        Self::TakingOver { home, waits_for }
    }
}

/// This region's role as the home region of namespaces, and the in-flight work that depends on it.
pub struct Homes {
    identity: NodeIdentity,
    namespaces: Arc<NamespaceCatalog>,
    local_replica: Arc<LocalReplica>,
    groups: Arc<GroupTable>,
    partitions: Arc<PartitionTable>,
    /// The requests that depend on this region being the home, in a single-node region.
    requests: Mutex<BTreeMap<Namespace, Arc<HomeRequests>>>,
    /// In-flight writes to the partitions that this node leads, in a multi-node region.
    writes: Mutex<HomeWrites>,
    write_finished: ChangeNotifier,
}

impl Homes {
    pub fn new(
        identity: NodeIdentity,
        namespaces: Arc<NamespaceCatalog>,
        local_replica: Arc<LocalReplica>,
        groups: Arc<GroupTable>,
        partitions: Arc<PartitionTable>,
    ) -> Self {
        Self {
            identity,
            namespaces,
            local_replica,
            groups,
            partitions,
            requests: Mutex::default(),
            writes: Mutex::default(),
            write_finished: ChangeNotifier::default(),
        }
    }

    /// Returns the partition that stores a namespace's home region setting.
    pub fn setting_partition(&self, namespace: &Namespace) -> PartitionId {
        let record = record_of(namespace, Setting::Home);
        partition_of(&record.namespace, &record.key, self.identity.partitions)
    }

    /// Checks that this region can act as the namespace's home region. This node's configuration
    /// must name the region as the home, and no writes may be missing after a takeover or rollback.
    pub fn check(&self, namespace: &Namespace, scope: PartitionScope) -> Result<(), NotHome> {
        let configuration = self.namespaces.get(namespace);
        let home = configuration.home_region.ok_or(NotHome::None)?;
        let mut is_home = home == self.identity.region;
        inject_bug!(StrongAnywhere, is_home = true);
        if !is_home {
            return Err(NotHome::Elsewhere(home));
        }
        // A decision based on rolled-back rows could grant a lock twice. The system partition may
        // be missing the write that moved the home.
        let mut partitions = scope
            .partitions(self.identity.partitions)
            .chain([SYSTEM_PARTITION]);
        if partitions.any(|partition| self.local_replica.is_missing_local_changes(partition)) {
            return Err(NotHome::Recovering(home));
        }
        let Some(takeover) = configuration.takeover else {
            return Ok(());
        };
        inject_bug!(StartUnprepared, return Ok(()));
        let Some(needs) = takeover.needs else {
            let waits_for = format!(
                "is waiting for {} to finish its in-flight requests",
                takeover.from
            );
            return Err(NotHome::TakingOver { home, waits_for });
        };
        // Requests for partitions that this node does not hold are forwarded to a node that checks
        // its own replica.
        let mut needed = needs
            .iter()
            .filter(|(partition, _)| scope.includes(*partition) && self.groups.holds(*partition));
        let has_all = needed.all(|(partition, vector)| {
            self.partitions
                .read(*partition, |view| view.vector.covers_all(vector))
        });
        if has_all {
            return Ok(());
        }
        Err(NotHome::missing_writes(home, takeover.from))
    }

    /// Checks that no partition in `scope` can be missing writes of an earlier incarnation. A new
    /// leader can start an incarnation, so repeat the check once the request's leader is confirmed.
    pub fn check_verified(&self, scope: PartitionScope) -> Result<(), NotHome> {
        let mut partitions = scope
            .partitions(self.identity.partitions)
            .chain([SYSTEM_PARTITION]);
        let is_unverified = partitions.any(|id| self.local_replica.unverified_incarnation(id).is_some());
        inject_bug!(SkipRollbackCheck, return Ok(()));
        if is_unverified {
            return Err(NotHome::Unverified(self.identity.region));
        }
        Ok(())
    }

    /// Subscribes to the next change that can let [`Self::check`] and [`Self::check_verified`] succeed.
    pub fn subscribe(&self, namespace: &Namespace, scope: PartitionScope) -> Subscription {
        let rare_changes = self
            .namespaces
            .subscribe()
            .or(self.local_replica.subscribe_to_verification());
        let needs_new_setting = self.namespaces.read(namespace, |config| {
            let is_draining = config
                .takeover
                .as_ref()
                .is_some_and(|takeover| takeover.needs.is_none());
            is_draining || config.home_region != Some(self.identity.region)
        });
        // These states can last for a whole outage, during which writes must not wake the requests.
        if needs_new_setting || self.check_verified(scope).is_err() {
            return rare_changes;
        }
        let system = PartitionScope::Partition(SYSTEM_PARTITION);
        rare_changes
            .or(self.partitions.subscribe_to_views(system))
            .or(self.local_replica.subscribe_to_recovery(scope))
    }

    /// Waits until [`Self::check_verified`] succeeds, for at most `limit`.
    pub async fn wait_until_verified(&self, scope: PartitionScope, limit: Duration) -> Result<(), NotHome> {
        let changes = || self.local_replica.subscribe_to_verification();
        wait_until_before(Instant::now() + limit, changes, || {
            self.check_verified(scope).is_ok()
        })
        .await;
        self.check_verified(scope)
    }

    /// Registers an in-flight request until the returned guard is dropped.
    ///
    /// Call this only for namespaces whose home is this region. Map entries are never removed, so
    /// this restriction limits the map to one entry per configured namespace.
    pub fn enter(&self, namespace: &Namespace) -> HomeRequestGuard {
        let mut all = self.requests.lock();
        let requests = all.entry(namespace.clone()).or_default();
        requests.count.fetch_add(1, Ordering::AcqRel);
        HomeRequestGuard(Arc::clone(requests))
    }

    /// Waits until no request holds a guard from [`Self::enter`] for the namespace.
    pub async fn wait_until_idle(&self, namespace: &Namespace) {
        let requests = self.requests.lock().get(namespace).cloned();
        if let Some(requests) = requests {
            let is_idle = || requests.count.load(Ordering::Acquire) == 0;
            requests.idle.wait_until(is_idle).await;
        }
    }

    /// Registers an in-flight write until the returned guard is dropped. See [`HomeWrites::start`].
    pub fn start_write(&self, partition: PartitionId, epoch: LeaderEpoch) -> HomeWriteGuard<'_> {
        let write = self.writes.lock().start(partition, epoch);
        HomeWriteGuard { homes: self, write }
    }

    /// Waits for all writes in the partition and epoch that started before this call.
    pub async fn wait_for_writes(&self, partition: PartitionId, epoch: LeaderEpoch) {
        let mark = self.writes.lock().mark();
        let is_drained = || !self.writes.lock().is_in_flight(partition, epoch, mark);
        self.write_finished.wait_until(is_drained).await;
    }
}

#[derive(Debug, Default)]
struct HomeRequests {
    count: AtomicUsize,
    idle: ChangeNotifier,
}

/// Delays the handover of a namespace until dropped.
#[derive(Debug)]
pub struct HomeRequestGuard(Arc<HomeRequests>);

impl Drop for HomeRequestGuard {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.idle.notify();
        }
    }
}

/// Guard that marks a write as in flight.
pub struct HomeWriteGuard<'a> {
    pub homes: &'a Homes,
    write: HomeWrite,
}

impl Drop for HomeWriteGuard<'_> {
    fn drop(&mut self) {
        self.homes.writes.lock().finish(&self.write);
        self.homes.write_finished.notify();
    }
}
