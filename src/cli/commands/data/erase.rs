//! `atoll erase`: removes a key, a prefix, a namespace or a tenant from every file of every node.

use atoll_client::admin::erasures::{Erasure, ErasureState};
use atoll_core::model::ids::{Key, Namespace, Tenant};
use atoll_core::model::services::{ErasureId, ErasureIdError};
use clap::{Args, Subcommand};

use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::pages::Paginator;
use crate::progress::{PollPace, Poller};
use crate::{args, text};

/// Subcommands of `erase`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  atoll erase key users 42
  atoll erase prefix photos user/42/ --yes --no-wait
  atoll erase tenant acme
  atoll erase status ID --wait

Removes records of all types and objects, with their earlier versions, conflict log entries and log entries, and rewrites the files that held them. An erasure cannot be undone or canceled. It continues if this command is interrupted, and stays pending while a region or node is unreachable.

Backups and the key name in the audit log are not covered: see docs/operations/erasure.md.")]
pub(crate) enum EraseCommand {
    /// Erase one key
    Key {
        /// The namespace or bucket
        namespace: Namespace,
        /// The key
        #[arg(value_parser = args::parse_key)]
        key: Key,
        #[command(flatten)]
        options: Options,
    },
    /// Erase all keys that start with a prefix
    Prefix {
        /// The namespace or bucket
        namespace: Namespace,
        /// The prefix
        #[arg(value_parser = args::parse_key)]
        prefix: Key,
        #[command(flatten)]
        options: Options,
    },
    /// Erase all keys of a namespace or bucket, and keep its settings
    Namespace {
        /// The namespace or bucket
        namespace: Namespace,
        #[command(flatten)]
        options: Options,
    },
    /// Erase all keys in all namespaces and buckets of a tenant, and keep its settings and access
    /// keys
    Tenant {
        /// The tenant; omit it when you use the tenant's own access key
        tenant: Option<Tenant>,
        #[command(flatten)]
        options: Options,
    },
    /// Show the progress of an erasure in each region; the exit code is 1 while it is pending
    Status {
        /// The erasure ID
        #[arg(value_parser = parse_id)]
        id: String,
        /// Wait until the erasure is complete
        #[arg(long)]
        wait: bool,
    },
    /// List pending and completed erasures
    List,
}

/// Options of the subcommands that start an erasure.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Return as soon as the erasure has started
    #[arg(long)]
    no_wait: bool,
}

/// Validates an erasure ID, which may start with the name of a placement.
fn parse_id(text: &str) -> Result<String, ErasureIdError> {
    let id = text.split_once('.').map_or(text, |(_, id)| id);
    id.parse::<ErasureId>().map(|_| text.to_owned())
}

/// Runs `erase`.
pub(crate) async fn run(command: EraseCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (namespace, key, prefix, options) = match command {
        EraseCommand::Key {
            namespace,
            key,
            options,
        } => (namespace.to_string(), Some(key), None, options),
        EraseCommand::Prefix {
            namespace,
            prefix,
            options,
        } => (namespace.to_string(), None, Some(prefix), options),
        EraseCommand::Namespace { namespace, options } => (namespace.to_string(), None, None, options),
        EraseCommand::Tenant { tenant, options } => {
            let name = tenant.map(|tenant| tenant.to_string()).unwrap_or_default();
            (name + "/", None, None, options)
        }
        EraseCommand::Status { id, wait } => {
            let erasure = client.erasure(&id).await?;
            return show(&client, erasure, wait, context)
                .await
                .map(CommandOutcome::from);
        }
        EraseCommand::List => return list(&client, context).await,
    };
    let key = key.as_ref().map(Key::as_str);
    let prefix = prefix.as_ref().map(Key::as_str);
    if !options.yes {
        args::confirm(
            &format!("erasing {}", describe_scope(&namespace, key, prefix)),
            "erase",
        )?;
    }
    let erasure = client.start_erasure(&namespace, key, prefix).await?;
    note(&format!(
        "started erasure {}, which continues if this command is interrupted",
        erasure.id
    ));
    show(&client, erasure, !options.no_wait, context).await?;
    Ok(CommandOutcome::Success)
}

/// Prints an erasure, after waiting for its completion if `wait` is set. Returns whether the
/// erasure is complete.
async fn show(
    client: &Client,
    mut erasure: Erasure,
    wait: bool,
    context: &mut Context,
) -> Result<bool, CliError> {
    let mut poller = Poller::new(PollPace::Slow);
    while wait && erasure.state != ErasureState::Complete {
        let mut lines = region_lines(&erasure);
        poller.pause().await;
        match client.erasure(&erasure.id).await {
            Ok(current) => erasure = current,
            Err(error) if error.is_rate_limited() => {}
            Err(error) if error.is_temporary() => lines.push(format!("warning: {error}; retrying")),
            Err(error) => return Err(error.into()),
        }
        poller.report(lines.iter().map(|line| text::escape(line).into_owned()).collect());
    }
    let lines = [vec![summary(&erasure)], region_lines(&erasure)].concat();
    context.show(&erasure, &lines.join("\n"))?;
    Ok(erasure.state == ErasureState::Complete)
}

async fn list(client: &Client, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let mut pages = Paginator::new(None, None);
    while let Some(query) = pages.query() {
        let page = client.erasures_page(&query).await?;
        for erasure in &page.erasures {
            let details = match erasure.state {
                ErasureState::Complete => Vec::new(),
                _ => region_lines(erasure),
            };
            context.show(erasure, &[vec![summary(erasure)], details].concat().join("\n"))?;
        }
        pages.advance(page.erasures.len(), page.next)?;
    }
    Ok(CommandOutcome::Success)
}

fn summary(erasure: &Erasure) -> String {
    let effect = if erasure.repeat {
        "repeated after the restore of a disk snapshot".to_owned()
    } else {
        format!("{} deleted", text::plural(erasure.deleted_rows, "row"))
    };
    format!(
        "{}  {}  {}  {}, {effect}",
        erasure.id,
        erasure.requested_at,
        erasure.state,
        describe_scope(
            &erasure.namespace,
            erasure.key.as_deref(),
            erasure.prefix.as_deref()
        ),
    )
}

fn region_lines(erasure: &Erasure) -> Vec<String> {
    let lines = erasure.regions.iter().map(|region| {
        let detail = match (&region.completed_at, region.waiting_for.as_slice()) {
            (Some(time), _) => format!(": gone from disk since {time}"),
            (None, []) => String::new(),
            (None, reasons) => format!(": {}", reasons.join("; ")),
        };
        format!("  {}  {}{detail}", region.region, region.state)
    });
    lines.collect()
}

fn describe_scope(namespace: &str, key: Option<&str>, prefix: Option<&str>) -> String {
    let place = match namespace.strip_suffix('/') {
        Some("") => "your tenant".to_owned(),
        Some(tenant) => format!("the tenant {tenant}"),
        None => namespace.to_owned(),
    };
    match (key, prefix) {
        (Some(key), _) => format!("the key \"{}\" of {place}", text::escape(key)),
        (_, Some(prefix)) => format!("all keys of {place} that start with \"{}\"", text::escape(prefix)),
        _ => format!("all keys of {place}"),
    }
}
