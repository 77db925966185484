//! `atoll load`: bulk-loads records from a file or pipe.

mod connection;
mod csv;
mod engine;
pub(crate) mod line;
#[cfg(test)]
mod load_test;
mod nodes;
mod progress;
pub(crate) mod record;
mod shared;
mod stats;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_core::model::ids::Namespace;
use clap::Args;
use tokio::fs::File;
use tokio::io::{AsyncBufRead, BufReader};

use crate::args::hint_if_terminal;
use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::{limits, units};
use nodes::LoadNodes;
use record::InputFormat;
use shared::LoadState;
use stats::StopReason;

/// Read buffer size, large enough to need only a few system calls per MiB.
const READ_BYTES: usize = 256 * 1024;

/// Arguments of `load`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  dpkg-query -W -f='${Package}\\t${Version}\\n' | atoll load - --namespace packages
  atoll load users.ndjson --namespace users --connections 128
  atoll load - --namespace users --json < users.ndjson

Tab-separated: the text before the first tab is the key, and the rest of the line is the value, byte for byte. NDJSON: {\"key\": \"a/b\", \"value\": \"text\"} stores the text; any other JSON value is stored verbatim. CSV: two columns as exported by spreadsheets, with an optional key,value header row. Lines end with \\n or \\r\\n; use NDJSON for values that end with \\r. Blank lines are skipped. If a key appears more than once, its last line wins.

JSON lines with a \"type\" field, as written by `atoll export`, load records of any type. Expired records are skipped.

Malformed lines and rejected records are counted and reported with their line numbers. The remaining records are still loaded, and the exit code is 1. Transient failures (429, 503, lost connections) are retried. It is safe to load the same file again.")]
pub(crate) struct LoadArgs {
    /// Input file; `-` reads stdin
    file: PathBuf,
    /// Namespace to load the records into
    #[arg(long, short)]
    namespace: Namespace,
    /// Input format [default: detected from the file extension (.tsv, .csv, .ndjson, .jsonl) or the
    /// first line]
    #[arg(long, value_enum)]
    format: Option<InputFormat>,
    /// Number of concurrent requests, each on its own connection
    #[arg(
        long, value_name = "N", default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::CONNECTIONS_MAX))
    )]
    connections: u16,
    /// Content type for all values, instead of detecting text/plain, application/json or
    /// application/octet-stream
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Expire the records after this time, such as 90s or 7d
    #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    ttl_seconds: Option<u64>,
    /// Maximum number of retries per record after transient failures
    #[arg(
        long, value_name = "N", default_value_t = limits::RETRIES_DEFAULT,
        value_parser = clap::value_parser!(u32).range(..=i64::from(limits::RETRIES_MAX))
    )]
    retries: u32,
    /// Stop after more than N malformed lines and failed records
    #[arg(long, value_name = "N", default_value_t = limits::ERRORS_DEFAULT)]
    errors_max: u64,
    /// Stop at the first malformed line or failed record
    #[arg(long, conflicts_with = "errors_max")]
    strict: bool,
}

/// Runs `load`.
pub(crate) async fn run(mut args: LoadArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let connection = &context.connection;
    let clients = connection
        .nodes()
        .into_iter()
        .map(|node| Client::new(node, &connection.options));
    let nodes = LoadNodes::connect(clients.collect::<Result<_, _>>()?).await?;
    let (input, size_bytes) = open(&args.file).await?;
    args.format = args.format.or_else(|| format_from_extension(&args.file));
    if args.strict {
        args.errors_max = 0;
    }
    let shared = LoadState::new(args, size_bytes);
    let interrupts = tokio::spawn(stop_on_interrupt(Arc::clone(&shared)));
    let summary = engine::load(input, nodes, &shared).await;
    interrupts.abort();
    context.show(&summary, &summary.lines().join("\n"))?;
    if summary.is_complete() && summary.counts.loaded == 0 && shared.stats.lock().input_bytes == 0 {
        note("error: the input is empty: check the file or the command that wrote it");
        return Ok(CommandOutcome::Negative);
    }
    Ok(CommandOutcome::from(summary.is_complete()))
}

/// Handles Ctrl-C. The first press stops the bulk load gracefully, so the summary is still printed.
/// The second press exits the process immediately.
async fn stop_on_interrupt(shared: Arc<LoadState>) {
    // If the handler cannot be installed, Ctrl-C terminates the process and only the summary is
    // lost.
    if tokio::signal::ctrl_c().await.is_ok() {
        let _ = shared.stop.set(StopReason::Interrupted);
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(1);
        }
    }
}

async fn open(path: &Path) -> Result<(Box<dyn AsyncBufRead + Unpin>, Option<u64>), CliError> {
    if path.as_os_str() == "-" {
        hint_if_terminal();
        return Ok((
            Box::new(BufReader::with_capacity(READ_BYTES, tokio::io::stdin())),
            None,
        ));
    }
    let failed = |source| CliError::file("open", path, source);
    let file = File::open(path).await.map_err(failed)?;
    let metadata = file.metadata().await.map_err(failed)?;
    if metadata.is_dir() {
        return Err(CliError::Usage(format!(
            "{} is a directory: specify a file, or - for stdin",
            path.display()
        )));
    }
    let size_bytes = metadata.is_file().then_some(metadata.len());
    Ok((Box::new(BufReader::with_capacity(READ_BYTES, file)), size_bytes))
}

fn format_from_extension(path: &Path) -> Option<InputFormat> {
    match path.extension()?.to_str()? {
        "tsv" => Some(InputFormat::Tsv),
        "csv" => Some(InputFormat::Csv),
        "ndjson" | "jsonl" => Some(InputFormat::Ndjson),
        _ => None,
    }
}
