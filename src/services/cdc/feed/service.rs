//! The state that a node's change feeds share, and the durable consumers of feeds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_auth::AuthKey;
use atoll_auth::token::{self, OpenError};
use atoll_cluster::health::HealthMonitor;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{AccessCatalog, ConsumerCatalog, ConsumerStatus, EngineScope};
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_cluster::tables::iam::{CONSUMERS, FEED_LEASE, FEED_USERS, UNSEALED_DEADLINE};
use atoll_coordinator::IamRecords;
use atoll_coordinator::request::Executor;
use atoll_core::format::consumer::{self, ConsumerId, ConsumerRecord, FeedUser};
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::ids::{ConsumerName, Namespace};
use atoll_core::model::services::Cursor;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::Database;
use parking_lot::Mutex;

use crate::cdc::region_log::{RegionLog, RegionLogEnds};
use crate::jobs::{LeaderWorker, OnLeader, is_region_leader};

/// Interval at which resolved timestamps advance.
const FRONTIER_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks for changes in partitions that are stored on other nodes.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between updates of the consumer metrics.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of durable feed consumers per tenant. Log retention checks every consumer.
const TENANT_CONSUMERS_MAX: usize = 64;
/// Maximum length of a stored cursor, which is enough for 1,024 partitions and five regions.
const STORED_CURSOR_BYTES_MAX: usize = 64 * 1024;
/// Time for which unsealed cursors stay valid after sealing starts. Far exceeds usual log retention.
const UNSEALED_GRACE_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);
/// Number of entries by which the vectors of an unsealed cursor may exceed this node's, on average.
/// Allows for retired incarnations, and for incarnations that only another region has observed.
const UNSEALED_EXTRA_ENTRIES_MAX: usize = 8;

/// Opens change feeds and stores the cursors of named consumers.
pub struct Feeds {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub groups: Arc<GroupTable>,
    pub executor: Arc<Executor>,
    pub access: Arc<AccessCatalog>,
    pub scope: EngineScope,
    pub placement: Option<PlacementId>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub consumers: Arc<ConsumerCatalog>,
    pub health: Arc<HealthMonitor>,
    pub log: Arc<RegionLog>,
    pub iam: Arc<IamRecords>,
    pub retention: Duration,
    /// A recent frontier, or `None` while nothing on this node follows the log.
    pub frontier: Arc<Mutex<Option<Arc<RegionLogEnds>>>>,
}

/// Returns whether a consumer belongs to a dropped namespace and only awaits deletion.
fn is_dropped(namespaces: &NamespaceCatalog, consumer: &ConsumerRecord) -> bool {
    matches!(&consumer.id, ConsumerId::Feed(namespace, _) if namespaces.is_dropped(&namespace.with_generation(consumer.cursor.generation)))
}

