//! `atoll backup restore`, which runs one job for the global data and one for each placement.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use atoll_client::admin::backups::{Backup, BackupAction, BackupJob, RestoreQuery, RestoreStatus};
use atoll_client::admin::placements::PlacementDefinition;
use atoll_core::model::cluster::placement::{GLOBAL, PlacementName};
use atoll_core::model::ids::Namespace;
use clap::Args;
use serde::Serialize;
use tokio::time::Instant;

use crate::client_command::Context;
use crate::commands::cluster::placement;
use crate::commands::protection::backup::{self, JobArgs};
use crate::connection::ConnectionArgs;
use crate::endpoints::BaseUrl;
use crate::error::{CliError, CommandOutcome, note};
use crate::output::ignore_closed_output;
use crate::progress::{PollPace, Poller};
use crate::{args, text};

/// Time for which the command waits for a cluster or placement that has just been started.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum difference between this machine's clock and the cluster's, if `--at` is a duration.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(30);

/// Arguments of `backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll backup restore --lost
  atoll backup restore --namespace shop --at 10m --dry-run
  atoll backup restore --bucket photos --prefix 2026/ --into photos-copy --at 2027-01-31T12:00:00Z
  atoll backup restore --all
With --at, a namespace is rolled back, so keys that were created later are deleted. Any other restore needs --force to delete or overwrite a key.
An incomplete restore restores everything else, lists the missing data and exits with 1.")]
#[command(group = clap::ArgGroup::new("scope").args(["all", "namespace", "lost"]).required(true).multiple(true))]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    job: JobArgs,
    /// A UTC time, a duration ago such as `10m`, or `end` for all archived changes [default: the
    /// newest restore point]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<RestoreTime>,
    /// Restore all data, settings, access keys and placements into an empty cluster
    #[arg(long, conflicts_with_all = ["namespace", "prefix", "into", "keep_extra"])]
    all: bool,
    /// Only repair unreadable objects, in all buckets or in --bucket; safe while clients write
    #[arg(long, conflicts_with_all = ["all", "at", "into", "keep_extra", "force"])]
    lost: bool,
    /// The namespace or bucket to restore, as NAME or TENANT/NAME
    #[arg(long, visible_alias = "bucket", value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Restore only the keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Write to this namespace or bucket instead of the original, as NAME or TENANT/NAME
    #[arg(long, value_name = "NAME")]
    into: Option<Namespace>,
    /// With --all, the regions of a placement; can be repeated [default: its original regions]
    #[arg(long, value_name = "PLACEMENT=REGION,...", value_parser = parse_place, conflicts_with_all = ["namespace", "lost", "dry_run", "no_wait"])]
    place: Vec<(PlacementName, String)>,
    /// Read the backup and show what would change, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Keep the keys that did not exist at the restore point
    #[arg(long)]
    keep_extra: bool,
    /// Allow deleting or overwriting any key; with --all, serve requests even if data is missing
    #[arg(long)]
    force: bool,
    /// With --all, the same as --force
    #[arg(long, hide = true)]
    skip_corrupt: bool,
    /// Do not restore access keys, which need the original cluster's auth.key
    #[arg(long, conflicts_with_all = ["namespace", "lost"])]
    skip_access_keys: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
}

/// The value of `--at`.
#[derive(Debug, Clone)]
struct RestoreTime {
    text: String,
    /// Whether the time was computed from a duration and this machine's clock.
    is_relative: bool,
}

fn parse_time(argument: &str) -> Result<RestoreTime, String> {
    let text = args::absolute_time(argument)?;
    let is_relative = text != argument;
    Ok(RestoreTime { text, is_relative })
}

/// Fails if this machine's clock differs from the cluster's. Version 1.0.0 does not report its time.
async fn check_clock(connection: &ConnectionArgs) -> Result<(), CliError> {
    let client = connection.client()?;
    let list = until_started(async || Ok(client.configured_backups().await?)).await?;
    let text = list.time.unwrap_or_default();
    let Ok(time) = humantime::parse_rfc3339(&text) else {
        return Ok(());
    };
    let difference = SystemTime::now()
        .duration_since(time)
        .unwrap_or_else(|ahead| ahead.duration());
    if difference <= CLOCK_DIFFERENCE_MAX {
        return Ok(());
    }
    Err(CliError::Input(format!(
        "this machine's clock differs from the cluster's, which shows {text}, so nothing was changed: \
         pass a UTC time to --at instead of a duration"
    )))
}

fn parse_place(text: &str) -> Result<(PlacementName, String), String> {
    let (name, regions) = text.split_once('=').ok_or("use PLACEMENT=REGION,...")?;
    let name = name.parse::<PlacementName>().map_err(|error| error.to_string())?;
    Ok((name, regions.to_owned()))
}

