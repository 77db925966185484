//! Damages the files of backups at rest.

use std::time::Duration;

use async_trait::async_trait;

use super::TARGET_BUCKET;
use crate::swarm::{Activity, Context};
use crate::world::external::FileDamage;

const PAUSE: Duration = Duration::from_secs(3);
/// Percentage of the faults that hit a file outside the batches.
const ROOT_PERCENT: u64 = 25;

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
            // Without this file, only an operator can distinguish the owner from a clone.
            paths.retain(|path| !path.ends_with("/owner"));
            if !paths.is_empty() {
                let path: &String = rng.pick(&paths);
                store.damage(
                    path,
                    *rng.pick(&[FileDamage::Flip, FileDamage::Truncate, FileDamage::Delete]),
                );
                context.reached("backup file damaged");
            }
        }
        Ok(())
    }
}
