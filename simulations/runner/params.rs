//! Run parameters generated from a seed: the cluster, the workload and the faults.
//!
//! Each seed disables some faults and operations, because features that are always enabled mask
//! each other's bugs (swarm testing, Groce et al. 2012).

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use atoll_core::config::ClusterConfig;
use atoll_core::model::limits;

use crate::campaigns::departures::Departure;
use crate::campaigns::hubs;
use crate::campaigns::rollback::Rollback;
use crate::campaigns::splits::faults::AimedFault;
use crate::campaigns::tickets::Sale;
use crate::rng::Rng;
use crate::runner::settings::Settings;
use crate::swarm::Plan;
use crate::workload::Workload;
use crate::world::disk::DiskSpeed;

/// Tick length for generated runs, which is also the minimum latency between processes.
const TICK: Duration = Duration::from_millis(5);
/// Time limit for convergence once faults stop. Reconnecting takes up to 10 s of idle timeout plus
/// 5 s of backoff, and timestamps from a skewed clock are rejected until the other clocks catch up.
const SETTLE_TIME: Duration = Duration::from_secs(90);

/// Delay before a lost quorum is reported. The production default is longer than a run.
const QUORUM_LOST_MS: u64 = 4_000;

/// Percentage of runs in which clients follow change feeds.
const FEEDS_PERCENT: u64 = 35;
/// Percentage of runs in which clients upload objects.
const UPLOADS_PERCENT: u64 = 40;
/// Grace period for unreferenced chunks, short enough that they are collected while clients run.
const GARBAGE_GRACE: Duration = Duration::from_secs(4);

/// Percentage of runs with node faults in which arbitrary supervised activities also panic.
const ACTIVITY_PANICS_PERCENT: u64 = 30;
/// Maximum rate of activity panics. Higher than other rates, because a node has dozens of targets.
const ACTIVITY_PANIC_RATE_MAX: u64 = 20;

/// Fault rates, in faults per region per ten seconds. Zero disables a fault.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    pub crash: u64,
    pub restart: u64,
    pub freeze: u64,
    pub cut: u64,
    pub one_way_cut: u64,
    pub reset: u64,
    pub stall: u64,
    pub disk_full: u64,
    pub failed_write: u64,
    pub clock: u64,
    pub pause: u64,
    pub slow: u64,
    /// Network partitions that split a region's nodes into two halves.
    pub split: u64,
    /// Panics in partition actors.
    pub partition_panic: u64,
    /// Panics in any supervised activity.
    pub activity_panic: u64,
    /// Percentage of restarts after a crash in which a stray row is injected into the disk.
    pub stray_row_percent: u64,
    /// A single fault during a split or snapshot of Raft groups.
    pub aimed: Option<AimedFault>,
}

/// A period during which one region is partitioned from all other regions.
#[derive(Debug, Clone, Copy)]
pub struct Isolation {
    /// Index of the isolated region.
    pub region: usize,
    pub from: Duration,
    pub until: Duration,
}

/// Parameters for membership changes within regions.
#[derive(Debug, Clone, Copy)]
pub struct Churn {
    /// Membership changes started per region per ten seconds.
    pub rate: u64,
    /// Number of regions, counted from the first, that start with one node and then grow.
    pub growing_regions: u64,
    /// Number of nodes to which the first region grows at the start of the run.
    pub grows_to: Option<u64>,
    /// Restricts the run to one kind of change.
    pub only: Option<ChurnKind>,
}

