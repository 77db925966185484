//! Restores a namespace or a bucket under a new name, and compares the copy with the ledger.

use std::time::Duration;

use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use futures_util::future::{join, try_join_all};

use super::commands::{self, Job};
use super::{Backup, QUOTA_RECORDS, writer};
use crate::evidence::Moment;
use crate::swarm::workloads::scores;
use crate::swarm::{Call, Container, Context, Feature, Key, Kind, Property};
use crate::world::World;

const INTERRUPTED_PERCENT: u64 = 40;
/// Time for which an interruption waits for the restore to start writing.
const INTERRUPTION_WINDOW: Duration = Duration::from_secs(4);
/// Approximate time that a restore takes to write a copy.
const WRITE_TIME: Duration = Duration::from_millis(40);

/// The writes that a restore point must and may include.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cut {
    /// The writes that the backup's region acknowledged by this time are included.
    pub local: Moment,
    /// The writes that any region acknowledged by this time are included, unless the restore reports
    /// an unreachable region.
    pub remote: Moment,
    /// The writes that were sent after this time are excluded.
    pub end: Option<Moment>,
}

/// A restore with `--into`.
pub struct RestoredCopy {
    pub backup: Backup,
    pub source: Container,
    pub region: RegionId,
    /// The value of `--at`.
    pub at: Option<String>,
}

impl RestoredCopy {
    /// Runs the restore, and checks the copy if the job reports success.
    pub async fn run(&self, context: &Context, expected: impl FnOnce(&Job) -> Cut) -> Result<Job, String> {
        let name = format!("copy-{:08x}", context.rng().below(1 << 32));
        let at = self.at.as_ref().map(|at| format!("&at={at}")).unwrap_or_default();
        let action = format!("restore?namespace={}&into={name}{at}", self.source.name);
        let command = Box::pin(commands::run(context, self.region, self.backup.name, &action));
        let (job, ()) = join(command, self.interrupt(context, &name)).await;
        let job = job?;
        if job.has_succeeded() {
            let cut = expected(&job);
            match self.compare(context, &name, &job, cut).await {
                Ok(()) => context.reached("restored copy matches the ledger"),
                Err(problem) => {
                    context.violation(Property::Honesty, format!("{problem}; expected {cut:?}; {job}"));
                }
            }
        }
        Ok(job)
    }

    /// Sometimes crashes the node that is writing the copy. Random crashes rarely hit that period.
    async fn interrupt(&self, context: &Context, name: &str) {
        if !context.plan().has(Feature::Crashes) || !context.rng().percent(INTERRUPTED_PERCENT) {
            return;
        }
        let region = self.region;
        let deadline = context.now() + INTERRUPTION_WINDOW;
        while context.now() < deadline && context.pause(WRITE_TIME).await {
            let copy: Namespace = name.parse().expect("the name is valid");
            if context
                .world(move |world| crash_writer(world, region, &copy))
                .await
            {
                context.reached("node crashed during a restore");
                return;
            }
        }
    }

    async fn compare(&self, context: &Context, name: &str, job: &Job, cut: Cut) -> Result<(), String> {
        let mut keys = context.ledger().keys();
        keys.retain(|key| key.container == self.source.name);
        let mut comparisons = Vec::new();
        for key in &keys {
            comparisons.push(self.compare_key(context, key, name, job, cut));
        }
        try_join_all(comparisons).await?;
        if self.source.name == self.backup.container(Kind::Namespace).name {
            check_settings(context, self.region, name).await?;
        }
        if self.source.name == scores::NAMESPACE {
            Box::pin(scores::check_copy(context, self.region, name)).await?;
        }
        Ok(())
    }

    async fn compare_key(
        &self,
        context: &Context,
        key: &Key,
        name: &str,
        job: &Job,
        cut: Cut,
    ) -> Result<(), String> {
        let copy = Key {
            container: name.to_owned(),
            ..key.clone()
        };
        let found = context.eventually(|| context.read(self.region, &copy)).await?;
        let ledger = context.ledger();
        let mut history = ledger.history(key);
        let since = if history.iter().all(|write| write.region == writer(context)) {
            cut.local
        } else if job.omits_a_region() {
            Moment::default()
        } else {
            cut.remote
        };
        ledger.check(key, found.as_ref(), since)?;
        history.retain(|write| cut.end.is_none_or(|end| write.sent <= end));
        let may_be_unwritten =
            found.is_none() && !history.iter().any(|write| write.is_acknowledged_by(since));
        if may_be_unwritten || history.iter().any(|write| write.value == found) {
            return Ok(());
        }
        Err(format!(
            "{copy} reflects a write after the restore point: {}",
            ledger.describe_history(key)
        ))
    }
}

/// Crashes and restarts the node that runs a region's jobs, if that node has created `copy`.
fn crash_writer(world: &mut World, region: RegionId, copy: &Namespace) -> bool {
    for site in world.members_of(region) {
        if world.handles(site).is_some_and(|node| {
            node.groups.leads_group(SYSTEM_PARTITION) && node.namespaces.is_configured(copy)
        }) {
            world.crash(site, 0);
            world.boot(site);
            return true;
        }
    }
    false
}

/// Checks that a restored namespace has the settings of the workload's namespace.
pub async fn check_settings(context: &Context, region: RegionId, namespace: &str) -> Result<(), String> {
    let reply = context
        .send_until_ok(region, &Call::get(format!("/v1/data/{namespace}")))
        .await?;
    if reply.json()["quota_records"] == QUOTA_RECORDS {
        return Ok(());
    }
    Err(format!("the quota was not restored: {reply}"))
}
