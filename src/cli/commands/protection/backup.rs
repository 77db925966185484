//! `atoll backup`: creates, inspects, prunes and restores backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_client::admin::backups::{
    Backup, BackupAction, BackupJob, BackupJobState, JobProgress, RestoredRowOutcome,
};
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::BackupName;
use atoll_services::backup::{self, Target};
use atoll_services::jobs::JobProgressTracker;
use clap::{Args, Subcommand};
use indicatif::{HumanBytes, HumanDuration};
use tokio::time::Instant;

use crate::client_command::Context;
use crate::commands::protection::recovery_secrets::SecretsCommand;
use crate::commands::protection::restore::{self, RestoreArgs};
use crate::connection::ConnectionArgs;
use crate::error::{CliError, CommandOutcome, note};
use crate::output::ignore_closed_output;
use crate::progress::{PollPace, Poller, REDRAW_INTERVAL, StatusLine};
use crate::text;

/// Interval at which a command that follows a job renews a login with `--auth-key`.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Backups are defined by [[backup]] tables in regions.toml, and run continuously.
Jobs run in the cluster. They continue if the command is interrupted or a node restarts."
)]
pub(crate) enum BackupCommand {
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
pub(crate) struct JobArgs {
    /// Name of the backup; optional if there is only one
    pub(crate) backup: Option<BackupName>,
    /// Return once the job has been accepted
    #[arg(long)]
    pub(crate) no_wait: bool,
}

/// Runs `backup`.
pub(crate) async fn run(command: BackupCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        BackupCommand::List { config } => list(config.as_deref(), context).await,
        BackupCommand::Create { job, snapshot } => {
            start(&job, BackupAction::Create { snapshot }, context).await
        }
        BackupCommand::Claim { job, force } => start(&job, BackupAction::Claim { force }, context).await,
        BackupCommand::Prune { job, repack } => start(&job, BackupAction::Prune { repack }, context).await,
        BackupCommand::Verify { job, config: None } => start(&job, BackupAction::Verify, context).await,
        BackupCommand::Verify {
            job,
            config: Some(config),
        } => verify_offline(&job, &config, context).await,
        BackupCommand::Restore(args) => restore::run(&args, context).await,
        BackupCommand::Secrets(command) => command.run(context).await,
        BackupCommand::Jobs { id: Some(id) } => wait(&id, context).await,
        BackupCommand::Jobs { id: None } => list_jobs(context).await,
        BackupCommand::Cancel { id } => {
            let job = context.connection.client()?.cancel_backup_job(&id).await?;
            context.show(&job, &format!("{}: {}", job.state, job.message))?;
            Ok(CommandOutcome::from(job.state == BackupJobState::Canceled))
        }
    }
}

