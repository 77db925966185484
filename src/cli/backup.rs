//! `atoll backup`: creates, inspects, prunes and restores backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::{HumanBytes, HumanDuration, ProgressBar};
use tokio::time::{Instant, sleep};

use crate::api::v1::cluster::backups::{Backup, BackupJob, BackupJobs, Backups, ColdStoreOwner, JobProgress};
use crate::backup::{self, Progress, Target};
use crate::cli::client::{Client, Request, RequestPath};
use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome, note};
use crate::cli::{args, text};
use crate::config::ClusterConfig;
use crate::model::ids::{BackupName, Namespace};

const BACKUPS: &str = "/v1/cluster/backups";
const JOBS: &str = "/v1/cluster/backup-jobs";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress lines if the standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Allows for a target that times out.
const LIST_TIMEOUT: Duration = Duration::from_secs(180);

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
    /// Read and check every file of a backup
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
    backup: Option<BackupName>,
    /// Return once the job has been accepted
    #[arg(long)]
    no_wait: bool,
}

/// Arguments of `backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll backup restore --namespace shop --at 10m --dry-run
  atoll backup restore --bucket photos --prefix 2026/ --into photos-copy --at 2027-01-31T12:00:00Z
  atoll backup restore --all
The destination ends up equal to the backup, so keys that were created later are deleted.")]
#[command(group = clap::ArgGroup::new("scope").args(["all", "namespace"]).required(true))]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    job: JobArgs,
    /// A UTC time, a duration ago such as `10m`, or `end` for all archived changes [default: the
    /// newest restore point]
    #[arg(long, value_name = "TIME", value_parser = args::absolute_time)]
    at: Option<String>,
    /// Restore all data, settings and access keys into an empty cluster
    #[arg(long, conflicts_with_all = ["namespace", "prefix", "into", "keep_extra"])]
    all: bool,
    /// The namespace or bucket to restore, as NAME or TENANT/NAME
    #[arg(long, visible_alias = "bucket", value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Restore only the keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Write to this namespace or bucket instead of the original, as NAME or TENANT/NAME
    #[arg(long, value_name = "NAME")]
    into: Option<Namespace>,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Keep the keys that did not exist at the restore point
    #[arg(long)]
    keep_extra: bool,
    /// Skip objects whose data is missing or corrupt in the backup, and then exit with 1
    #[arg(long)]
    skip_corrupt: bool,
    /// Do not restore access keys, which need the original cluster's auth.key
    #[arg(long, conflicts_with = "namespace")]
    skip_access_keys: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
}

fn flag(name: &'static str, is_set: bool) -> (&'static str, Option<&'static str>) {
    (name, is_set.then_some("true"))
}

