//! A single-threaded simulation of a whole cluster: machines, disks, clocks, processes, the network
//! and clients.
//!
//! The driver runs each process for one tick at a time, in a fixed order. Messages between
//! processes take at least one tick, so no process observes a future event (the lookahead of
//! conservative parallel simulation, Chandy and Misra 1979). Within a process, tokio's paused clock
//! jumps from timer to timer.

mod boot;
pub mod canaries;
mod chunks;
pub mod clone;
mod committer;
pub mod disk;
pub mod external;
mod external_client;
mod gateway;
pub mod import_source;
pub mod keys;
mod log_versions;
mod membership;
pub mod network;
mod placement;
mod process;
pub mod raft_state;
pub mod receiver;
pub mod recorder;
pub mod site;
mod stray_rows;
pub mod time;
pub mod traps;
pub mod volume;
mod wire;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_node::internals::PlacementEngine;
use atoll_storage::DirectoryFingerprint;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

pub use self::gateway::{CallResult, Gateway};
pub use self::membership::Membership;

use self::clone::ClonedCluster;
use self::disk::{CrashedWrite, DiskSpeed, SimDisk};
use self::external::ExternalStore;
use self::gateway::Endpoints;
use self::network::{Fabric, Paths};
use self::process::{ExitReason, Machine, Process, ProcessStatus};
use self::receiver::Receiver;
use self::recorder::{Events, Recorder};
use self::site::{Site, sites_of};
use self::time::Anchor;
use crate::evidence::Moment;
use crate::rng::Rng;
use crate::runner::params::RunParams;

/// Number of boot IDs reserved per process, one for each configuration that it loads.
const RELOADS_MAX: u64 = 1_000;

/// A machine with its process and membership status.
struct Node {
    machine: Machine,
    membership: Membership,
    process: Option<Process>,
    frozen_until: Option<Moment>,
    failed_to_start: bool,
    /// Number of procedures that keep the node from booting.
    holds: u32,
    /// Cluster-wide sequence number of the node's latest boot.
    boot: Option<u64>,
    /// Incarnations (creation times in seconds) of the node's previous disks.
    lost_incarnations: Vec<u64>,
}

impl Node {
    /// Drops the process and simulates a power loss, which may discard its latest writes.
    fn kill(&mut self, endpoints: &Mutex<Endpoints>) -> CrashedWrite {
        let Machine { site, fabric, .. } = &self.machine;
        self.frozen_until = None;
        endpoints.lock().open.remove(site);
        // Disconnect first, so that dropping the runtime does not close connections gracefully.
        fabric.crash(*site);
        self.process = None;
        self.machine.lose_power()
    }
}

/// A simulated cluster.
pub struct World {
    pub tick: Duration,
    now: Moment,
    nodes: BTreeMap<Site, Node>,
    cloned: Option<ClonedCluster>,
    clients: Runtime,
    clients_anchor: Anchor,
    endpoints: Arc<Mutex<Endpoints>>,
    /// Number of gateways created.
    gateways: Cell<u64>,
    fabric: Fabric,
    external: ExternalStore,
    seed: u64,
    speed: DiskSpeed,
    boots: u64,
    disks_replaced: u64,
    /// Number of node faults in each region.
    faults: BTreeMap<RegionId, u64>,
}

impl World {
    /// Creates the machines for `params` without booting them.
    pub fn new(params: &RunParams, paths: &Paths, events: Events) -> Self {
        time::reset();
        let recorder = Recorder::new(events);
        let external = ExternalStore::new(params.seed, recorder.clone());
        Self::build(params, paths, &recorder, external)
    }

    /// Destroys all machines and clients, and creates the machines for `params` without booting them.
    /// The time, the trace and the external store continue.
    pub fn replace_machines(&mut self, params: &RunParams, paths: &Paths) {
        *self = Self::build(params, paths, self.recorder(), self.external.clone());
        self.recorder().start_new_cluster();
    }

