//! Moves the rights of bounded counters between regions and incarnations (decision 0081).
//!
//! The partition enforces the bound, so a lost or repeated transfer request is harmless. This module
//! runs on the partition leader, and decides when it is safe to take over another replica's rights.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{LocalReplica, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::{Incarnation, Key, Namespace, RegionId, ReplicaId};
use atoll_core::model::records::BoundedOperation::{Add, Create, Grant, Rebalance, Reclaim};
use atoll_core::model::records::{BoundedOperation, BoundedRejection, Ledger, RecordId, RecordType};
use atoll_core::model::request::{
    Action, BatchRejection, Operation, Precondition, Request, Transaction, WriteRejection, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_replication::geo::Shippers;
use atoll_replication::multiraft::WriteRequirement;
use atoll_runtime::admission::Queue;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker};
use atoll_runtime::telemetry::NodeCounters;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::cluster::rollback_survey::RollbackSurvey;
use crate::consistency::{GlobalQuorum, Sessions};
use crate::request::execution::Execution;
use crate::request::executor::Executor;
use crate::request::reader::Reader;
use crate::request::writer::Writer;
use crate::routing::{ClusterRegions, RegionRoute};

/// Maximum number of counters that wait for rebalancing, which bounds the queue at about 4 MiB.
/// Further counters fetch their rights on demand.
const QUEUED_MAX: usize = 4096;
/// Number of counters rebalanced concurrently. Each uses one stream per region.
const REBALANCES_IN_FLIGHT: usize = 16;
/// Time limit for rebalancing one counter. Less than half of the default request timeout, because a
/// decrement may have to wait for the rebalancing to end.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Offset between the attempts of regions that compete for the same rights.
const CONTENTION_STAGGER: Duration = Duration::from_millis(20);

/// Interval between attempts to distribute new rights.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum attempts to distribute new rights, enough to outlast a reconnection.
const ATTEMPTS_MAX: u32 = 10;

/// Executes the transactions that contain operations on bounded counters.
pub struct Escrow {
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub local_replica: Arc<LocalReplica>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub counters: Arc<NodeCounters>,
    pub shippers: Arc<Shippers>,
    pub regions: Arc<ClusterRegions>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub reader: Arc<Reader>,
    pub writer: Arc<Writer>,
    pub rollback_survey: Arc<RollbackSurvey>,
    pub transfers: Arc<EscrowTransfers>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RebalanceDirection {
    /// This region fetches its share of the rights.
    Fetch,
    /// The other regions fetch their shares.
    Distribute,
}

/// The transfers that are queued or in flight on this node.
#[derive(Default)]
pub struct EscrowTransfers {
    /// The counters to rebalance.
    queued: Mutex<BTreeSet<(RecordId, RebalanceDirection)>>,
    wake: Notify,
    /// Lets concurrent decrements of one counter share a fetch, and concurrent creations share the
    /// election of a home region.
    locks: Mutex<BTreeMap<RecordId, Weak<tokio::sync::Mutex<()>>>>,
}

impl EscrowTransfers {
    fn enqueue(&self, record: RecordId, direction: RebalanceDirection) {
        let mut queued = self.queued.lock();
        if queued.len() < QUEUED_MAX && queued.insert((record, direction)) {
            self.wake.notify_one();
        }
    }

