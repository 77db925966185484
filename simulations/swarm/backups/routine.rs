//! The everyday use of one backup: clients write, and an operator lists, extends, verifies, prunes
//! and restores the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_trait::async_trait;
use atoll_runtime::env::format_wall_time;
use futures_util::future::join5;
use parking_lot::Mutex;

use super::commands::{self, Job, Listing};
use super::copies::{Cut, RestoredCopy};
use super::{
    Backup, budget, clock_margin, has_damage, has_rollbacks, random_kind, random_value, retention, store,
    undo, writer,
};
use crate::evidence::Moment;
use crate::swarm::workloads::{placements, scores};
use crate::swarm::{Activity, Call, Container, Context, Feature, Kind, Level, Property};
use crate::world::external::ChangeKind;
use crate::world::{World, time};

const WRITE_PAUSE: Duration = Duration::from_millis(600);
const LIST_PAUSE: Duration = Duration::from_millis(1500);
const COMMAND_PAUSE: Duration = Duration::from_secs(4);
/// Resolution of the mapping from wall-clock times to simulated times.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// A node without peers follows small clock steps (decision 0100), which add up to less than this.
const CLOCK_STEPS_MAX: Duration = Duration::from_secs(1800);
/// A backup does not detect timestamps that are ahead by less than the interval between its rounds.
const UNDETECTED_SKEW: Duration = Duration::from_millis(3500);
const KEYS_PER_REGION: u64 = 3;
const DELETES_PERCENT: u64 = 20;
const VERSIONED_PERCENT: u64 = 30;
/// Number of listed restore points that are restored after healing.
const FINAL_RESTORES: usize = 3;
const VERSIONED: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

pub struct Routine {
    backup: Backup,
    /// The simulated time at which the true wall clock had each reading.
    samples: Mutex<BTreeMap<String, Moment>>,
    /// The writes that successful `create` jobs have reported as archived.
    archived: Mutex<Cut>,
    /// Restore points that have been listed.
    listed: Mutex<BTreeSet<String>>,
    /// A time at which all sources of restores had data.
    populated_at: Mutex<String>,
}

impl Routine {
    pub fn new(backup: Backup) -> Self {
        Self {
            backup,
            samples: Mutex::default(),
            archived: Mutex::default(),
            listed: Mutex::default(),
            populated_at: Mutex::default(),
        }
    }

    async fn write(&self, context: &Context) {
        let rng = context.rng();
        while context.pause(WRITE_PAUSE).await {
            let region = context.random_region();
            let kind = random_kind(context);
            let key = self
                .backup
                .key(kind, &format!("{region}-{}", rng.below(KEYS_PER_REGION)));
            let value = (!rng.percent(DELETES_PERCENT)).then(|| random_value(context, kind));
            context.write(region, &key, value, Level::Local).await;
        }
    }

    /// Runs a job, and records the guarantee of a successful `create`.
    async fn maintain(&self, context: &Context, action: &str) -> Result<Job, String> {
        let sent = context.now();
        let job = commands::run(context, writer(context), self.backup.name, action).await?;
        if job.has_succeeded() && action.starts_with("create") {
            let mut archived = self.archived.lock();
            archived.local = sent;
            if let Some(margin) = clock_margin(context).filter(|_| !job.omits_a_region()) {
                archived.remote = earlier(sent, margin);
            }
        }
        Ok(job)
    }

    async fn maintain_under_faults(&self, context: &Context) {
        const ACTIONS: [&str; 5] = [
            "create",
            "create?snapshot=true",
            "prune",
            "prune?repack=true",
            "verify",
        ];
        while context.pause(COMMAND_PAUSE).await {
            let action = *context.rng().pick(&ACTIONS);
            if let Ok(job) = self.maintain(context, action).await
                && !has_damage(context.plan())
                && (job.reports("the backup file") || job.reports("cannot be replayed"))
            {
                context.violation(Property::Safety, format!("no file was damaged, but {job}"));
            }
        }
    }

    /// Lists the backup, and checks that no restore point has disappeared before its expiry.
    async fn list(&self, context: &Context) -> Result<Listing, String> {
        let plan = context.plan();
        let known = self.listed.lock().clone();
        let listing = Listing::fetch(context, self.backup.name).await?;
        // Damage removes restore points, and so can a wrong time on which all machines agree.
        if has_damage(plan) || plan.has(Feature::ClusterClockJumps) {
            return Ok(listing);
        }
        let margin = clock_margin(context);
        let cutoff = time::true_time()
            .minus(retention(plan))
            .plus(margin.unwrap_or(CLOCK_STEPS_MAX));
        let cutoff = format_wall_time(cutoff);
        if let Some(lost) = known
            .iter()
            .find(|point| **point > cutoff && !listing.contains(point))
        {
            context.violation(
                Property::Safety,
                format!("the restore point {lost} is no longer listed: {}", listing.0),
            );
        }
        // The times that a fast clock has listed are withdrawn when the clock is corrected.
        if margin.is_some() || known.is_empty() {
            self.listed.lock().extend(listing.bounds().pop());
        }
        Ok(listing)
    }

