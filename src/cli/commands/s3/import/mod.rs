//! `atoll import`: migrates buckets and users from another S3 store (decision 0145).

mod finish;
mod iam;
mod policy;
mod report;
mod settings;
mod start;
mod zip;

use std::time::Duration;

use atoll_client::admin::imports::{Import, StartImport};
use clap::{Args, Subcommand};

use crate::client::{Client, ClientError};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::retry::RequestRetries;
use crate::{limits, text};
use report::{Report, WaitArgs};

/// Timeout of one request. Starting an import waits for the source and for all regions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Subcommands of `import`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Copy buckets with their settings and all versions, while applications already use Atoll
    #[command(after_help = "Example:
  atoll import start https://minio.example.com:9000 photos invoices --source-key minioadmin

The import runs in the cluster, and continues if this command is interrupted.")]
    Start(start::StartArgs),
    /// Create access keys for the users and service accounts of MinIO, with their IDs and secrets
    #[command(after_help = "Example:
  mc admin cluster iam export old
  atoll import iam old-iam-info.zip --root-user minioadmin")]
    Iam(iam::IamArgs),
    /// Show the progress of imports; exits with 1 if one has failed
    #[command(alias = "list")]
    Status {
        #[command(flatten)]
        selection: Selection,
        /// Wait until the imports have succeeded or failed
        #[arg(long)]
        wait: bool,
    },
    /// Copy the changes since the previous run, and retry its failures
    Repeat {
        #[command(flatten)]
        selection: Selection,
        /// Delete imported versions that the source no longer has
        #[arg(long)]
        prune: bool,
        /// Maximum number of versions that this run deletes in a bucket [default: a tenth of the
        /// source's versions, and at most 100]
        #[arg(long, value_name = "COUNT", requires = "prune")]
        max_delete: Option<u64>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Copy the remaining changes, detach the buckets from their source and resume lifecycle rules
    Finish(finish::FinishArgs),
    /// Detach incomplete imports; Atoll stops serving the objects that it has not copied
    Cancel {
        /// Buckets, as NAME or TENANT/NAME
        #[arg(value_name = "BUCKET", required = true)]
        buckets: Vec<String>,
    },
}

/// The imports to which a command applies.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Buckets, as NAME or TENANT/NAME [default: all imports]
    #[arg(value_name = "BUCKET")]
    buckets: Vec<String>,
}

impl Selection {
    async fn imports(&self, client: &Client, context: &Context) -> Result<Vec<Import>, ClientError> {
        let mut imports = Vec::new();
        for bucket in &self.buckets {
            imports.push(client.import(bucket).await?);
        }
        if self.buckets.is_empty() {
            imports = client.imports().await?.imports;
            if context.connection.options.placement.is_none() {
                let (_, list) = client.placements().await?;
                for placement in list.placements {
                    imports.extend(
                        client
                            .in_placement(Some(placement.name.as_str()))
                            .imports()
                            .await?
                            .imports,
                    );
                }
            }
        }
        Ok(imports)
    }
}

/// Repeats an idempotent step after transient failures of the cluster and after rate limiting.
async fn with_retries<T>(step: impl AsyncFn() -> Result<T, CliError>) -> Result<T, CliError> {
    let mut retries = RequestRetries::new(limits::RETRIES_DEFAULT).tolerate_rate_limit();
    loop {
        let error = match step().await {
            Err(CliError::Client(error)) => error,
            result => return result,
        };
        let Some(delay) = retries.delay_after(&error) else {
            return Err(error.into());
        };
        if !error.is_rate_limited() {
            note(&text::escape(&format!("warning: retrying: {error}")));
        }
        tokio::time::sleep(delay).await;
    }
}

async fn start_run(client: &Client, bucket: &str, start: &StartImport) -> Result<Import, CliError> {
    with_retries(async || Ok(client.start_import(bucket, start).await?)).await
}

/// Runs `import`.
pub(crate) async fn run(command: ImportCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let node = context.connection.nodes().swap_remove(0);
    let client = Client::with_timeout(node, &context.connection.options, REQUEST_TIMEOUT)?;
    let mut report = Report::default();
    match command {
        ImportCommand::Start(args) => Box::pin(start::run(&args, &client, context)).await,
        ImportCommand::Iam(args) => iam::run(&args, context).await,
        ImportCommand::Status { selection, wait } => {
            report.imports = selection.imports(&client, context).await?;
            report
                .conclude(&WaitArgs { no_wait: !wait }, &client, context)
                .await
        }
        ImportCommand::Repeat {
            selection,
            prune,
            max_delete,
            wait,
        } => {
            let imports = selection.imports(&client, context).await?;
            if imports.is_empty() {
                return Err(CliError::Input(
                    "there is no import to repeat: run `atoll import start`".to_owned(),
                ));
            }
            let start = StartImport {
                prune,
                max_delete,
                ..StartImport::default()
            };
            for Import { bucket, .. } in imports {
                report.record(&bucket, start_run(&client, &bucket, &start).await);
            }
            report.conclude(&wait, &client, context).await
        }
        ImportCommand::Finish(args) => Box::pin(finish::run(&args, &client, context)).await,
        ImportCommand::Cancel { buckets } => {
            report.imports = Selection { buckets }.imports(&client, context).await?;
            finish::detach(report, finish::Detachment::Cancel, &client, context).await
        }
    }
}
