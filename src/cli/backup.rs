//! `atoll backup`: creates, inspects, prunes and restores backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_api::v1::cluster::backups::{Backup, BackupJob, BackupJobs, Backups, ColdStoreOwner, JobProgress};
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::BackupName;
use atoll_services::backup::{self, JobProgressTracker, Target};
use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::{HumanBytes, HumanDuration};
use tokio::time::Instant;

use crate::client::{Client, Request, RequestPath};
use crate::client_command::Context;
use crate::connection::ConnectionArgs;
use crate::error::{CliError, CommandOutcome, note};
use crate::output::ignore_closed_output;
use crate::progress::{PollPace, Poller, REDRAW_INTERVAL, StatusLine};
use crate::recovery_secrets::SecretsCommand;
use crate::restore::{self, RestoreArgs};
use crate::text;

const BACKUPS: &str = "/v1/cluster/backups";
const JOBS: &str = "/v1/cluster/backup-jobs";
/// Interval at which a command that follows a job renews a login with `--auth-key`.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);
/// Allows for a target that times out.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(180);

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Backups are defined by [[backup]] tables in regions.toml, and run continuously.
Jobs run in the cluster. They continue if the command is interrupted or a node restarts."
)]
pub enum BackupCommand {
    /// Archive all changes so far, and wait until they are restorable
    Create {
        #[command(flatten)]
        job: JobArgs,
        /// Also verify and repair the backup, and take a new base snapshot
        #[arg(long)]
        snapshot: bool,
    },
    /// Show each backup and the times to which it can be restored
    List {
        /// Read the backups in this regions.toml directly, without a running cluster
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Check every file of a backup, and replay its log
    Verify {
        #[command(flatten)]
        job: JobArgs,
        /// Read the backup in this regions.toml directly, without a running cluster
        #[arg(long, value_name = "FILE", conflicts_with = "no_wait")]
        config: Option<PathBuf>,
    },
    /// Make this cluster the owner of a backup's target, and add a restore point
    #[command(
        after_help = "Needed only if this cluster replaces the owner, as after restoring disk snapshots. Never claim production's backup from a clone."
    )]
    Claim {
        #[command(flatten)]
        job: JobArgs,
        /// Take the target from its current owner, whose restore points then expire normally
        #[arg(long)]
        force: bool,
    },
    /// Remove the restore points that are older than retention_ms
    Prune {
        #[command(flatten)]
        job: JobArgs,
        /// Rewrite every file that contains any unused object data
        #[arg(long)]
        repack: bool,
    },
    /// Restore a namespace or bucket, or a whole backup into a new cluster
    Restore(RestoreArgs),
    /// Save the secrets for a disaster recovery in one file, or unpack that file
    #[command(subcommand)]
    Secrets(SecretsCommand),
    /// List recent jobs, or wait for one
    Jobs {
        /// ID of the job to wait for
        id: Option<String>,
    },
    /// Cancel a job; its earlier changes remain
    Cancel {
        /// ID of the job
        id: String,
    },
}

/// Arguments common to all jobs.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// Name of the backup; optional if there is only one
    pub(super) backup: Option<BackupName>,
    /// Return once the job has been accepted
    #[arg(long)]
    pub(super) no_wait: bool,
}

pub(super) fn flag(name: &'static str, is_set: bool) -> (&'static str, Option<&'static str>) {
    (name, is_set.then_some("true"))
}

/// Runs `backup`.
pub async fn run(command: BackupCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        BackupCommand::List { config } => list(config.as_deref(), context).await,
        BackupCommand::Create { job, snapshot } => {
            start(&job, "create", &[flag("snapshot", snapshot)], context).await
        }
        BackupCommand::Claim { job, force } => start(&job, "claim", &[flag("force", force)], context).await,
        BackupCommand::Prune { job, repack } => {
            start(&job, "prune", &[flag("repack", repack)], context).await
        }
        BackupCommand::Verify { job, config: None } => start(&job, "verify", &[], context).await,
        BackupCommand::Verify {
            job,
            config: Some(config),
        } => verify_offline(&job, &config, context).await,
        BackupCommand::Restore(args) => restore::run(&args, context).await,
        BackupCommand::Secrets(command) => command.run(context).await,
        BackupCommand::Jobs { id: Some(id) } => wait(&id, context).await,
        BackupCommand::Jobs { id: None } => list_jobs(context).await,
        BackupCommand::Cancel { id } => {
            let request = Request::new(Method::DELETE, RequestPath::new(JOBS).segment(&id)?);
            let job: BackupJob = context
                .connection
                .client()?
                .send_json(request, "cancel the job")
                .await?;
            context.show(&job, &format!("{}: {}", job.state, job.message))?;
            Ok(CommandOutcome::from(job.state == "canceled"))
        }
    }
}

