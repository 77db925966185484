//! `atoll consumer`: lists and deletes durable log consumers.

use atoll_core::model::ids::Namespace;
use clap::Subcommand;
use indicatif::HumanBytes;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::text;

/// Subcommands of `consumer`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConsumerCommand {
    /// List the backups, sinks and named feed consumers for which logs are retained
    List {
        /// List only the named consumers of this namespace, which needs no admin key
        #[arg(long)]
        namespace: Option<Namespace>,
    },
    /// Delete a consumer, which releases the log entries that it has not read
    Delete {
        /// Name of the consumer, as `atoll consumer list` shows it
        name: String,
        /// The namespace, if it was passed to `atoll consumer list`
        #[arg(long)]
        namespace: Option<Namespace>,
    },
}

/// Runs `consumer`.
pub(crate) async fn run(command: ConsumerCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (ConsumerCommand::List { namespace } | ConsumerCommand::Delete { namespace, .. }) = &command;
    let namespace = namespace.as_ref().map(Namespace::as_str);
    if let ConsumerCommand::Delete { name, .. } = &command {
        client.delete_log_consumer(namespace, name).await?;
        context.show(
            &serde_json::json!({ "deleted": name }),
            &format!("deleted consumer {name}"),
        )?;
        return Ok(CommandOutcome::Success);
    }
    let list = client.log_consumers(namespace).await?;
    let rows = list.consumers.iter().map(|consumer| {
        let retained = consumer
            .retained_bytes
            .map_or("-".to_owned(), |bytes| HumanBytes(bytes).to_string());
        [
            consumer.name.clone(),
            consumer.state.to_string(),
            consumer.updated_at.clone(),
            retained,
        ]
    });
    context.show(
        &list,
        &text::columns(
            ["consumer", "state", "updated", "retained log"],
            rows,
            "no consumers",
        ),
    )?;
    Ok(CommandOutcome::Success)
}
