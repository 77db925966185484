//! Faults of the S3 service that holds backups and cold data.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::swarm::{Activity, Context, Definition, Feature, Plan};
use crate::world::external::ExternalFaults;

/// Lost, delayed, duplicated and corrupted requests, outages, and full storage.
pub const EXTERNAL_FAULTS: Definition = Definition {
    percent: 40,
    activity: Some(|_| Arc::new(External)),
    ..Definition::DEFAULT
};

const PAUSE: Duration = Duration::from_secs(5);
const OUTAGE: Duration = Duration::from_secs(3);
const OUTAGE_PERCENT: u64 = 35;
const FULL_PERCENT: u64 = 35;
/// Lets a round of archiving run out of space at any of its files.
const FREE_BYTES_MAX: usize = 40_000;
/// Long enough for a successor to replace the file several times.
const STALL: Duration = Duration::from_secs(6);

/// Returns the probabilities of the faults in a run.
pub fn rates(plan: &Plan) -> ExternalFaults {
    if plan.has(Feature::ExternalFaults) {
        ExternalFaults::random(&plan.rng("external fault rates"))
    } else {
        ExternalFaults::default()
    }
}

struct External;

#[async_trait]
impl Activity for External {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let store = context.world(|world| world.external().clone()).await;
        store.set_faults(rates(context.plan()));
        while context.pause(PAUSE).await {
            if context.rng().percent(OUTAGE_PERCENT) {
                store.start_outage("");
                context.pause(OUTAGE).await;
                store.end_outage("");
                continue;
            }
            if context.rng().percent(FULL_PERCENT) {
                store.fill("", context.rng().index(FREE_BYTES_MAX));
                context.pause(PAUSE).await;
                store.add_space();
                continue;
            }
            let name = *context
                .rng()
                .pick(&["/manifest", "/manifest", "/manifest.state", "/owner"]);
            for path in store.paths("").iter().filter(|path| path.ends_with(name)) {
                store.stall_next_write(path, STALL);
            }
        }
        store.heal();
        Ok(())
    }
}
