//! `atoll bucket`: manages buckets, their consistency, versioning, search index and access logs.

use atoll_client::admin::namespaces::NamespaceSettingsChange;
use atoll_core::model::cluster::placement::{PlacementError, PlacementName};
use atoll_core::model::ids::RegionId;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use crate::client::options::Consistency;
use crate::client::s3::{BucketXml, VersioningChange, parse_bucket};
use crate::client_command::Context;
use crate::commands::cluster::placement::{is_selected, reject_option};
use crate::commands::data::namespace::note_unreachable;
use crate::commands::s3::bucket_logging::{self, LoggingArgs};
use crate::commands::s3::bucket_website::{self, WebsiteArgs};
use crate::commands::s3::lock::BucketLockArgs;
use crate::commands::s3::object::S3Args;
use crate::error::{CliError, CommandOutcome};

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
    /// Show or change the consistency of a bucket; `strong` behaves like Amazon S3 in all regions
    Consistency {
        name: String,
        /// Level for requests that do not specify one; new buckets have `local_quorum`
        level: Option<Consistency>,
        /// Query the other regions before reporting an object as missing; new buckets have `true`
        #[arg(long, value_name = "BOOL")]
        read_after_create: Option<bool>,
    },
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
    /// Create a bucket; --consistency sets its level, and --placement confines it to some regions
    Create {
        /// Bucket name: 3 to 63 characters of a-z, 0-9, '-' and '.'
        #[arg(value_parser = parse_bucket)]
        name: String,
        /// Region that executes conditional writes [default: the region that receives this request]
        #[arg(long, value_name = "REGION")]
        home_region: Option<RegionId>,
    },
    /// List the buckets
    #[command(alias = "ls")]
    List,
    /// Delete an empty bucket
    #[command(alias = "rm")]
    Delete {
        #[arg(value_parser = parse_bucket)]
        name: String,
    },
    /// Show or enable Object Lock, and set the default retention
    Lock(BucketLockArgs),
    /// Show, enable or disable the server access logs of a bucket
    Logging(LoggingArgs),
    /// Show, enable or disable the static website of a bucket
    Website(WebsiteArgs),
    /// Show or change the versioning state of a bucket
    Versioning {
        #[arg(value_parser = parse_bucket)]
        name: String,
        #[arg(value_enum)]
        change: Option<VersioningChange>,
    },
}

/// Runs `bucket`.
pub(crate) async fn run(args: BucketArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let placement = context.connection.options.placement.take();
    if !matches!(
        args.command,
        BucketCommand::S3(S3Command::Create { .. } | S3Command::List)
    ) {
        reject_option(placement)?;
    }
    let command = match args.command {
        BucketCommand::SearchIndex { name, change } => return search_index(&name, change, context).await,
        BucketCommand::Consistency {
            name,
            level,
            read_after_create,
        } => {
            return consistency(&name, level, read_after_create, context).await;
        }
        BucketCommand::S3(command) => command,
    };
    let s3 = args.s3.client(&context.connection).await?;
    match command {
        S3Command::Create { name, home_region } => {
            let location = location(placement, home_region, context).await?;
            s3.create_bucket(&name, location.as_deref()).await?;
        }
        S3Command::Lock(args) => args.run(&s3, context).await?,
        S3Command::Delete { name } => s3.delete_bucket(&name).await?,
        S3Command::Website(args) => bucket_website::run(args, &s3, context).await?,
        S3Command::Logging(args) => bucket_logging::run(args, &s3, context).await?,
        S3Command::List => list(s3.buckets().await?, placement, context).await?,
        S3Command::Versioning { name, change: None } => {
            let status = s3.versioning(&name).await?;
            let label = status.as_deref().unwrap_or("never").to_lowercase();
            context.show(&json!({ "versioning": label }), &label)?;
        }
        S3Command::Versioning {
            name,
            change: Some(change),
        } => {
            s3.set_versioning(&name, change).await?;
        }
    }
    Ok(CommandOutcome::Success)
}