    fn build(params: &RunParams, paths: &Paths, recorder: &Recorder, external: ExternalStore) -> Self {
        let seed = params.seed;
        let cluster = Arc::new(params.cluster(&params.initial_nodes()));
        let rng = Rng::new(seed, "network");
        let fabric = Fabric::new(cluster.cluster, paths, rng, recorder.clone());
        let machines = Arc::new(params.machines());
        let sites = sites_of(&machines);
        let is_used = |site: &Site| cluster.node(&site.node).is_ok();
        let is_reconfigurable = params.swarm.is_some() || !sites.iter().all(is_used);
        let endpoints = Endpoints {
            listed: sites.iter().copied().filter(is_used).collect(),
            ..Endpoints::default()
        };
        let regions = machines.region_ids().filter(|_| params.has_packs);
        let cold: BTreeMap<_, _> = regions.map(|region| (region, Arc::default())).collect();
        let receiver = Arc::new(Receiver::new(seed, recorder.clone()));
        let node = |site: Site| {
            let rng = Rng::new(seed, &format!("disk of {site}"));
            let machine = Machine {
                site,
                // Only a joining region's configuration lists that region.
                cluster: Arc::clone(cluster.region(&site.region).map_or(&machines, |_| &cluster)),
                disk: Arc::new(SimDisk::new(site, params.disk, rng, recorder.clone())),
                hosts_placements: params.has_placement,
                cold: cold.get(&site.region).cloned(),
                external: external.clone(),
                receiver: Arc::clone(&receiver),
                name: site.to_string(),
                keys: Arc::default(),
                fingerprint: DirectoryFingerprint::default(),
                clock: Arc::default(),
                fabric: fabric.clone(),
                has_torn_tail: false,
                raft_entries_retained: params.raft_entries_retained,
                supported_level: if params.is_upgrade {
                    FeatureLevel::OLDEST
                } else {
                    FeatureLevel::LATEST
                },
                is_reconfigurable,
            };
            let node = Node {
                machine,
                membership: if is_used(&site) {
                    Membership::Member
                } else {
                    Membership::Spare
                },
                process: None,
                frozen_until: None,
                failed_to_start: false,
                holds: 0,
                boot: None,
                lost_incarnations: Vec::new(),
            };
            (site, node)
        };
        let nodes = sites.into_iter().map(node).collect();
        let clients = process::paused_runtime();
        let clients_anchor = process::anchor_of(&clients);
        Self {
            tick: params.tick,
            now: time::now(),
            nodes,
            cloned: None,
            clients,
            clients_anchor,
            endpoints: Arc::new(Mutex::new(endpoints)),
            gateways: Cell::new(0),
            fabric,
            external,
            seed,
            speed: params.disk,
            boots: 0,
            disks_replaced: 0,
            faults: BTreeMap::new(),
        }
    }

    fn node(&self, site: Site) -> &Node {
        &self.nodes[&site]
    }

    fn node_mut(&mut self, site: Site) -> &mut Node {
        self.nodes.get_mut(&site).expect("every node has a machine")
    }

    /// Returns the true simulated time.
    pub fn now(&self) -> Moment {
        self.now
    }

    pub fn recorder(&self) -> &Recorder {
        &self.fabric.recorder
    }

    pub fn external(&self) -> &ExternalStore {
        &self.external
    }

    pub fn fabric(&self) -> &Fabric {
        &self.fabric
    }

    pub fn machine(&self, site: Site) -> &Machine {
        &self.node(site).machine
    }

    /// Applies a function to a node's process status. Returns `None` if the node is down.
    fn with_status<T>(&self, site: Site, inspect: impl FnOnce(&ProcessStatus) -> T) -> Option<T> {
        let process = self.node(site).process.as_ref()?;
        Some(inspect(&process.status()))
    }

    /// Calls `read` in a node's runtime. Returns `None` if the node is down.
    pub fn enter<T>(&self, site: Site, read: impl FnOnce() -> T) -> Option<T> {
        Some(self.node(site).process.as_ref()?.enter(read))
    }

    /// Returns a node's shared handles, or `None` if the node is not serving.
    pub fn handles(&self, site: Site) -> Option<Arc<EngineState>> {
        self.with_status(site, |status| status.handles.clone()).flatten()
    }