async fn list_jobs(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let list: BackupJobs = context
        .connection
        .client()?
        .send_json(Request::get(RequestPath::new(JOBS)), "list the jobs")
        .await?;
    let rows = list.jobs.iter().map(|job| {
        let status = if job.state == "running" {
            describe_running(job)
        } else {
            job.message.clone()
        };
        [
            &job.id,
            &job.requested_at,
            &job.backup,
            &job.kind,
            &job.state,
            &status,
        ]
        .map(String::clone)
    });
    context.show(
        &list,
        &text::columns(
            ["job", "requested", "backup", "kind", "state", "status"],
            rows,
            "no recent jobs",
        ),
    )?;
    Ok(CommandOutcome::Success)
}

/// Runs `storage claim`.
pub(super) async fn claim_cold_store(force: bool, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let path = RequestPath::new("/v1/cluster/storage/claim").query_optional("force", force.then_some("true"));
    let request = Request::new(Method::POST, path).with_timeout(LIST_TIMEOUT);
    let owner: ColdStoreOwner = context
        .connection
        .client()?
        .send_json(request, "claim the cold store")
        .await?;
    context.show(
        &owner,
        &format!("this cluster owns the cold store of {}", owner.region),
    )?;
    Ok(CommandOutcome::Success)
}

/// Returns the index of the backup that the arguments select.
fn select(args: &JobArgs, names: &[&str]) -> Result<usize, CliError> {
    let only = (names.len() == 1).then_some(0);
    let found = args.backup.map_or(only, |wanted| {
        names.iter().position(|name| *name == wanted.as_str())
    });
    found.ok_or_else(|| CliError::Usage(match names {
        [] => "no backup is configured: add a [[backup]] table to regions.toml, as described in docs/operations/backups.md".to_owned(),
        _ => format!("name one of the configured backups: {}", names.join(", ")),
    }))
}