    pub(crate) fn lock_for(&self, record: &RecordId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(record).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(record.clone(), Arc::downgrade(&lock));
        lock
    }
}

impl Escrow {
    /// Like [`Writer::write`], but obtains the rights that the transaction needs.
    pub async fn write(
        &self,
        execution: &Execution<'_>,
        transaction: &Transaction,
        stored: &Namespace,
        requirement: WriteRequirement,
    ) -> Result<QueryResult, RequestError> {
        let counter = |key: &Key| Counter {
            escrow: self,
            execution,
            stored,
            record: RecordId::new(
                execution.request.namespace.clone(),
                RecordType::BoundedCounter,
                key.clone(),
            ),
        };
        let first = transaction.bounded_operations().next();
        if let Some((key, operation)) = first.filter(|_| transaction.moves_rights()) {
            return counter(key).move_rights(operation).await;
        }
        let fetch_deadline = transfer_deadline(execution);
        let counts = &self.counters.escrow;
        let mut rounds = 0;
        loop {
            let result = self
                .writer
                .write(execution, transaction, stored, requirement)
                .await?;
            let mut written = result.into_written()?;
            match &mut written.outcome {
                _ if written.is_repeat => {}
                Ok(_) => {
                    for (key, operation) in transaction.bounded_operations() {
                        counter(key).on_written(operation, rounds > 0);
                    }
                }
                Err(BatchRejection {
                    position,
                    rejection: WriteRejection::Bounded(rejection),
                }) => match rejection {
                    BoundedRejection::RightsUnavailable(reason) => {
                        let counter = counter(&transaction.writes[*position].key);
                        let fetching = counter.fetch(needed_by(&transaction.writes[..=*position]), rounds);
                        rounds += 1;
                        *reason = match timeout_at(fetch_deadline, fetching).await {
                            Ok(Ok(())) if Instant::now() < fetch_deadline => continue,
                            Ok(Err(error)) => error.to_string(),
                            _ => "other regions did not transfer them in time; try again".to_owned(),
                        };
                        counts.unavailable.increment();
                    }
                    BoundedRejection::SoldOut => counts.sold_out.increment(),
                    BoundedRejection::Absent | BoundedRejection::Exists => {}
                },
                Err(_) => {}
            }
            return Ok(QueryResult::Written(written));
        }
    }

    fn is_reachable(&self, region: &RegionId) -> bool {
        let now = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let peer = self.peers.region(region);
        peer.is_some_and(|peer| peer.is_reachable(now, timeout_ms) && !peer.is_paused_at_either_end())
    }
}

/// Returns a deadline that leaves time for the write, whose timeout would have an unknown outcome.
fn transfer_deadline(execution: &Execution<'_>) -> Instant {
    Instant::now() + execution.remaining() * 3 / 4
}

/// Returns the rights that `writes` spend in total on the counter of the last write.
fn needed_by(writes: &[WriteRequest]) -> u64 {
    let key = writes.last().map(|last| &last.key);
    let spent = writes.iter().map(|write| match write.operation {
        Operation::Bounded(Add(amount)) if Some(&write.key) == key => -i128::from(amount),
        _ => 0,
    });
    u64::try_from(spent.sum::<i128>()).unwrap_or(u64::MAX)
}

fn transaction(record: &RecordId, operation: BoundedOperation) -> Transaction {
    let namespace = record.namespace.clone();
    let key = record.key.clone();
    Transaction::single(WriteRequest::new(
        namespace,
        key,
        Precondition::None,
        Operation::Bounded(operation),
    ))
}

fn request(record: &RecordId, operation: BoundedOperation, timeout: Duration) -> Request {
    Request {
        timeout,
        // Other regions reject `Principal::Store`.
        principal: Principal::Operator,
        ..Request::new(
            record.namespace.clone(),
            Action::Write(transaction(record, operation)),
        )
    }
}

/// Returns whether a replica with `own` rights should rebalance with a region that has `other`.
fn is_imbalanced(own: i128, other: i128) -> bool {
    other / 2 > own
}

/// One bounded counter during one request.
struct Counter<'a> {
    escrow: &'a Escrow,
    execution: &'a Execution<'a>,
    /// The current generation of the namespace.
    stored: &'a Namespace,
    record: RecordId,
}

