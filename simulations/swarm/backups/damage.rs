//! Damages the files of backups at rest.

use std::time::Duration;

use async_trait::async_trait;

use super::{MAIN, TARGET_BUCKET, commands, writer};
use crate::swarm::{Activity, Context, Feature};
use crate::world::external::FileDamage;

const PAUSE: Duration = Duration::from_secs(3);
/// Percentage of the faults that hit a file outside the batches.
const ROOT_PERCENT: u64 = 25;
const KINDS: [FileDamage; 3] = [FileDamage::Flip, FileDamage::Truncate, FileDamage::Delete];

pub struct Damage;

#[async_trait]
impl Activity for Damage {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let rng = context.rng();
        let store = context.world(|world| world.external().clone()).await;
        // A backup survives the loss of either the manifest or its copy.
        let spared = *rng.pick(&[["/manifest", "/page"], ["/manifest.copy", "/page.copy"]]);
        while context.pause(PAUSE).await {
            let hits_batch = !rng.percent(ROOT_PERCENT);
            let mut paths = store.paths(&format!("{TARGET_BUCKET}/"));
            paths.retain(|path| path.contains("/batches/") == hits_batch);
            paths.retain(|path| !spared.iter().any(|name| path.ends_with(*name)));
            // The drill damages this file, because its repair can need the operator.
            paths.retain(|path| !path.ends_with("/owner"));
            if !paths.is_empty() {
                let path: &String = rng.pick(&paths);
                store.damage(path, *rng.pick(&KINDS));
                context.reached("backup file damaged");
            }
        }
        Ok(())
    }

    /// A running writer repairs the `owner` file. After a restart, only the operator can distinguish
    /// the owner from a clone, so the advice of the error must work.
    async fn drill(&self, context: &Context) -> Result<(), String> {
        if !context.plan().has(Feature::Backups) {
            return Ok(());
        }
        commands::complete(context, MAIN.name, "create").await?;
        let region = writer(context);
        let kind = *context.rng().pick(&KINDS);
        let restarts = context.rng().percent(50);
        let path = format!("{TARGET_BUCKET}/{}/owner", MAIN.name);
        context
            .world(move |world| {
                world.external().damage(&path, kind);
                for site in world.members_of(region).into_iter().filter(|_| restarts) {
                    world.crash(site, 0);
                    world.boot(site);
                }
            })
            .await;
        context.reached("owner file damaged");
        let mut job = context
            .eventually(|| commands::run(context, region, MAIN.name, "create"))
            .await?;
        if restarts && job.reports("`atoll backup claim main --force`") {
            job = commands::complete(context, MAIN.name, "claim?force=true").await?;
        }
        job.success().map(drop)
    }
}
