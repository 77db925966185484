//! The `--locks` campaign: clients lock and delete object versions under faults, while one region's
//! clocks are wrong and an operator forces home takeovers and tries to drop the bucket (decision
//! 0089).
//!
//! The checker uses true time. No delete may succeed if it started after a lock was acknowledged
//! and finished before that lock ended. At the end, every region must have every version whose
//! acknowledged lock has not ended, with at least that lock.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::ids::{Key, Namespace, RegionId, SubKey};
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::{Bucket, BucketChange, OBJECT_LOCK, ObjectQuery, Versioning};
use atoll_core::model::objects::lock::{DAY, Lock, LockChange, LockRejection, Mode, Retention};
use atoll_core::model::objects::object::{ObjectVersion, version_from_id, version_id};
use atoll_core::model::request::{
    self, Action, Operation, Precondition, Query, Transaction, WriteRejection, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::time::WallTime;
use axum::body::Body;
use axum::http::Request;
use parking_lot::Mutex;

use crate::campaigns::rollback::run_for;
use crate::evidence::Moment;
use crate::faults::chaos::Chaos;
use crate::feature_workloads::objects::{DirectRequest, DirectResponse};
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{check_converged, run_client_task};
use crate::world::{CallResult, Gateway, World, time};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 3] = [REJECTED, EXPIRED, TAKEN_OVER];
pub const SEEDS_THAT_REACH_ALL: u64 = 6;
const REJECTED: &str = "delete of a locked version rejected";
const EXPIRED: &str = "version deleted after its retention ended";
const TAKEN_OVER: &str = "home of a locked bucket taken over by force";

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Error of the clocks in the first region. It exceeds every retention that does not end in a run.
const CLOCK_ERROR_MS: i64 = 300_000;
/// A retention period that outlasts the workload but not a wrong clock.
const MEDIUM: Duration = Duration::from_secs(200);
/// Bound on the error of the other clocks.
const TOLERANCE: Duration = SECOND;
/// Clients choose among this many of the newest versions, so that their requests collide.
const RECENT: usize = 8;

/// Returns the run for a seed. Every third seed has multi-node regions.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "locks");
    let mut params = RunParams::draw_with_nodes(seed, if seed.is_multiple_of(3) { 3 } else { 1 });
    params.regions = 3;
    params.churn = None;
    params.duration = 30 * SECOND;
    params.clock_error_ms = 50;
    params.drift_ppm = 0;
    params.has_locks = true;
    params.faults = Faults {
        crash: rng.sometimes(60, 1),
        cut: rng.between(1, 2),
        one_way_cut: rng.sometimes(30, 1),
        ..Faults::default()
    };
    params
}

/// The acknowledged history of one version.
struct History {
    key: Key,
    id: SubKey,
    /// The end of each compliance retention, and the time of its acknowledgment. A legal hold is
    /// never released, so it counts as a retention without an end.
    locks: Vec<(WallTime, Moment)>,
    /// The start of each successful delete, and the true time at which it finished.
    deletes: Vec<(Moment, WallTime)>,
}

#[derive(Default)]
struct Observed {
    versions: Vec<History>,
    situations: Vec<&'static str>,
}

const FOREVER: WallTime = WallTime::from_micros(u64::MAX);

fn bucket() -> Namespace {
    Namespace::bucket(None, "locked").expect("a valid name")
}

async fn call(gateway: &Gateway, region: RegionId, action: Action) -> Result<QueryResult, RequestError> {
    let direct = request::Request {
        principal: Principal::Operator,
        timeout: TIMEOUT,
        ..request::Request::new(bucket(), action)
    };
    let mut carrier = Request::new(Body::empty());
    carrier.extensions_mut().insert(DirectRequest(Arc::new(direct)));
    match gateway.call(region, carrier, SECOND / 200, 2 * TIMEOUT).await {
        CallResult::Responded(mut response) => {
            let result = response
                .extensions_mut()
                .remove()
                .and_then(|DirectResponse(result)| Arc::into_inner(result));
            result.unwrap_or_else(|| Err(RequestError::internal("the response has no result")))
        }
        CallResult::NotDelivered | CallResult::Lost => Err(RequestError::unavailable("no response")),
    }
}

fn write(key: &Key, precondition: Precondition, operation: Operation) -> Action {
    Action::Write(Transaction::single(WriteRequest::new(
        bucket(),
        key.clone(),
        precondition,
        operation,
    )))
}