    async fn list_under_faults(&self, context: &Context) {
        while context.pause(LIST_PAUSE).await {
            // The target or the region may be unavailable.
            let Ok(listing) = self.list(context).await else {
                continue;
            };
            // A prune is most dangerous while every restore point appears to have expired.
            let expiry = format_wall_time(time::true_time().plus(retention(context.plan())));
            if listing.0["updated_at"].as_str() > Some(expiry.as_str()) {
                context.reached("prune requested while the clock was fast");
                let _ = self.maintain(context, "prune").await;
            }
        }
    }

    /// Returns the writes that a restore to the time `at` must and may contain.
    fn expected_at(&self, context: &Context, at: &str, job: &Job) -> Cut {
        if has_rollbacks(context.plan()) {
            return Cut::default();
        }
        if let Some(margin) = clock_margin(context) {
            return self.cut_at(at, margin);
        }
        // A slow clock dates later writes before the restore point, and no machine has the true time
        // if all clocks are wrong.
        match job.restored_time() {
            Some(time) if !context.plan().has(Feature::ClusterClockJumps) => Cut {
                local: self.cut_at(time, UNDETECTED_SKEW).local,
                ..Cut::default()
            },
            _ => Cut::default(),
        }
    }

    fn cut_at(&self, at: &str, margin: Duration) -> Cut {
        let samples = self.samples.lock();
        let before = samples.range(..at.to_owned()).next_back();
        let since = before
            .map(|(_, moment)| earlier(*moment, margin))
            .unwrap_or_default();
        let after = samples.range(at.to_owned()..).next();
        Cut {
            local: since,
            remote: since,
            end: after.map(|(_, moment)| *moment + margin),
        }
    }

    fn newest_copy(&self, context: &Context, source: Container) -> RestoredCopy {
        let plan = context.plan();
        let may_depart = plan.has(Feature::EvictRegions) || plan.has(Feature::DecommissionRegions);
        let region = if may_depart || self.backup.placement.is_some() {
            writer(context)
        } else {
            context.random_region()
        };
        RestoredCopy {
            backup: self.backup,
            source,
            region,
            at: None,
        }
    }

    /// Picks the start or the end of a listed range, or a time within a range.
    fn pick_point(&self, context: &Context, listing: &Listing) -> Option<String> {
        let mut points = listing.bounds();
        if context.rng().percent(50) {
            points.extend(
                self.samples
                    .lock()
                    .keys()
                    .filter(|time| listing.contains(time))
                    .cloned(),
            );
        }
        // The API rejects times in the future, and a restore rejects a source without data.
        let usable = self.populated_at.lock().clone()..format_wall_time(time::true_time());
        points.retain(|point| usable.contains(point));
        (!points.is_empty()).then(|| context.rng().pick(&points).clone())
    }

    /// Restores a random listed point, which may fail only for a reason that the listing shows.
    async fn restore_listed(&self, context: &Context) -> Result<(), String> {
        let is_healed = context.is_healed();
        let before = self.list(context).await?;
        let Some(point) = self.pick_point(context, &before) else {
            return Ok(());
        };
        let copy = RestoredCopy {
            at: Some(point.clone()),
            ..self.newest_copy(context, self.backup.container(random_kind(context)))
        };
        let job = copy
            .run(context, |job| self.expected_at(context, &point, job))
            .await?;
        if job.has_succeeded() {
            context.reached("listed restore point restored");
            return Ok(());
        }
        // A listing cannot show the damage that no verification has found yet.
        if !is_healed && (job.has_target_error() || has_damage(context.plan())) {
            return Ok(());
        }
        let after = self.list(context).await?;
        let is_incomplete = [&before, &after]
            .iter()
            .any(|listing| listing.has_missing_chunks() || listing.has_damaged_batches());
        if after.contains(&point) && !(is_incomplete && job.reports("starting with object")) {
            context.violation(Property::Honesty, format!("{} lists {point}, but {job}", after.0));
        }
        Ok(())
    }

    async fn restore_under_faults(&self, context: &Context) {
        while !has_rollbacks(context.plan()) && context.pause(COMMAND_PAUSE).await {
            // Commands can fail under faults. Wrong results are reported as violations.
            if context.rng().percent(60) {
                let _ = Box::pin(self.restore_listed(context)).await;
                continue;
            }
            let copy = self.newest_copy(context, self.backup.container(random_kind(context)));
            let cut = *self.archived.lock();
            if let Ok(job) = copy.run(context, move |_| cut).await
                && job.reports("would delete or overwrite")
            {
                context.violation(
                    Property::Honesty,
                    format!("the destination was unused, but {job}"),
                );
            }
        }
    }

