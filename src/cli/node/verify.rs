//! `atoll verify`: checks the data directory of a stopped node.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::error::CliError;
use crate::cli::node::fail;
use crate::cli::output::print_line;
use crate::node::init_telemetry;
use crate::node::verify::{VerifyReport, verify};
use crate::storage::permissions;

/// Arguments of `atoll verify`.
#[derive(Debug, Args)]
#[command(
    after_help = "Reads all data and checks that rows decode, digests match a full scan, the listing index matches the rows, logs have no gaps, and object chunks are intact. Exits with 0 if all checks pass and 1 otherwise. The node must be stopped.

Chunks that the node has yet to fetch or remove are reported, but count as errors only with --strict.

Example:
  atoll verify --data .atoll/us-east-1"
)]
pub(crate) struct VerifyArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Treat missing and unused chunks as errors
    ///
    /// Use this if `atoll status` reported no missing chunks before the node was stopped, and the
    /// node ran for longer than the grace period for unused chunks.
    #[arg(long)]
    strict: bool,
    /// Grace period for unused chunks: `garbage_grace_ms` in regions.toml
    #[arg(long, value_name = "MS", default_value_t = 86_400_000)]
    garbage_grace_ms: u64,
}

impl VerifyArgs {
    /// Verifies the data directory, prints the report and returns the exit code.
    pub(crate) fn run(self, as_json: bool) -> ExitCode {
        permissions::create_private_files();
        if let Err(error) = permissions::check_owner(&self.data) {
            return fail(&error);
        }
        let _logs = init_telemetry(false);
        let bar = ProgressBar::new_spinner();
        if let Ok(style) = ProgressStyle::with_template("{spinner} partition {pos} done, {elapsed}") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(Duration::from_millis(200));
        let grace = Duration::from_millis(self.garbage_grace_ms);
        let result = verify(&self.data, grace, |partition| {
            bar.set_position(u64::from(partition.0));
        });
        bar.finish_and_clear();
        match result {
            Ok(report) => show(&report, self.strict, as_json),
            Err(error) => fail(&error),
        }
    }
}

fn show(report: &VerifyReport, is_strict: bool, as_json: bool) -> ExitCode {
    let passed = report.passed(is_strict);
    let text = if as_json {
        let (identity, chunks) = (&report.identity, &report.chunks);
        serde_json::json!({
            "region": identity.region, "node": identity.node,
            "rows": report.rows, "records": report.records, "log_entries": report.log_entries, "chunks": chunks.stored,
            "corrupt_chunks": chunks.corrupt, "missing_chunks": chunks.missing, "unused_chunks": chunks.unused,
            "chunks_without_owner": chunks.without_owner,
            "ok": passed, "findings": report.findings,
        })
        .to_string()
    } else {
        describe(report, is_strict)
    };
    // The exit code reports the result even if stdout is closed.
    match print_line(&text) {
        Err(error) if !matches!(error, CliError::OutputClosed) => error.report(),
        _ if passed => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn describe(report: &VerifyReport, is_strict: bool) -> String {
    let (identity, chunks) = (&report.identity, &report.chunks);
    let mut text = format!(
        "node {} of region {}, incarnation {}\n{} rows of {} records, {} log entries, {} object chunks\n",
        identity.node,
        identity.region,
        identity.incarnation.0,
        report.rows,
        report.records,
        report.log_entries,
        chunks.stored
    );
    if chunks.without_owner > 0 {
        let count = chunks.without_owner;
        text.push_str(&format!(
            "{count} of the chunks have no owner and will be removed after the grace period\n"
        ));
    }
    for finding in &report.findings {
        text.push_str(&format!("ERROR: {finding}\n"));
    }
    for (found, label, is_error) in [
        (&chunks.corrupt, "corrupt chunks", true),
        (&chunks.missing, "chunks still to be fetched", is_strict),
        (&chunks.unused, "unused chunks still to be removed", is_strict),
    ] {
        if found.count > 0 {
            let mark = if is_error { "ERROR: " } else { "" };
            text.push_str(&format!("{mark}{label}: {}, such as\n", found.count));
        }
        for example in &found.examples {
            text.push_str(&format!("  {example}\n"));
        }
    }
    text.push_str(if report.passed(is_strict) {
        "verification passed"
    } else {
        "verification FAILED"
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Incarnation, PartitionCount};
    use crate::storage::{ChunkExamples, FORMAT_VERSION, Identity, VerifiedChunks};

    #[test]
    fn missing_and_unused_chunks_fail_only_in_strict_mode() {
        let some = |example: &str| ChunkExamples {
            count: 12,
            examples: vec![example.to_owned()],
        };
        let mut report = VerifyReport {
            identity: Identity {
                format_version: FORMAT_VERSION,
                cluster: "test".parse().unwrap(),
                region: "us".parse().unwrap(),
                node: "us-1".parse().unwrap(),
                partitions: PartitionCount::new(4).unwrap(),
                incarnation: Incarnation(1),
            },
            rows: 0,
            records: 0,
            references: 0,
            log_entries: 0,
            chunks: VerifiedChunks::default(),
            findings: Vec::new(),
        };
        assert!(report.passed(true));
        report.chunks.missing = some("object photos/a needs b");
        assert!(report.passed(false) && !report.passed(true));
        let fetched = "chunks still to be fetched: 12, such as\n  object photos/a needs b\n";
        let text = describe(&report, false);
        assert!(
            text.ends_with(&format!("object chunks\n{fetched}verification passed")),
            "{text}"
        );
        let text = describe(&report, true);
        let expected = format!("object chunks\nERROR: {fetched}verification FAILED");
        assert!(text.ends_with(&expected), "{text}");
        report.chunks.missing = ChunkExamples::default();
        report.chunks.unused = some("c");
        assert!(report.passed(false) && !report.passed(true));
        report.chunks.unused = ChunkExamples::default();
        report.chunks.corrupt = some("chunk d is corrupt");
        assert!(!report.passed(false));
    }
}
