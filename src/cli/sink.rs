//! `atoll sink`: lists sinks and manages their dead-letter queues.

use std::time::Duration;

use atoll_api::v1::cluster::sinks::{DeadLetters, Sinks};
use atoll_core::model::ids::SinkName;
use clap::{Args, Subcommand};
use hyper::Method;

use crate::client::{Client, Request, RequestPath};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::{args, text};

const PATH: &str = "/v1/cluster/sinks";
/// Allows for a delivery that times out.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `sink`.
#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// List the sinks with their ARNs
    List,
    /// List the events that a sink has rejected
    DeadLetters(DeadLetterSelection),
    /// Send dead letters again; exits with 1 if any is rejected again
    Replay(DeadLetterSelection),
    /// Delete dead letters without sending them
    Discard {
        #[command(flatten)]
        selection: DeadLetterSelection,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
    },
}

/// Selects dead letters.
#[derive(Debug, Args)]
pub struct DeadLetterSelection {
    /// Name of the sink
    sink: SinkName,
    /// ID of one dead letter [default: all]
    id: Option<String>,
}

/// Runs `sink`.
pub async fn run(command: SinkCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (selection, method, verb) = match command {
        SinkCommand::List => return list(&client, context).await,
        SinkCommand::DeadLetters(selection) => (selection, Method::GET, "list"),
        SinkCommand::Replay(selection) => (selection, Method::POST, "replay"),
        SinkCommand::Discard { selection, yes } => {
            if !yes && selection.id.is_none() {
                args::confirm("discarding all dead letters", "discard")?;
            }
            (selection, Method::DELETE, "discard")
        }
    };
    let mut path = RequestPath::new(PATH)
        .segment(selection.sink.as_str())?
        .segment("dead-letters")?;
    if method == Method::POST {
        path = path.segment("replay")?;
    }
    let mut all = DeadLetters {
        dead_letters: Vec::new(),
        removed: 0,
        next: None,
    };
    loop {
        let path = path
            .clone()
            .query_optional("id", selection.id.as_deref())
            .query_optional("after", all.next.as_deref());
        let request = Request::new(method.clone(), path).with_timeout(PAGE_TIMEOUT);
        let page: DeadLetters = client
            .send_json(request, &format!("{verb} the dead letters"))
            .await?;
        all.dead_letters.extend(page.dead_letters);
        (all.removed, all.next) = (all.removed + page.removed, page.next);
        if method != Method::GET {
            note(&format!(
                "{verb}ed {}",
                text::plural(all.removed as u64, "dead letter")
            ));
        }
        if all.next.is_none() {
            break;
        }
    }
    if method != Method::GET && all.dead_letters.is_empty() {
        context.show_if_json(&all)?
    } else {
        context.show(&all, &table(&all))?
    }
    Ok(CommandOutcome::from(
        method == Method::GET || all.dead_letters.is_empty(),
    ))
}

fn table(all: &DeadLetters) -> String {
    let rows = all.dead_letters.iter().map(|letter| {
        let key = letter
            .namespace
            .as_ref()
            .zip(letter.key.as_ref())
            .map(|(namespace, key)| format!("{namespace}/{key}"));
        [
            letter.id.clone(),
            letter.failed_at.clone(),
            key.unwrap_or_default(),
            letter.reason.clone(),
        ]
    });
    text::columns(["id", "failed", "key", "reason"], rows, "no dead letters")
}

async fn list(client: &Client, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let list: Sinks = client
        .send_json(Request::get(RequestPath::new(PATH)), "list the sinks")
        .await?;
    let rows = list.sinks.iter().map(|sink| {
        [
            sink.name.clone(),
            sink.protocol.clone(),
            sink.arn.clone(),
            sink.dead_letters.to_string(),
        ]
    });
    context.show(
        &list,
        &text::columns(
            ["sink", "protocol", "ARN", "dead letters"],
            rows,
            "regions.toml has no [[sink]]",
        ),
    )?;
    Ok(CommandOutcome::Success)
}