struct Client {
    gateway: Gateway,
    region: RegionId,
    rng: Rng,
    observed: Arc<Mutex<Observed>>,
}

impl Client {
    async fn run(self, until: Moment) {
        while time::now() < until {
            tokio::time::sleep(self.rng.around(SECOND / 5)).await;
            let count = self.observed.lock().versions.len();
            if count == 0 || self.rng.percent(25) {
                self.upload().await;
                continue;
            }
            let index = count - 1 - self.rng.index(count.min(RECENT));
            if self.rng.percent(35) {
                self.lock(index).await;
            } else {
                self.delete(index).await;
            }
        }
    }

    fn retention(&self) -> Retention {
        Retention {
            mode: Mode::Compliance,
            until: time::true_time().plus(*self.rng.pick(&[SECOND / 4, SECOND, MEDIUM, DAY])),
        }
    }

    fn target(&self, index: usize) -> (Key, SubKey) {
        let version = &self.observed.lock().versions[index];
        (version.key.clone(), version.id.clone())
    }

    async fn upload(&self) {
        let key = Key::new(&format!("o{}", self.rng.below(4))).expect("the key is short enough");
        let retention = self.rng.percent(40).then(|| self.retention());
        let lock = Lock {
            retention,
            has_legal_hold: false,
        };
        let put = Operation::PutObject {
            version: Arc::new(ObjectVersion::default().with_lock(lock)),
            keeps_versions: true,
        };
        if let Ok(QueryResult::Written(result)) =
            call(&self.gateway, self.region, write(&key, Precondition::None, put)).await
            && let Some(written) = result.version()
        {
            self.observed.lock().versions.push(History {
                key,
                id: version_id(written),
                locks: Vec::from_iter(retention.map(|retention| (retention.until, time::now()))),
                deletes: Vec::new(),
            });
        }
    }

    async fn lock(&self, index: usize) {
        let (key, id) = self.target(index);
        let retention = self.retention();
        let (change, until) = if self.rng.percent(25) {
            (LockChange::LegalHold(true), FOREVER)
        } else {
            (
                LockChange::Retention {
                    retention: Some(retention),
                    bypasses_governance: true,
                },
                retention.until,
            )
        };
        let action = write(&key, Precondition::Exists, Operation::LockObject { id, change });
        if matches!(call(&self.gateway, self.region, action).await, Ok(QueryResult::Written(result)) if result.outcome.is_ok())
        {
            self.observed.lock().versions[index]
                .locks
                .push((until, time::now()));
        }
    }

    async fn delete(&self, index: usize) {
        let (key, id) = self.target(index);
        let started = time::now();
        let removal = match version_from_id(&id).filter(|_| self.rng.percent(30)) {
            Some(timestamp) => Operation::ExpireVersion {
                id,
                timestamp,
                is_current: false,
                keeps_versions: true,
            },
            None => Operation::RemoveObjectVersion { id },
        };
        let action = write(&key, Precondition::None, removal);
        let Ok(QueryResult::Written(result)) = call(&self.gateway, self.region, action).await else {
            return;
        };
        let mut observed = self.observed.lock();
        if result.version().is_some() {
            let version = &mut observed.versions[index];
            version.deletes.push((started, time::true_time()));
            if !version.locks.is_empty() {
                observed.situations.push(EXPIRED);
            }
        } else if result
            .outcome
            .is_err_and(|batch| batch.rejection == WriteRejection::Locked(LockRejection::Compliance))
        {
            observed.situations.push(REJECTED);
        }
    }
}

/// Forces home takeovers and attempts forced drops in random regions.
async fn operate(
    gateway: Gateway,
    regions: Vec<RegionId>,
    rng: Rng,
    until: Moment,
    observed: Arc<Mutex<Observed>>,
) {
    while time::now() < until {
        tokio::time::sleep(rng.around(5 * SECOND)).await;
        let region = *rng.pick(&regions);
        let is_drop = rng.percent(25);
        let change = NamespaceChange {
            home_region: Some(Some(region)),
            is_forced: true,
            is_drop,
            ..NamespaceChange::default()
        };
        if call(&gateway, region, Action::Configure(change, None))
            .await
            .is_ok()
            && !is_drop
        {
            observed.lock().situations.push(TAKEN_OVER);
        }
    }
}

