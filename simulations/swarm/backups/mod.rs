//! Continuous backups, their maintenance, and every kind of restore.

mod budget;
mod commands;
mod copies;
mod damage;
mod drills;
pub mod recovery;
mod routine;
mod undo;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use bytes::Bytes;

use self::routine::Routine;
use super::workloads::placements;
use super::{Container, Context, Definition, Feature, Key, Kind, Level, Plan, faults};
use crate::runner::settings::Settings;

/// A backup of the global data, which the operator maintains and restores from.
pub const BACKUPS: Definition = Definition {
    percent: 8,
    settings: |plan, settings| {
        for backup in Backup::all(plan) {
            backup.configure(plan, settings, backup.name);
        }
    },
    activity: Some(|_| Arc::new(Routine::new(MAIN))),
    ..Definition::DEFAULT
};

const WITH_BACKUPS: Definition = Definition {
    percent: 3,
    requires: &[Feature::Backups],
    ..Definition::DEFAULT
};

/// A placement with its own backup.
pub const PLACEMENT_BACKUPS: Definition = Definition {
    params: |_, params| params.has_placement = true,
    activity: Some(|_| Arc::new(Routine::new(VAULT))),
    ..WITH_BACKUPS
};

/// Corrupt, truncated and deleted files, if the run has backups.
pub const BACKUP_DAMAGE: Definition = Definition {
    percent: 30,
    activity: Some(|_| Arc::new(damage::Damage)),
    ..Definition::DEFAULT
};

/// Every copy of an object is destroyed, and the object is restored.
pub const RESTORE_LOST_OBJECTS: Definition = Definition {
    activity: Some(|_| Arc::new(drills::LostObject)),
    ..WITH_BACKUPS
};

/// An erasure runs while the backup is missing the overwritten data of an unrelated object.
pub const ERASE_BEFORE_BACKUP: Definition = Definition {
    percent: 1,
    activity: Some(|_| Arc::new(drills::Erasure)),
    ..WITH_BACKUPS
};

/// A region is down while another region writes the backup.
pub const BACKUP_DURING_OUTAGE: Definition = Definition {
    fits: |shape| shape.regions > 1,
    activity: Some(|_| Arc::new(drills::Outage)),
    ..WITH_BACKUPS
};

/// If the run has backups, it ends with the loss of the cluster and a restore into a new cluster.
pub const FULL_RESTORE: Definition = Definition {
    percent: 50,
    ..Definition::DEFAULT
};

const MAIN: Backup = Backup {
    name: "main",
    placement: None,
};
const VAULT: Backup = Backup {
    name: "vault",
    placement: Some("vault"),
};
/// Covers the placement that the workloads share. Only a full restore reads this backup.
const SHARED: Backup = Backup {
    name: placements::NAME,
    placement: Some(placements::NAME),
};

/// The bucket of the external store that holds all backups.
const TARGET_BUCKET: &str = "backups";
/// A setting of the workload's namespace, which restores must preserve.
const QUOTA_RECORDS: u64 = 5000;
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(7);
const SHORT_RETENTION: Duration = Duration::from_secs(10);
const LONG_RETENTION: Duration = Duration::from_secs(3600);
/// Number of distinct object contents. Repeats refer to chunks that are archived or already pruned.
const CONTENTS: u64 = 40;

/// A configured backup.
#[derive(Clone, Copy)]
pub struct Backup {
    name: &'static str,
    placement: Option<&'static str>,
}

impl Backup {
    fn all(plan: &Plan) -> Vec<Self> {
        let mut backups = vec![MAIN];
        if plan.has(Feature::PlacementBackups) {
            backups.push(VAULT);
        }
        if plan.has(Feature::Placements) {
            backups.push(SHARED);
        }
        backups
    }

    /// Returns the start of a `[[backup]]` table.
    fn table(self, plan: &Plan, name: &str, prefix: &str) -> String {
        let mut lines = vec![
            "[[backup]]".to_owned(),
            format!("name = '{name}'"),
            format!("target = 's3://{TARGET_BUCKET}/{prefix}'"),
        ];
        lines.extend(
            self.placement
                .map(|placement| format!("placement = '{placement}'")),
        );
        if plan.has(Feature::Encryption) || plan.rng("backup encryption").percent(50) {
            lines.push(format!("key_file = '/keys/{}'", self.name));
        }
        lines.join("\n")
    }

