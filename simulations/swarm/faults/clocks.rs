//! Wall clocks that jump in both directions, and long suspensions of all machines.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::time::STEP_MAX;

use crate::swarm::{Activity, Call, Container, Context, Definition, Feature};
use crate::world::World;
use crate::world::site::Site;

/// One machine has a wrong clock, which must not end any period early (decision 0100).
pub const CLOCK_JUMPS: Definition = Definition {
    activity: Some(|_| Arc::new(Jumps::OneMachine)),
    ..Definition::DEFAULT
};

/// All machines follow a wrong time source. They cannot detect that, so periods may end early.
pub const CLUSTER_CLOCK_JUMPS: Definition = Definition {
    percent: 6,
    excludes: &[Feature::ClockJumps],
    activity: Some(|_| Arc::new(Jumps::AllMachines)),
    ..Definition::DEFAULT
};

/// All machines are suspended, so that every timer and lease expires at once.
pub const TIME_SKIPS: Definition = Definition {
    percent: 6,
    activity: Some(|_| Arc::new(Skips)),
    ..Definition::DEFAULT
};

/// Approximate time for which a clock stays right or wrong.
const JUMP_INTERVAL: Duration = Duration::from_secs(4);
const SKIP_INTERVAL: Duration = Duration::from_secs(10);
const HOUR_MS: u64 = 3_600_000;
/// Upper limits for a jump. The largest exceeds the default quarantine period.
const JUMPS_MS_MAX: [u64; 4] = [10_000, HOUR_MS / 6, 3 * HOUR_MS, 30 * 24 * HOUR_MS];
/// Upper limits for a suspension. The largest exceeds the default grace period for garbage.
const SKIPS_MS_MAX: [u64; 3] = [60_000, HOUR_MS, 48 * HOUR_MS];

/// Time for every node to observe a changed clock: one heartbeat window plus one check.
pub const CLOCK_SYNC_TIME: Duration = Duration::from_secs(5);
/// Time for a node to read its own clock, and the allowed error of a TTL in a drill.
const MARGIN: Duration = Duration::from_secs(1);
/// A TTL that a drill waits for.
const SHORT_TTL: Duration = Duration::from_secs(1);
/// A TTL that only a jump or a suspension can reach.
const LONG_TTL: Duration = Duration::from_secs(600);
/// Number of small jumps in a drill. Their sum exceeds [`LONG_TTL`].
const STEPS: i64 = 6;

/// The boot IDs of all machines before the first jump.
#[derive(Default)]
struct InitialBoots(OnceLock<Vec<Option<u64>>>);

fn boot_ids(world: &mut World) -> Vec<Option<u64>> {
    world
        .sites()
        .into_iter()
        .map(|site| world.boot_id(site))
        .collect()
}

/// Returns whether any node has started or reloaded since the first jump could occur.
pub async fn has_restarted(context: &Context) -> bool {
    let boots = context.world(boot_ids).await;
    context
        .shared::<InitialBoots>()
        .0
        .get()
        .is_some_and(|initial| *initial != boots)
}

/// Returns whether every engine has known the clocks of `regions` regions since the first jump.
pub async fn have_been_compared(context: &Context, regions: usize) -> bool {
    let plan = context.plan();
    !has_restarted(context).await
        && context.regions().len() >= regions
        && !plan.has(Feature::Placements)
        && !plan.has(Feature::Hubs)
}

/// A register with a TTL.
struct Probe {
    region: RegionId,
    path: String,
}

impl Probe {
    async fn new(context: &Context, namespace: &str) -> Result<Self, String> {
        context.create(Container::namespace(namespace)).await?;
        Ok(Self {
            region: context.random_region(),
            path: format!("/v1/data/{namespace}/registers/probe"),
        })
    }

    async fn write(&self, context: &Context, ttl: Duration) -> Result<(), String> {
        let put = Call::put(format!("{}?ttl_seconds={}", self.path, ttl.as_secs())).json(&"value".into());
        context.send_until_ok(self.region, &put).await.map(drop)
    }