impl RestoreArgs {
    fn action(&self) -> BackupAction<'_> {
        BackupAction::Restore(RestoreQuery {
            at: self.at.as_ref().map(|at| at.text.as_str()),
            namespace: self.namespace.as_ref().map(Namespace::as_str),
            prefix: self.prefix.as_deref(),
            into: self.into.as_ref().map(Namespace::as_str),
            all: self.all,
            lost: self.lost,
            dry_run: self.dry_run,
            keep_extra: self.keep_extra,
            force: self.force,
            skip_corrupt: self.skip_corrupt,
            skip_access_keys: self.skip_access_keys,
        })
    }
}

/// Runs `backup restore`.
pub(crate) async fn run(args: &RestoreArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    if args.at.as_ref().is_some_and(|at| at.is_relative) {
        Box::pin(check_clock(&context.connection)).await?;
    }
    if let Some(destination) = args.into.as_ref().or(args.namespace.as_ref()) {
        if !args.yes && !args.dry_run && !args.lost {
            let prefix = args.prefix.as_deref().unwrap_or_default();
            args::confirm(
                &format!("replacing the contents of {destination}/{prefix}"),
                "restore",
            )?;
        }
        return backup::start(&args.job, args.action(), context).await;
    }
    if args.job.no_wait || context.connection.options.placement.is_some() {
        note("only one backup is restored; each placement needs a separate command");
        return backup::start(&args.job, args.action(), context).await;
    }
    let global = RestoreEngine::connect(&context.connection).await?;
    let backups = global.connection.client()?.configured_backups().await?.backups;
    for (name, regions) in &args.place {
        create_placement(*name, regions, global.connection.clone()).await?;
    }
    let mut restore = ClusterRestore {
        args,
        backups,
        context,
        report: Report::default(),
    };
    restore.run(global).await?;
    let report = restore.report;
    ignore_closed_output(context.show_if_json(&report))?;
    if report.problems.is_empty() {
        return Ok(CommandOutcome::Success);
    }
    Err(CliError::JobFailed(report.problems.join("\n")))
}

async fn create_placement(
    name: PlacementName,
    regions: &str,
    mut connection: ConnectionArgs,
) -> Result<(), CliError> {
    connection.raise_timeout(placement::CREATE_TIMEOUT_MS);
    let client = connection.client()?;
    let definition = PlacementDefinition {
        regions: regions.split(',').map(str::to_owned).collect(),
        transit: None,
        partitions: None,
    };
    until_started(async || {
        client.create_placement(name.as_str(), &definition).await?;
        Ok(())
    })
    .await
}

/// Repeats an idempotent request while the cluster is starting.
async fn until_started<T>(mut request: impl AsyncFnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut poller = Poller::new(PollPace::Fast);
    let mut is_reported = false;
    loop {
        match request().await {
            Err(CliError::Client(error)) if error.is_temporary() && Instant::now() < deadline => {
                if !is_reported {
                    is_reported = true;
                    note(&format!("{error}; retrying"));
                }
                poller.pause().await;
            }
            result => return result,
        }
    }
}

/// The global data or a placement, with a connection to a node that accepts its jobs.
struct RestoreEngine {
    connection: ConnectionArgs,
    status: RestoreStatus,
}

impl RestoreEngine {
    /// Connects to the first endpoint that responds.
    async fn connect(connection: &ConnectionArgs) -> Result<Self, CliError> {
        let mut endpoints = connection.nodes();
        until_started(async || {
            let connection = ConnectionArgs {
                endpoints: endpoints.clone(),
                ..connection.clone()
            };
            endpoints.rotate_left(1);
            let status = connection.client()?.restore_status().await?;
            Ok(Self { connection, status })
        })
        .await
    }

    /// Connects to a placement, directly if the global engine's node does not forward its jobs.
    async fn placement(&self, name: &str) -> Result<Self, CliError> {
        let urls = self.status.placements.get(name).ok_or_else(|| {
            CliError::Input(format!("its backup was not read, because the placement does not exist yet: restore it with --place {name}=REGION,..."))
        })?;
        let mut connection = self.connection.clone();
        connection.options.placement = name.parse().ok();
        let mut members: Vec<BaseUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
        // Credentials that were meant for HTTPS are never sent in plaintext.
        members.retain(|member| member.is_https() || !connection.endpoints[0].is_https());
        if !members.is_empty() {
            connection.endpoints = members;
        }
        Self::connect(&connection).await
    }

    fn name(&self) -> Option<&str> {
        self.connection
            .options
            .placement
            .as_ref()
            .map(PlacementName::as_str)
    }
}

/// The output with `--json`.
#[derive(Default, Serialize)]
struct Report {
    /// The first job, which is normally that of the global data.
    #[serde(flatten)]
    first: Option<BackupJob>,
    /// The further jobs, by placement.
    placements: BTreeMap<String, BackupJob>,
    /// Empty if everything was restored.
    problems: Vec<String>,
}

