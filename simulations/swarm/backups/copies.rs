//! Restores a namespace or a bucket under a new name, and compares the copy with the ledger.

use atoll_core::model::ids::RegionId;
use futures_util::future::try_join_all;

use super::commands::{self, Job};
use super::{Backup, QUOTA_RECORDS, writer};
use crate::evidence::Moment;
use crate::swarm::{Call, Container, Context, Key, Kind, Property};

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
    pub cut: Cut,
}

impl RestoredCopy {
    /// Runs the restore, and checks the copy if the job reports success.
    pub async fn run(&self, context: &Context) -> Result<Job, String> {
        let name = format!("copy-{:08x}", context.rng().below(1 << 32));
        let at = self.at.as_ref().map(|at| format!("&at={at}")).unwrap_or_default();
        let action = format!("restore?namespace={}&into={name}{at}", self.source.name);
        let job = commands::run(context, self.region, self.backup.name, &action).await?;
        if job.has_succeeded() {
            match self.compare(context, &name, &job).await {
                Ok(()) => context.reached("restored copy matches the ledger"),
                Err(problem) => context.violation(
                    Property::Honesty,
                    format!("{problem}; expected {:?}; {job}", self.cut),
                ),
            }
        }
        Ok(job)
    }

    async fn compare(&self, context: &Context, name: &str, job: &Job) -> Result<(), String> {
        let mut keys = context.ledger().keys();
        keys.retain(|key| key.container == self.source.name);
        let mut comparisons = Vec::new();
        for key in &keys {
            comparisons.push(self.compare_key(context, key, name, job));
        }
        try_join_all(comparisons).await?;
        if self.source.name == self.backup.container(Kind::Namespace).name {
            check_settings(context, self.region, name).await?;
        }
        Ok(())
    }

    async fn compare_key(&self, context: &Context, key: &Key, name: &str, job: &Job) -> Result<(), String> {
        let copy = Key {
            container: name.to_owned(),
            ..key.clone()
        };
        let found = context.eventually(|| context.read(self.region, &copy)).await?;
        let ledger = context.ledger();
        let mut history = ledger.history(key);
        let since = if history.iter().all(|write| write.region == writer(context)) {
            self.cut.local
        } else if job.omits_a_region() {
            Moment::default()
        } else {
            self.cut.remote
        };
        ledger.check(key, found.as_ref(), since)?;
        history.retain(|write| self.cut.end.is_none_or(|end| write.sent <= end));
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
