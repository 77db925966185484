//! Linearizability tests in the style of Jepsen. Clients contend for a few keys on real processes
//! under random faults, and the Porcupine checker validates the history of each key.
//!
//! Unlike `histories`, these tests share no clients or checkers with the simulation, so a mistake
//! in that code cannot hide a fault here. See `docs/internals/testing.md`.

mod client;
#[path = "../../tools/linearizability_checker/src/history.rs"]
mod history;
mod nemesis;
mod workload;

use std::cell::{Cell, RefCell};
use std::fs;
use std::panic::AssertUnwindSafe;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use atoll_simulation::rng::Rng;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use strum::VariantArray as _;

use crate::harness::{Cluster, check, command_output, wait_until};
use client::Client;
use history::{Outcome, Verdict};
use nemesis::{Fault, Nemesis, shuffled};
use workload::{Key, Kind, Workload};

/// One-way latency between regions.
const WAN_DELAY: Duration = Duration::from_millis(15);
/// Maximum number of rounds for a fault to have an effect, which an overlapping fault can prevent.
const ROUNDS_PER_FAULT_MAX: u32 = 6;
/// Minimum number of reads, of applied writes and of failed conditions in each workload.
const RESULTS_MIN: usize = 25;

#[tokio::test]
#[ignore = "takes several minutes"]
async fn single_node_regions_are_linearizable_under_faults() {
    Box::pin(test_cluster(3, 1)).await;
}

#[tokio::test]
#[ignore = "takes several minutes"]
async fn three_node_regions_are_linearizable_under_faults() {
    Box::pin(test_cluster(2, 3)).await;
}

async fn test_cluster(regions: usize, nodes: usize) {
    let builder = Cluster::builder().regions(regions).nodes(nodes);
    let run = Run::new(builder.with_faults().with_s3().start().await);
    run.prepare().await;
    let clients = run.clients();
    let faults = async {
        run.catch_panic(Box::pin(run.inject_faults(&clients))).await;
        run.is_stopped.set(true);
    };
    tokio::join!(faults, join_all(clients.iter().map(Client::send_bursts)));
    run.catch_panic(Box::pin(run.read_final_state(&clients))).await;
    for workload in &run.workloads {
        run.check_history(workload);
    }
    run.report();
}

/// The state that the clients and faults of one test share. All of them run in one task.
struct Run {
    cluster: Cluster,
    /// Path of the binary of `tests/tools/linearizability_checker`.
    checker: String,
    seed: u64,
    workloads: Vec<Workload>,
    started: Instant,
    last_write_id: Cell<u64>,
    is_stopped: Cell<bool>,
    /// Whether all faults are repaired, so that every client must make progress.
    is_recovering: Cell<bool>,
    events: RefCell<Vec<String>>,
    failures: RefCell<Vec<String>>,
}

