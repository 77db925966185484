//! Steps the world through the phases of a swarm run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::backups::recovery;
use super::context::RunState;
use super::properties::liveness;
use super::{Activity, Context, Plan, Property, ledger, losses};
use crate::evidence::Moment;
use crate::faults::activities;
use crate::faults::chaos::Chaos;
use crate::monitors::{groups, health};
use crate::runner::params::RunParams;
use crate::runner::run::{check_converged, check_leaders, network_paths};
use crate::world::World;

/// Interval between convergence checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the nodes are monitored and, after healing, restarted if they are down.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a phase, as a multiple of the time limit for convergence.
const PHASE_SETTLE_TIMES: u32 = 4;

#[derive(Debug, Clone, Copy)]
enum Phase {
    Provision,
    Prepare,
    Run,
    Check,
    Finish,
}

/// A violation has been reported, so the run ends.
struct Violated;

struct Driver<'a> {
    world: &'a mut World,
    chaos: &'a mut Chaos,
    context: Context,
    activities: Vec<(Context, Arc<dyn Activity>)>,
    /// The names of the activities that have not completed the current phase.
    running: Arc<Mutex<BTreeSet<&'static str>>>,
    monitored_at: Moment,
}

/// Boots the cluster, executes the plan and reports violations to the recorder. Returns the number
/// of writes in the ledger.
pub fn run(plan: &Plan, params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
    let state = Arc::new(RunState::new(plan, params, world));
    let mut activities = Vec::new();
    for (feature, activity) in &state.activities {
        let context = Context::new(feature.name(), &state, world);
        activity.before_boot(&context, world);
        activities.push((context, Arc::clone(activity)));
    }
    for site in world.sites() {
        world.boot(site);
    }
    let mut driver = Driver {
        context: Context::new("cluster", &state, world),
        world,
        chaos,
        activities,
        running: Arc::default(),
        monitored_at: Moment::default(),
    };
    let context = driver.context.clone();
    // The recorder has any violation.
    if driver.run_phases(params).is_ok() && recovery::is_planned(plan) {
        let _ = driver.recover_lost_cluster();
    }
    let ledger = context.ledger();
    ledger.keys().iter().map(|key| ledger.history(key).len()).sum()
}