    /// Returns the placement engines that run on a node, sorted by name.
    pub fn placement_engines(&self, site: Site) -> Vec<Arc<PlacementEngine>> {
        self.with_status(site, |status| status.engines.running())
            .unwrap_or_default()
    }

    /// Returns the state of the global engine and of the placement engines that run on a node.
    pub fn engines(&self, site: Site) -> Vec<Arc<EngineState>> {
        let placed = self
            .placement_engines(site)
            .into_iter()
            .map(|engine| Arc::clone(&engine.handles));
        self.handles(site).into_iter().chain(placed).collect()
    }

    pub fn is_serving(&self, site: Site) -> bool {
        self.with_status(site, |status| status.handles.is_some()) == Some(true)
    }

    /// Returns the handles of every member. The error identifies the first member that is not
    /// serving.
    pub fn members_serving(&self) -> Result<Vec<(Site, Arc<EngineState>)>, String> {
        let members = self
            .sites()
            .into_iter()
            .filter(|site| self.membership(*site) == Membership::Member);
        let serving = members.map(|site| {
            let handles = self.handles(site).map(|handles| (site, handles));
            handles.ok_or_else(|| format!("{site} is not serving"))
        });
        serving.collect()
    }

    /// Makes one of a node's partition actors panic, if the node is serving.
    pub fn inject_partition_panic(&self, site: Site, partition: u64) {
        if let Some(handles) = self.handles(site) {
            let index = partition % u64::from(handles.identity.partitions.get());
            self.recorder()
                .event(format_args!("injecting a panic into partition {index} on {site}"));
            let path = format!("partitions/partition/{index}");
            handles.workers.inject_panic(&path);
        }
    }

    /// Returns a cluster-wide ID for a node's current components. The ID changes with every boot
    /// and configuration reload.
    pub fn boot_id(&self, site: Site) -> Option<u64> {
        let reloads = self.with_status(site, |status| status.reloads).unwrap_or(0);
        Some(self.node(site).boot? * RELOADS_MAX + reloads.min(RELOADS_MAX - 1))
    }

    /// Creates a gateway for a client.
    pub fn gateway(&self) -> Gateway {
        let number = self.gateways.replace(self.gateways.get() + 1);
        let rng = Rng::new(self.seed, &format!("gateway {number}"));
        Gateway::new(Arc::clone(&self.endpoints), rng, self.nodes.keys().copied())
    }

    /// Spawns a task on the client runtime, outside all regions.
    pub fn spawn_client(&self, client: impl Future<Output = ()> + Send + 'static) {
        time::within(self.clients_anchor, || drop(self.clients.spawn(client)));
    }

    /// Returns whether a node has a process.
    pub fn is_up(&self, site: Site) -> bool {
        self.node(site).process.is_some()
    }

    /// Returns whether the node's last exit, not counting crashes, was a startup failure.
    pub fn failed_to_start(&self, site: Site) -> bool {
        self.node(site).failed_to_start
    }

    /// Installs a binary that supports feature levels up to `level`. Takes effect at the next boot.
    pub fn install(&mut self, site: Site, level: FeatureLevel) {
        self.recorder()
            .event(format_args!("{site} has a binary for feature level {level}"));
        self.node_mut(site).machine.supported_level = level;
    }

    /// Keeps a node from booting until the matching call to [`Self::release`].
    pub fn hold(&mut self, site: Site) {
        self.node_mut(site).holds += 1;
    }

    /// Ends one hold, and boots the node if no other hold remains.
    pub fn release(&mut self, site: Site) {
        self.node_mut(site).holds -= 1;
        self.boot(site);
    }

    /// Boots a node, unless it is already up, is held or is a spare.
    pub fn boot(&mut self, site: Site) {
        if self.is_up(site) || self.node(site).holds > 0 || self.membership(site) == Membership::Spare {
            return;
        }
        self.boots += 1;
        let boot = self.boots;
        self.recorder().record_boot(site);
        let rng = Rng::new(self.seed, &format!("boot {boot} of {site}"));
        let node = self.node_mut(site);
        let process = Process::boot(&mut node.machine, rng);
        let requests = process.requests.clone();
        node.process = Some(process);
        node.boot = Some(boot);
        self.endpoints.lock().open.insert(site, requests);
    }

