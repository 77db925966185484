//! `atoll storage`: tiers, erasure coding and disks.

use std::path::PathBuf;

use atoll_client::admin::storage::{DiskCondition, RegionStorage, ScanStage, TierBytes};
use atoll_storage::{AdoptionMode, permit_adoption};
use clap::Subcommand;
use indicatif::HumanBytes;

use crate::client_command::Context;
use crate::commands::protection::backup::claim_cold_store;
use crate::commands::protection::quarantine;
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// Subcommands of `storage`.
#[derive(Debug, Subcommand)]
pub(crate) enum StorageCommand {
    /// Show a region's space usage by tier, the redundancy of its stripes, and its disks
    #[command(
        after_help = "Shows the region of the --endpoint node, as of its latest background scans. The exit code is 0 if every node has finished a scan, all nodes, disks and stripes are healthy and the cold store is available."
    )]
    Status,
    /// Make this cluster the owner of the region's cold store
    #[command(
        after_help = "Needed if this cluster replaces the owner, as after restoring disk snapshots. Also resumes the deletions that are deferred after an upgrade from 1.0 or a reboot of the whole region. Never claim production's cold store from a clone."
    )]
    Claim {
        /// Take the store from its current owner; data that only that owner uses can then be deleted
        #[arg(long)]
        force: bool,
    },
    /// Let a node use a replacement disk, or the disk of a lost data directory
    #[command(
        after_help = "Run this on the machine that has the disk. The node that lists the disk adopts it within seconds, or when it starts. The data on the disk is kept."
    )]
    Adopt {
        /// The directories of the disks
        #[arg(value_name = "DIR", required = true)]
        disks: Vec<PathBuf>,
        /// Confirm that the data directory to which the object data belongs is lost
        #[arg(long)]
        force: bool,
    },
    /// Rebuild a region's pack catalog from its disks and its cold store, and list missing objects
    #[command(
        after_help = "Covers the region of the --endpoint node, including its placements. Safe to run at any time. Start all nodes first. The exit code is 0 if every object was read and matches its hashes. This downloads all cold data."
    )]
    Rebuild,
    /// Delete a region's quarantined data before its week has passed
    #[command(alias = "purge")]
    DeleteQuarantined {
        /// Confirm that no node, region or snapshot will bring back records that need the data
        #[arg(long)]
        force: bool,
    },
}

/// Runs `storage`.
pub(crate) async fn run(command: StorageCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        StorageCommand::Status => status(context).await,
        StorageCommand::Claim { force } => claim_cold_store(force, context).await,
        StorageCommand::Adopt { disks, force } => adopt(&disks, force),
        StorageCommand::Rebuild => quarantine::rebuild(context).await,
        StorageCommand::DeleteQuarantined { force } => quarantine::purge(force, context).await,
    }
}

fn adopt(disks: &[PathBuf], force: bool) -> Result<CommandOutcome, CliError> {
    for disk in disks {
        let mode = if force {
            AdoptionMode::Forced
        } else {
            AdoptionMode::IfEmpty
        };
        permit_adoption(disk, mode).map_err(|error| CliError::Input(error.to_string()))?;
        note(&format!(
            "the node that lists {} can now adopt it",
            disk.display()
        ));
    }
    Ok(CommandOutcome::Success)
}

async fn status(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let (json, storage) = context.connection.client()?.storage().await?;
    let problems = problems(&storage);
    let mut sections = vec![summary(&storage), tiers(&storage.tiers), disks(&storage)];
    sections.extend(nodes_at(&storage, &ScanStage::Partial).map(|nodes| {
        format!(
            "The sizes are incomplete until all packs have been counted on {}.",
            text::escape(&nodes)
        )
    }));
    sections.extend((!problems.is_empty()).then(|| text::escape_lines(&problems.join("\n")).into_owned()));
    context.show(&json, &sections.join("\n\n"))?;
    Ok(CommandOutcome::from(problems.is_empty()))
}

