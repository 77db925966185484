//! `atoll verify`: checks the data directory of a stopped node, or the objects of a running
//! cluster.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::admin::missing_objects::CheckDepth;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::SubKey;
use atoll_core::model::records::RowId;
use atoll_crypto::Cipher;
use atoll_node::verify::{VerifyReport, placement_copies, verify};
use atoll_node::{LogEncoding, init_telemetry, load_cipher};
use atoll_storage::{is_encrypted, permissions};
use clap::Args;

use crate::client_command;
use crate::commands::protection::missing_objects;
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::node::config_location::ConfigLocation;
use crate::node::directory::NodeDirectory;
use crate::node::fail;
use crate::output::print_line;
use crate::progress::{REDRAW_INTERVAL, spinner};
use crate::units;

/// Arguments of `atoll verify`.
#[derive(Debug, Args)]
#[command(
    after_help = "Without --data, reads every object version in the region of --endpoint, including cold data, and lists the versions whose data is missing or corrupt on every node of every region. A version is reported as unknown instead of lost if a node is unreachable. Exits with 0 if all data matches its hashes and 1 otherwise.

With --data, reads all data and checks that rows decode, digests match a full scan, the listing and search indexes match the rows, logs have no gaps, and object chunks are intact. Exits with 0 if all checks pass, and with 1 if a check fails or needs other nodes. The node must be stopped.

Chunks that the node has yet to fetch or remove are reported, but count as errors only with --strict. Objects with missing or corrupt chunks are listed by bucket, key and version.

Examples:
  atoll verify --endpoint http://127.0.0.1:8101
  atoll verify --data .atoll/us-east-1"
)]
pub(crate) struct VerifyArgs {
    /// Data directory of a stopped node, or the DIR of `atoll serve DIR`
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Only locate the data of objects, which does not detect corruption
    #[arg(long, conflicts_with = "data")]
    quick: bool,
    /// Treat missing and unused chunks as errors
    ///
    /// Use this if `atoll status` reported no missing chunks before the node was stopped, and the
    /// node ran for longer than the grace period for unused chunks.
    #[arg(long, requires = "data")]
    strict: bool,
    /// Grace period for unused chunks: `garbage_grace_ms` in regions.toml
    #[arg(long = "garbage-grace", value_name = "DURATION", default_value = "1d", value_parser = units::as_milliseconds(0..=u64::MAX), requires = "data")]
    garbage_grace_ms: u64,
    /// Cluster configuration file with the root key of an encrypted data directory
    #[arg(long, value_name = "FILE", default_value = "regions.toml", requires = "data")]
    config: PathBuf,
    /// Directory with the files that the `encryption` table names [default: `certs` next to the
    /// configuration file]
    #[arg(long, value_name = "DIR", requires = "data")]
    certs: Option<PathBuf>,
}

impl VerifyArgs {
    /// Returns the cipher of the data directory, or `None` if the directory is not encrypted.
    fn cipher(&self, data: &Path) -> Result<Option<Arc<Cipher>>, Box<dyn Error>> {
        if !is_encrypted(data) {
            return Ok(None);
        }
        let Some(config) = ConfigLocation::find(Some(&self.config))?
            .load()?
            .config
            .encryption
        else {
            // Opening the store reports the missing key.
            return Ok(None);
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let certs = self
            .certs
            .clone()
            .unwrap_or_else(|| self.config.with_file_name("certs"));
        Ok(Some(runtime.block_on(load_cipher(&config, data, &certs))?))
    }

    /// Verifies the data directory or the cluster, prints the report and returns the exit code.
    pub(crate) fn run(mut self, connection: ConnectionArgs) -> ExitCode {
        if let Some(dir) = self.data.as_deref().map(NodeDirectory::new)
            && matches!(dir.state(), Ok(Some(_)))
        {
            self.config = dir.config();
            self.data = Some(dir.data());
        }
        let Some(data) = &self.data else {
            let depth = if self.quick {
                CheckDepth::Locate
            } else {
                CheckDepth::Read
            };
            return client_command::run(connection, async |context| {
                Box::pin(missing_objects::run(depth, context)).await
            });
        };
        permissions::create_private_files();
        if let Err(error) = permissions::check_owner(data) {
            return fail(&error);
        }
        let cipher = match self.cipher(data) {
            Ok(cipher) => cipher,
            Err(error) => return fail(&*error),
        };
        let _logs = init_telemetry(LogEncoding::Text);
        let bar = spinner("{spinner} partition {pos} done, {elapsed}");
        bar.enable_steady_tick(REDRAW_INTERVAL);
        let grace = Duration::from_millis(self.garbage_grace_ms);
        let check = |dir: &Path| {
            // The copy of a placement is encrypted only when its engine starts.
            let cipher = cipher.clone().filter(|_| is_encrypted(dir));
            verify(dir, cipher, grace, |partition| {
                bar.set_position(u64::from(partition.0));
            })
        };
        let result = check(data).and_then(|report| {
            let mut copies = Vec::new();
            for (copy, dir) in placement_copies(data)? {
                copies.push((copy, check(&dir)?));
            }
            Ok((report, copies))
        });
        bar.finish_and_clear();
        match result {
            Ok((report, copies)) => show(&report, &copies, self.strict, connection.json),
            Err(error) => fail(&error),
        }
    }
}

fn to_json(report: &VerifyReport, passed: bool) -> serde_json::Value {
    let identity = &report.identity;
    let chunks = &report.chunks;
    serde_json::json!({
        "region": identity.region, "node": identity.node,
        "rows": report.rows, "records": report.records, "log_entries": report.log_entries, "chunks": chunks.stored,
        "corrupt_chunks": chunks.corrupt, "missing_chunks": chunks.missing, "unused_chunks": chunks.unused,
        "chunks_without_owner": chunks.without_owner, "lost_unneeded_chunks": chunks.lost_unneeded,
        "unverified_chunks": chunks.unverified, "complete": report.is_complete(),
        "incomplete_objects": incomplete_objects(report).map(|(bucket, key, version)| {
            serde_json::json!({"bucket": bucket, "key": key, "version": version})
        }).collect::<Vec<_>>(),
        "incomplete_objects_truncated": chunks.has_more_incomplete,
        "ok": passed && report.is_complete(), "errors_found": !passed, "findings": report.findings,
    })
}

fn verdict(passed: bool, is_complete: bool) -> &'static str {
    match (passed, is_complete) {
        (true, true) => "passed",
        (true, false) => "incomplete, no errors found",
        (false, _) => "FAILED",
    }
}

