//! `atoll worker`: the state, progress and last error of each node's background workers.

mod table;
#[cfg(test)]
mod worker_test;

use atoll_client::admin::workers::{WorkerStatus, Workers};
use clap::{Args, Subcommand};
use serde_json::Value;

use crate::client::WithRawJson;
use crate::client_command::Context;
use crate::endpoints::SurveyArgs;
use crate::error::{CliError, CommandOutcome};
use crate::survey::{self, NodeQueryResult};

/// Subcommands of `worker`.
#[derive(Debug, Subcommand)]
pub(crate) enum WorkerCommand {
    /// List the background workers of each node
    #[command(after_help = "Examples:
  atoll worker list                     all workers of the nodes in ./regions.toml
  atoll worker list --errors            only workers that have reported an error
  atoll worker list raft/group --all    one row for each Raft group

FOR is the time spent in the current state. Healthy workers with the same name share a row that shows their number and the sums of their counters. The last error of each worker is printed below the table, even if the worker has recovered.

Only the nodes named by --config or --endpoint are queried. The exit code is 1 if a node does not respond or a listed worker is failing.")]
    List {
        #[command(flatten)]
        survey: SurveyArgs,
        #[command(flatten)]
        filter: Filter,
        /// Show a separate row for each partition, Raft group and peer
        #[arg(long, short)]
        all: bool,
    },
}

/// Selects the workers to list.
#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// List only workers whose name starts with PREFIX, such as objects/
    prefix: Option<String>,
    /// List only workers that have reported an error
    #[arg(long)]
    errors: bool,
}

impl Filter {
    /// Removes the workers that do not match from both forms of a response.
    fn apply(&self, (mut raw, mut node): WithRawJson<Workers>) -> WithRawJson<Workers> {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        let matches = |worker: &WorkerStatus| {
            worker.path.starts_with(prefix) && (!self.errors || worker.failing || worker.errors > 0)
        };
        if let Some(Value::Array(entries)) = raw.get_mut("workers") {
            let mut parsed = node.workers.iter();
            entries.retain(|_| parsed.next().is_some_and(matches));
        }
        node.workers.retain(matches);
        (raw, node)
    }
}

type Report = NodeQueryResult<WithRawJson<Workers>>;

/// Runs `worker`.
pub(crate) async fn run(command: WorkerCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let WorkerCommand::List { survey, filter, all } = command;
    let nodes = survey::prepare(&survey, context).await?;
    let reports: Vec<Report> = survey::query_all(&nodes, async |client, _| {
        client.workers().await.map(|node| filter.apply(node))
    })
    .await;
    let json: Vec<Value> = reports.iter().map(|report| report.to_json("status")).collect();
    let render = |report: &Report| match &report.result {
        Ok((_, node)) => table::render(node, all),
        Err(error) => survey::failure_line(&report.endpoint.url.to_string(), error),
    };
    let sections: Vec<String> = reports.iter().map(render).collect();
    context.show(&json, &sections.join("\n\n"))?;
    Ok(CommandOutcome::from(reports.iter().all(is_healthy)))
}

fn is_healthy(report: &Report) -> bool {
    matches!(&report.result, Ok((_, node)) if node.workers.iter().all(|worker| !worker.failing))
}
