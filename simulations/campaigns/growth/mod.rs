//! `simulate --growth NODES`: grows a region from one node, and checks that the control plane's work
//! per node stays bounded (decision 0152). The printed tables appear in
//! `docs/operations/capacity.md`.
//!
//! The nodes are real but hold little data. [`volumes`] computes the movement of 10 PB instead.

mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::consensus::{Layout, MembershipPlan, NodeRole, SplitLevel};
use atoll_core::model::limits;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;

use crate::campaigns::hubs::failure_params;
use crate::monitors::health::first_unhealthy;
use crate::runner::params::{Churn, DEFAULT_REPLICAS, RunParams, node_name};
use crate::runner::run::{call, network_paths};
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;
use crate::world::site::Site;
use crate::world::{CallResult, Membership, World};

/// Sizes at which the region is measured before it reaches its final size.
const SIZES: [u64; 3] = [3, 9, 27];
/// Duration of a traffic measurement: twice the longest interval between heartbeats.
const WINDOW: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time after a crash at which the connections to the node have timed out.
const DISCONNECT_DELAY: Duration = Duration::from_secs(7);
/// Number of records that must survive every step.
const RECORDS: u64 = 16;

/// Limits for the busiest idle node in a region of any size.
const MESSAGES_PER_SECOND_MAX: u64 = 400;
const BYTES_PER_SECOND_MAX: u64 = 64_000;
/// Limit on a node's replicas: the region group, and three replicas of under three groups per node.
const GROUPS_HELD_MAX: usize = 10;
/// Time after a crash within which every node must route to the new leaders.
const FAILOVER_MAX: Duration = Duration::from_secs(2);

/// Prints the measurements as Markdown tables, and returns whether all limits were met.
pub fn check(nodes: u64) -> bool {
    let result = volumes::check(nodes).and_then(|()| Region::new(nodes).run(nodes));
    if let Err(problem) = &result {
        println!("FAILED: {problem}");
    }
    result.is_ok()
}

/// Returns the sizes through which a region grows to `nodes` nodes.
fn sizes(nodes: u64) -> impl Iterator<Item = u64> {
    SIZES.into_iter().filter(move |size| *size < nodes).chain([nodes])
}

struct Region {
    params: RunParams,
    world: World,
    /// The running members, in the order in which they were added.
    members: Vec<Site>,
}

impl Region {
    fn new(nodes: u64) -> Self {
        let params = RunParams {
            hubs: 0,
            partitions: limits::NEW_CLUSTER_PARTITIONS.into(),
            replicas: DEFAULT_REPLICAS,
            churn: Some(Churn::growth(nodes)),
            heartbeat_ms: 300,
            jitter_ms: 0,
            duplicate_permille: 0,
            raft_entries_retained: limits::RAFT_ENTRIES_RETAINED,
            scrub_interval: Duration::from_secs(24 * 3600),
            disk: DiskSpeed {
                write: Duration::ZERO,
                sync: Duration::from_millis(2),
            },
            ..failure_params(1, 1)
        };
        let world = World::new(&params, &network_paths(&params), Events::Dropped);
        Self {
            members: world.sites(),
            params,
            world,
        }
    }

    fn run(&mut self, nodes: u64) -> Result<(), String> {
        self.world.boot(self.members[0]);
        self.wait_for(|region| region.check_healthy())?;
        for key in 0..RECORDS {
            self.request("PUT", &record_path(key), record_value(key))?;
        }
        println!(
            "| Nodes | Raft groups | Most held | Most led | Messages/s, mean | Messages/s, maximum \
             | Bytes/s, mean | Bytes/s, maximum |\n{}|",
            "|--:".repeat(8)
        );
        for size in sizes(nodes) {
            self.grow_to(size)?;
            self.check_records()?;
            self.measure(&size.to_string());
        }
        let lost = self.members.pop().expect("the region has members");
        self.world.crash(lost, 0);
        let failover = self.wait_for(|region| region.check_replaced(lost))?;
        self.check_records()?;
        self.advance(DISCONNECT_DELAY);
        self.measure(&format!("{nodes}, one down"));
        println!("\nAll nodes routed to the new leaders within {failover:?} of the crash.");
        if failover > FAILOVER_MAX {
            let detail = format!("the failover took longer than {FAILOVER_MAX:?}");
            self.world.recorder().report_violation("growth", detail);
        }
        self.world.set_membership(lost, Membership::Spare);
        self.change_node(lost, "remove")?;
        self.settle(nodes)?;
        self.check_records()?;
        match self.world.recorder().finish().violations.first() {
            Some(violation) => Err(format!("{violation:?}")),
            None => Ok(()),
        }
    }