/// Runs `backup`.
pub(crate) async fn run(command: BackupCommand, context: &mut Context) -> Result<Outcome, CliError> {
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
        BackupCommand::Restore(args) => restore(&args, context).await,
        BackupCommand::Jobs { id: Some(id) } => wait(&id, context).await,
        BackupCommand::Jobs { id: None } => {
            let list: BackupJobs = context
                .connection
                .client()?
                .send_json(Request::get(RequestPath::new(JOBS)), "list the jobs")
                .await?;
            let rows = list.jobs.iter().map(|job| {
                let status = if job.state == "running" {
                    describe(&job.progress)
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
            Ok(Outcome::Success)
        }
        BackupCommand::Cancel { id } => {
            let request = Request::new(Method::DELETE, RequestPath::new(JOBS).segment(&id)?);
            let job: BackupJob = context
                .connection
                .client()?
                .send_json(request, "cancel the job")
                .await?;
            context.show(&job, &format!("{}: {}", job.state, job.message))?;
            Ok(Outcome::from(job.state == "canceled"))
        }
    }
}

async fn restore(args: &RestoreArgs, context: &mut Context) -> Result<Outcome, CliError> {
    if let Some(destination) = args
        .into
        .as_ref()
        .or(args.namespace.as_ref())
        .filter(|_| !args.yes && !args.dry_run)
    {
        args::confirm(
            &format!(
                "replacing the contents of {destination}/{}",
                args.prefix.as_deref().unwrap_or_default()
            ),
            "restore",
        )?;
    }
    let query = [
        ("at", args.at.as_deref()),
        ("namespace", args.namespace.as_ref().map(Namespace::as_str)),
        ("prefix", args.prefix.as_deref()),
        ("into", args.into.as_ref().map(Namespace::as_str)),
        flag("all", args.all),
        flag("dry_run", args.dry_run),
        flag("keep_extra", args.keep_extra),
        flag("skip_corrupt", args.skip_corrupt),
        flag("skip_access_keys", args.skip_access_keys),
    ];
    start(&args.job, "restore", &query, context).await
}

/// Runs `storage claim`.
pub(super) async fn claim_cold_store(force: bool, context: &mut Context) -> Result<Outcome, CliError> {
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
    Ok(Outcome::Success)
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

async fn start(
    args: &JobArgs,
    action: &str,
    query: &[(&'static str, Option<&str>)],
    context: &mut Context,
) -> Result<Outcome, CliError> {
    let client = context.connection.client()?;
    let list: Backups = client
        .send_json(
            Request::get(RequestPath::new(BACKUPS).query("names_only", "true")),
            "list the backups",
        )
        .await?;
    let names: Vec<&str> = list.backups.iter().map(|backup| backup.name.as_str()).collect();
    let path = RequestPath::new(BACKUPS)
        .segment(names[select(args, &names)?])?
        .segment(action)?;
    let path = query
        .iter()
        .fold(path, |path, (name, value)| path.query_optional(name, *value));
    let job: BackupJob = client
        .send_json(Request::new(Method::POST, path), &format!("{action} the backup"))
        .await?;
    if args.no_wait {
        context.show(&job, &format!("started job {}", job.id))?;
        return Ok(Outcome::Success);
    }
    note(&format!(
        "started job {}, which continues if this command is interrupted",
        job.id
    ));
    wait(&job.id, context).await
}

/// Shows the progress of a job until it has finished, and then its result.
async fn wait(id: &str, context: &mut Context) -> Result<Outcome, CliError> {
    let (client, mut status): (Client, _) = (context.connection.client()?, StatusLine::new());
    let job = loop {
        match client
            .send_json::<BackupJob>(Request::get(RequestPath::new(JOBS).segment(id)?), "get the job")
            .await
        {
            Ok(job) if job.state != "running" => break job,
            Ok(job) if job.message.is_empty() => status.show(describe(&job.progress)),
            Ok(job) => status.show(format!("{} ({})", describe(&job.progress), job.message)),
            Err(error) if error.is_temporary() => status.show(format!("{error}; retrying")),
            Err(error) => return Err(error.into()),
        }
        sleep(POLL_INTERVAL).await;
    };
    drop(status);
    if job.state != "succeeded" {
        context.show_if_json(&job)?;
        return Err(CliError::Input(job.message));
    }
    let mut lines: Vec<String> = job
        .examples
        .iter()
        .map(|example| format!("  {}", text::escape(example)))
        .collect();
    lines.sort();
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
    lines.push(job.message.clone());
    context.show(&job, &lines.join("\n"))?;
    Ok(Outcome::from(!job.rows.contains_key("skipped_corrupt")))
}

async fn verify_offline(args: &JobArgs, config: &Path, context: &mut Context) -> Result<Outcome, CliError> {
    let backups = ClusterConfig::load(config)?.backups;
    let config = &backups[select(
        args,
        &backups
            .iter()
            .map(|backup| backup.name.as_str())
            .collect::<Vec<_>>(),
    )?];
    let (progress, mut status) = (Progress::default(), StatusLine::new());
    let mut verifying = Box::pin(async {
        backup::verify(
            &Target::open(&config.target).await?,
            &std::env::temp_dir(),
            &progress,
        )
        .await
    });
    let message = loop {
        match tokio::time::timeout(POLL_INTERVAL, &mut verifying).await {
            Ok(result) => break result.map_err(|error| CliError::Input(error.to_string()))?,
            Err(_) => status.show(describe(&JobProgress::from(&progress.report()))),
        }
    };
    drop(status);
    context.show(
        &serde_json::json!({ "state": "succeeded", "message": message }),
        &message,
    )?;
    Ok(Outcome::Success)
}

async fn list(config: Option<&Path>, context: &mut Context) -> Result<Outcome, CliError> {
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
    Ok(Outcome::from(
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

/// Shows progress in place on a terminal, and otherwise as occasional lines.
struct StatusLine {
    spinner: ProgressBar,
    log_at: Instant,
}

impl StatusLine {
    fn new() -> Self {
        Self {
            spinner: ProgressBar::new_spinner(),
            log_at: Instant::now() + LOG_INTERVAL / 2,
        }
    }

    fn show(&mut self, line: String) {
        if self.spinner.is_hidden() && Instant::now() >= self.log_at {
            note(&line);
            self.log_at = Instant::now() + LOG_INTERVAL;
        }
        self.spinner.set_message(line);
        self.spinner.tick();
    }
}
