//! `atoll region readmit`: exports the writes that a removed region never shipped, then lets the
//! region join again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use atoll_client::admin::regions::RegionMembership;
use atoll_core::format::manifest;
use atoll_core::model::ids::RegionId;
use clap::Args;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::client::Client;
use crate::client_command::Context;
use crate::endpoints::BaseUrl;
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// Arguments of `region readmit`.
#[derive(Debug, Args)]
pub(crate) struct ReadmitArgs {
    /// Name of the removed region
    region: RegionId,
    /// New JSON Lines file for the unshipped writes; defaults to `REGION-unshipped.jsonl`
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Export the writes, but leave the region removed
    #[arg(long)]
    export_only: bool,
    /// Readmit the region without an export, for example because its disks are lost
    #[arg(long, conflicts_with_all = ["output", "export_only"])]
    no_export: bool,
    /// A node of the region and its QUIC address; repeat for each node [default: its previous nodes]
    #[arg(long = "node", value_name = "NAME=HOST:PORT", conflicts_with = "export_only")]
    nodes: Vec<String>,
}

/// Summary of an export.
#[derive(Debug, Default, Serialize)]
struct Exported {
    file: PathBuf,
    writes: u64,
    /// Number of writes that were truncated from the log.
    truncated: u64,
    /// Number of objects whose data no node of the region has.
    incomplete_objects: u64,
    unreachable: BTreeSet<String>,
}

pub(crate) async fn run(args: ReadmitArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let region = args.region;
    let client = context.connection.client()?;
    let (_, detail) = client.region(region.as_str()).await?;
    let mut exported = None;
    if !args.no_export {
        let path = args
            .output
            .unwrap_or_else(|| format!("{region}-unshipped.jsonl").into());
        let summary = export(&client, region, path).await?;
        note(&format!(
            "exported {} to {}; erasures since the eviction do not apply to this file\n\
             placements are not exported: keep the directory `placements` of each node, if there is one",
            text::plural(summary.writes, "unshipped write"),
            summary.file.display()
        ));
        if let Some(gaps) = summary.gaps() {
            note(&gaps);
            let advice = format!(
                "region {region} was not readmitted: pass --no-export to accept the incomplete export"
            );
            context.show(
                &json!({"region": region, "state": detail.state, "export": summary}),
                &advice,
            )?;
            return Ok(CommandOutcome::Negative);
        }
        exported = Some(summary);
    }
    let (state, message) = if args.export_only {
        (
            RegionMembership::Removed,
            format!("region {region} remains removed"),
        )
    } else {
        let suggested = detail.other_endpoints.iter().filter_map(|url| url.parse().ok());
        let endpoints = context.connection.nodes().into_iter().chain(suggested);
        let member = find_member(endpoints.collect(), region, context).await?;
        member.readmit_region(region.as_str(), &args.nodes).await?;
        let next = "stop all its nodes, move their data directories aside and start them again";
        (
            RegionMembership::Joining,
            format!("region {region} was readmitted: {next}"),
        )
    };
    context.show(
        &json!({"region": region, "state": state, "export": exported}),
        &message,
    )?;
    Ok(CommandOutcome::Success)
}

impl Exported {
    /// Explains why the export may be incomplete, or returns `None` if it is complete.
    fn gaps(&self) -> Option<String> {
        let nodes: Vec<&str> = self.unreachable.iter().map(String::as_str).collect();
        let gaps = [
            (!nodes.is_empty())
                .then(|| format!("{} did not respond and may have more writes", nodes.join(", "))),
            (self.truncated > 0)
                .then(|| format!("the log no longer has {}", text::plural(self.truncated, "write"))),
            (self.incomplete_objects > 0).then(|| {
                format!(
                    "data is missing for {}",
                    text::plural(self.incomplete_objects, "object")
                )
            }),
        ];
        let gaps: Vec<String> = gaps.into_iter().flatten().collect();
        (!gaps.is_empty()).then(|| format!("the export is incomplete: {}", gaps.join("; ")))
    }
}

/// Returns a client for the first endpoint that responds and is not in `region`. A removed region
/// cannot change the region list itself.
async fn find_member(
    endpoints: Vec<BaseUrl>,
    region: RegionId,
    context: &mut Context,
) -> Result<Client, CliError> {
    for endpoint in endpoints {
        let client = Client::new(endpoint, &context.connection.options)?;
        let status = client.status(None).await;
        if status.is_ok_and(|(_, status)| status.region != region.as_str()) {
            return Ok(client);
        }
    }
    Err(CliError::Input(format!(
        "region {region} was not readmitted, because no node of an active region responded: run \
         `atoll region readmit {region} --no-export` against such a node"
    )))
}

/// Writes the unshipped writes to a new file, and syncs it.
async fn export(client: &Client, region: RegionId, path: PathBuf) -> Result<Exported, CliError> {
    // Request the first page first, so that a rejected request leaves no file behind.
    let mut page = client.unshipped(region.as_str(), None).await?;
    let failed = |source| CliError::file("write", &path, source);
    let file = create_private(&path).map_err(|source| CliError::file("create", &path, source))?;
    let mut file = BufWriter::new(file);
    let mut exported = Exported::default();
    loop {
        for mut write in page.writes {
            exported.writes += 1;
            let target = path.with_extension("objects").join(exported.writes.to_string());
            if !save_object(client, region, &mut write, &target).await? {
                exported.incomplete_objects += 1;
            }
            writeln!(file, "{}", Value::Object(write)).map_err(failed)?;
        }
        exported.truncated += page.truncated;
        exported.unreachable.extend(page.unreachable);
        let Some(next) = page.next else { break };
        page = client.unshipped(region.as_str(), Some(&next)).await?;
    }
    file.flush()
        .and_then(|()| file.get_ref().sync_all())
        .map_err(failed)?;
    Ok(Exported {
        file: path,
        ..exported
    })
}

/// If `write` refers to chunks, downloads them to `target` and records that path in the write
/// instead. Returns `false` if a chunk is missing.
async fn save_object(
    client: &Client,
    region: RegionId,
    write: &mut Map<String, Value>,
    target: &Path,
) -> Result<bool, CliError> {
    let has_manifests = write.contains_key("manifests");
    let Some(Value::Array(ids)) = write.remove("manifests").or_else(|| write.remove("chunks")) else {
        return Ok(true);
    };
    let failed = |source| CliError::file("write", target, source);
    target
        .parent()
        .map_or(Ok(()), fs::create_dir_all)
        .map_err(failed)?;
    let mut file = create_private(target).map_err(failed)?;
    let download = async {
        for id in ids.iter().filter_map(Value::as_str) {
            let bytes = client.unshipped_chunk(region.as_str(), id).await?;
            let Some(listed) = manifest::decode(&bytes).filter(|_| has_manifests) else {
                file.write_all(&bytes).map_err(failed)?;
                continue;
            };
            for chunk in listed {
                let bytes = client
                    .unshipped_chunk(region.as_str(), &chunk.id.to_string())
                    .await?;
                file.write_all(&bytes).map_err(failed)?;
            }
        }
        file.sync_all().map_err(failed)
    };
    match download.await {
        Ok(()) => {
            write.insert("file".to_owned(), json!(target.to_string_lossy()));
            Ok(true)
        }
        Err(CliError::Client(error)) if error.is_not_found() => {
            fs::remove_file(target).map_err(failed)?;
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Creates a file that only its owner can read, because an export holds every tenant's data.
fn create_private(path: &Path) -> std::io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}