    /// Waits for a scheduled verification that has started after the faults.
    async fn wait_for_verification(&self, context: &Context) -> Result<(), String> {
        let previous = &context.eventually(|| self.list(context)).await?.0["verified_at"].clone();
        let attempt = || async move {
            let listing = self.list(context).await?;
            if listing.0["verified_at"] == *previous {
                return Err(format!("the backup is not verified: {}", listing.0));
            }
            Ok(())
        };
        context.eventually(attempt).await
    }
}

/// Records whether a node has sealed a batch between two commits of another node.
async fn record_delegation(context: &Context, backup: Backup) {
    let prefix = format!("{}/{}/", super::TARGET_BUCKET, backup.name);
    let mut changes = context.world(|world| world.external().changes()).await;
    changes.retain(|change| matches!(change.kind, ChangeKind::Write) && change.path.starts_with(&prefix));
    let mut last_writer = None;
    let mut has_foreign_batch = false;
    for change in &changes {
        let is_writer = last_writer == Some(&change.sender);
        if change.path.ends_with("/manifest") {
            if is_writer && has_foreign_batch {
                context.reached("backup batch written by another node");
                return;
            }
            last_writer = Some(&change.sender);
            has_foreign_batch = false;
        } else if change.path.ends_with("/index") && !is_writer {
            has_foreign_batch = true;
        }
    }
}

fn earlier(moment: Moment, margin: Duration) -> Moment {
    Moment::after(moment.elapsed().saturating_sub(margin))
}

#[async_trait]
impl Activity for Routine {
    async fn provision(&self, context: &Context) -> Result<(), String> {
        let Some(placement) = self.backup.placement else {
            return Ok(());
        };
        let creation = placements::creation(placement, &[writer(context)]);
        context.send_until_ok(writer(context), &creation).await.map(drop)
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        for kind in [Kind::Namespace, Kind::Bucket] {
            let container = Container {
                region: Some(writer(context)),
                ..self.backup.container(kind)
            };
            let name = context.create(container).await?.name;
            if kind == Kind::Bucket && context.rng().percent(VERSIONED_PERCENT) {
                let call = Call::put(format!("/{name}?versioning")).s3().body(VERSIONED);
                context.send_until_ok(writer(context), &call).await?;
            }
            store(
                context,
                &self.backup.key(kind, "initial"),
                Some(random_value(context, kind)),
            )
            .await?;
        }
        let error = Duration::from_millis(context.params().clock_error_ms);
        *self.populated_at.lock() = format_wall_time(time::true_time().plus(error + SAMPLE_INTERVAL));
        context
            .eventually(|| self.maintain(context, "create"))
            .await?
            .success()?;
        context.eventually(|| self.list(context)).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let (.., undone) = join5(
            Box::pin(self.write(context)),
            Box::pin(self.list_under_faults(context)),
            Box::pin(self.maintain_under_faults(context)),
            Box::pin(self.restore_under_faults(context)),
            Box::pin(undo::run(context, self.backup)),
        )
        .await;
        undone
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let converged_at = context.now();
        record_delegation(context, self.backup).await;
        if has_damage(context.plan()) {
            self.wait_for_verification(context).await?;
        }
        for action in ["create", "prune?repack=true"] {
            context
                .eventually(|| self.maintain(context, action))
                .await?
                .success()?;
        }
        let cut = Cut {
            local: converged_at,
            remote: converged_at,
            end: None,
        };
        let mut sources = context.containers();
        sources.retain(|source| {
            ["objects", scores::NAMESPACE].contains(&source.name.as_str())
                && source.placement.as_deref() == self.backup.placement
        });
        sources.extend([Kind::Namespace, Kind::Bucket].map(|kind| self.backup.container(kind)));
        for source in sources {
            let copy = self.newest_copy(context, source);
            context
                .eventually(|| copy.run(context, move |_| cut))
                .await?
                .success()?;
        }
        for _ in 0..FINAL_RESTORES {
            context
                .eventually(|| Box::pin(self.restore_listed(context)))
                .await?;
        }
        let listing = context.eventually(|| self.list(context)).await?;
        if listing.has_damaged_batches() {
            context.reached("newest restore point restored despite damaged backup files");
            return Ok(());
        }
        commands::complete(context, self.backup.name, "verify")
            .await
            .map(drop)
    }

    async fn drill(&self, context: &Context) -> Result<(), String> {
        if self.backup.placement.is_some() {
            return Ok(());
        }
        budget::drill(context).await
    }

    fn on_tick(&self, _: &Context, world: &mut World) {
        let mut samples = self.samples.lock();
        if samples
            .last_key_value()
            .is_none_or(|(_, last)| world.now() - *last >= SAMPLE_INTERVAL)
        {
            samples.insert(format_wall_time(time::true_time()), world.now());
        }
    }
}