fn summary(storage: &RegionStorage) -> String {
    let scheme = match storage.scheme.as_deref() {
        None => "paused: too few nodes are reachable and have free space".to_owned(),
        Some(scheme) if scheme.starts_with("1+") => "none: new data stays replicated".to_owned(),
        Some(scheme) => scheme.to_owned(),
    };
    let stripes = storage.stripes.iter().map(|stripes| {
        format!(
            "{} can lose {}",
            text::count(stripes.count),
            text::plural(stripes.redundancy.into(), "shard")
        )
    });
    let stripes = stripes.reduce(|all, next| format!("{all}, {next}"));
    let total = |size: fn(&TierBytes) -> u64| storage.tiers.iter().map(size).sum::<u64>();
    let unique = total(|tier| tier.unique_bytes);
    let deduplicated = HumanBytes(total(|tier| tier.logical_bytes).saturating_sub(unique));
    let compressed = HumanBytes(unique.saturating_sub(total(|tier| tier.compressed_bytes)));
    let queued = text::plural(storage.queued_stripes, "stripe");
    let repaired = HumanBytes(storage.repaired_bytes);
    let lines = [
        ("Region", storage.region.clone()),
        ("Erasure coding", scheme),
        (
            "Cold store",
            storage.cold_target.as_deref().unwrap_or("none").to_owned(),
        ),
        ("Stripes", stripes.unwrap_or_else(|| "none".to_owned())),
        ("Repair", format!("{queued} queued, {repaired} rebuilt or moved")),
        (
            "Pending",
            format!("{} to pack or move", HumanBytes(storage.pending_bytes)),
        ),
        ("Reclaimable", reclaimable(storage)),
        ("Quarantine", quarantine::summary(&storage.quarantine)),
        (
            "Savings",
            format!("{deduplicated} by deduplication, {compressed} by compression"),
        ),
    ];
    lines
        .map(|(name, value)| format!("{name:<16}{}", text::escape(&value)))
        .join("\n")
}

fn reclaimable(storage: &RegionStorage) -> String {
    let wait = match storage.reclaimable_in_seconds.div_ceil(60).max(1) {
        minutes @ ..120 => text::plural(minutes, "minute"),
        minutes => text::plural(minutes.div_ceil(60), "hour"),
    };
    let scheduled = format!("{} within about {wait}", HumanBytes(storage.reclaimable_bytes));
    let fragmented = format!("{} when space runs low", HumanBytes(storage.fragmented_bytes));
    match (storage.reclaimable_bytes, storage.fragmented_bytes) {
        (0, 0) => "none".to_owned(),
        (_, 0) => scheduled,
        (0, _) => fragmented,
        _ => format!("{scheduled}, and {fragmented}"),
    }
}

fn tiers(tiers: &[TierBytes]) -> String {
    let rows = tiers.iter().map(|tier| {
        let size = |bytes| HumanBytes(bytes).to_string();
        let ratio = match tier.logical_bytes {
            0 => "-".to_owned(),
            logical => format!("{:.2}", tier.physical_bytes as f64 / logical as f64),
        };
        [
            tier.tier.to_string(),
            size(tier.logical_bytes),
            size(tier.physical_bytes),
            ratio,
        ]
    });
    text::columns(["tier", "logical", "physical", "ratio"], rows, "")
}

fn disks(storage: &RegionStorage) -> String {
    let rows = storage.nodes.iter().flat_map(|node| {
        node.disks.iter().flatten().map(|disk| {
            let [free, total] =
                [disk.available_bytes, disk.total_bytes].map(|bytes| HumanBytes(bytes).to_string());
            [
                node.node.clone(),
                disk.path.clone(),
                disk.class.to_string(),
                disk.state.to_string(),
                free,
                total,
            ]
        })
    });
    text::columns(["node", "disk", "class", "state", "free", "size"], rows, "")
}

/// Lists the nodes whose scans are at `stage`, if there are any.
fn nodes_at(storage: &RegionStorage, stage: &ScanStage) -> Option<String> {
    let nodes = storage
        .nodes
        .iter()
        .filter(|node| node.scan.as_ref() == Some(stage));
    let names: Vec<&str> = nodes.map(|node| node.node.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn problems(storage: &RegionStorage) -> Vec<String> {
    let mut problems = Vec::new();
    problems.extend(nodes_at(storage, &ScanStage::Pending).map(|nodes| {
        format!(
            "These figures are incomplete until a scan has finished on {nodes}. Repeat the command \
             later. If this persists, see `atoll worker list`."
        )
    }));
    for node in &storage.nodes {
        problems.extend(
            node.disks
                .is_none()
                .then(|| format!("{} is unreachable", node.node)),
        );
        for disk in node.disks.iter().flatten() {
            let error = disk.error.as_deref().or((disk.state == DiskCondition::Full)
                .then_some("it is full: delete objects, or add a disk or a node"));
            problems
                .extend(error.map(|error| format!("{} cannot write to {}: {error}", node.node, disk.path)));
        }
    }
    if storage.degraded_stripes > 0 {
        let count = text::count(storage.degraded_stripes);
        problems.push(format!(
            "Degraded stripes: {count}. Repair is automatic once enough nodes have a usable disk."
        ));
    }
    if storage.lost_packs > 0 {
        let count = text::count(storage.lost_packs);
        problems.push(format!(
            "Unreadable packs: {count}. Run `atoll verify` to list the affected objects."
        ));
    }
    problems.extend(storage.cold_error.clone());
    problems
}