impl Counter<'_> {
    fn replica(&self) -> ReplicaId {
        self.escrow
            .local_replica
            .replica_for(self.execution.scope.single_partition())
    }

    fn ledger(&self) -> Result<Option<Ledger>, RequestError> {
        let partition = self.execution.scope.single_partition();
        let result = self.escrow.reader.get(partition, &self.record.clone().row())?;
        Ok(result.into_bounded()?.ledger().cloned())
    }

    /// Commits an operation in this region and ships it without the batch delay.
    async fn commit(&self, operation: BoundedOperation) -> Result<QueryResult, RequestError> {
        let writer = &self.escrow.writer;
        let transaction = transaction(&self.record, operation);
        let writing = writer.write(
            self.execution,
            &transaction,
            self.stored,
            WriteRequirement::Partition,
        );
        let result = Box::pin(writing).await;
        self.escrow.shippers.ship_now();
        result
    }

    /// Executes an operation in another region, after that region has applied this region's changes.
    /// Returns once the result has replicated back.
    async fn commit_in(&self, region: RegionId, operation: BoundedOperation) -> Result<(), RequestError> {
        let escrow = self.escrow;
        let execution = self.execution;
        if !escrow.is_reachable(&region) {
            let reason = format!("{region} holds rights and is unreachable; try again, or use that region");
            return Err(RequestError::unavailable(reason));
        }
        let only = |token: SessionToken, region| SessionToken::from_iter([(region, token.timestamp(region))]);
        let permit = execution.acquire(Queue::ForwardedRequests, 1).await?;
        let request = Request {
            session: only(
                escrow.sessions.session_after_write(execution.scope)?,
                self.replica().region,
            ),
            ..request(&self.record, operation, execution.remaining())
        };
        escrow.shippers.ship_now();
        let route = RegionRoute::new(region, "which holds rights");
        let response = escrow.regions.execute_in(&route, &request, request.timeout).await;
        drop(permit);
        let output = response
            .and_then(|response| response.result)
            .map_err(|error| match error {
                RequestError::Conflict(_)
                | RequestError::Unavailable {
                    outcome_unknown: false,
                    ..
                } => error,
                // Other messages describe the transfer, and could be mistaken for the client's outcome.
                _ => RequestError::unavailable(format!("{region} did not transfer its rights; try again")),
            })?;
        escrow
            .sessions
            .wait_for_session(execution.scope, &only(output.session, region), None)
            .await;
        Ok(())
    }

    /// Returns the other regions that accept decrements and hold far fewer rights than this replica.
    fn short_regions(&self) -> Vec<RegionId> {
        let Escrow {
            peers, namespaces, ..
        } = self.escrow;
        let writes_at_home = namespaces.read(&self.record.namespace, |config| config.writes_at_home);
        if writes_at_home {
            return Vec::new();
        }
        let Ok(Some(ledger)) = self.ledger() else {
            return Vec::new();
        };
        let list = peers.list();
        let rights = ledger.rights();
        let usable = ledger.usable(self.replica());
        let is_short = |region: &RegionId| {
            list.state(region) == Some(MemberState::Active)
                && peers.secondary_of(*region).is_none()
                && is_imbalanced(rights.get(region).copied().unwrap_or(0), usable)
        };
        peers.iter().map(|peer| peer.region()).filter(is_short).collect()
    }

    /// Counts a client's successful operation, and schedules rebalancing if it is needed.
    fn on_written(self, operation: BoundedOperation, has_fetched: bool) {
        let Ok(Some(ledger)) = self.ledger() else {
            return;
        };
        let rights = ledger.rights();
        let usable = ledger.usable(self.replica());
        let Escrow {
            counters, transfers, ..
        } = self.escrow;
        if let Add(..0) = operation {
            if has_fetched {
                counters.escrow.fetched.increment();
            } else {
                counters.escrow.local.increment();
            }
            if rights.values().any(|held| is_imbalanced(usable, *held)) {
                transfers.enqueue(self.record, RebalanceDirection::Fetch);
            }
        } else if matches!(operation, Create { .. } | Add(1..)) && !self.short_regions().is_empty() {
            transfers.enqueue(self.record, RebalanceDirection::Distribute);
        }
    }

    /// Executes a request from an operator, another region or the rebalancing worker.
    async fn move_rights(&self, operation: BoundedOperation) -> Result<QueryResult, RequestError> {
        let deadline = transfer_deadline(self.execution);
        match operation {
            Grant { to, .. } if !self.escrow.peers.list().is_voter(&to.region) => {
                let reason = format!("region {} is not active, so it cannot receive rights", to.region);
                return Err(RequestError::Conflict(reason));
            }
            Grant { .. } => {
                let inherited = self.inherit().await;
                let result = self.commit(operation).await?;
                if matches!(&result, QueryResult::Written(written) if written.version().is_some()) {
                    self.escrow.counters.escrow.transfers.increment();
                    return Ok(result);
                }
                return inherited.map(|()| result);
            }
            Reclaim { region, sold } => return self.reclaim(region, sold).await,
            // Rebalancing is best-effort, because a decrement fetches any missing rights.
            Rebalance {
                in_other_regions: true,
            } => {
                let invite = |region| {
                    self.commit_in(
                        region,
                        Rebalance {
                            in_other_regions: false,
                        },
                    )
                };
                let _ = timeout_at(deadline, broadcast(self.short_regions(), invite).all()).await;
                if !self.short_regions().is_empty() {
                    return Err(RequestError::unavailable(
                        "a region has not fetched its share of the rights",
                    ));
                }
            }
            _ => drop(timeout_at(deadline, self.fetch(0, 0)).await),
        }
        self.commit(operation).await
    }

    /// Releases the frozen rights of `region` for an operator. Fails unless they include all `sold`
    /// units.
    async fn reclaim(&self, region: RegionId, sold: u64) -> Result<QueryResult, RequestError> {
        self.collect_changes_of(region).await?;
        let shortage = |frozen: i128| {
            let key = self.record.key.as_str();
            RequestError::Conflict(format!(
                "{region} has {frozen} frozen rights in the bounded counter {key:?}, so {sold} sold units \
                 cannot be subtracted, and nothing was changed; if no earlier reclaim has subtracted \
                 these sales, subtract the excess with `atoll bounded-counter add`, and then reclaim \
                 with `--sold {frozen}`"
            ))
        };
        if let Some(ledger) = self.ledger()? {
            let frozen = ledger.reclaimable(region, self.replica()).max(0);
            if frozen < i128::from(sold) {
                return Err(shortage(frozen));
            }
        }
        let result = self.commit(Reclaim { region, sold }).await?;
        // A concurrent request can release the rights after the check.
        let is_no_op = match &result {
            QueryResult::Written(written) => written.outcome.is_ok() && written.version().is_none(),
            _ => false,
        };
        if sold > 0 && is_no_op {
            return Err(shortage(0));
        }
        Ok(result)
    }

    /// Tries to obtain `needed` rights in total, or a fair share if `needed` is 0. Succeeds if the
    /// counter has changed, so that retrying the decrement can have a different outcome.
    async fn fetch(&self, needed: u64, failed_rounds: u32) -> Result<(), RequestError> {
        let replica = self.replica();
        let list = self.escrow.peers.list();
        if failed_rounds > 1 {
            // Regions that compete for the last rights would otherwise exchange them in lockstep.
            let rank = list.linked().filter(|region| *region <= replica.region).count() as u32;
            sleep(CONTENTION_STAGGER * rank * failed_rounds).await;
        }
        let lock = self.escrow.transfers.lock_for(&self.record);
        let _guard = lock.lock().await;
        let wanted = i128::from(needed);
        let is_short = |ledger: &Ledger| {
            needed == 0 || (ledger.usable(replica) < wanted && wanted <= ledger.remaining())
        };
        if self.ledger()?.filter(is_short).is_none() {
            return Ok(());
        }
        let mut errors = Vec::from_iter(self.inherit().await.err());
        let Some(before) = self.ledger()?.filter(is_short) else {
            return Ok(());
        };
        if !before.owners().any(|owner| owner == replica) {
            self.commit(Rebalance {
                in_other_regions: false,
            })
            .await?;
        }
        let mut holders = before.rights();
        holders.retain(|_, held| needed > 0 || is_imbalanced(before.usable(replica), *held));
        let mut donors: BTreeSet<RegionId> = holders.into_keys().map(|region| list.heir(region)).collect();
        donors.remove(&replica.region);
        let grant = |donor| self.commit_in(donor, Grant { to: replica, needed });
        let mut grants = broadcast(donors, grant);
        while let Some((_, result)) = grants.next().await {
            errors.extend(result.err());
            if self.ledger()?.filter(is_short).is_none() {
                return Ok(());
            }
        }
        if errors.is_empty() || self.ledger()? != Some(before) {
            return Ok(());
        }
        let reasons: BTreeSet<String> = errors.iter().map(ToString::to_string).collect();
        Err(RequestError::unavailable(Vec::from_iter(reasons).join("; ")))
    }

    /// Takes over the rights of this region's retired incarnations, and of the regions that it
    /// succeeds. Fails if some of those rights remain frozen.
    async fn inherit(&self) -> Result<(), RequestError> {
        let replica = self.replica();
        let list = self.escrow.peers.list();
        let Some(ledger) = self.ledger()? else {
            return Ok(());
        };
        let retired = ledger.owners().filter(|owner| *owner != replica);
        let mut regions: BTreeSet<RegionId> = retired.map(|owner| owner.region).collect();
        regions.extend(
            ledger
                .rights()
                .into_keys()
                .filter(|region| *region != replica.region),
        );
        regions.retain(|region| list.heir(*region) == replica.region);
        let mut result = Ok(());
        for &region in &regions {
            // A successor that lost data may already have inherited and spent a departed region's
            // rights, so those rights stay frozen with the successor's.
            let check = |lost| {
                if region == replica.region {
                    self.check_intact(region, lost)
                } else {
                    regions
                        .iter()
                        .try_for_each(|other| self.check_intact(*other, lost))
                }
            };
            let inheriting = async {
                check(self.escrow.local_replica.lost_incarnation())?;
                self.collect_changes_of(region).await?;
                check(self.find_rollback(region).await?)?;
                self.commit(Reclaim { region, sold: 0 }).await.map(drop)
            };
            result = result.and(Box::pin(inheriting).await);
        }
        result
    }

    /// Returns the latest incarnation of this region that has lost data. Must follow
    /// [`Self::collect_changes_of`], which reveals every rollback of a single-node region.
    async fn find_rollback(&self, holder: RegionId) -> Result<Option<Incarnation>, RequestError> {
        let survey = &self.escrow.rollback_survey;
        if survey.raft.is_none() {
            return Ok(self.escrow.local_replica.lost_incarnation());
        }
        let reason = match timeout(self.execution.remaining() / 2, survey.lost_incarnation()).await {
            Ok(Ok(lost)) => return Ok(lost),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "this region is still checking for lost writes; try again".to_owned(),
        };
        Err(RequestError::unavailable(format!(
            "the rights of {holder} are frozen, because {reason}"
        )))
    }

    /// Fails if a retired replica of `region` may have acknowledged decrements that are now lost.
    /// `local_loss` is the latest incarnation of this region that has lost data.
    fn check_intact(&self, region: RegionId, local_loss: Option<Incarnation>) -> Result<(), RequestError> {
        let replica = self.replica();
        let lost = if region == replica.region {
            local_loss
        } else {
            self.escrow.peers.list().lost_incarnation(&region)
        };
        let is_suspect =
            |owner: ReplicaId| owner.region == region && owner != replica && Some(owner.incarnation) <= lost;
        let is_frozen = self
            .ledger()?
            .is_some_and(|ledger| ledger.owners().any(is_suspect));
        inject_bug!(InheritLostRights, return Ok(()));
        if is_frozen {
            return Err(RequestError::Conflict(format!(
                "the rights of {region} are frozen, because that region was evicted or lost data and \
                 may have spent them; an administrator can run `atoll bounded-counter reclaim`"
            )));
        }
        Ok(())
    }

    /// Checks that only this region can take over the rights of `region`, and applies every change
    /// that any other region has received.
    async fn collect_changes_of(&self, region: RegionId) -> Result<(), RequestError> {
        let peers = &self.escrow.peers;
        let local = self.replica().region;
        let list = peers.list();
        let wait = |condition: &str| {
            RequestError::unavailable(format!(
                "the rights of {region} are frozen until {condition}; try again then"
            ))
        };
        // A membership change can replace the successor, and an eviction can still deliver changes.
        let is_changing = list
            .changing()
            .any(|entry| region != local || entry.state == MemberState::Evicting);
        if is_changing || list.heir(region) != local {
            return Err(wait("the change to the region list has finished"));
        }
        if let Some(peer) = peers
            .iter()
            .find(|peer| !self.escrow.is_reachable(&peer.region()))
        {
            return Err(wait(&format!("{local} can reach {}", peer.region())));
        }
        let _permit = self.execution.acquire(Queue::RegionQueries, 1).await?;
        let collecting = self
            .escrow
            .global_quorum
            .catch_up_with_all(self.execution.scope.single_partition());
        match timeout(self.execution.remaining() / 2, collecting).await {
            Ok(()) if peers.list().epoch() == list.epoch() => Ok(()),
            _ => Err(wait(&format!("{local} has caught up with all regions"))),
        }
    }
}