/// Repeats a request until it succeeds, for up to a minute.
fn insist(world: &mut World, region: RegionId, action: &Action) -> Option<QueryResult> {
    (0..60).find_map(|_| {
        let action = action.clone();
        let result = run_client_task(world, 4 * TIMEOUT, move |gateway| async move {
            call(&gateway, region, action).await
        });
        result.and_then(Result::ok).or_else(|| {
            run_for(world, SECOND);
            None
        })
    })
}

fn create_bucket(world: &mut World, home: RegionId) -> Option<QueryResult> {
    let versioned = Bucket {
        versioning: Versioning::Enabled,
        ..Bucket::default()
    };
    let enable = BucketChange::Change {
        versioning: None,
        documents: [(OBJECT_LOCK.to_owned(), Some(String::new()))].into(),
    };
    let configure = |home_region, bucket| {
        let change = NamespaceChange {
            home_region,
            bucket: Some(Box::new(bucket)),
            ..NamespaceChange::default()
        };
        Action::Configure(change, None)
    };
    // If a response is lost, the retries fail because the bucket exists.
    insist(
        world,
        home,
        &configure(Some(Some(home)), BucketChange::Create(versioned)),
    );
    insist(world, home, &configure(None, enable))
}

/// Returns a description of the first violation in a version's history or final state.
fn check(
    world: &mut World,
    History {
        key,
        id,
        locks,
        deletes,
    }: &History,
) -> Result<(), String> {
    for (started, finished) in deletes {
        if locks
            .iter()
            .any(|(until, acknowledged)| acknowledged < started && finished.plus(TOLERANCE) < *until)
        {
            return Err(format!(
                "{key} {id} was deleted at {started:?} despite its locks {locks:?}"
            ));
        }
    }
    let horizon = time::true_time().plus(TOLERANCE);
    let Some(until) = locks
        .iter()
        .map(|(until, _)| *until)
        .max()
        .filter(|until| *until > horizon)
    else {
        return Ok(());
    };
    let query = ObjectQuery::Version {
        bucket: bucket(),
        key: key.clone(),
        id: Some(id.clone()),
    };
    for region in world.regions() {
        let found = insist(world, region, &Action::Read(Query::Objects(query.clone())));
        let just_before = until.minus(Duration::from_millis(1));
        if !matches!(&found, Some(QueryResult::Object(Some(view))) if view.version.lock().check_removal(just_before).is_err())
        {
            return Err(format!(
                "{key} {id} has the locks {locks:?}, but {region} returned {found:?}"
            ));
        }
    }
    Ok(())
}

/// Runs the workload and reports violations to the recorder. Returns the number of versions.
pub fn run(params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
    let regions = world.regions();
    let observed = Arc::<Mutex<Observed>>::default();
    run_for(world, 3 * SECOND);
    if create_bucket(world, regions[0]).is_none() {
        world
            .recorder()
            .report_violation("locks", "failed to enable Object Lock".to_owned());
        return 0;
    }
    for site in world.sites_of(regions[0]) {
        world.machine(site).clock.set(CLOCK_ERROR_MS, 0);
    }
    let until = world.now() + params.duration;
    for (id, &region) in regions.iter().chain(&regions).enumerate() {
        let gateway = world.gateway();
        let rng = Rng::new(params.seed, &format!("lock client {id}"));
        world.spawn_client(
            Client {
                gateway,
                region,
                rng,
                observed: Arc::clone(&observed),
            }
            .run(until),
        );
    }
    let rng = Rng::new(params.seed, "lock operator");
    world.spawn_client(operate(
        world.gateway(),
        regions,
        rng,
        until,
        Arc::clone(&observed),
    ));
    while world.now() < until {
        chaos.act(world);
        world.step();
    }
    chaos.heal(world);
    run_for(world, 3 * TIMEOUT);
    let deadline = world.now() + 2 * params.settle_time;
    while check_converged(world).is_err() && world.now() < deadline {
        chaos.recover_nodes(world);
        run_for(world, SECOND);
    }
    let Observed { versions, situations } = std::mem::take(&mut *observed.lock());
    let checked =
        check_converged(world).and_then(|()| versions.iter().try_for_each(|version| check(world, version)));
    if let Err(detail) = checked {
        world.recorder().report_violation("locks", detail);
    }
    for situation in situations {
        world.recorder().reached(situation);
    }
    versions.len()
}