/// A restore with `--all` or `--lost`. A failure in one placement does not stop the other jobs.
struct ClusterRestore<'a> {
    args: &'a RestoreArgs,
    backups: Vec<Backup>,
    context: &'a mut Context,
    report: Report,
}

impl ClusterRestore<'_> {
    async fn run(&mut self, global: RestoreEngine) -> Result<(), CliError> {
        let args = self.args;
        let named = args.job.backup.map(|name| name.to_string());
        let table = self
            .backups
            .iter()
            .find(|backup| Some(&backup.name) == named.as_ref());
        if let Some(placement) = table.and_then(|backup| backup.placement.clone()) {
            return self.restore(&global.placement(&placement).await?, named).await;
        }
        let resumes = args.all && !args.dry_run && Self::only_placements_remain(&global).await;
        if !resumes {
            self.restore(&global, named).await?;
        }
        // After a partial result, the placements exist and can be restored too.
        let has_stopped = |job: &BackupJob| !job.has_succeeded() && job.missing.is_empty();
        if args.all && !resumes && self.report.first.as_ref().is_none_or(has_stopped) {
            return Ok(());
        }
        let global = RestoreEngine::connect(&global.connection).await?;
        let mut names: Vec<String> = global.status.placements.keys().cloned().collect();
        names.extend(self.backups.iter().filter_map(|backup| backup.placement.clone()));
        names.sort();
        names.dedup();
        for name in names {
            if let Err(error) = self.restore_placement(&global, &name).await {
                self.report.problems.push(format!("placement {name}: {error}"));
            }
        }
        Ok(())
    }

    /// Returns whether the global data is in place, and a placement still needs its restore.
    async fn only_placements_remain(global: &RestoreEngine) -> bool {
        let status = &global.status;
        if needs_restore(status) {
            return false;
        }
        for name in status.placements.keys() {
            if global
                .placement(name)
                .await
                .is_ok_and(|engine| needs_restore(&engine.status))
            {
                return true;
            }
        }
        false
    }

    async fn restore_placement(&mut self, global: &RestoreEngine, name: &str) -> Result<(), CliError> {
        if self.args.dry_run && !global.status.placements.contains_key(name) {
            return Err(CliError::Input(
                "a dry run does not create the placement, so its backup was not checked: run `atoll \
                 backup verify --config` in one of its regions"
                    .to_owned(),
            ));
        }
        let engine = global.placement(name).await?;
        if self.args.lost || self.args.dry_run || needs_restore(&engine.status) {
            self.restore(&engine, None).await?;
        }
        Ok(())
    }

    /// Chooses the backup of an engine.
    fn source(&self, engine: &RestoreEngine) -> Option<String> {
        let mut tables = self
            .backups
            .iter()
            .filter(|backup| backup.placement.as_deref() == engine.name());
        if self.args.lost {
            return tables
                .min_by_key(|backup| backup.region.is_none())
                .map(|backup| backup.name.clone());
        }
        let only = tables.next().filter(|_| tables.next().is_none());
        engine
            .status
            .source
            .clone()
            .or(only.map(|backup| backup.name.clone()))
    }

    async fn restore(&mut self, engine: &RestoreEngine, named: Option<String>) -> Result<(), CliError> {
        let subject = engine
            .name()
            .map_or("global data".to_owned(), |name| format!("placement {name}"));
        for warning in &engine.status.warnings {
            note(&format!("warning: {}", text::escape(warning)));
        }
        let Some(source) = named.or_else(|| self.source(engine)) else {
            let exit = engine
                .name()
                .filter(|_| engine.status.pending)
                .map(|name| format!(", or abandon the data with `atoll placement open {name} --force`"));
            self.report.problems.push(format!(
                "{subject}: no backup could be selected: check the [[backup]] tables in regions.toml \
                 and name the backup in the command{}",
                exit.unwrap_or_default()
            ));
            return Ok(());
        };
        let client = engine.connection.client()?;
        let action = self.args.action();
        let job = until_started(async || Ok(client.start_backup_job(&source, action).await?)).await?;
        note(&format!(
            "{subject}: started job {} with backup {source}; if this command is interrupted, repeat it",
            job.id
        ));
        let job = backup::follow(&job.id, &engine.connection).await?;
        backup::show_report(&job, self.context)?;
        ignore_closed_output(self.context.output.flush())?;
        if !job.has_succeeded() {
            self.report.problems.push(format!("{subject}: {}", job.message));
        }
        if self.report.first.is_none() {
            self.report.first = Some(job);
        } else {
            self.report
                .placements
                .insert(engine.name().unwrap_or(GLOBAL).to_owned(), job);
        }
        Ok(())
    }
}

/// A placement that is not pending can have data that is newer than the global restore point.
fn needs_restore(status: &RestoreStatus) -> bool {
    status.pending || (!status.restored && (status.source.is_some() || !status.warnings.is_empty()))
}
