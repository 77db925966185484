//! `simulate --growth NODES`: grows a region from one node, and checks that the control plane's work
//! per node stays bounded (decision 0152). The printed tables appear in
//! `docs/operations/capacity.md`.
//!
//! The nodes are real but hold little data. [`volumes`] computes the movement of 10 PB instead.

mod steps;
mod volumes;

use std::collections::BTreeMap;
use std::io::BufRead as _;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::consensus::{Layout, MembershipPlan, NodeRole, SplitLevel};
use atoll_core::model::limits;
use atoll_core::model::objects::{Pack, PackId};
use atoll_storage::CatalogSlots;
use axum::body::Body;
use axum::http::{Method, Request};
use bytes::Bytes;
use clap::Parser as _;
use futures_util::future::join_all;

use self::steps::{Step, default_script};
use crate::campaigns::hubs::failure_params;
use crate::campaigns::packs::catalog;
use crate::campaigns::rollback::run_for;
use crate::feature_workloads::uploads::{content, request as s3_request};
use crate::monitors::health::first_unhealthy;
use crate::runner::params::{Churn, DEFAULT_REPLICAS, RunParams, node_name};
use crate::runner::run::{RESPONSE_TIMEOUT, network_paths, run_client_task};
use crate::runner::settings::Settings;
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;
use crate::world::site::Site;
use crate::world::{CallResult, Membership, World};

/// Sizes at which the region is measured before it reaches its final size.
const SIZES: [u64; 3] = [3, 9, 27];
/// Duration of a traffic measurement: twice the longest interval between heartbeats.
const WINDOW: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Time in which a new node connects to the region.
const CONNECT_DELAY: Duration = Duration::from_millis(50);
/// Requests overlap because each simulated second of a large region takes seconds of CPU time.
const CONCURRENT_REQUESTS: usize = 16;

/// Limits for the busiest idle node in a region of any size.
const MESSAGES_PER_SECOND_MAX: u64 = 400;
const BYTES_PER_SECOND_MAX: u64 = 64_000;
/// Limit on a node's replicas: the region group, and three replicas of under three groups per node.
const GROUPS_HELD_MAX: usize = 10;
/// Time after a crash within which every node must route to the new leaders.
const FAILOVER_MAX: Duration = Duration::from_secs(2);

/// The command-line options of `--growth`.
#[derive(Debug, clap::Args)]
pub struct GrowthOptions {
    /// With --growth: the number of partitions.
    #[arg(long, requires = "growth", default_value_t = limits::NEW_CLUSTER_PARTITIONS)]
    partitions: u32,
    /// With --growth: read the steps from standard input. The step `help` lists them.
    #[arg(long, requires = "growth")]
    steps: bool,
    /// With --growth: the simulated seconds after which a step fails.
    #[arg(long, requires = "growth", default_value_t = 120)]
    step_timeout: u64,
}

/// Prints one row of measurements per step, and returns whether all steps succeeded.
pub fn check(nodes: u64, options: &GrowthOptions) -> bool {
    let mut region = Region::new(nodes, options);
    println!(
        "| Step | Seconds | Raft groups | Most held | Most led | Messages/s, mean | Messages/s, maximum \
         | Bytes/s, mean | Bytes/s, maximum | Most bytes from |\n{}|",
        "|--:".repeat(10)
    );
    let mut has_passed = true;
    if options.steps {
        // Continue after a failure, so that the region can be inspected.
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            has_passed &= region.run_line(&line);
        }
    } else {
        has_passed = default_script(nodes).lines().all(|line| region.run_line(line));
    }
    let violations = region.world.recorder().finish().violations;
    for violation in &violations {
        println!("FAILED: {violation:?}");
    }
    has_passed && violations.is_empty()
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
    /// Number of nodes that have ever been added.
    added: u64,
    settings: Settings,
    timeout: Duration,
    records: u64,
    objects: u64,
    crashed: Option<Site>,
    /// The active packs at the time of the last crash.
    packs_at_crash: BTreeMap<PackId, Pack>,
}

impl Region {
    fn new(nodes: u64, options: &GrowthOptions) -> Self {
        let params = RunParams {
            hubs: 0,
            partitions: options.partitions.into(),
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
            members: Vec::new(),
            added: 0,
            settings: params.settings(1),
            timeout: Duration::from_secs(options.step_timeout),
            records: 0,
            objects: 0,
            crashed: None,
            packs_at_crash: BTreeMap::new(),
            params,
            world,
        }
    }

    fn site(&self, number: u64) -> Site {
        let first = self.world.sites()[0];
        let name = node_name(first.region.as_str(), number);
        Site {
            node: name.parse().expect("the name is valid"),
            ..first
        }
    }

