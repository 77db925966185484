//! `atoll node`: lists the nodes in the endpoint's region and changes its membership online.

use std::time::Duration;

use atoll_client::admin::durability::{DataKind, DataRedundancy, RedundancyState};
use atoll_client::admin::nodes::{NodeAction, Nodes, RegionGroup, RegionNode, RegionNodeState};
use atoll_core::model::ids::NodeId;
use clap::{Args, Subcommand};
use comfy_table::Cell;
use tokio::time::Instant;

use crate::client::{Client, ClientError};
use crate::client_command::Context;
use crate::commands::cluster::recover::{self, RecoverArgs};
use crate::commands::protection::durability::{self, CheckArgs};
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::text;

/// Time for which `node add` waits for a node that is starting. Covers opening the store and the
/// longest delay between connection attempts.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the region's nodes with their replica, voter and leader counts, and its Raft groups
    List,
    /// Report whether nodes or disks can be stopped or destroyed safely
    Check(CheckArgs),
    /// Add a node listed in regions.toml to the region, or reactivate a drained node
    #[command(
        after_help = "The node must be listed in every node's regions.toml. The command waits up to a minute for the node to start, and then until it has its partitions, chunks and shards. The exit code is 1 if object data is at risk or unreadable afterward.
Example: add a second node to a single-node region
  atoll node add us-east-2 --endpoint http://127.0.0.1:8101"
    )]
    Add(MembershipChangeArgs),
    /// Move leadership off a node before maintenance; it remains a voter only if there are too few
    /// other nodes
    Drain {
        #[command(flatten)]
        change: MembershipChangeArgs,
        /// Drain the node even if the region depends on its data
        #[arg(long)]
        force: bool,
    },
    /// Remove a node from the region, whether or not it is running
    #[command(
        after_help = "Waits until the other nodes have rebuilt the node's data. Afterward, run `atoll node check \
         destroy`, stop the node and delete it from regions.toml."
    )]
    Remove {
        #[command(flatten)]
        change: MembershipChangeArgs,
        /// Remove the node even if this leaves partitions under-replicated
        #[arg(long)]
        fewer_replicas: bool,
        /// Remove the node even if this endangers or loses data
        #[arg(long)]
        force: bool,
    },
    /// Restore service after the permanent loss of a quorum; can lose acknowledged writes
    Recover(RecoverArgs),
}

/// Arguments common to all membership changes.
#[derive(Debug, Args)]
pub(crate) struct MembershipChangeArgs {
    /// Name of the node
    node: NodeId,
    /// Return once the change is committed, without waiting for it to complete
    #[arg(long)]
    no_wait: bool,
}

/// Runs `node`.
pub(crate) async fn run(command: NodeCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let mut client = match command {
        NodeCommand::List => context.connection.client()?,
        _ => durability::survey_client(context)?,
    };
    let mut outcome = CommandOutcome::Success;
    match command {
        NodeCommand::List => {
            // Settled partitions do not imply that the object data has arrived.
            if let Ok(region) = client.durability().await
                && let Some(work) = durability::remaining_work(&region.durability)
            {
                note(&work);
            }
        }
        NodeCommand::Check(args) => return durability::check(args, context).await,
        NodeCommand::Recover(args) => return recover::run(args, context).await,
        NodeCommand::Add(change) => {
            let is_added = |node: &RegionNode| node.state == RegionNodeState::Active;
            let data = apply(&client, &change, NodeAction::Add, |node| {
                node.is_some_and(is_added)
            })
            .await?;
            let is_at_risk = |data: &DataRedundancy| {
                matches!(data.kind, DataKind::Chunks | DataKind::Shards)
                    && data.state >= RedundancyState::AtRisk
            };
            // If several nodes are being added, only the last addition can complete the data.
            let is_waiting = |node: &RegionNode| node.state == RegionNodeState::NotAdded && node.reached;
            let (_, list) = client.nodes().await?;
            let is_last = !list.nodes.iter().any(is_waiting);
            outcome = CommandOutcome::from(!(is_last && data.iter().any(is_at_risk)));
        }
        NodeCommand::Drain { change, force } => {
            let is_drained = |node: &RegionNode| node.state == RegionNodeState::Drained && node.leads == 0;
            apply(&client, &change, NodeAction::Drain { force }, |node| {
                node.is_some_and(is_drained)
            })
            .await?;
        }
        NodeCommand::Remove {
            change,
            fewer_replicas,
            force,
        } => {
            client = via_other_member(client, change.node).await?;
            let is_removed = |node: &RegionNode| node.state == RegionNodeState::NotAdded && node.copies == 0;
            let action = NodeAction::Remove {
                fewer_replicas,
                force,
            };
            apply(&client, &change, action, |node| node.is_none_or(is_removed)).await?;
        }
    }
    let (raw, nodes) = client.nodes().await?;
    context.show(&raw, &table(&nodes))?;
    Ok(outcome)
}

/// Relays requests to another member if the endpoint is `node`. A removed node no longer receives
/// membership changes, so it cannot report the progress of its removal.
async fn via_other_member(client: Client, node: NodeId) -> Result<Client, CliError> {
    let (_, status) = client.status(None).await?;
    if status.node != node.as_str() {
        return Ok(client);
    }
    let (_, nodes) = client.nodes().await?;
    let is_other = |other: &&RegionNode| {
        other.node != node.as_str() && other.reached && other.state == RegionNodeState::Active
    };
    let Some(other) = nodes.nodes.iter().find(is_other) else {
        return Ok(client);
    };
    Ok(client.via(&format!("{}/{}", nodes.region, other.node)))
}