fn show(
    report: &VerifyReport,
    copies: &[(CopyId, VerifyReport)],
    is_strict: bool,
    as_json: bool,
) -> ExitCode {
    let passed = report.passed(is_strict) && copies.iter().all(|(_, report)| report.passed(is_strict));
    let is_complete = report.is_complete() && copies.iter().all(|(_, report)| report.is_complete());
    let mut json = to_json(report, passed);
    json["complete"] = is_complete.into();
    json["ok"] = (passed && is_complete).into();
    let mut sections = vec![describe(report, is_strict)];
    for (copy, report) in copies {
        json["placements"][copy.to_string()] = to_json(report, report.passed(is_strict));
        sections.push(format!("placements/{copy}\n{}", describe(report, is_strict)));
    }
    if !copies.is_empty() {
        sections.push(format!("overall: {}", verdict(passed, is_complete)));
    }
    let text = if as_json {
        json.to_string()
    } else {
        sections.join("\n\n")
    };
    // The exit code reports the result even if stdout is closed.
    match print_line(&text) {
        Err(error) if !matches!(error, CliError::OutputClosed) => error.report(),
        _ if passed && is_complete => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Returns the bucket, key and version of each object that has missing or corrupt chunks.
fn incomplete_objects(report: &VerifyReport) -> impl Iterator<Item = (&str, &str, &str)> {
    report.chunks.incomplete.iter().map(|RowId { record, sub_key }| {
        let version = sub_key.as_ref().map_or("", SubKey::as_str);
        (record.namespace.as_str(), record.key.as_str(), version)
    })
}

fn describe(report: &VerifyReport, is_strict: bool) -> String {
    let identity = &report.identity;
    let chunks = &report.chunks;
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
    if chunks.lost_unneeded > 0 {
        let count = chunks.lost_unneeded;
        text.push_str(&format!(
            "{count} of the chunks have lost their files, but need no repair because they are unreferenced or packed\n"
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
    if !chunks.incomplete.is_empty() {
        text.push_str("objects with incomplete data on this node (run `atoll verify` without --data to check all nodes):\n");
    }
    for (bucket, key, version) in incomplete_objects(report) {
        text.push_str(&format!("  {}\n", missing_objects::name(bucket, key, version)));
    }
    if chunks.has_more_incomplete {
        text.push_str("  further objects omitted\n");
    }
    if !report.is_complete() {
        text.push_str(&format!(
            "NOT VERIFIED: whether {} referenced chunks exist in packs, and whether shards are missing \
             from this node, because it has only a part of the pack catalog. Start the node, and run \
             `atoll verify` without --data for the chunks and `atoll status` for the shards\n",
            chunks.unverified
        ));
    }
    text.push_str("verification ");
    text.push_str(verdict(report.passed(is_strict), report.is_complete()));
    text
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::{Incarnation, PartitionCount};
    use atoll_storage::{ChunkExamples, FORMAT_VERSION, Identity, VerifiedChunks};

    use super::*;

    #[test]
    fn missing_and_unused_chunks_fail_only_in_strict_mode() {
        let some = |example: &str| ChunkExamples {
            count: 12,
            examples: vec![example.to_owned()],
        };
        let mut report = VerifyReport {
            identity: Identity {
                format_version: FORMAT_VERSION,
                feature_level: None,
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
            is_catalog_sharded: false,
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
        report.is_catalog_sharded = true;
        assert!(describe(&report, true).ends_with("verification incomplete, no errors found"));
        assert_eq!(show(&report, &[], true, true), ExitCode::FAILURE);
        let json = to_json(&report, true);
        assert!(json["ok"] == false && json["errors_found"] == false, "{json}");
        report.chunks.corrupt = some("chunk d is corrupt");
        assert!(!report.passed(false));
    }
}