    /// Makes the first region write the backup under `prefix`.
    fn configure(self, plan: &Plan, settings: &mut Settings, prefix: &str) {
        let lines = [
            self.table(plan, self.name, prefix),
            format!("region = '{}'", settings.regions[0]),
            format!("interval_ms = {}", plan.rng("backup interval").between(700, 2500)),
            format!("snapshot_interval_ms = {}", SNAPSHOT_INTERVAL.as_millis()),
            format!("retention_ms = {}", retention(plan).as_millis()),
        ];
        settings.append(&lines.join("\n"));
    }

    /// Returns the namespace or the bucket of the backup's own workload.
    fn container(self, kind: Kind) -> Container {
        let mut container = match kind {
            Kind::Namespace => Container::namespace(&format!("{}-records", self.name)),
            Kind::Bucket => Container::bucket(&format!("{}-objects", self.name)),
        };
        container.settings["quota_records"] = QUOTA_RECORDS.into();
        container.placement = self.placement.map(str::to_owned);
        container.is_exclusive = true;
        container
    }

    fn key(self, kind: Kind, name: &str) -> Key {
        Key {
            kind,
            container: self.container(kind).name,
            name: name.to_owned(),
        }
    }
}

#[derive(Default)]
struct Writer(OnceLock<RegionId>);

/// Returns the region that writes all backups.
fn writer(context: &Context) -> RegionId {
    let first = || {
        context
            .params()
            .machines()
            .region_ids()
            .next()
            .expect("a cluster has a region")
    };
    *context.shared::<Writer>().0.get_or_init(first)
}

/// Returns whether a region writes backups, and must therefore remain in their placements.
pub fn is_writer(context: &Context, region: RegionId) -> bool {
    context.plan().has(Feature::Backups) && region == writer(context)
}

/// Restores the state that a global namespace had at `at` into a copy.
pub async fn restore_copy(context: &Context, namespace: &str, at: WallTime) -> Result<(), String> {
    let action = format!(
        "restore?namespace={namespace}&into={namespace}-copy&at={}",
        format_wall_time(at)
    );
    commands::run(context, writer(context), MAIN.name, &action)
        .await?
        .success()
        .map(drop)
}

fn retention(plan: &Plan) -> Duration {
    // A backup stops reporting missing data when that data expires.
    if plan.has(Feature::EraseBeforeBackup) {
        return LONG_RETENTION;
    }
    *plan
        .rng("backup retention")
        .pick(&[SHORT_RETENTION, LONG_RETENTION])
}

/// Returns whether a node may read a damaged file.
fn has_damage(plan: &Plan) -> bool {
    plan.has(Feature::BackupDamage) || faults::external::rates(plan).corrupted > 0
}

/// Returns whether a region may temporarily run without some of its acknowledged writes. Its backup
/// then correctly records that state, and restored data can be rolled back too.
fn has_rollbacks(plan: &Plan) -> bool {
    plan.has(Feature::RestoreMajority) || plan.has(Feature::LoseMajority)
}

/// Returns a bound on the difference between a timestamp and the true time, unless clocks jump.
fn clock_margin(context: &Context) -> Option<Duration> {
    const DRIFT_MS: u64 = 100;
    let plan = context.plan();
    let has_jumps = plan.has(Feature::ClockJumps) || plan.has(Feature::ClusterClockJumps);
    (!has_jumps).then(|| Duration::from_millis(2 * context.params().clock_error_ms + DRIFT_MS))
}

fn random_kind(context: &Context) -> Kind {
    *context.rng().pick(&[Kind::Namespace, Kind::Bucket])
}

fn random_value(context: &Context, kind: Kind) -> Bytes {
    value(kind, &format!("content-{} ", context.rng().below(CONTENTS)))
}

/// Returns a value for a record, or for an object that has a chunk.
fn value(kind: Kind, text: &str) -> Bytes {
    match kind {
        Kind::Namespace => text.to_owned().into(),
        Kind::Bucket => text.repeat(OBJECT_INLINE_BYTES_MAX / text.len() + 1).into(),
    }
}

/// Repeats a write in the region that writes the backups until it is acknowledged.
async fn store(context: &Context, key: &Key, value: Option<Bytes>) -> Result<(), String> {
    let value = &value;
    let attempt = || async move {
        context
            .write(writer(context), key, value.clone(), Level::Local)
            .await
            .success()
    };
    context.eventually(attempt).await.map(drop)
}