    /// Simulates `kill -9` and a power loss, after running the process for `steps` more scheduler
    /// steps.
    pub fn crash(&mut self, site: Site, steps: u64) {
        let node = self.node(site);
        let Some(process) = &node.process else { return };
        if node.frozen_until.is_none() {
            // Run for up to one tick until a write is in flight, since crashes between writes
            // rarely expose bugs.
            let end = self.now + self.tick;
            let mut until = self.now;
            while until < end && !node.machine.disk.is_writing() {
                until = until + Duration::from_millis(1);
                process.run_until(until);
            }
            process.run_steps(steps);
        }
        self.record_fault(site.region);
        let node = self.nodes.get_mut(&site).expect("the node exists");
        let crashed_write = node.kill(&self.endpoints);
        self.recorder()
            .event(format_args!("{site} crashed; in-flight write: {crashed_write:?}"));
        self.recorder().reached(match crashed_write {
            CrashedWrite::None => "crash with no write in flight",
            CrashedWrite::Lost => "crash lost an in-flight write",
            CrashedWrite::Torn => "crash tore an in-flight write",
            CrashedWrite::Persisted => "crash kept an unacknowledged write",
        });
    }

    /// Requests a graceful shutdown of a node.
    pub fn stop(&mut self, site: Site) {
        if self.is_up(site) {
            self.recorder()
                .event(format_args!("{site} received a shutdown request"));
            let process = self.node_mut(site).process.as_mut();
            process.expect("it is up").request_stop();
        }
    }

    /// Returns whether a node is shutting down.
    pub fn is_stopping(&self, site: Site) -> bool {
        let process = self.node(site).process.as_ref();
        process.is_some_and(Process::is_stopping)
    }

    pub fn is_frozen(&self, site: Site) -> bool {
        self.node(site).frozen_until.is_some()
    }

    /// Suspends a process until `until`, like `SIGSTOP`.
    pub fn freeze(&mut self, site: Site, until: Moment) {
        if self.is_up(site) {
            self.record_fault(site.region);
            self.recorder()
                .event(format_args!("{site} freezes until {until}"));
            self.node_mut(site).frozen_until = Some(until);
        }
    }

    /// Advances the wall clocks, monotonic clocks and timers of all machines by whole seconds, as if
    /// they had all been suspended. Clients, the network and [`Self::now`] are not affected.
    pub fn skip(&mut self, duration: Duration) {
        let duration = Duration::from_secs(duration.as_secs());
        self.recorder()
            .event(format_args!("all machines skip {duration:?}"));
        // An exact image may take over the targets of an original that is suspended this long.
        self.stop_clone();
        time::skip(duration);
        for process in self.nodes.values_mut().filter_map(|node| node.process.as_mut()) {
            process.skip(duration);
        }
    }

    /// Advances the simulation by one tick.
    pub fn step(&mut self) {
        let until = self.now + self.tick;
        self.fabric.expire();
        for node in self.nodes.values_mut() {
            if node.frozen_until.is_some_and(|thaw| thaw > self.now) {
                continue;
            }
            let Some(process) = &node.process else { continue };
            if node.frozen_until.take().is_some() {
                process.jump_to(self.now);
            }
            process.run_until(until);
            let exit = process.status().exit;
            if node.machine.disk.is_powered_off() {
                node.kill(&self.endpoints);
            } else if let Some(exit) = exit {
                // A process that failed to start may not have handled the torn write, so the next
                // boot must see it again.
                node.machine.has_torn_tail |= exit == ExitReason::StartupFailed && process.had_torn_tail;
                node.failed_to_start = exit == ExitReason::StartupFailed;
                // The next process reopens the store, which resolves any write with an unknown
                // outcome.
                node.kill(&self.endpoints);
            }
        }
        if let Some(cloned) = &self.cloned {
            cloned.run_until(until);
        }
        process::run_until(&self.clients, self.clients_anchor, until);
        self.now = until;
        time::set_outside(until);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // Disconnect first, so that dropping the processes does not close connections gracefully.
        for site in self.nodes.keys() {
            self.fabric.crash(*site);
        }
    }
}