impl Run {
    fn new(cluster: Cluster) -> Self {
        let seed = number_from_env("ATOLL_TEST_SEED");
        let checker = std::env::var("ATOLL_TEST_CHECKER");
        Self {
            cluster,
            checker: checker.expect("ATOLL_TEST_CHECKER is not set: run `scripts/test --full jepsen`"),
            seed: seed.unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap().as_secs()),
            workloads: Workload::all().into(),
            started: Instant::now(),
            last_write_id: Cell::new(0),
            is_stopped: Cell::new(false),
            is_recovering: Cell::new(false),
            events: RefCell::default(),
            failures: RefCell::default(),
        }
    }

    /// Adds latency between the regions, and spreads the homes of the workloads across them.
    async fn prepare(&self) {
        self.announce(&format!("ATOLL_TEST_SEED={}", self.seed));
        let cluster = &self.cluster;
        cluster.delay(cluster.nodes(), cluster.nodes(), WAN_DELAY);
        for region in cluster.regions() {
            let nodes = cluster.nodes_of(region.id);
            cluster.delay(nodes, nodes, Duration::ZERO);
        }
        for (workload, home) in self.workloads.iter().zip(cluster.regions().iter().cycle()) {
            workload.create(home).await;
        }
    }

    fn clients(&self) -> Vec<Client<'_>> {
        let mut clients = Vec::new();
        for workload in &self.workloads {
            let nodes = match workload.kind {
                Kind::RegionalRegisters => self.cluster.nodes_of(self.cluster.us().id),
                _ => self.cluster.nodes(),
            };
            for node in nodes.iter().cycle().take(self.cluster.nodes().len()) {
                let rng = Rng::new(self.seed, &format!("client {}", clients.len()));
                clients.push(Client {
                    run: self,
                    workload,
                    node,
                    rng,
                    last_success: Cell::new(0),
                });
            }
        }
        clients
    }

    /// Injects every kind of fault once per pass, in random order.
    async fn inject_faults(&self, clients: &[Client<'_>]) {
        let rng = Rng::new(self.seed, "faults");
        self.wait_for_progress(clients).await;
        for pass in 0..number_from_env("ATOLL_TEST_PASSES").unwrap_or(3) {
            for fault in shuffled(&rng, Fault::VARIANTS) {
                self.inject_until_effective(fault, pass, clients).await;
            }
        }
    }

    /// Injects a fault, usually together with a second fault, and waits for the recovery.
    async fn inject_until_effective(&self, fault: Fault, pass: u64, clients: &[Client<'_>]) {
        for attempt in 0..ROUNDS_PER_FAULT_MAX {
            let round = format!("{pass} {fault:?} {attempt}");
            let rng = Rng::new(self.seed, &round);
            let mut faults = vec![fault];
            for extra in [*rng.pick(Fault::VARIANTS), Fault::HomeMove] {
                let is_compatible = faults.iter().all(|chosen| chosen.can_overlap(extra));
                if attempt == 0 && is_compatible && rng.percent(60) {
                    faults.push(extra);
                }
            }
            let injections = faults
                .iter()
                .map(|fault| Nemesis::new(self, *fault, &round).inject());
            self.is_recovering.set(false);
            let effects = join_all(injections).await;
            self.wait_for_progress(clients).await;
            if effects[0] > 0 {
                return;
            }
        }
        self.fail(format!("{fault:?} caused no {}", fault.effect_unit()));
    }

    /// Waits until every client has completed a new write and a new read.
    async fn wait_for_progress(&self, clients: &[Client<'_>]) {
        let start = self.now();
        self.is_recovering.set(true);
        for client in clients {
            let name = format!("{} on {}", client.workload.name, client.node.node());
            wait_until("every client makes progress", async || {
                check(client.last_success.get() > start, &name)
            })
            .await;
        }
        self.announce("every client has made progress");
    }

    async fn read_final_state(&self, clients: &[Client<'_>]) {
        let all: Vec<_> = (0..self.cluster.nodes().len()).collect();
        self.cluster.converged_among(&all).await;
        join_all(clients.iter().map(Client::read_all_keys)).await;
        self.cluster.stop_and_verify().await;
    }

    fn run_checker(&self, key: &Key) -> Verdict {
        let path = self.cluster.dir().join("history.json");
        fs::write(&path, serde_json::to_vec(&key.operations).unwrap()).unwrap();
        let output = Command::new(&self.checker)
            .stdin(fs::File::open(&path).unwrap())
            .output();
        let output = command_output(&output.unwrap()).expect(0);
        serde_json::from_str(&output.stdout).unwrap()
    }

    fn check_history(&self, workload: &Workload) {
        let name = workload.name;
        let mut rejected = 0;
        for key in workload.keys() {
            let verdict = self.run_checker(&key);
            rejected += usize::from(matches!(verdict, Verdict::Violation(_)));
            if verdict != Verdict::Linearizable && workload.kind != Kind::Control {
                self.fail(format!("{}: {verdict:?}", key.path));
            }
        }
        if workload.kind == Kind::Control && rejected == 0 {
            self.fail("the checker accepted the control workload".to_owned());
        }
        let applied = workload.count_writes(Outcome::Applied);
        let failed = workload.count_writes(Outcome::ConditionFailed);
        let unknown = workload.count_writes(Outcome::Unknown);
        let reads = workload.count_operations() - applied - failed - unknown;
        self.announce(&format!(
            "{name}: {reads} reads, {applied} applied writes, {failed} failed conditions, \
             {unknown} unknown outcomes; {rejected} of {} keys are not linearizable",
            workload.keys().len()
        ));
        if reads.min(applied).min(failed) < RESULTS_MIN {
            self.fail(format!("{name} has too few results for a meaningful check"));
        }
    }

    /// Saves the history and the node logs, and panics if the run has failed.
    fn report(&self) {
        let dir = std::env::temp_dir()
            .join("atoll-linearizability")
            .join(&self.cluster.name);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("history.txt"), self.events.borrow().join("\n")).unwrap();
        for node in self.cluster.nodes() {
            let log = node.log();
            if let Some(line) = log.lines().find(|line| line.contains("panicked")) {
                self.fail(format!("{}: {line}", node.node()));
            }
            fs::write(dir.join(format!("{}.log", node.node())), log).unwrap();
        }
        println!("the history and the logs are in {}", dir.display());
        let failures = self.failures.borrow().join("\n");
        assert!(
            failures.is_empty(),
            "ATOLL_TEST_SEED={} failed:\n{failures}",
            self.seed
        );
    }

    /// Records a panic as a failure, so that the history is still checked and saved.
    async fn catch_panic(&self, step: impl Future<Output = ()>) {
        if let Err(panic) = AssertUnwindSafe(step).catch_unwind().await {
            let message = panic
                .downcast_ref::<String>()
                .map_or("a step panicked", String::as_str);
            self.fail(message.to_owned());
        }
    }

    /// Returns the microseconds since the start of the run.
    fn now(&self) -> i64 {
        self.started.elapsed().as_micros().try_into().unwrap()
    }

    fn next_write_id(&self) -> u64 {
        self.last_write_id.set(self.last_write_id.get() + 1);
        self.last_write_id.get()
    }

    /// Adds an event that lasted from `start` until now to the saved history.
    fn log(&self, start: i64, event: &str) {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        self.events
            .borrow_mut()
            .push(format!("{time} {start} {} {event}", self.now()));
    }

    /// Logs and prints an event.
    fn announce(&self, event: &str) {
        println!("{:7.1} s: {event}", self.started.elapsed().as_secs_f64());
        self.log(self.now(), event);
    }

    fn fail(&self, failure: String) {
        self.log(self.now(), &failure);
        self.failures.borrow_mut().push(failure);
    }
}

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is {text:?}: use a number")),
    )
}
