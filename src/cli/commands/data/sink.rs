//! `atoll sink`: lists sinks and manages their dead-letter queues.

use atoll_client::admin::sinks::{DeadLetterAction, DeadLetters};
use atoll_core::model::ids::SinkName;
use clap::{Args, Subcommand};

use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::{args, text};

/// Subcommands of `sink`.
#[derive(Debug, Subcommand)]
pub(crate) enum SinkCommand {
    /// List the sinks with their ARNs
    List,
    /// List the events that a sink has rejected
    DeadLetters(DeadLetterSelection),
    /// Send dead letters again; exits with 1 if any is rejected again
    Replay(DeadLetterSelection),
    /// Delete dead letters without sending them
    #[command(alias = "discard")]
    DeleteDeadLetters {
        #[command(flatten)]
        selection: DeadLetterSelection,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
    },
}

/// Selects dead letters.
#[derive(Debug, Args)]
pub(crate) struct DeadLetterSelection {
    /// Name of the sink
    sink: SinkName,
    /// ID of one dead letter [default: all]
    id: Option<String>,
}

/// Runs `sink`.
pub(crate) async fn run(command: SinkCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    match command {
        SinkCommand::List => list(&client, context).await,
        SinkCommand::DeadLetters(selection) => {
            apply(&client, DeadLetterAction::List, &selection, context).await
        }
        SinkCommand::Replay(selection) => apply(&client, DeadLetterAction::Replay, &selection, context).await,
        SinkCommand::DeleteDeadLetters { selection, yes } => {
            if !yes && selection.id.is_none() {
                args::confirm("discarding all dead letters", "discard")?;
            }
            apply(&client, DeadLetterAction::Discard, &selection, context).await
        }
    }
}

/// Applies an action to all pages of the selection, and prints the remaining dead letters.
async fn apply(
    client: &Client,
    action: DeadLetterAction,
    selection: &DeadLetterSelection,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let sink = selection.sink.as_str();
    let id = selection.id.as_deref();
    let removes = action != DeadLetterAction::List;
    let mut all = DeadLetters {
        dead_letters: Vec::new(),
        removed: 0,
        next: None,
    };
    loop {
        let page = client.dead_letters(sink, action, id, all.next.as_deref()).await?;
        all.dead_letters.extend(page.dead_letters);
        all.removed += page.removed;
        all.next = page.next;
        if removes {
            let count = text::plural(all.removed as u64, "dead letter");
            note(&format!("{}ed {count}", action.verb()));
        }
        if all.next.is_none() {
            break;
        }
    }
    if removes && all.dead_letters.is_empty() {
        context.show_if_json(&all)?;
    } else {
        context.show(&all, &table(&all))?;
    }
    Ok(CommandOutcome::from(!removes || all.dead_letters.is_empty()))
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
    let list = client.sinks().await?;
    let rows = list.sinks.iter().map(|sink| {
        [
            sink.name.clone(),
            sink.protocol.to_string(),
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
