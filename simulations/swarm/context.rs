//! An activity's access to the cluster, the world and the state of the run.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::http::Method;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use super::ledger::Ledger;
use super::{Activity, Call, Container, Feature, Key, Level, Plan, Reply, Target, containers};
use crate::evidence::Moment;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::world::recorder::Recorder;
use crate::world::{Gateway, World, time};

/// First and longest delay between the attempts of [`Context::eventually`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// A property that every run checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Property {
    /// Acknowledged data is not lost, and deleted data does not return.
    Safety,
    /// Reports are true, and a successful command has had its effect.
    Honesty,
    /// Once faults stop, the cluster recovers and finishes its work without help.
    Liveness,
}

type WorldTask = Box<dyn FnOnce(&mut World) + Send>;

/// The state that all activities of a run share.
pub(super) struct RunState {
    plan: Plan,
    params: RunParams,
    recorder: Recorder,
    ledger: Ledger,
    regions: Mutex<Vec<RegionId>>,
    /// The region that receives the requests for each removed region.
    redirects: Mutex<BTreeMap<RegionId, RegionId>>,
    singletons: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
    pub activities: Vec<(Feature, Arc<dyn Activity>)>,
    pub containers: Mutex<Vec<Container>>,
    /// Has no permits, and is closed when the faults end. It wakes its waiters in a fixed order.
    pub faults: Semaphore,
    /// Functions that the driver calls after the current tick.
    pub world_tasks: Mutex<Vec<WorldTask>>,
}

impl RunState {
    pub fn new(plan: &Plan, params: &RunParams, world: &World) -> Self {
        let mut regions = world.regions();
        regions.retain(|region| !world.members_of(*region).is_empty());
        let activities = plan.features.iter().filter_map(|feature| {
            let create = feature.definition().activity?;
            Some((*feature, create(plan)))
        });
        Self {
            plan: plan.clone(),
            params: params.clone(),
            recorder: world.recorder().clone(),
            ledger: Ledger::default(),
            regions: Mutex::new(regions),
            redirects: Mutex::default(),
            singletons: Mutex::default(),
            activities: activities.collect(),
            containers: Mutex::default(),
            faults: Semaphore::new(0),
            world_tasks: Mutex::default(),
        }
    }
}

/// The handle of one activity. Clones share the random stream and the node affinity.
#[derive(Clone)]
pub struct Context {
    pub(super) name: &'static str,
    pub(super) state: Arc<RunState>,
    rng: Arc<Rng>,
    gateway: Gateway,
}

impl Context {
    pub(super) fn new(name: &'static str, state: &Arc<RunState>, world: &World) -> Self {
        Self {
            name,
            state: Arc::clone(state),
            rng: Arc::new(Rng::new(state.plan.seed, &format!("activity {name}"))),
            gateway: world.gateway(),
        }
    }

    pub fn plan(&self) -> &Plan {
        &self.state.plan
    }

    pub fn params(&self) -> &RunParams {
        &self.state.params
    }

    pub fn rng(&self) -> &Rng {
        &self.rng
    }

    pub fn ledger(&self) -> &Ledger {
        &self.state.ledger
    }