/// Returns the `LocationConstraint` of a new bucket.
pub(super) async fn location(
    placement: Option<PlacementName>,
    home: Option<RegionId>,
    context: &Context,
) -> Result<Option<String>, CliError> {
    let Some(name) = placement else {
        return Ok(home.map(|region| region.to_string()));
    };
    if home.is_some() {
        return Err(CliError::Usage(
            "--home-region cannot be combined with --placement: create the bucket, and then run \
             `atoll namespace put BUCKET --home-region REGION`"
                .to_owned(),
        ));
    }
    // The node would accept a region's name, and create a bucket that all regions store.
    if !name.is_global() && !context.connection.client()?.has_placement(name.as_str()).await? {
        return Err(CliError::Input(PlacementError::Unknown(name).to_string()));
    }
    Ok(Some(name.to_string()))
}

async fn list(
    mut buckets: Vec<BucketXml>,
    filter: Option<PlacementName>,
    context: &mut Context,
) -> Result<(), CliError> {
    let usage = match context.connection.client()?.namespaces().await {
        Ok(namespaces) => namespaces.usage,
        // With --s3-endpoint, the native API may be unreachable.
        Err(_) if filter.is_none() => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    for bucket in &mut buckets {
        let row = usage.iter().find(|row| row.namespace == bucket.name);
        bucket.placement = row.and_then(|row| row.placement.clone());
    }
    buckets.retain(|bucket| is_selected(bucket.placement.as_deref(), filter));
    if context.connection.json {
        return context.output.json(&buckets);
    }
    buckets.iter().try_for_each(|bucket| match &bucket.placement {
        Some(placement) => context.output.line(&format!("{}\t{placement}", bucket.name)),
        None => context.output.line(&bucket.name),
    })
}

async fn consistency(
    name: &str,
    level: Option<Consistency>,
    read_after_create: Option<bool>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (_, mut settings) = client.namespace_get(name).await?;
    // Every version of the server reports this setting for buckets, and only for buckets.
    if settings.search_index.is_none() {
        return Err(no_such_bucket(name));
    }
    if level.is_some() || read_after_create.is_some() {
        let change = NamespaceSettingsChange {
            default_consistency: level.map(|level| Some(level.as_str().to_owned())),
            read_after_create: read_after_create.map(Some),
            ..NamespaceSettingsChange::default()
        };
        let (_, changed) = client.namespace_put(name, &change).await?;
        note_unreachable(changed.unreachable.as_deref());
        settings = changed.settings.unwrap_or(settings);
    }
    let level = settings.default_consistency;
    let is_enabled = settings.read_after_create == Some(true);
    let state = if is_enabled { "enabled" } else { "disabled" };
    let text = format!("{level}, read-after-create {state}");
    context.show(
        &json!({ "consistency": level, "read_after_create": is_enabled }),
        &text,
    )?;
    Ok(CommandOutcome::Success)
}

fn no_such_bucket(name: &str) -> CliError {
    CliError::Input(format!("there is no bucket {name}: see `atoll bucket list`"))
}

async fn search_index(
    name: &str,
    change: Option<IndexChange>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    if let Some(change) = change {
        let change = NamespaceSettingsChange {
            search_index: Some(Some(change == IndexChange::Enable)),
            ..NamespaceSettingsChange::default()
        };
        let (_, changed) = client.namespace_put(name, &change).await?;
        note_unreachable(changed.unreachable.as_deref());
        return Ok(CommandOutcome::Success);
    }
    let (_, settings) = client.namespace_get(name).await?;
    let Some(setting) = settings.search_index else {
        return Err(no_such_bucket(name));
    };
    let label = if setting { "enabled" } else { "disabled" };
    context.show(&json!({ "search_index": setting }), label)?;
    Ok(CommandOutcome::Success)
}