/// A kind of membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChurnKind {
    /// Adds a node.
    Add,
    /// Drains a node, or reactivates a drained node.
    Drain,
    /// Removes a node, leaving its disk intact.
    Remove,
    /// Adds a node and then removes another.
    Replace,
    /// Wipes a node's disk, removes the node and adds it again.
    WipeDisk,
    /// Removes all nodes except one.
    Shrink,
    /// Isolates a follower, and replaces all members with a node that the follower's configuration
    /// does not list.
    AbandonFollower,
    /// Isolates the leader, and replaces all members with a node that the leader's configuration
    /// lists.
    AbandonLeader,
}

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct RunParams {
    pub seed: u64,
    /// Simulation step, which is also the minimum latency between processes.
    pub tick: Duration,
    pub heartbeat_ms: u64,
    pub regions: u64,
    /// Number of regions, counted from the last, that [`crate::campaigns::regions`] adds during the run.
    pub joining_regions: u64,
    /// Number of regions, counted from the first, that are hubs. Zero selects a full mesh.
    pub hubs: u64,
    /// Whether the last region is a secondary, and the run is that of [`crate::campaigns::secondaries`].
    pub has_secondary: bool,
    /// Nodes per region.
    pub nodes: u64,
    /// Replicas per partition, capped at the number of nodes in the region.
    pub replicas: usize,
    pub partitions: u64,
    pub lanes: u64,
    pub batch_changes: u64,
    pub batch_delay_ms: u64,
    pub retention_bytes: u64,
    /// Number of applied entries that each Raft log retains per partition. Small values force
    /// lagging nodes to catch up from snapshots.
    pub raft_entries_retained: u64,
    pub delay_ms: (u64, u64),
    pub jitter_ms: u64,
    pub loss_permille: u64,
    pub duplicate_permille: u64,
    pub disk: DiskSpeed,
    pub clock_error_ms: u64,
    /// Maximum clock drift in either direction, in parts per million.
    pub drift_ppm: u64,
    pub workload: Workload,
    pub faults: Faults,
    /// Whether clients write expiring records. Some such runs end with all clocks off by minutes.
    pub expiring: bool,
    /// Whether clients follow change feeds. Other runs truncate their logs as early as possible.
    pub has_feeds: bool,
    /// Number of clients that upload objects too large to store inline.
    pub uploaders: u64,
    /// Grace period for unreferenced chunks. `None` selects the default of one day, which is longer
    /// than any generated run.
    pub garbage_grace: Option<Duration>,
    /// Time in which a node scrubs all of its rows once.
    pub scrub_interval: Duration,
    /// Membership changes, or `None` if membership is fixed.
    pub churn: Option<Churn>,
    /// Scheduled isolation of a region. Only named scenarios set this.
    pub isolation: Option<Isolation>,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::rollback`].
    pub rollback: Option<Rollback>,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::departures`].
    pub departure: Option<Departure>,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::tickets`].
    pub sale: Option<Sale>,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::locks`].
    pub has_locks: bool,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::handoffs`].
    pub has_handoffs: bool,
    /// Whether the nodes can run the engine of a placement.
    pub has_placement: bool,
    /// Replaces the usual workload and checkers with those of [`crate::campaigns::packs`].
    pub has_packs: bool,
    /// Whether the nodes start with the previous release, and [`crate::campaigns::upgrades`] upgrades them.
    pub is_upgrade: bool,
    /// Whether [`crate::campaigns::splits`] generated the run.
    pub is_split_campaign: bool,
    /// Replaces the usual workload and checkers with the activities of a [`crate::swarm`] plan.
    pub swarm: Option<Plan>,
    /// Duration of the phase in which clients run and faults are injected.
    pub duration: Duration,
    /// Time limit for convergence once faults stop.
    pub settle_time: Duration,
}

/// The default replication factor.
pub const DEFAULT_REPLICAS: usize = 3;

/// Maximum number of regions in runs with multi-node regions.
const MULTI_NODE_REGIONS_MAX: u64 = 3;

/// The smallest `log_retention_bytes` that a configuration file accepts.
const RETENTION_BYTES_MIN: u64 = 64 << 20;

const REGION_NAMES: [&str; 5] = ["ap", "eu", "sa", "us", "za"];

impl RunParams {
    /// Generates the parameters for `seed`, with one node per region.
    pub fn draw(seed: u64) -> Self {
        let rng = Rng::new(seed, "mix");
        let regions = *rng.pick(&[1, 2, 2, 3, 3, 3, 3, 4, 5]);
        let min_delay_ms = rng.between(5, 60);
        Self {
            seed,
            tick: TICK,
            heartbeat_ms: 200,
            regions,
            joining_regions: 0,
            hubs: 0,
            has_secondary: false,
            nodes: 1,
            replicas: DEFAULT_REPLICAS,
            partitions: *rng.pick(&[1, 1, 2, 4, 8]),
            lanes: rng.between(1, 4),
            batch_changes: *rng.pick(&[1, 10, 100]),
            batch_delay_ms: *rng.pick(&[1, 10, 50]),
            retention_bytes: RETENTION_BYTES_MIN,
            raft_entries_retained: limits::RAFT_ENTRIES_RETAINED,
            delay_ms: (min_delay_ms, min_delay_ms + rng.between(0, 120)),
            jitter_ms: *rng.pick(&[0, 2, 30]),
            loss_permille: *rng.pick(&[0, 0, 10, 100]),
            duplicate_permille: *rng.pick(&[0, 50, 300]),
            disk: DiskSpeed {
                write: Duration::from_millis(*rng.pick(&[0, 1, 5])),
                sync: Duration::from_millis(*rng.pick(&[1, 2, 20])),
            },
            clock_error_ms: *rng.pick(&[0, 10, 200]),
            drift_ppm: 200,
            workload: Workload::draw(&rng, &Rng::new(seed, "batches")),
            faults: Faults::draw(&rng, &Rng::new(seed, "breakdowns"), regions),
            expiring: false,
            has_feeds: false,
            uploaders: 0,
            garbage_grace: None,
            scrub_interval: Duration::from_secs(60 * 60),
            churn: None,
            isolation: None,
            rollback: None,
            departure: None,
            sale: None,
            has_locks: false,
            has_handoffs: false,
            has_placement: false,
            has_packs: false,
            is_upgrade: false,
            is_split_campaign: false,
            swarm: None,
            duration: Duration::from_secs(rng.between(8, 25)),
            settle_time: SETTLE_TIME,
        }
    }

    /// Generates the parameters for `seed`, with `nodes` nodes per region. Multi-node runs cap the
    /// number of regions to limit their cost.
    pub fn draw_with_nodes(seed: u64, nodes: u64) -> Self {
        let mut params = Self::draw(seed);
        if nodes == 1 {
            return params;
        }
        params.nodes = nodes;
        // Groups have several partitions if there are at least 8, or 16 after the first split.
        let shared = if nodes > 3 { 16 } else { 8 };
        params.partitions =
            *Rng::new(seed, "group sizes").pick(&[params.partitions, shared, shared, shared, 16]);
        params.regions = params.regions.min(MULTI_NODE_REGIONS_MAX);
        params.workload.is_single_node = false;
        params.raft_entries_retained =
            *Rng::new(seed, "raft entries kept").pick(&[4, 32, limits::RAFT_ENTRIES_RETAINED]);
        let faults = &mut params.faults;
        if params.regions == 1 && faults.any_enabled() {
            // Single-region runs have no network faults by default, so add them between the nodes.
            let rng = Rng::new(seed, "faults inside a region");
            [faults.cut, faults.one_way_cut, faults.reset, faults.slow] =
                [(); 4].map(|()| rng.sometimes(50, 3));
        }
        if nodes > 2 {
            if faults.any_enabled() {
                faults.split = Rng::new(seed, "splits").sometimes(30, 3);
            }
            params.churn = Churn::draw(&Rng::new(seed, "comings"), params.regions);
        }
        params
    }

    /// Adds uploading clients to some runs.
    ///
    /// Runs with membership changes are excluded. A node may only be removed once other nodes have
    /// its chunks, and the simulated operator does not wait for that.
    pub fn with_uploads(mut self) -> Self {
        let rng = Rng::new(self.seed, "uploads");
        if rng.percent(UPLOADS_PERCENT) && self.churn.is_none() {
            self.uploaders = rng.between(1, 2);
            // The grace period must exceed any process freeze, clock skew or Raft commit delay.
            let is_steady = self.nodes == 1 && self.faults.freeze == 0 && self.faults.clock == 0;
            self.garbage_grace = is_steady.then_some(GARBAGE_GRACE);
        }
        self
    }

    /// Adds change feed consumers to some runs.
    pub fn with_feeds(mut self) -> Self {
        self.has_feeds = Rng::new(self.seed, "feeds").percent(FEEDS_PERCENT);
        self
    }

    /// Adds panics in arbitrary supervised activities to some runs that have node faults.
    pub fn with_activity_panics(mut self) -> Self {
        if self.faults.any_enabled() {
            let rng = Rng::new(self.seed, "activity panic rate");
            self.faults.activity_panic = rng.sometimes(ACTIVITY_PANICS_PERCENT, ACTIVITY_PANIC_RATE_MAX);
        }
        self
    }

    /// Returns the initial node numbers of each founding region.
    pub fn initial_nodes(&self) -> Vec<BTreeSet<u64>> {
        let region_nodes = |number| match self.churn {
            Some(churn) if number < churn.growing_regions => [1].into(),
            _ => (1..=self.nodes).collect(),
        };
        (0..self.regions - self.joining_regions)
            .map(region_nodes)
            .collect()
    }

    /// Returns a configuration that lists every machine, including spares.
    pub fn machines(&self) -> ClusterConfig {
        let count = self
            .churn
            .map_or(self.nodes, |churn| churn.grows_to.unwrap_or(self.nodes + 1));
        let spares = self.swarm.as_ref().map_or(0, Plan::spare_nodes);
        let region_nodes: BTreeSet<u64> = (1..=count + spares).collect();
        self.cluster(&vec![region_nodes; usize::try_from(self.regions).unwrap_or(0)])
    }

    pub fn region_name(&self, number: usize) -> String {
        if self.hubs == 0 && self.regions <= REGION_NAMES.len() as u64 {
            REGION_NAMES[number].to_owned()
        } else {
            hubs::region_name(number as u64)
        }
    }

    /// Returns the options for a configuration file with the first `regions` regions.
    pub fn settings(&self, regions: usize) -> Settings {
        let mut settings = Settings::new((0..regions).map(|number| self.region_name(number)).collect());
        settings.set("", "cluster", "'simulated'");
        settings.set("", "partitions", self.partitions);
        settings.set("replication", "lanes", self.lanes);
        settings.set("replication", "batch_changes", self.batch_changes);
        settings.set("replication", "batch_delay_ms", self.batch_delay_ms);
        settings.set("replication", "heartbeat_interval_ms", self.heartbeat_ms);
        settings.set(
            "replication",
            "log_retention_bytes",
            self.retention_bytes.max(RETENTION_BYTES_MIN),
        );
        settings.set("health", "quorum_lost_ms", QUORUM_LOST_MS);
        settings.set("storage", "scrub_interval_ms", self.scrub_interval.as_millis());
        let purge_interval_ms = *Rng::new(self.seed, "purge interval").pick(&[200, 1000, 3000]);
        settings.set("storage", "purge_interval_ms", purge_interval_ms);
        if self.has_packs {
            crate::campaigns::packs::shorten_intervals(&mut settings);
        }
        if let Some(plan) = &self.swarm {
            for definition in plan.definitions() {
                (definition.settings)(plan, &mut settings);
            }
        }
        settings
    }

    /// Generates and parses a configuration file with the given node numbers in each region.
    pub fn cluster(&self, nodes: &[BTreeSet<u64>]) -> ClusterConfig {
        self.cluster_with(nodes, &self.settings(nodes.len()))
    }

    /// Like [`Self::cluster`], but with the given options. Omits regions without nodes.
    pub fn cluster_with(&self, nodes: &[BTreeSet<u64>], settings: &Settings) -> ClusterConfig {
        let mut text = settings.global_text();
        for (number, nodes) in nodes.iter().enumerate().filter(|(_, nodes)| !nodes.is_empty()) {
            let name = self.region_name(number);
            let _ = write!(text, "\n[[region]]\nid = \"{name}\"\n");
            text.push_str(&settings.region_text(&name));
            if self.has_secondary && number as u64 + 1 == self.regions {
                text.push_str(crate::campaigns::secondaries::OPTIONS);
            }
            text.push_str(&hubs::option(self.hubs, number as u64));
            if self.replicas != DEFAULT_REPLICAS {
                let _ = writeln!(text, "replication_factor = {}", self.replicas);
            }
            for node in nodes {
                let port = 100 * node + number as u64;
                let _ = write!(
                    text,
                    "[[region.node]]\nid = \"{}\"\nhttp = \"127.0.0.1:{}\"\nquic = \"127.0.0.1:{}\"\n",
                    node_name(&name, *node),
                    8000 + port,
                    9000 + port
                );
            }
        }
        let parsed = ClusterConfig::parse("simulated", &text);
        let mut cluster = parsed.expect("the generated configuration is valid");
        if self.retention_bytes < RETENTION_BYTES_MIN {
            cluster.replication.log_retention_bytes = self.retention_bytes;
        }
        if !self.has_feeds {
            cluster.replication.feed_retention = Duration::ZERO;
        }
        if let Some(grace) = self.garbage_grace {
            // Set directly, because the value is below the minimum that the parser accepts.
            cluster.objects.garbage_grace = grace;
            cluster.objects.quarantine = grace;
        }
        if let Some(plan) = &self.swarm {
            for definition in plan.definitions() {
                (definition.overrides)(plan, &mut cluster);
            }
        }
        cluster
    }
}

pub fn node_name(region: &str, number: u64) -> String {
    format!("{region}-{number}")
}

impl Churn {
    /// Grows the first region to `nodes` nodes, and makes no other changes.
    pub fn growth(nodes: u64) -> Self {
        Self {
            rate: 0,
            growing_regions: 0,
            grows_to: Some(nodes),
            only: None,
        }
    }

    fn draw(rng: &Rng, regions: u64) -> Option<Self> {
        if rng.percent(25) {
            return None; // Also cover fixed membership.
        }
        Some(Self {
            rate: rng.between(5, 20),
            growing_regions: rng.sometimes(40, regions),
            grows_to: None,
            only: None,
        })
    }
}

impl Faults {
    pub fn any_enabled(&self) -> bool {
        self.crash + self.restart + self.freeze + self.stall + self.disk_full + self.failed_write + self.clock
            > 0
    }

    fn draw(rng: &Rng, extra_rng: &Rng, regions: u64) -> Self {
        if rng.percent(8) {
            return Self::default(); // Some bugs only appear without faults.
        }
        let faults = Self {
            crash: rng.sometimes(50, 6),
            restart: rng.sometimes(25, 2),
            freeze: rng.sometimes(20, 2),
            cut: rng.sometimes(40, 3),
            one_way_cut: rng.sometimes(30, 3),
            reset: rng.sometimes(30, 6),
            stall: rng.sometimes(30, 3),
            disk_full: rng.sometimes(25, 2),
            failed_write: rng.sometimes(30, 4),
            clock: rng.sometimes(30, 3),
            pause: rng.sometimes(25, 2),
            slow: rng.sometimes(25, 2),
            split: 0,
            // Use a separate random stream so that existing seeds keep their parameters.
            partition_panic: extra_rng.sometimes(25, 3),
            activity_panic: 0,
            stray_row_percent: 0,
            aimed: None,
        };
        if regions > 1 {
            return faults;
        }
        Self {
            cut: 0,
            one_way_cut: 0,
            reset: 0,
            pause: 0,
            slow: 0,
            ..faults
        }
    }
}