    /// Checks the status of the first read that returns a result.
    async fn expect(&self, context: &Context, status: u16, situation: &str) -> Result<(), String> {
        let read = || async move {
            let reply = context.send(self.region, &Call::get(self.path.as_str())).await;
            reply
                .status()
                .filter(|found| matches!(found, 200 | 404))
                .ok_or_else(|| reply.to_string())
        };
        let found = context.eventually(read).await?;
        if found != status {
            return Err(format!(
                "a value with a TTL returned {found} instead of {status} {situation}"
            ));
        }
        Ok(())
    }
}

enum Jumps {
    OneMachine,
    AllMachines,
}

#[async_trait]
impl Activity for Jumps {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        let mut sites = context.world(|world| world.sites()).await;
        if matches!(self, Self::OneMachine) {
            let site = *rng.pick(&sites);
            sites = vec![site];
            if context.plan().has(Feature::Upgrade) {
                // Steady time survives a restart only from feature level 3.
                context
                    .world(move |world| world.machine(site).clock.require_checkpoint())
                    .await;
            }
        }
        let boots = context.world(boot_ids).await;
        context.shared::<InitialBoots>().0.get_or_init(|| boots);
        while context.pause(JUMP_INTERVAL).await {
            let offset_ms = rng.error(*rng.pick(&JUMPS_MS_MAX));
            context.reached(if offset_ms > 0 {
                "clock set forward and corrected"
            } else {
                "clock set back and corrected"
            });
            set_clocks(context, sites.clone(), offset_ms).await;
            context.pause(JUMP_INTERVAL).await;
            set_clocks(context, sites.clone(), 0).await;
        }
        Ok(())
    }

    async fn drill(&self, context: &Context) -> Result<(), String> {
        if matches!(self, Self::OneMachine) {
            return Ok(());
        }
        let sites = context.world(|world| world.sites()).await;
        let probe = Probe::new(context, "clock-jumps").await?;
        set_clocks(context, sites.clone(), -HOUR_MS.cast_signed()).await;
        context.sleep(CLOCK_SYNC_TIME).await;
        probe.write(context, SHORT_TTL).await?;
        context.sleep(SHORT_TTL + MARGIN).await;
        probe
            .expect(context, 404, "after all clocks were set back")
            .await?;
        set_clocks(context, sites.clone(), 0).await;
        context.sleep(CLOCK_SYNC_TIME).await;

        probe.write(context, LONG_TTL).await?;
        let site = *context.rng().pick(&sites);
        let step_ms = (STEP_MAX - MARGIN).as_secs().cast_signed() * 1000;
        for step in (1..=STEPS).chain([0]) {
            set_clocks(context, vec![site], step * step_ms).await;
            context.sleep(MARGIN).await;
        }
        context.sleep(CLOCK_SYNC_TIME).await;
        probe
            .expect(context, 200, "after several small jumps of one clock")
            .await
    }
}

async fn set_clocks(context: &Context, sites: Vec<Site>, offset_ms: i64) {
    let set = move |world: &mut World| {
        for site in sites {
            world
                .recorder()
                .event(format_args!("clock offset on {site} set to {offset_ms} ms"));
            world.machine(site).clock.set(offset_ms, 0);
        }
    };
    context.world(set).await;
}

struct Skips;

#[async_trait]
impl Activity for Skips {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        while context.pause(SKIP_INTERVAL).await {
            let duration = rng.up_to(Duration::from_millis(*rng.pick(&SKIPS_MS_MAX)));
            context.world(move |world| world.skip(duration)).await;
            context.reached("all machines suspended under load");
        }
        Ok(())
    }

    async fn drill(&self, context: &Context) -> Result<(), String> {
        let probe = Probe::new(context, "time-skips").await?;
        probe.write(context, LONG_TTL).await?;
        for status in [200, 404] {
            context.world(|world| world.skip(LONG_TTL * 2 / 3)).await;
            context.sleep(MARGIN).await;
            probe.expect(context, status, "after a suspension").await?;
        }
        Ok(())
    }
}
