//! `atoll import finish` and `atoll import cancel`: detach buckets from their source.

use std::collections::BTreeSet;

use atoll_client::admin::imports::{Import, ImportState, StartImport};
use clap::Args;
use serde_json::json;

use super::report::{Report, details};
use super::{Selection, start_run, with_retries};
use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// Arguments of `import finish`.
#[derive(Debug, Args)]
pub(crate) struct FinishArgs {
    #[command(flatten)]
    selection: Selection,
    /// Do not copy the changes since the last run, for example because the source is gone
    #[arg(long)]
    no_repeat: bool,
    /// Keep imported versions that the source has deleted since
    #[arg(long)]
    keep_extra: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detachment {
    Finish,
    /// Detaches a bucket even if its import is incomplete.
    Cancel,
}

pub(super) async fn run(
    args: &FinishArgs,
    client: &Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let selected = args.selection.imports(client, context).await?;
    if selected.is_empty() {
        note("warning: there is no import to finish");
    }
    let mut report = Report::default();
    for import in &selected {
        report.record(&import.bucket, last_run(import, args, client).await);
    }
    let omitted = omitted_buckets(&report.imports, &selected);
    report.follow(client).await?;
    for import in std::mem::take(&mut report.imports) {
        for line in details(&import) {
            note(&text::escape(&line));
        }
        if import.counts.extra > 0 && !args.keep_extra {
            let detail = format!(
                "Atoll has {} that the source does not have: keep them with --keep-extra, or delete \
                 them with `atoll import repeat --prune {}`",
                text::plural(import.counts.extra, "imported version"),
                import.bucket
            );
            report.record(&import.bucket, Err(CliError::JobFailed(detail)));
        } else {
            report.imports.push(import);
        }
    }
    for bucket in omitted {
        if args.selection.buckets.is_empty() {
            let detail = "the source has this bucket, but it was never imported, so no import was \
                          finished: import it, or name the buckets to finish";
            report.record(&bucket, Err(CliError::JobFailed(detail.to_owned())));
            report.imports.clear();
        } else {
            let warning = "found no import of this bucket: check it before you shut down the source";
            report.warn(&bucket, vec![warning.to_owned()]);
        }
    }
    detach(report, Detachment::Finish, client, context).await
}

/// Starts the run that copies the last changes. A run that is already in progress may have missed them.
async fn last_run(import: &Import, args: &FinishArgs, client: &Client) -> Result<Import, CliError> {
    if import.state != ImportState::Succeeded {
        let detail =
            "the import has not succeeded: keep the source running, and check `atoll import status --wait`";
        return Err(CliError::JobFailed(detail.to_owned()));
    }
    if args.no_repeat {
        return Ok(import.clone());
    }
    let started = start_run(client, &import.bucket, &StartImport::default()).await;
    started.map_err(|error| {
        CliError::JobFailed(format!(
            "{error}\nhint: if the source has not changed since the last run, add --no-repeat"
        ))
    })
}

/// Returns the buckets of the sources that have no import. Each run knows only its own placement.
fn omitted_buckets(runs: &[Import], selected: &[Import]) -> BTreeSet<String> {
    let mut omitted: BTreeSet<String> = runs
        .iter()
        .flat_map(|run| &run.omitted_buckets)
        .cloned()
        .collect();
    for import in selected {
        omitted.remove(&import.source_bucket);
    }
    omitted
}

/// Detaches the buckets in `report.imports`, and prints the result.
pub(super) async fn detach(
    mut report: Report,
    mode: Detachment,
    client: &Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let force = mode == Detachment::Cancel;
    let mut detached = Vec::new();
    for Import { bucket, .. } in std::mem::take(&mut report.imports) {
        let result = with_retries(async || Ok(client.finish_import(&bucket, force).await?)).await;
        match result {
            Ok(()) => {
                note(&format!("{bucket} no longer uses its source"));
                detached.push(bucket);
            }
            Err(error) => report.record(&bucket, Err(error)),
        }
    }
    context
        .show_if_json(&json!({"detached": detached, "warnings": report.warnings, "errors": report.errors}))?;
    Ok(report.errors.is_empty().into())
}