impl Feeds {
    pub fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let feeds = Arc::clone(self);
        let create = move || FrontierWorker(Arc::clone(&feeds));
        supervisor.spawn_worker(Spec::new("frontier"), Schedule::every(FRONTIER_INTERVAL), create);
        let schedule = Schedule::every(STATUS_INTERVAL);
        let feeds = Arc::clone(self);
        supervisor.spawn_worker(Spec::new("consumers"), schedule, move || {
            OnLeader(ConsumerWorker {
                feeds: Arc::clone(&feeds),
                consumers: Arc::default(),
            })
        });
    }

    async fn unregister_dropped_tenants(&self) -> Result<(), RequestError> {
        let consumers = Arc::clone(&self.consumers);
        let users = self
            .database
            .blocking
            .run(move || consumers.feed_users())
            .await??;
        for user in users {
            if user.generation < self.namespaces.tenant_generation(user.tenant) {
                self.iam.write(FEED_USERS.delete(&user)).await?;
            }
        }
        Ok(())
    }

    /// Records that the namespace's tenant uses feeds, so that its erasures wait for them.
    pub(super) async fn register_tenant(&self, namespace: &Namespace) -> Result<(), RequestError> {
        let Some(tenant) = namespace.tenant() else {
            return Ok(());
        };
        let generation = self.namespaces.tenant_generation(tenant);
        if self.consumers.uses_feeds(tenant, generation)? {
            return Ok(());
        }
        let user = FeedUser { tenant, generation };
        self.iam.write(FEED_USERS.put(&user, &user)).await
    }

    /// Makes all regions retain their logs for at least the retention period from now on.
    pub(super) async fn renew_lease(&self) -> Result<(), RequestError> {
        // The deadline depends on whether a lease existed before sealing started.
        if self.sealing_key().is_some() && self.consumers.unsealed_deadline()?.is_none() {
            let record = UNSEALED_DEADLINE.put(&(), &self.unsealed_deadline()?);
            Box::pin(self.iam.write(record)).await?;
        }
        let needed = self.clock.latest_time().plus(self.retention);
        if self.retention.is_zero() || self.consumers.feed_lease()? > needed {
            return Ok(());
        }
        self.iam
            .write(FEED_LEASE.put(&(), &needed.plus(self.retention / 2)))
            .await
    }

    /// Fails if the engine is confirmed to be closed for a restore. An unconfirmed closure may only
    /// mean that this node lags behind its leader.
    pub(super) fn check_open(&self) -> Result<(), RequestError> {
        let restore = &self.namespaces.restore;
        if restore.is_closure_confirmed.load(Ordering::Relaxed) {
            self.executor.check_restored()?;
        }
        Ok(())
    }

    fn cursor_scope(&self, namespace: &Namespace) -> String {
        let engine = self.placement.map(|id| format!(":{id}")).unwrap_or_default();
        format!(
            "{}:{}:{}{engine}",
            self.identity.cluster,
            self.namespaces.restore.id(),
            namespace.plain_name()
        )
    }

    /// Returns `auth.key` if the cluster has one and all nodes can open sealed cursors.
    fn sealing_key(&self) -> Option<&AuthKey> {
        let is_supported = self.scope.expects_activation() || self.scope.active_level() >= FeatureLevel::V3;
        self.access.auth_key().filter(|_| is_supported)
    }

    /// Returns the time until which unsealed cursors are valid, or zero if none were ever issued.
    fn unsealed_deadline(&self) -> Result<WallTime, RequestError> {
        // The lease is read first, because it is written last. Without retention, feeds take no lease.
        let had_feeds = self.retention.is_zero() || self.consumers.feed_lease()? > WallTime::default();
        let proposed = had_feeds.then(|| self.clock.latest_time().plus(UNSEALED_GRACE_PERIOD));
        Ok(self
            .consumers
            .unsealed_deadline()?
            .or(proposed)
            .unwrap_or_default())
    }

    /// Returns whether a cursor has only this cluster's regions, and about as many entries as its logs.
    fn is_plausible(&self, cursor: &Cursor) -> bool {
        let partitions = &self.log.partitions;
        let list = self.scope.cluster_list();
        let lengths = partitions
            .ids()
            .map(|id| partitions.read(id, |view| view.vector.len()));
        let known = lengths.max().unwrap_or(0).max(list.entries().len());
        let limit = cursor.position.len() * (known + UNSEALED_EXTRA_ENTRIES_MAX);
        let delivered = || cursor.position.iter().flat_map(VersionVector::iter);
        let mut dots = delivered().chain(cursor.unconfirmed.iter().map(|(_, dot)| *dot));
        delivered().count().max(cursor.unconfirmed.len()) <= limit
            && dots.all(|dot| list.entry(&dot.replica.region).is_some())
    }

    pub(crate) fn encode_cursor(&self, namespace: &Namespace, cursor: &Cursor) -> String {
        let scope = self.cursor_scope(namespace);
        match self.sealing_key() {
            Some(key) => token::seal(key, &format!("feed {scope}"), consumer::encode_content(cursor)),
            None => consumer::encode_cursor(cursor, &scope),
        }
    }

    /// Returns `None` if the cursor was not issued for `scope`.
    fn open_cursor(&self, scope: &str, text: &str) -> Result<Option<Cursor>, RequestError> {
        let Some(key) = self.access.auth_key() else {
            return Ok(consumer::decode_cursor(text, scope));
        };
        match token::open(key, &format!("feed {scope}"), text) {
            Ok(content) => Ok(consumer::decode_content(&content)),
            Err(OpenError::Invalid) => self.open_unsealed_cursor(scope, text),
            Err(OpenError::UnknownKeyVersion) => Err(RequestError::CursorExpired(
                "the cursor was sealed with a version of auth.key that this node does not have".to_owned(),
            )),
        }
    }

    fn open_unsealed_cursor(&self, scope: &str, text: &str) -> Result<Option<Cursor>, RequestError> {
        let deadline = self.sealing_key().map(|_| self.unsealed_deadline()).transpose()?;
        if deadline == Some(WallTime::default()) {
            return Ok(None);
        }
        let cursor = consumer::decode_cursor(text, scope).filter(|cursor| self.is_plausible(cursor));
        if cursor.is_some() && deadline.is_some_and(|deadline| deadline < self.clock.passed_time()) {
            return Err(RequestError::CursorExpired(
                "the cursor was issued before the cluster started to seal cursors".to_owned(),
            ));
        }
        Ok(cursor)
    }

    pub fn decode_cursor(&self, namespace: &Namespace, text: &str) -> Result<Cursor, RequestError> {
        let count = self.identity.partitions.get();
        let cursor = self
            .open_cursor(&self.cursor_scope(namespace), text)?
            .filter(|cursor| {
                cursor.position.len() == usize::from(count)
                    && cursor.snapshot_from.is_none_or(|from| from.0 < count)
            });
        cursor.ok_or_else(|| {
            RequestError::Invalid(
                "the cursor was altered, or belongs to another namespace or cluster: pass the cursor \
                 of a checkpoint from this feed, or start from a snapshot if the cluster was restored \
                 or the namespace has a new placement"
                    .to_owned(),
            )
        })
    }

    /// Returns the stored cursor of a named consumer.
    pub async fn stored_cursor(
        &self,
        namespace: &Namespace,
        name: ConsumerName,
    ) -> Result<Cursor, RequestError> {
        self.log.replicas.catch_up_with_configuration(namespace).await?;
        let found = self.consumers.get(&ConsumerId::Feed(namespace.clone(), name))?;
        let found = found.filter(|consumer| !is_dropped(&self.namespaces, consumer));
        found.map(|consumer| consumer.cursor).ok_or_else(|| {
            RequestError::NotFound(format!(
                "the namespace has no consumer {name}: create it by storing a cursor under that name"
            ))
        })
    }

    /// Stores the cursor of a named consumer, creating the consumer if necessary.
    pub async fn store_cursor(
        &self,
        namespace: &Namespace,
        name: ConsumerName,
        text: &str,
    ) -> Result<(), RequestError> {
        if text.len() > STORED_CURSOR_BYTES_MAX {
            return Err(RequestError::Invalid(format!(
                "the cursor is longer than {STORED_CURSOR_BYTES_MAX} bytes"
            )));
        }
        let cursor = self.decode_cursor(namespace, text)?;
        let id = ConsumerId::Feed(namespace.clone(), name);
        let is_of_tenant = |other: &&ConsumerRecord| match &other.id {
            ConsumerId::Feed(owner, _) => {
                owner.whole_tenant() == namespace.whole_tenant() && !is_dropped(&self.namespaces, other)
            }
            _ => false,
        };
        if self.consumers.get(&id)?.is_none()
            && self.consumers.all()?.iter().filter(is_of_tenant).count() >= TENANT_CONSUMERS_MAX
        {
            return Err(RequestError::Conflict(format!(
                "consumer {name} was not created, because the limit of {TENANT_CONSUMERS_MAX} named \
                 consumers has been reached: delete unused consumers"
            )));
        }
        self.iam
            .store_consumer(id, cursor, self.clock.latest_time())
            .await
    }

    /// Returns the current status of the consumers that match `filter`.
    pub async fn statuses(
        &self,
        filter: impl Fn(&ConsumerId) -> bool + Send + 'static,
    ) -> Result<Vec<ConsumerStatus>, RequestError> {
        self.log.catch_up_with_system_records().await?;
        let catalog = Arc::clone(&self.consumers);
        let namespaces = Arc::clone(&self.namespaces);
        let reading = self.database.blocking.run(move || {
            let all = catalog.all()?;
            all.iter()
                .filter(|consumer| filter(&consumer.id) && !is_dropped(&namespaces, consumer))
                .map(|consumer| catalog.status(consumer))
                .collect::<Result<_, _>>()
        });
        Ok(reading.await??)
    }

    /// Deletes a consumer, which releases the log entries that it holds.
    pub async fn delete_consumer(&self, id: String) -> Result<(), RequestError> {
        let missing =
            RequestError::NotFound(format!("there is no consumer {id:?}: see `atoll consumer list`"));
        let found = self
            .statuses(move |other| other.to_string() == id)
            .await?
            .pop()
            .ok_or(missing)?;
        self.iam.write(CONSUMERS.delete(&found.id)).await
    }
}

