//! The steps of a growth run, and their syntax for `--steps`.

use std::fmt::Write as _;

use clap::Parser;

/// One line of a script, such as `add 27`. Nodes are numbered from 1.
#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
pub enum Step {
    /// Compute the movement of 100 TB per node.
    Volumes,
    /// Change an option for the next `list`.
    Set {
        table: String,
        key: String,
        value: String,
    },
    /// List this many nodes in the configuration, and reload the running nodes.
    List { nodes: u64 },
    /// Start the nodes up to this number, without adding them to the region.
    Start { last: u64 },
    /// Start and add the nodes up to this number, without waiting for their replicas.
    Add { last: u64 },
    /// Wait until the groups match the placement and all nodes are healthy.
    Settle,
    /// Write records.
    Write { records: u64 },
    /// Upload objects of one chunk each.
    Upload { objects: u64 },
    /// Wait until all chunks are packed, their replicas are released and the catalog is up to date.
    Pack,
    /// Read all records and objects back.
    Verify,
    /// Let time pass.
    Wait { seconds: u64 },
    /// Check the limits for an idle node.
    Idle,
    /// Kill a node, and wait until all other nodes route to new leaders. The default is the leader
    /// with the most shards.
    Crash { node: Option<u64> },
    /// Start the last crashed node again.
    Restart,
    /// Remove the last crashed node from the region.
    Remove,
    /// Wait until all shards of the last crashed node have been rebuilt.
    Repair,
    /// Print the logs of all nodes while time passes.
    Logs { level: tracing::Level, seconds: u64 },
    /// Send a request to the first node, and print the response.
    Request { method: String, path: String },
}

/// Returns the script that grows a region to `nodes` nodes, and then loses a node. The three
/// measurements during the outage span a whole pack interval. They follow the surveys that the
/// failure itself triggers, to which the idle limits do not apply.
pub fn default_script(nodes: u64) -> String {
    let mut script = "volumes\nset storage pack_after_ms 400\nset storage pack_interval_ms 10000\n\
                      set storage unsharded_catalog_rows 0\nlist 1\nadd 1\nwrite 64\n"
        .to_owned();
    for size in super::sizes(nodes).filter(|size| *size < nodes) {
        let _ = write!(script, "list {size}\nadd {size}\nsettle\nidle\n");
    }
    let _ = write!(
        script,
        "list {nodes}\nadd {}\nsettle\nadd {nodes}\nsettle\nidle\nupload {nodes}\npack\n\
         crash\nverify\nwait 4\nidle\nidle\nidle\nremove\nsettle\nrepair\nverify\n",
        nodes - 1
    );
    script
}