pub(super) async fn start(
    args: &JobArgs,
    action: &str,
    query: &[(&'static str, Option<&str>)],
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let list = configured(&client).await?.backups;
    let names: Vec<&str> = list.iter().map(|backup| backup.name.as_str()).collect();
    let job = submit(&client, names[select(args, &names)?], action, query).await?;
    if args.no_wait {
        context.show(&job, &format!("started job {}", job.id))?;
        return Ok(CommandOutcome::Success);
    }
    note(&format!(
        "started job {}, which continues if this command is interrupted",
        job.id
    ));
    wait(&job.id, context).await
}

/// Lists the configured backups without reading their targets.
pub(super) async fn configured(client: &Client) -> Result<Backups, CliError> {
    let request = Request::get(RequestPath::new(BACKUPS).query("names_only", "true"));
    Ok(client.send_json::<Backups>(request, "list the backups").await?)
}

pub(super) async fn submit(
    client: &Client,
    backup: &str,
    action: &str,
    query: &[(&'static str, Option<&str>)],
) -> Result<BackupJob, CliError> {
    let path = RequestPath::new(BACKUPS).segment(backup)?.segment(action)?;
    let path = query
        .iter()
        .fold(path, |path, (name, value)| path.query_optional(name, *value));
    Ok(client
        .send_json(Request::new(Method::POST, path), &format!("{action} the backup"))
        .await?)
}

/// Shows the progress of a job until it has finished, and returns it with all missing data.
pub(super) async fn follow(id: &str, connection: &ConnectionArgs) -> Result<BackupJob, CliError> {
    let mut client = connection.client()?;
    let mut logged_in_at = Instant::now();
    let mut status = StatusLine::default();
    let mut poller = Poller::new(PollPace::Fast);
    let mut job = loop {
        if logged_in_at.elapsed() >= LOGIN_INTERVAL {
            client = connection.client()?;
            logged_in_at = Instant::now();
        }
        match client
            .send_json::<BackupJob>(Request::get(RequestPath::new(JOBS).segment(id)?), "get the job")
            .await
        {
            Ok(job) if job.state != "running" => break job,
            Ok(job) => status.show(describe_running(&job)),
            Err(error) if error.is_temporary() => status.show(format!("{error}; retrying")),
            Err(error) => return Err(error.into()),
        }
        poller.pause().await;
    };
    let mut page = 0;
    while (job.missing.len() as u64) < job.rows.get("missing").copied().unwrap_or(0) {
        page += 1;
        let path = RequestPath::new(JOBS)
            .segment(id)?
            .query("missing_page", &page.to_string());
        let next: BackupJob = client
            .send_json(Request::get(path), "list the missing data")
            .await?;
        if next.missing.is_empty() {
            break;
        }
        job.missing.extend(next.missing);
    }
    Ok(job)
}

/// Describes the progress of a running job, with the error that delays it.
fn describe_running(job: &BackupJob) -> String {
    let progress = describe(&job.progress);
    if job.message.is_empty() {
        return progress;
    }
    format!("{progress} ({})", job.message)
}

/// Shows the progress of a job until it has finished, and then its result.
async fn wait(id: &str, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let job = follow(id, &context.connection).await?;
    ignore_closed_output(context.show_if_json(&job))?;
    show_report(&job, context)?;
    if job.state != "succeeded" {
        return Err(CliError::Input(job.message));
    }
    // Version 1.0.0 reports an incomplete restore as a success.
    Ok(CommandOutcome::from(!job.rows.contains_key("skipped_corrupt")))
}

/// Prints the changes and the missing data of a finished job, unless `--json` is set.
pub(super) fn show_report(job: &BackupJob, context: &mut Context) -> Result<(), CliError> {
    let mut lines: Vec<String> = job
        .examples
        .iter()
        .map(|example| format!("  {}", text::escape(example)))
        .collect();
    lines.sort();
    lines.extend(
        job.missing
            .iter()
            .map(|entry| format!("  missing: {}", text::escape(entry))),
    );
    if job
        .rows
        .iter()
        .filter(|(outcome, _)| *outcome != "unchanged")
        .map(|(_, count)| count)
        .sum::<u64>()
        > lines.len() as u64
    {
        lines.push("  ...".to_owned());
    }
    let counts: Vec<String> = job
        .rows
        .iter()
        .map(|(outcome, count)| format!("{} {outcome}", text::count(*count)))
        .collect();
    lines.extend((!counts.is_empty()).then(|| counts.join(", ")));
    lines.extend((job.state == "succeeded").then(|| job.message.clone()));
    if context.connection.json || lines.is_empty() {
        return Ok(());
    }
    ignore_closed_output(context.output.line(&lines.join("\n")))
}

async fn verify_offline(
    args: &JobArgs,
    config: &Path,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let backups = ClusterConfig::load(config)?.backups;
    let config = &backups[select(
        args,
        &backups
            .iter()
            .map(|backup| backup.name.as_str())
            .collect::<Vec<_>>(),
    )?];
    let progress = JobProgressTracker::default();
    let mut status = StatusLine::default();
    let mut verifying = Box::pin(async {
        backup::verify(
            &Target::open(&config.target).await?,
            (std::env::temp_dir().as_path(), 0),
            &progress,
        )
        .await
    });
    let message = loop {
        match tokio::time::timeout(REDRAW_INTERVAL, &mut verifying).await {
            Ok(result) => break result.map_err(|error| CliError::Input(error.to_string()))?,
            Err(_) => status.show(describe(&JobProgress::from(&progress.report()))),
        }
    };
    drop(status);
    context.show(
        &serde_json::json!({ "state": "succeeded", "message": message }),
        &message,
    )?;
    Ok(CommandOutcome::Success)
}

async fn list(config: Option<&Path>, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let list = match config {
        Some(config) => Backups::read(&ClusterConfig::load(config)?.backups, |_| false).await,
        None => {
            context
                .connection
                .client()?
                .send_json(
                    Request::get(RequestPath::new(BACKUPS)).with_timeout(LIST_TIMEOUT),
                    "list the backups",
                )
                .await?
        }
    };
    let mut text: Vec<String> = list.backups.iter().map(describe_backup).collect();
    if text.is_empty() {
        text.push("regions.toml has no [[backup]]".to_owned());
    }
    text.extend(list.warnings.iter().map(|warning| format!("warning: {warning}")));
    context.show(&list, &text.join("\n\n"))?;
    Ok(CommandOutcome::from(
        list.backups.iter().all(|backup| backup.error.is_none()),
    ))
}

fn describe_backup(backup: &Backup) -> String {
    let writer = backup
        .region
        .as_ref()
        .map_or("read-only".to_owned(), |region| format!("written by {region}"));
    let encryption = if backup.encrypted {
        "encrypted"
    } else {
        "not encrypted"
    };
    let mut lines = vec![format!(
        "{}: {} ({writer}, {encryption})",
        backup.name, backup.target
    )];
    let mut add =
        |name: &str, value: Option<String>| lines.extend(value.map(|value| format!("  {name:<11} {value}")));
    add("placement", backup.placement.clone());
    add("error", backup.error.clone());
    add("cluster", backup.cluster.clone());
    add(
        "size",
        backup
            .cluster
            .is_some()
            .then(|| HumanBytes(backup.size_bytes).to_string()),
    );
    add("updated", backup.updated_at.clone());
    add(
        "restorable",
        (backup.cluster.is_some() && backup.restorable.is_empty()).then(|| "not yet".to_owned()),
    );
    for range in &backup.restorable {
        add("restorable", Some(format!("{} to {}", range.from, range.through)));
    }
    let counted = |count: usize, noun| (count > 0).then(|| text::plural(count as u64, noun));
    add("to copy", counted(backup.pending_partitions, "partition"));
    add("missing", counted(backup.missing_chunks, "object chunk"));
    add("verified", backup.verified_at.clone());
    for (name, values) in [
        ("damaged", &backup.damaged),
        ("quarantined", &backup.quarantined),
        ("warning", &backup.warnings),
    ] {
        for value in values {
            add(name, Some(value.clone()));
        }
    }
    lines.join("\n")
}

fn describe(progress: &JobProgress) -> String {
    let details = [
        Some(progress.phase.clone()),
        progress.percent.map(|percent| format!("{percent}%")),
        (progress.bytes > 0).then(|| {
            format!(
                "{} at {}/s",
                HumanBytes(progress.bytes),
                HumanBytes(progress.bytes_per_second)
            )
        }),
        progress
            .remaining_seconds
            .map(|seconds| format!("{} left", HumanDuration(Duration::from_secs(seconds)))),
    ];
    details.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