impl Driver<'_> {
    fn run_phases(&mut self, params: &RunParams) -> Result<(), Violated> {
        self.wait_for(|world| check_leaders(world).and_then(|()| groups::check_settled(world)))?;
        for phase in [Phase::Provision, Phase::Prepare] {
            self.start(phase);
            self.join()?;
        }

        self.start(Phase::Run);
        self.inject_faults(params)?;
        self.join()?;

        if !losses::has_excess(&self.context) {
            self.wait_for_redundancy()?;
        }
        self.verify()?;
        for phase in [Phase::Check, Phase::Finish] {
            self.start(phase);
            self.join()?;
        }
        self.wait_for_redundancy()?;
        for (context, activity) in self.activities.clone() {
            let started = self.world.now();
            self.run_alone(context.clone(), async move { activity.drill(&context).await })?;
            // An activity without a drill returns within one tick.
            if self.world.now() > started + self.world.tick {
                self.wait_for_redundancy()?;
            }
        }
        let context = self.context.clone();
        self.run_alone(
            context.clone(),
            async move { liveness::check_cleanup(&context).await },
        )?;
        self.wait_for_redundancy()?;
        self.verify()
    }

    /// Injects faults for the duration of the run, and then heals them.
    fn inject_faults(&mut self, params: &RunParams) -> Result<(), Violated> {
        let heals = self.world.now() + params.duration;
        while self.world.now() < heals {
            self.chaos.act(self.world);
            self.step()?;
        }
        self.chaos.heal(self.world);
        self.context.state.faults.close();
        Ok(())
    }

    /// Destroys the cluster, restores its backups into a new cluster, and verifies the new cluster.
    fn recover_lost_cluster(&mut self) -> Result<(), Violated> {
        let lost = self.context.clone();
        self.run_alone(lost.clone(), recovery::archive(lost.clone()))?;
        let params = recovery::replace_cluster(&lost, self.world);
        let state = Arc::new(RunState::new(lost.plan(), &params, self.world));
        *self.chaos = Chaos::new(&params, network_paths(&params));
        self.activities.clear();
        self.context = Context::new("full-restore", &state, self.world);
        let context = self.context.clone();
        self.spawn(context.name, async move {
            if let Err(detail) = Box::pin(recovery::restore(lost, context.clone())).await {
                context.violation(Property::Liveness, detail);
            }
        });
        self.inject_faults(&params)?;
        self.join()?;
        self.verify()
    }

    fn wait_for_redundancy(&mut self) -> Result<(), Violated> {
        self.context.event("waiting for full redundancy");
        let regions = self.context.regions();
        self.wait_for(|world| liveness::check_redundancy(world, &regions))
    }

    /// Steps until `task` has returned. Its error is a liveness violation.
    fn run_alone(
        &mut self,
        context: Context,
        task: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Result<(), Violated> {
        self.spawn(context.name, async move {
            if let Err(detail) = task.await {
                context.violation(Property::Liveness, detail);
            }
        });
        self.join()
    }

    /// Checks that the cluster converges, has the data in the ledger and becomes healthy.
    fn verify(&mut self) -> Result<(), Violated> {
        self.context.event("waiting for convergence");
        self.wait_for(check_converged)?;
        let context = self.context.clone();
        self.spawn("ledger", async move { ledger::verify(&context).await });
        self.join()?;
        self.context.event("waiting for health");
        self.wait_for(|world| health::first_unhealthy(world).map_or(Ok(()), Err))
    }

    fn start(&self, phase: Phase) {
        self.context.event(format_args!("phase {phase:?}"));
        for (context, activity) in self.activities.iter().cloned() {
            self.spawn(context.name, async move {
                let work = match phase {
                    Phase::Provision => activity.provision(&context),
                    Phase::Prepare => activity.prepare(&context),
                    Phase::Run => activity.run(&context),
                    Phase::Check => activity.check(&context),
                    Phase::Finish => activity.finish(&context),
                };
                if let Err(detail) = work.await {
                    context.violation(Property::Liveness, format!("phase {phase:?} failed: {detail}"));
                }
            });
        }
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let running = Arc::clone(&self.running);
        running.lock().insert(name);
        self.world.spawn_client(async move {
            task.await;
            running.lock().remove(name);
        });
    }

    /// Steps until all spawned tasks have returned.
    fn join(&mut self) -> Result<(), Violated> {
        let deadline = self.world.now() + self.context.params().settle_time * PHASE_SETTLE_TIMES;
        while !self.running.lock().is_empty() {
            if self.world.now() > deadline {
                let detail = format!("{:?} did not finish", *self.running.lock());
                self.context.violation(Property::Liveness, detail);
            }
            self.step()?;
        }
        Ok(())
    }

    /// Steps until `check` passes. Its error is a violation after the time limit for convergence.
    fn wait_for(&mut self, check: impl Fn(&World) -> Result<(), String>) -> Result<(), Violated> {
        let deadline = self.world.now() + self.context.params().settle_time;
        while let Err(detail) = check(self.world) {
            if self.world.now() > deadline {
                self.context.violation(Property::Liveness, detail);
            }
            let next = self.world.now() + POLL_INTERVAL;
            while self.world.now() < next {
                self.step()?;
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Violated> {
        self.world.step();
        let tasks = std::mem::take(&mut *self.context.state.world_tasks.lock());
        for task in tasks {
            task(self.world);
        }
        for (context, activity) in &self.activities {
            activity.on_tick(context, self.world);
        }
        if self.world.now() - self.monitored_at >= MONITOR_INTERVAL {
            self.monitored_at = self.world.now();
            crate::runner::run::report_panics(self.world.recorder());
            health::record_transitions(self.world);
            activities::check_failures(self.world);
            if self.context.is_healed() {
                self.chaos.recover_nodes(self.world);
            }
        }
        if self.world.recorder().has_violations() {
            return Err(Violated);
        }
        Ok(())
    }
}