    fn grow_to(&mut self, size: u64) -> Result<(), String> {
        let config = Arc::new(self.params.cluster(&[(1..=size).collect()]));
        for site in &self.members {
            self.world.configure(*site, &config);
        }
        self.wait_for(|region| {
            let has_reloaded = |site: &Site| {
                let handles = region.world.handles(*site);
                handles.is_some_and(|handles| handles.nodes.ids().count() as u64 + 1 == size)
            };
            if !region.members.iter().all(has_reloaded) {
                return Err("a node has not reloaded its configuration".to_owned());
            }
            region.check_healthy()
        })?;
        let first = self.members[0];
        let mut joining = Vec::new();
        for number in self.members.len() as u64 + 1..=size {
            let node = node_name(first.region.as_str(), number)
                .parse()
                .expect("the name is valid");
            let site = Site { node, ..first };
            self.world.set_membership(site, Membership::Member);
            self.world.configure(site, &config);
            self.world.boot(site);
            joining.push(site);
        }
        for site in joining {
            self.change_node(site, "add")?;
            self.members.push(site);
        }
        self.settle(size)
    }

    /// Repeats the command like an operator, because another change may be in progress.
    fn change_node(&mut self, site: Site, verb: &str) -> Result<(), String> {
        let path = format!("/v1/cluster/nodes/{}/{verb}", site.node);
        self.wait_for(|region| region.request("POST", &path, String::new()).map(drop))?;
        Ok(())
    }

    /// Waits until all nodes are healthy, and hold and lead the groups that the placement assigns.
    fn settle(&mut self, largest_size: u64) -> Result<(), String> {
        let first = self.members[0];
        let config = &self.world.machine(first).cluster;
        let factor = config
            .region(&first.region)
            .expect("the region is configured")
            .replication_factor();
        let layout = Layout::new(config.partitions, SplitLevel::for_nodes(largest_size as usize));
        let ids = self.members.iter().filter_map(|site| self.world.member(*site));
        let members = ids.map(|member| (member, NodeRole::Active)).collect();
        let plan = MembershipPlan::new(layout, factor, members, &BTreeMap::new());
        self.wait_for(|region| {
            region.check_placed(&plan)?;
            region.check_healthy()
        })?;
        Ok(())
    }

    fn check_placed(&self, plan: &MembershipPlan) -> Result<(), String> {
        let serving = self.world.members_serving()?;
        for group in plan.layout().groups() {
            let replicas = plan.replicas(group);
            let leader = plan.order(group)[0].node;
            for (site, handles) in &serving {
                let is_planned = replicas.iter().any(|member| member.node == site.node);
                if handles.groups.has_replica(group.first) != is_planned {
                    return Err(format!("the replica of group {group} on {site} has not moved"));
                }
                if handles.groups.leader(group.first) != Some(leader) {
                    return Err(format!("{site} does not route group {group} to {leader}"));
                }
            }
        }
        Ok(())
    }

    fn check_healthy(&self) -> Result<(), String> {
        self.world.members_serving()?;
        first_unhealthy(&self.world).map_or(Ok(()), Err)
    }