/// Commits a membership change, and waits for the partitions and then for the object data. Returns
/// the resulting redundancy, or nothing with `--no-wait`.
async fn apply(
    client: &Client,
    change: &MembershipChangeArgs,
    action: NodeAction,
    is_done: impl Fn(Option<&RegionNode>) -> bool,
) -> Result<Vec<DataRedundancy>, CliError> {
    let added = matches!(action, NodeAction::Add).then_some(change.node.as_str());
    match added {
        Some(name) => add_when_started(client, name).await?,
        None => durability::with_spinner(client.change_node(change.node.as_str(), action)).await?,
    }
    if change.no_wait {
        note("the data moves in the background: run `atoll node check` before you stop any node");
        return Ok(Vec::new());
    }
    wait(client, change, is_done).await?;
    Ok(durability::wait_until_rebuilt(client, added).await?.data)
}

/// Commits the addition of a node. Repeats the idempotent request while the node is unreachable or
/// the region is busy with an election or another change.
async fn add_when_started(client: &Client, name: &str) -> Result<(), ClientError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        match client.change_node(name, NodeAction::Add).await {
            Err(error) if error.code() == Some("unavailable") && Instant::now() < deadline => {
                let seconds = START_TIMEOUT.as_secs();
                let message = format!("retrying for up to {seconds} s: {}", error.reason());
                poller
                    .report_and_pause(text::escape_lines(&message).into_owned())
                    .await;
            }
            result => return result,
        }
    }
}

/// Waits until a membership change has completed for the node and for all partitions. Prints
/// progress while waiting.
async fn wait(
    client: &Client,
    change: &MembershipChangeArgs,
    is_done: impl Fn(Option<&RegionNode>) -> bool,
) -> Result<(), CliError> {
    let name = change.node.as_str();
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (_, nodes) = client.nodes().await?;
        let found = nodes.nodes.iter().find(|found| found.node == name);
        if nodes.settled == nodes.partitions && is_done(found) {
            return Ok(());
        }
        let leads = found.map_or(0, |found| found.leads);
        poller
            .report_and_pause(format!("{name}: {}; this node leads {leads}", progress(&nodes)))
            .await;
    }
}

fn progress(nodes: &Nodes) -> String {
    let settled = format!("{} of {} partitions are settled", nodes.settled, nodes.partitions);
    match nodes.unsettled_placements.as_slice() {
        [] => settled,
        names => format!("{settled} (waiting for placement {})", names.join(", ")),
    }
}

fn table(nodes: &Nodes) -> String {
    let header = ["node", "state", "reachable", "replicas", "votes", "leads"];
    let mut table = text::table(&header, 3..6);
    for node in &nodes.nodes {
        table.add_row([
            Cell::new(&node.node),
            Cell::new(node.state.as_str().replace('_', " ")),
            Cell::new(if node.reached { "yes" } else { "no" }),
            Cell::new(node.copies),
            Cell::new(node.votes),
            Cell::new(node.leads),
        ]);
    }
    let settled = if nodes.settled < nodes.partitions {
        progress(nodes)
    } else if nodes.nodes.iter().any(|node| node.votes > 0 && !node.reached) {
        "some voters are unreachable: see `atoll status`".to_owned()
    } else if nodes.rebuilding {
        "the data has not been confirmed as rebuilt: see `atoll status`".to_owned()
    } else {
        "all partitions are settled".to_owned()
    };
    format!(
        "{}\n{}region {}, replication factor {}; {settled}",
        table.trim_fmt(),
        groups_table(&nodes.groups),
        nodes.region,
        nodes.replication_factor
    )
}

/// Renders the Raft groups between blank lines. Returns an empty string for a single-node region.
fn groups_table(groups: &[RegionGroup]) -> String {
    if groups.is_empty() {
        return String::new();
    }
    let mut table = text::table(&["partitions", "leader", "voters", "learners"], 0..0);
    for group in groups {
        let partitions: Vec<u16> = (group.first_partition..=group.last_partition).collect();
        table.add_row([
            Cell::new(text::ranges(&partitions)),
            Cell::new(group.leader.as_deref().unwrap_or("-")),
            Cell::new(group.voters.join(", ")),
            Cell::new(group.learners.join(", ")),
        ]);
    }
    format!("\n{}\n\n", table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_node_state_and_placement() {
        let node = |name: &str, state: &str, leads| RegionNode {
            zone: None,
            node: name.to_owned(),
            state: state.into(),
            incarnation: None,
            reached: leads > 0,
            copies: 64,
            votes: 64,
            leads,
        };
        let nodes = Nodes {
            region: "eu".to_owned(),
            replication_factor: 3,
            partitions: 64,
            settled: 60,
            rebuilding: true,
            unsettled_placements: Vec::new(),
            nodes: vec![node("eu-1", "active", 64), node("eu-2", "not_added", 0)],
            groups: vec![RegionGroup {
                first_partition: 1,
                last_partition: 21,
                leader: None,
                voters: vec!["eu-1".to_owned()],
                learners: Vec::new(),
            }],
        };
        let text = table(&nodes);
        assert!(text.contains("eu-1  active     yes"), "{text}");
        assert!(text.contains("eu-2  not added  no"), "{text}");
        assert!(text.contains("1-21        -       eu-1"), "{text}");
        assert!(text.ends_with("60 of 64 partitions are settled"), "{text}");
        let text = table(&Nodes { settled: 64, ..nodes });
        assert!(text.contains("some voters are unreachable"), "{text}");
    }
}
