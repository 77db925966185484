//! `atoll bucket`: manages buckets, their versioning state and their search index.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Map, json};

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
    #[command(flatten)]
    S3(S3Command),
    /// Show, enable or disable the index that `atoll object find` uses
    SearchIndex {
        name: String,
        #[arg(value_enum)]
        change: Option<IndexChange>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IndexChange {
    /// Allow searches, and index the existing objects in the background
    Enable,
    /// Reject searches, and delete the index in the background
    Disable,
}

// The subcommands that use the S3 API.
#[derive(Debug, Subcommand)]
enum S3Command {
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
    let command = match args.command {
        BucketCommand::SearchIndex { name, change } => return search_index(&name, change, context).await,
        BucketCommand::S3(command) => command,
    };
    let s3 = args.s3.client(&context.connection).await?;
    match command {
        S3Command::Create { name, home_region } => s3.create_bucket(&name, home_region).await?,
        S3Command::Rm { name } => s3.delete_bucket(&name).await?,
        S3Command::List => {
            let buckets = s3.buckets().await?;
            if context.connection.json {
                context.output.json(&buckets)?;
            } else {
                for bucket in buckets {
                    context.output.line(&bucket.name)?;
                }
            }
        }
        S3Command::Versioning { name, change: None } => {
            let status = s3.versioning(&name).await?;
            let label = status.as_deref().unwrap_or("never").to_lowercase();
            context.show(&json!({ "versioning": label }), &label)?;
        }
        S3Command::Versioning {
            name,
            change: Some(change),
        } => {
            s3.set_versioning(&name, change == VersioningChange::Enable)
                .await?;
        }
    }
    Ok(Outcome::Success)
}

async fn search_index(
    name: &str,
    change: Option<IndexChange>,
    context: &mut Context,
) -> Result<Outcome, CliError> {
    let client = context.connection.client()?;
    if let Some(change) = change {
        let setting = ("search_index".to_owned(), json!(change == IndexChange::Enable));
        client.namespace_put(name, &Map::from_iter([setting])).await?;
        return Ok(Outcome::Success);
    }
    let Some(setting) = client.namespace_get(name).await?.remove("search_index") else {
        return Err(CliError::Input(format!(
            "there is no bucket {name}: see `atoll bucket list`"
        )));
    };
    let label = if setting == true { "enabled" } else { "disabled" };
    context.show(&json!({ "search_index": setting }), label)?;
    Ok(Outcome::Success)
}