    fn check_replaced(&self, lost: Site) -> Result<(), String> {
        for site in &self.members {
            let handles = self.world.handles(*site).ok_or("a node has stopped")?;
            for partition in handles.partitions.ids() {
                if handles
                    .groups
                    .leader(partition)
                    .is_none_or(|leader| leader == lost.node)
                {
                    return Err(format!("{site} has no new leader for partition {partition}"));
                }
            }
        }
        Ok(())
    }

    fn check_records(&mut self) -> Result<(), String> {
        for key in 0..RECORDS {
            let found = self.request("GET", &record_path(key), String::new())?;
            if found != record_value(key) {
                return Err(format!("record {key} has changed to {found:?}"));
            }
        }
        Ok(())
    }

    /// Prints one row for the idle region, and checks the limits.
    fn measure(&mut self, label: &str) {
        let totals = |world: &World| [world.fabric().sent_frames(), world.fabric().sent_bytes()];
        let before = totals(&self.world);
        self.advance(WINDOW);
        let after = totals(&self.world);
        let [(messages_mean, messages_max), (bytes_mean, bytes_max)] = [0, 1].map(|kind| {
            let rates = self.members.iter().map(|site| {
                let sent = after[kind][site].checked_sub(before[kind][site]);
                sent.expect("an idle region keeps its connections") / WINDOW.as_secs()
            });
            let mean = rates.clone().sum::<u64>() / self.members.len() as u64;
            (mean, rates.max().unwrap_or(0))
        });
        let groups: Vec<_> = self.world.layout(self.members[0]).groups().collect();
        let mut held = 0;
        let mut led = 0;
        for handles in self.members.iter().filter_map(|site| self.world.handles(*site)) {
            let table = &handles.groups;
            held = groups
                .iter()
                .filter(|group| table.holds(group.first))
                .count()
                .max(held);
            led = groups
                .iter()
                .filter(|group| table.leads(group.first))
                .count()
                .max(led);
        }
        println!(
            "| {label} | {} | {held} | {led} | {messages_mean} | {messages_max} | {bytes_mean} | {bytes_max} |",
            groups.len()
        );
        if held > GROUPS_HELD_MAX
            || messages_max > MESSAGES_PER_SECOND_MAX
            || bytes_max > BYTES_PER_SECOND_MAX
        {
            let detail = format!(
                "in row {label}, a node exceeds {GROUPS_HELD_MAX} groups, {MESSAGES_PER_SECOND_MAX} \
                 messages/s or {BYTES_PER_SECOND_MAX} bytes/s"
            );
            self.world.recorder().report_violation("growth", detail);
        }
    }

    /// Sends a request to the first node, and returns the body of a successful response.
    fn request(&mut self, method: &str, path: &str, body: String) -> Result<Bytes, String> {
        let request = Request::builder().method(method).uri(path).body(Body::from(body));
        match call(
            &mut self.world,
            self.members[0].region,
            request.expect("the request is valid"),
        ) {
            CallResult::Responded(response) if response.status().is_success() => Ok(response.into_body()),
            other => Err(format!("{method} {path} failed: {other:?}")),
        }
    }

    /// Returns the time until `check` succeeds, or its last error after [`SETTLE_TIMEOUT`].
    fn wait_for(&mut self, check: impl Fn(&mut Self) -> Result<(), String>) -> Result<Duration, String> {
        let started = self.world.now();
        let mut reported = started;
        while let Err(problem) = check(self) {
            if self.world.now() - started > SETTLE_TIMEOUT {
                return Err(problem);
            }
            if self.world.now() - reported >= PROGRESS_INTERVAL {
                reported = self.world.now();
                eprintln!("waiting at {reported}: {problem}");
            }
            self.advance(POLL_INTERVAL);
        }
        Ok(self.world.now() - started)
    }

    fn advance(&mut self, duration: Duration) {
        let end = self.world.now() + duration;
        while self.world.now() < end {
            self.world.step();
        }
    }
}

fn record_path(key: u64) -> String {
    format!("/v1/data/growth/registers/key-{key}")
}

fn record_value(key: u64) -> String {
    format!("value-{key}")
}
