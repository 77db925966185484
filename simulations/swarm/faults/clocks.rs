//! Wall clocks that jump in both directions, and long suspensions of all machines.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::swarm::{Activity, Context, Definition, Feature};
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
            sites = vec![*rng.pick(&sites)];
        }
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
}