    /// Returns the run's only value of type `T`, through which activities can cooperate.
    pub fn shared<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut singletons = self.state.singletons.lock();
        if let Some(found) = singletons
            .iter()
            .find_map(|any| Arc::clone(any).downcast::<T>().ok())
        {
            return found;
        }
        let created = Arc::new(T::default());
        singletons.push(Arc::<T>::clone(&created));
        created
    }

    /// Calls `task` between two ticks, and returns its result. `task` must not step the world.
    pub async fn world<T: Send + 'static>(&self, task: impl FnOnce(&mut World) -> T + Send + 'static) -> T {
        let (sender, receiver) = oneshot::channel();
        self.state
            .world_tasks
            .lock()
            .push(Box::new(move |world: &mut World| {
                let _ = sender.send(task(world));
            }));
        receiver.await.expect("the driver runs every task")
    }

    /// Returns the live regions, which clients use and in which the ledger is verified.
    pub fn regions(&self) -> Vec<RegionId> {
        self.state.regions.lock().clone()
    }

    pub fn random_region(&self) -> RegionId {
        *self.rng.pick(&self.regions())
    }

    /// Directs clients to a region that has joined the cluster.
    pub fn add_region(&self, region: RegionId) {
        self.remove_region(region);
        self.state.regions.lock().push(region);
    }

    /// Directs clients away from a region.
    pub fn remove_region(&self, region: RegionId) {
        self.state.regions.lock().retain(|live| *live != region);
    }

    /// Sends all further requests for a removed region to `successor`.
    pub fn redirect(&self, removed: RegionId, successor: RegionId) {
        self.state.redirects.lock().insert(removed, successor);
    }

    fn resolve(&self, region: RegionId) -> RegionId {
        let successor = self.state.redirects.lock().get(&region).copied();
        successor.map_or(region, |successor| self.resolve(successor))
    }

    /// Returns the simulated time, which excludes [skipped](World::skip) time.
    pub fn now(&self) -> Moment {
        time::now()
    }

    pub async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Returns whether the period of faults has ended.
    pub fn is_healed(&self) -> bool {
        self.state.faults.is_closed()
    }

    /// Waits until the period of faults has ended.
    pub async fn healed(&self) {
        let _ = self.state.faults.acquire().await;
    }

    /// Sleeps for a random time around `mean`. Returns `false` as soon as the run is healed.
    pub async fn pause(&self, mean: Duration) -> bool {
        tokio::time::timeout(self.rng.around(mean), self.healed())
            .await
            .is_err()
    }

    /// Repeats `attempt` until it succeeds. Returns the last error if it still fails after the
    /// duration of the faults and the time limit for convergence.
    pub async fn eventually<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, String>
    where
        F: Future<Output = Result<T, String>>,
    {
        let mut deadline = self.now() + self.params().settle_time;
        if !self.is_healed() {
            deadline = deadline + self.params().duration;
        }
        let mut delay = RETRY_DELAY_MIN;
        loop {
            match attempt().await {
                Err(_) if self.now() < deadline => {}
                result => return result,
            }
            self.sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }

    /// Adds a line to the trace.
    pub fn event(&self, text: impl Display) {
        self.state.recorder.event(format_args!("[{}] {text}", self.name));
    }

    /// Counts an occurrence of `situation`.
    pub fn reached(&self, situation: &'static str) {
        self.state.recorder.reached(situation);
    }

    /// Reports a violation, which ends the run.
    pub fn violation(&self, property: Property, detail: impl Display) {
        let detail = format!("[{}] at {}: {detail}", self.name, self.now());
        self.state.recorder.report_violation(property.into(), detail);
    }

    /// Sends a request once, and adds the result to the trace.
    pub async fn send(&self, target: impl Into<Target>, call: &Call) -> Reply {
        let mut call = call.clone();
        for (_, activity) in &self.state.activities {
            activity.before_call(&mut call);
        }
        let target: Target = target.into();
        let region = match target {
            Target::Any => self.random_region(),
            Target::Region(region) => self.resolve(region),
            Target::Node(site) => site.region,
        };
        let summary = format!("{} {} sent at {}", call.method, call.path, self.now());
        let delay = self.params().tick;
        let reply = if let Target::Node(site) = target {
            let result = Box::pin(
                self.gateway
                    .call_one_of(&[site], call.request(), delay, call.timeout),
            )
            .await;
            Reply {
                request: format!("{summary} to {site}"),
                result,
            }
        } else {
            let result = Box::pin(self.gateway.call(region, call.request(), delay, call.timeout)).await;
            Reply {
                request: format!("{summary} to {region}"),
                result,
            }
        };
        self.event(&reply);
        reply
    }

    /// Makes the next request to `region` use another node.
    pub fn switch_node(&self, region: RegionId) {
        self.gateway.rotate(self.resolve(region));
    }

    /// Repeats a request until it succeeds, within the time limit of [`Self::eventually`].
    pub async fn send_until_ok(&self, target: impl Into<Target>, call: &Call) -> Result<Reply, String> {
        let target: Target = target.into();
        self.eventually(|| async move { self.send(target, call).await.success() })
            .await
    }

    /// Creates a bucket or namespace, and waits until every live region has it. Other features may
    /// change it, for example by assigning it to a placement.
    pub async fn create(&self, container: Container) -> Result<Container, String> {
        Box::pin(containers::create(self, container)).await
    }

    /// Returns the buckets and namespaces that all activities have created.
    pub fn containers(&self) -> Vec<Container> {
        self.state.containers.lock().clone()
    }

    /// Writes a key, or deletes it if `value` is `None`, and records the outcome in the ledger.
    pub async fn write(&self, region: RegionId, key: &Key, value: Option<Bytes>, level: Level) -> Reply {
        let mut call = match &value {
            Some(value) => key.call(Method::PUT).body(value.clone()),
            None => key.call(Method::DELETE),
        };
        if level == Level::Global {
            call = call.header("atoll-consistency", "global_quorum");
        }
        let write = self.ledger().begin(key, value, region, level);
        let reply = self.send(region, &call).await;
        self.ledger().finish(&write, reply.outcome());
        reply
    }

    /// Reads a key once. Returns `None` if it does not exist.
    pub async fn read(&self, target: impl Into<Target>, key: &Key) -> Result<Option<Bytes>, String> {
        let reply = self.send(target, &key.call(Method::GET)).await;
        match reply.status() {
            Some(200) => Ok(Some(reply.body())),
            Some(404) => Ok(None),
            _ => Err(reply.to_string()),
        }
    }
}
