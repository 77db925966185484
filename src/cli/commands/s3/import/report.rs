//! Follows the progress of imports and prints their results.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::admin::imports::{Import, ImportState};
use atoll_runtime::env::error_chain;
use clap::Args;
use indicatif::HumanBytes;
use serde::Serialize;
use tokio::time::Instant;

use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller, StatusLine};
use crate::text;

/// Duration of failed polls after which a command stops waiting. Outlasts the restart of a node.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Selects whether a command waits for its imports.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Return as soon as the imports have started
    #[arg(long)]
    pub(super) no_wait: bool,
}

/// The results of a command. Warnings and errors are keyed by bucket.
#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) imports: Vec<Import>,
    pub(super) warnings: BTreeMap<String, Vec<String>>,
    pub(super) errors: BTreeMap<String, String>,
}

impl Report {
    pub(super) fn warn(&mut self, bucket: &str, warnings: Vec<String>) {
        for warning in warnings {
            note(&text::escape(&format!("warning: {bucket}: {warning}")));
            self.warnings.entry(bucket.to_owned()).or_default().push(warning);
        }
    }

    pub(super) fn record(&mut self, bucket: &str, result: Result<Import, CliError>) {
        match result {
            Ok(import) => self.imports.push(import),
            Err(error) => {
                let prefix = format!("error: {}:", text::escape(bucket));
                note(&error.describe().replacen("error:", &prefix, 1));
                self.errors.insert(bucket.to_owned(), error_chain(&error));
            }
        }
    }

    /// Waits if requested, and prints the report. The outcome is negative if any bucket failed.
    pub(super) async fn conclude(
        mut self,
        wait: &WaitArgs,
        client: &Client,
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        if !wait.no_wait {
            self.follow(client).await?;
        }
        let header = ["bucket", "source", "state", "versions", "copied", "failed"];
        let started = self.imports.iter().map(|import| {
            let counts = &import.counts;
            [
                import.bucket.clone(),
                text::escape(&import.endpoint).into_owned(),
                state(import).to_owned(),
                progress(import),
                format!(
                    "{} ({})",
                    text::count(counts.copied),
                    HumanBytes(counts.copied_bytes)
                ),
                text::count(counts.failed),
            ]
        });
        let rejected = self
            .errors
            .keys()
            .map(|bucket| [&*text::escape(bucket), "-", "not started", "-", "-", "-"].map(str::to_owned));
        let table = text::columns(header, started.chain(rejected), "no imports");
        context.show(&self, &table)?;
        context.output.flush()?;
        for line in self.imports.iter().flat_map(details) {
            note(&text::escape(&line));
        }
        let has_failed = self
            .imports
            .iter()
            .any(|import| !matches!(import.state, ImportState::Running | ImportState::Succeeded));
        if has_failed {
            note("hint: keep the source running, fix the errors, and run `atoll import repeat`");
        } else if self.imports.iter().any(is_running) {
            note("hint: keep the source running, and follow the progress with `atoll import status --wait`");
        } else if !self.imports.is_empty() && self.errors.is_empty() {
            note("hint: once nothing writes to the source, run `atoll import finish`");
        }
        Ok((!has_failed && self.errors.is_empty()).into())
    }

    /// Waits until no import is running.
    pub(super) async fn follow(&mut self, client: &Client) -> Result<(), CliError> {
        let mut poller = Poller::new(PollPace::Fast);
        let mut status = StatusLine::default();
        let mut reached_at = Instant::now();
        for import in &mut self.imports {
            let mut baseline = None;
            while is_running(import) {
                match client.import(&import.bucket).await {
                    Ok(current) => *import = current,
                    Err(error) if error.is_temporary() && reached_at.elapsed() < OUTAGE_MAX => {
                        poller
                            .report_and_pause(format!("warning: {}", text::escape(&error.to_string())))
                            .await;
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                }
                reached_at = Instant::now();
                let copied = import.counts.copied_bytes;
                let (since, before) = *baseline.get_or_insert((reached_at, copied));
                let rate = HumanBytes(copied.saturating_sub(before) / since.elapsed().as_secs().max(1));
                status.show(format!(
                    "{}: {}, {} versions, {}, {rate}/s",
                    import.bucket,
                    state(import),
                    progress(import),
                    HumanBytes(copied)
                ));
                if is_running(import) {
                    poller.report(
                        obstacle(import)
                            .iter()
                            .map(|line| text::escape(line).into_owned())
                            .collect(),
                    );
                    poller.pause().await;
                }
            }
        }
        Ok(())
    }
}

fn is_running(import: &Import) -> bool {
    import.state == ImportState::Running
}

fn state(import: &Import) -> &str {
    if is_running(import) {
        import.phase.as_str()
    } else {
        import.state.as_str()
    }
}

fn progress(import: &Import) -> String {
    let total = import.counts.total.map_or_else(|| "?".to_owned(), text::count);
    format!("{} of {total}", text::count(import.counts.checked))
}

/// Returns the reason why an import is being retried or has failed.
fn obstacle(import: &Import) -> Option<String> {
    let prefix = if is_running(import) { "warning" } else { "error" };
    let has_reason = import.state != ImportState::Succeeded && !import.message.is_empty();
    has_reason.then(|| format!("{prefix}: {}: {}", import.bucket, import.message))
}

pub(super) fn details(import: &Import) -> Vec<String> {
    let bucket = &import.bucket;
    let mut lines: Vec<String> = obstacle(import).into_iter().collect();
    for failure in &import.failures {
        lines.push(format!(
            "error: {bucket}/{} (version {}): {}",
            failure.key, failure.version, failure.reason
        ));
    }
    for (count, description) in [
        (
            import.counts.unverified,
            "verified only by size, because the source has no usable checksum",
        ),
        (import.counts.superseded, "skipped because of changes in Atoll"),
        (
            import.counts.extra,
            "no longer in the source, but kept in Atoll (see `atoll import repeat --prune`)",
        ),
        (import.counts.pruned, "deleted to match the source"),
    ] {
        if count > 0 {
            lines.push(format!(
                "{bucket}: {} {description}",
                text::plural(count, "version")
            ));
        }
    }
    lines
}
