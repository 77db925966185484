//! `atoll bucket`: manages buckets and their versioning state.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome};
use crate::cli::object::S3Args;
use crate::model::ids::RegionId;

/// Arguments of `bucket`.
#[derive(Debug, Args)]
pub(crate) struct BucketArgs {
    #[command(flatten)]
    s3: S3Args,
    #[command(subcommand)]
    command: BucketCommand,
}

/// Subcommands of `bucket`.
#[derive(Debug, Subcommand)]
enum BucketCommand {
    /// Create a bucket
    Create {
        /// Bucket name: 3 to 63 characters of a-z, 0-9, '-' and '.'
        name: String,
        /// Region that executes conditional writes [default: the region that receives this request]
        #[arg(long, value_name = "REGION")]
        home_region: Option<RegionId>,
    },
    /// List the buckets
    #[command(visible_alias = "ls")]
    List,
    /// Delete an empty bucket
    Rm { name: String },
    /// Show or change the versioning state of a bucket
    Versioning {
        name: String,
        #[arg(value_enum)]
        change: Option<VersioningChange>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum VersioningChange {
    /// Keep previous versions when objects are overwritten or deleted
    Enable,
    /// Stop creating versions; existing versions are kept
    Suspend,
}

/// Runs `bucket`.
pub(crate) async fn run(args: BucketArgs, context: &mut Context) -> Result<Outcome, CliError> {
    let s3 = args.s3.client(&context.connection).await?;
    match args.command {
        BucketCommand::Create { name, home_region } => s3.create_bucket(&name, home_region).await?,
        BucketCommand::Rm { name } => s3.delete_bucket(&name).await?,
        BucketCommand::List => {
            let buckets = s3.buckets().await?;
            if context.connection.json {
                context.output.json(&buckets)?;
            } else {
                for bucket in buckets {
                    context.output.line(&bucket.name)?;
                }
            }
        }
        BucketCommand::Versioning { name, change: None } => {
            let status = s3.versioning(&name).await?;
            let label = status.as_deref().unwrap_or("never").to_lowercase();
            context.show(&json!({ "versioning": label }), &label)?;
        }
        BucketCommand::Versioning {
            name,
            change: Some(change),
        } => {
            s3.set_versioning(&name, change == VersioningChange::Enable)
                .await?;
        }
    }
    Ok(Outcome::Success)
}