/// Rebalances the counters that recent writes have queued.
pub(crate) struct Rebalancer {
    executor: Arc<Executor>,
    transfers: Arc<EscrowTransfers>,
    /// The counters whose new rights have not reached every region, with the number of attempts.
    retries: BTreeMap<RecordId, u32>,
    retry_at: Instant,
}

impl Rebalancer {
    pub(crate) fn start(executor: Arc<Executor>, supervisor: &Supervisor) {
        // Every run is triggered by a notification or a retry.
        let schedule = Schedule::every(Duration::MAX);
        supervisor.spawn_worker(Spec::new("escrow"), schedule, move || Self {
            executor: Arc::clone(&executor),
            transfers: Arc::clone(&executor.escrow.transfers),
            retries: BTreeMap::new(),
            retry_at: Instant::now(),
        });
    }
}

impl Worker for Rebalancer {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let executor = &self.executor;
        let mut queued = std::mem::take(&mut *self.transfers.queued.lock());
        if self.retry_at <= Instant::now() {
            queued.extend(
                self.retries
                    .keys()
                    .map(|record| (record.clone(), RebalanceDirection::Distribute)),
            );
            self.retry_at = Instant::now() + RETRY_INTERVAL;
        }
        let rebalance = |(record, direction): (RecordId, RebalanceDirection)| async move {
            let in_other_regions = direction == RebalanceDirection::Distribute;
            let request = request(&record, Rebalance { in_other_regions }, REBALANCE_TIMEOUT);
            let has_failed = executor.execute_unlimited(request).await.is_err();
            // The next decrement repeats a failed fetch.
            in_other_regions.then_some((record, has_failed))
        };
        let results = stream::iter(queued)
            .map(rebalance)
            .buffer_unordered(REBALANCES_IN_FLIGHT);
        for (record, has_failed) in results.collect::<Vec<_>>().await.into_iter().flatten() {
            let attempts = self.retries.remove(&record).unwrap_or(0) + 1;
            if has_failed && attempts < ATTEMPTS_MAX && self.retries.len() < QUEUED_MAX {
                self.retries.insert(record, attempts);
            }
        }
        Ok(if self.retries.is_empty() {
            Next::Scheduled
        } else {
            Next::After(RETRY_INTERVAL)
        })
    }

    async fn notified(&mut self) {
        self.transfers.wake.notified().await;
    }
}