    /// Runs a step and prints its row. Returns whether the step succeeded.
    fn run_line(&mut self, line: &str) -> bool {
        let started = self.world.now();
        let step = Step::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string());
        let is_idle = matches!(step, Ok(Step::Idle));
        let result = step.and_then(|step| self.run(step));
        let elapsed = self.world.now() - started;
        let meets_idle_limits = elapsed.is_zero() || self.print_row(line, elapsed);
        if is_idle && !meets_idle_limits {
            let detail = format!(
                "one of {} idle nodes exceeds {GROUPS_HELD_MAX} groups, {MESSAGES_PER_SECOND_MAX} \
                 messages/s or {BYTES_PER_SECOND_MAX} bytes/s",
                self.members.len()
            );
            self.world.recorder().report_violation("growth", detail);
        }
        result
            .inspect_err(|problem| println!("FAILED: {line}: {problem}"))
            .is_ok()
    }

    fn run(&mut self, step: Step) -> Result<(), String> {
        match step {
            Step::Volumes => {
                let nodes = self.world.machines_of(self.site(1).region).len();
                volumes::check(nodes as u64, self.world.partitions())?;
            }
            Step::Set { table, key, value } => self.settings.set(&table, &key, value),
            Step::List { nodes } => self.list(nodes)?,
            Step::Start { last } => self.start(last),
            Step::Add { last } => self.add(last)?,
            Step::Settle => self.settle()?,
            Step::Write { records } => {
                for _ in 0..records {
                    self.request("PUT", &record_path(self.records), record_value(self.records))?;
                    self.records += 1;
                }
            }
            Step::Upload { objects } => {
                if self.objects == 0 {
                    self.send(s3_request(Method::PUT, "/objects", Bytes::new()))?;
                }
                let numbers = self.objects..self.objects + objects;
                self.send_all(
                    numbers.map(|number| s3_request(Method::PUT, &object_path(number), content(number))),
                )?;
                self.objects += objects;
            }
            Step::Pack => self.wait_for(|region| region.check_packed())?,
            Step::Verify => self.verify()?,
            Step::Wait { seconds } => run_for(&mut self.world, Duration::from_secs(seconds)),
            Step::Idle => run_for(&mut self.world, WINDOW),
            Step::Crash { node: Some(node) } => self.crash(self.site(node))?,
            Step::Crash { node: None } => self.crash(self.leader_with_most_shards()?)?,
            Step::Restart => {
                let site = self.crashed()?;
                self.world.boot(site);
                self.members.push(site);
            }
            Step::Remove => {
                let site = self.crashed()?;
                self.world.set_membership(site, Membership::Spare);
                self.change_node(site, "remove")?;
            }
            Step::Repair => self.repair(self.crashed()?)?,
            Step::Logs { level, seconds } => {
                let logs = tracing_subscriber::fmt().with_max_level(level).without_time();
                let _guard = tracing::subscriber::set_default(logs.with_ansi(false).finish());
                run_for(&mut self.world, Duration::from_secs(seconds));
            }
            Step::Request { method, path } => {
                let body = self.request(&method, &path, String::new())?;
                println!("{}", String::from_utf8_lossy(&body));
            }
        }
        Ok(())
    }

    fn list(&mut self, nodes: u64) -> Result<(), String> {
        let config = Arc::new(self.params.cluster_with(&[(1..=nodes).collect()], &self.settings));
        for number in 1..=nodes {
            let site = self.site(number);
            self.world.configure(site, &config);
        }
        self.wait_for(|region| {
            let has_reloaded = |site: &Site| {
                let active = region.world.configuration(*site);
                region.world.is_serving(*site) && active.is_some_and(|active| Arc::ptr_eq(&active, &config))
            };
            if !region.members.iter().all(has_reloaded) {
                return Err("a node has not reloaded its configuration".to_owned());
            }
            first_unhealthy(&region.world).map_or(Ok(()), Err)
        })
    }

    fn start(&mut self, last: u64) {
        for number in self.added + 1..=last {
            let site = self.site(number);
            if !self.world.is_up(site) {
                self.world.set_membership(site, Membership::Member);
                self.world.boot(site);
            }
        }
    }

    fn add(&mut self, last: u64) -> Result<(), String> {
        for number in self.added + 1..=last {
            let site = self.site(number);
            if !self.world.is_up(site) {
                self.start(number);
                run_for(&mut self.world, CONNECT_DELAY);
            }
            if number == 1 {
                self.wait_for(|region| region.check_healthy())?;
            } else {
                self.change_node(site, "add")?;
            }
            self.members.push(site);
            self.added = number;
        }
        Ok(())
    }

    fn crashed(&self) -> Result<Site, &'static str> {
        self.crashed.ok_or("no node has crashed")
    }

    /// Selects a node whose loss needs both a failover and a repair. The first node is exempt,
    /// because it receives the requests.
    fn leader_with_most_shards(&self) -> Result<Site, &'static str> {
        let shards = |site: &Site| self.world.machine(*site).disk.shards.ids().len();
        let leads = |site: &Site| {
            let handles = self.world.handles(*site);
            handles.is_some_and(|handles| !handles.groups.led().is_empty())
        };
        let leaders = self.members.iter().skip(1).copied().filter(leads);
        let fullest = leaders.max_by_key(shards).filter(|site| shards(site) > 0);
        fullest.ok_or("no leader has shards")
    }

    fn crash(&mut self, lost: Site) -> Result<(), String> {
        self.crashed = Some(lost);
        self.packs_at_crash = self.packs();
        let handles = self.world.handles(lost).ok_or("the node is not serving")?;
        println!("{lost} leads the partitions {:?}.", handles.groups.led().keys());
        drop(handles);
        self.members.retain(|site| *site != lost);
        self.world.crash(lost, 0);
        let deadline = self.world.now() + FAILOVER_MAX;
        self.wait_for(|region| region.check_replaced(lost))?;
        if self.world.now() > deadline {
            return Err(format!("the failover took longer than {FAILOVER_MAX:?}"));
        }
        Ok(())
    }

    /// Returns the active packs, in the latest revision that any member has.
    fn packs(&self) -> BTreeMap<PackId, Pack> {
        let copies = self.members.iter().flat_map(|site| catalog(&self.world, *site));
        let mut latest = BTreeMap::<PackId, Pack>::new();
        for pack in copies {
            if latest
                .get(&pack.id)
                .is_none_or(|known| known.revision < pack.revision)
            {
                latest.insert(pack.id, pack);
            }
        }
        latest.retain(|_, pack| pack.is_active());
        latest
    }

    /// Waits until every shard is on the disk of a member, and prints the spread of the new shards.
    fn repair(&mut self, lost: Site) -> Result<(), String> {
        self.wait_for(|region| {
            for shard in region.packs().values().flat_map(Pack::shards) {
                let holder = region.members.iter().find(|site| site.node == shard.node);
                if holder
                    .is_none_or(|site| !region.world.machine(*site).disk.shards.ids().contains(&shard.id))
                {
                    return Err(format!("shard {} of {} is missing", shard.id, shard.node));
                }
            }
            Ok(())
        })?;
        let before: Vec<_> = self.packs_at_crash.values().flat_map(Pack::shards).collect();
        let packs = self.packs();
        let kept = packs
            .values()
            .filter(|pack| self.packs_at_crash.contains_key(&pack.id));
        let rebuilt = kept
            .flat_map(Pack::shards)
            .filter(|shard| !before.contains(shard));
        let holders: Vec<_> = rebuilt.map(|shard| shard.node).collect();
        println!(
            "{lost} had {} of {} shards. The region rewrote {}, and at most {} on one node.",
            before.iter().filter(|shard| shard.node == lost.node).count(),
            before.len(),
            holders.len(),
            volumes::most_frequent(&holders)
        );
        Ok(())
    }

    /// Repeats the command like an operator, because another change may be in progress.
    fn change_node(&mut self, site: Site, verb: &str) -> Result<(), String> {
        let path = format!("/v1/cluster/nodes/{}/{verb}", site.node);
        self.wait_for(|region| region.request("POST", &path, String::new()).map(drop))
    }

    /// Waits until all nodes are healthy, and hold and lead the groups that the placement assigns.
    fn settle(&mut self) -> Result<(), String> {
        let first = self.members[0];
        let config = &self.world.machine(first).cluster;
        let factor = config
            .region(&first.region)
            .expect("the region is configured")
            .replication_factor();
        let layout = Layout::new(config.partitions, SplitLevel::for_nodes(self.added as usize));
        let ids = self.members.iter().filter_map(|site| self.world.member(*site));
        let members = ids.map(|member| (member, NodeRole::Active)).collect();
        let plan = MembershipPlan::new(layout, factor, members, &BTreeMap::new());
        self.wait_for(|region| {
            region.check_placed(&plan)?;
            region.check_healthy()
        })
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

    fn check_packed(&self) -> Result<(), String> {
        for site in &self.members {
            let disk = &self.world.machine(*site).disk;
            if !disk.chunks().ids().is_empty() {
                return Err(format!("{site} still has replicas of chunks"));
            }
            let slots = CatalogSlots(disk.contents());
            if matches!((slots.is_sharded(), slots.buffered_rows(1)), (Ok(true), Ok(1..))) {
                return Err(format!("{site} still has buffered catalog rows"));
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

    fn verify(&mut self) -> Result<(), String> {
        let reads =
            (0..self.objects).map(|number| s3_request(Method::GET, &object_path(number), Bytes::new()));
        for (number, found) in (0_u64..).zip(self.send_all(reads)?) {
            if found != content(number) {
                return Err(format!("object {number} has changed"));
            }
        }
        let reads = (0..self.records).map(|key| {
            let request = Request::get(record_path(key)).body(Body::empty());
            request.expect("the path is valid")
        });
        for (key, found) in (0_u64..).zip(self.send_all(reads)?) {
            if found != record_value(key) {
                return Err(format!("record {key} has changed to {found:?}"));
            }
        }
        Ok(())
    }

    /// Prints the traffic since the last row, and returns whether it meets the limits for idle nodes.
    fn print_row(&self, label: &str, elapsed: Duration) -> bool {
        let mut traffic = self.world.fabric().take_traffic();
        traffic.retain(|site, _| self.world.is_up(*site));
        let rates = |counts: Vec<u64>| {
            let mean = counts.iter().sum::<u64>() / counts.len().max(1) as u64;
            let max = counts.into_iter().max().unwrap_or(0);
            [mean, max].map(|count| count * 1000 / elapsed.as_millis() as u64)
        };
        let [messages_mean, messages_max] = rates(traffic.values().map(|sent| sent.frames).collect());
        let [bytes_mean, bytes_max] = rates(traffic.values().map(|sent| sent.bytes).collect());
        let busiest = traffic.iter().max_by_key(|(_, sent)| sent.bytes);
        let groups: Vec<_> = self.world.layout(self.site(1)).groups().collect();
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
            "| {label} | {:.2} | {} | {held} | {led} | {messages_mean} | {messages_max} | {bytes_mean} \
             | {bytes_max} | {} |",
            elapsed.as_secs_f64(),
            groups.len(),
            busiest.map_or("", |(site, _)| site.as_str())
        );
        held <= GROUPS_HELD_MAX
            && messages_max <= MESSAGES_PER_SECOND_MAX
            && bytes_max <= BYTES_PER_SECOND_MAX
    }

    fn request(&mut self, method: &str, path: &str, body: String) -> Result<Bytes, String> {
        let request = Request::builder().method(method).uri(path).body(Body::from(body));
        self.send(request.map_err(|error| error.to_string())?)
    }

    fn send(&mut self, request: Request<Body>) -> Result<Bytes, String> {
        Ok(self.send_all(std::iter::once(request))?.remove(0))
    }

    /// Sends requests to the first node, and returns the response bodies if all requests succeed.
    fn send_all(&mut self, requests: impl Iterator<Item = Request<Body>>) -> Result<Vec<Bytes>, String> {
        let region = self.site(1).region;
        let delay = self.world.tick;
        let mut requests = requests.peekable();
        let mut bodies = Vec::new();
        while requests.peek().is_some() {
            let batch: Vec<_> = requests.by_ref().take(CONCURRENT_REQUESTS).collect();
            let labels: Vec<_> = batch
                .iter()
                .map(|request| format!("{} {}", request.method(), request.uri()))
                .collect();
            let results = run_client_task(&mut self.world, RESPONSE_TIMEOUT * 2, move |gateway| async move {
                let mut calls = Vec::new();
                for request in batch {
                    calls.push(gateway.call(region, request, delay, RESPONSE_TIMEOUT));
                }
                join_all(calls).await
            });
            for (label, result) in labels.iter().zip(results.ok_or("the client did not finish")?) {
                match result {
                    CallResult::Responded(response) if response.status().is_success() => {
                        bodies.push(response.into_body());
                    }
                    other => return Err(format!("{label} failed: {other:?}")),
                }
            }
        }
        Ok(bodies)
    }

    /// Waits until `check` succeeds. Returns its last error after the timeout.
    fn wait_for(&mut self, check: impl Fn(&mut Self) -> Result<(), String>) -> Result<(), String> {
        let started = self.world.now();
        let mut reported = started;
        while let Err(problem) = check(self) {
            let elapsed = self.world.now() - started;
            if elapsed > self.timeout {
                return Err(problem);
            }
            if self.world.now() - reported >= PROGRESS_INTERVAL {
                reported = self.world.now();
                eprintln!("waiting at {reported}: {problem}");
            }
            let pause = elapsed.clamp(self.world.tick, POLL_INTERVAL);
            run_for(&mut self.world, pause);
        }
        Ok(())
    }
}

fn object_path(number: u64) -> String {
    format!("/objects/key-{number}")
}

fn record_path(key: u64) -> String {
    format!("/v1/data/growth/registers/key-{key}")
}

fn record_value(key: u64) -> String {
    format!("value-{key}")
}