async fn list_jobs(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let list = context.connection.client()?.backup_jobs().await?;
    let rows = list.jobs.iter().map(|job| {
        let status = if job.state == BackupJobState::Running {
            describe_running(job)
        } else {
            job.message.clone()
        };
        [
            job.id.clone(),
            job.requested_at.clone(),
            job.backup.clone(),
            job.kind.to_string(),
            job.state.to_string(),
            status,
        ]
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
pub(crate) async fn claim_cold_store(force: bool, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let owner = context.connection.client()?.claim_cold_store(force).await?;
    context.show(
        &owner,
        &format!("this cluster owns the cold store of {}", owner.region),
    )?;
    Ok(CommandOutcome::Success)
}

/// Returns the index of the backup that the arguments select.
fn backup_index(args: &JobArgs, names: &[&str]) -> Result<usize, CliError> {
    let only = (names.len() == 1).then_some(0);
    let found = args.backup.map_or(only, |wanted| {
        names.iter().position(|name| *name == wanted.as_str())
    });
    found.ok_or_else(|| CliError::Usage(match names {
        [] => "no backup is configured: add a [[backup]] table to regions.toml, as described in docs/operations/backups.md".to_owned(),
        _ => format!("name one of the configured backups: {}", names.join(", ")),
    }))
}

pub(crate) async fn start(
    args: &JobArgs,
    action: BackupAction<'_>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let list = client.configured_backups().await?.backups;
    let names: Vec<&str> = list.iter().map(|backup| backup.name.as_str()).collect();
    let name = names[backup_index(args, &names)?];
    let job = client.start_backup_job(name, action).await?;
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

/// Shows the progress of a job until it has finished, and returns it with all missing data.
pub(crate) async fn follow(id: &str, connection: &ConnectionArgs) -> Result<BackupJob, CliError> {
    let mut client = connection.client()?;
    let mut logged_in_at = Instant::now();
    let mut status = StatusLine::default();
    let mut poller = Poller::new(PollPace::Fast);
    let mut job = loop {
        if logged_in_at.elapsed() >= LOGIN_INTERVAL {
            client = connection.client()?;
            logged_in_at = Instant::now();
        }
        match client.backup_job(id).await {
            Ok(job) if job.state != BackupJobState::Running => break job,
            Ok(job) => status.show(describe_running(&job)),
            Err(error) if error.is_temporary() => status.show(format!("{error}; retrying")),
            Err(error) => return Err(error.into()),
        }
        poller.pause().await;
    };
    let mut page = 0;
    while (job.missing.len() as u64) < job.row_count(&RestoredRowOutcome::Missing) {
        page += 1;
        let missing = client.backup_job_missing(id, page).await?;
        if missing.is_empty() {
            break;
        }
        job.missing.extend(missing);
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
    if !job.has_succeeded() {
        return Err(CliError::JobFailed(job.message));
    }
    // Version 1.0.0 reports an incomplete restore as a success.
    let is_complete = job.row_count(&RestoredRowOutcome::SkippedCorrupt) == 0;
    Ok(CommandOutcome::from(is_complete))
}

/// Prints the changes and the missing data of a finished job, unless `--json` is set.
pub(crate) fn show_report(job: &BackupJob, context: &mut Context) -> Result<(), CliError> {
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
    let all_rows: u64 = job.rows.values().sum();
    let notable_rows = all_rows - job.row_count(&RestoredRowOutcome::Unchanged);
    if notable_rows > lines.len() as u64 {
        lines.push("  ...".to_owned());
    }
    let counts: Vec<String> = job
        .rows
        .iter()
        .map(|(outcome, count)| format!("{} {outcome}", text::count(*count)))
        .collect();
    if !counts.is_empty() {
        lines.push(counts.join(", "));
    }
    if job.has_succeeded() {
        lines.push(job.message.clone());
    }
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
    let names: Vec<&str> = backups.iter().map(|backup| backup.name.as_str()).collect();
    let config = &backups[backup_index(args, &names)?];
    let progress = JobProgressTracker::default();
    let mut status = StatusLine::default();
    let mut verifying = Box::pin(async {
        backup::verify(
            &Target::open(&backup::system_io(), &config.target).await?,
            backup::ScratchSpace::unlimited(&std::env::temp_dir()),
            &progress,
        )
        .await
    });
    let message = loop {
        match tokio::time::timeout(REDRAW_INTERVAL, &mut verifying).await {
            Ok(result) => break result.map_err(|error| CliError::JobFailed(error.to_string()))?,
            Err(_) => status.show(describe(&JobProgress::from(&progress.report()))),
        }
    };
    drop(status);
    context.show(
        &serde_json::json!({ "state": BackupJobState::Succeeded, "message": message }),
        &message,
    )?;
    Ok(CommandOutcome::Success)
}

async fn list(config: Option<&Path>, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let list = match config {
        Some(config) => {
            backup::describe_backups(
                &backup::system_io(),
                &ClusterConfig::load(config)?.backups,
                |_| true,
            )
            .await
        }
        None => context.connection.client()?.backups().await?,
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