/// Polls the ends of the logs on behalf of all feeds and sinks on this node.
struct FrontierWorker(Arc<Feeds>);

impl Worker for FrontierWorker {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let Feeds { log, frontier, .. } = &*self.0;
        let watchers = &log.partitions.watchers;
        if watchers.is_empty() {
            *frontier.lock() = None;
            return Ok(Next::Scheduled);
        }
        let current = log.frontier().await.map(Arc::new);
        let previous = std::mem::replace(&mut *frontier.lock(), current.clone().ok());
        let current = current.map_err(external)?;
        let mut next = Next::Scheduled;
        for partition in log
            .partitions
            .ids()
            .filter(|partition| log.usable_replica(*partition).is_none())
        {
            let index = usize::from(partition.0);
            if previous
                .as_ref()
                .is_none_or(|previous| previous.position[index] != current.position[index])
            {
                watchers.mark_all(partition);
            }
            next = Next::After(REMOTE_POLL_INTERVAL);
        }
        if watchers.feeds() > 0 {
            self.0.renew_lease().await.map_err(external)?;
        }
        Ok(next)
    }
}

/// Updates the consumer metrics. The leader also deletes the consumers of dropped namespaces.
struct ConsumerWorker {
    feeds: Arc<Feeds>,
    consumers: Arc<[ConsumerRecord]>,
}

impl LeaderWorker for ConsumerWorker {
    fn groups(&self) -> &GroupTable {
        &self.feeds.groups
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        let catalog = Arc::clone(&self.feeds.consumers);
        let database = &self.feeds.database;
        let now = self.feeds.clock.latest_time();
        let refreshing = database
            .blocking
            .run(move || catalog.refresh_statuses(now).and_then(|()| catalog.all()));
        self.consumers = refreshing.await?.map_err(external)?;
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        let feeds = &self.feeds;
        for consumer in self.consumers.iter() {
            if is_dropped(&feeds.namespaces, consumer) {
                feeds
                    .iam
                    .write(CONSUMERS.delete(&consumer.id))
                    .await
                    .map_err(external)?;
                if !is_region_leader(self.groups()) {
                    return Ok(Next::Scheduled);
                }
            }
        }
        Box::pin(feeds.unregister_dropped_tenants())
            .await
            .map_err(external)?;
        Ok(Next::Scheduled)
    }
}
