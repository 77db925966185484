//! Consistency tests against real processes. Concurrent clients send random HTTP requests while
//! regions are killed, suspended and partitioned.
//!
//! The clients, evidence types and checkers are shared with the simulation, and only the
//! environment differs. The clients are included by path, so that they compile against this
//! module's [`world`] instead of the simulated one.
#![allow(
    unreachable_pub,
    reason = "a test binary exports nothing, so `pub` only marks items used by other modules"
)]

#[path = "../../../simulations/workload/mod.rs"]
#[allow(
    dead_code,
    unused_imports,
    reason = "these tests use a fixed workload instead of a generated one"
)]
mod workload;
pub(crate) mod world;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_core::format::values::ConflictLogEntry;
use atoll_core::model::ids::{Key, RegionId, SubKey};
use atoll_core::model::records::rows::LossReason;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_simulation::checkers;
use atoll_simulation::evidence::{self, ClientId, Evidence, FinalRegion, Outcome, Settled};
use atoll_simulation::rng::Rng;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rustix::process::Signal;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::harness::{Cluster, Region};
use workload::{
    Client, HOME_NAMESPACE, History, SIBLINGS_NAMESPACE, Workload, configure, read_all, read_at_home,
};
use world::recorder::Recorder;
use world::{CallResult, Gateway, time};

/// Time for which the clients run.
const WORKLOAD_DURATION: Duration = Duration::from_secs(12);
/// Suspension time. Exceeds all cross-region timeouts (10 s idle) and the client timeouts.
const FREEZE_DURATION: Duration = Duration::from_secs(13);
/// Placeholder for the simulated request delay, which the real gateway ignores.
const NO_DELAY: Duration = Duration::from_millis(1);

/// Returns a mixed workload on a few keys, so that clients conflict.
fn workload(clients: u16) -> Workload {
    Workload {
        clients,
        keys: 3,
        think_time: Duration::from_millis(15),
        registers: 3,
        conditions: 2,
        counters: 2,
        sets: 2,
        maps: 2,
        siblings: 2,
        strong: 2,
        is_single_node: true,
        majority_percent: 5,
        tokens: true,
        batches: 2,
        keyed_percent: 20,
        conditional_percent: 20,
        reads_percent: 30,
        deletes_percent: 10,
        disconnect_percent: 3,
        roaming_percent: 5,
        ..Workload::default()
    }
}

struct HistoryTest {
    cluster: Cluster,
    gateway: Gateway,
    history: History,
    recorder: Recorder,
    clients: JoinSet<()>,
}

impl HistoryTest {
    /// Starts a cluster and its clients.
    async fn start(seed: u64) -> Self {
        let cluster = Cluster::start_single_node_regions().await;
        let gateway = Gateway::new(cluster.regions());
        let recorder = Recorder::default();
        let mut test = Self {
            history: History::new(recorder.clone()),
            cluster,
            gateway,
            recorder,
            clients: JoinSet::new(),
        };
        for region in test.regions() {
            loop {
                let request = configure(&SIBLINGS_NAMESPACE.parse().unwrap(), "siblings", None, None);
                let result = test
                    .gateway
                    .call(region, request, NO_DELAY, FREEZE_DURATION)
                    .await;
                let CallResult::Responded(response) = &result else {
                    panic!("{result:?}");
                };
                // Retry on 409, which means that another region's change arrived concurrently.
                if response.status().as_u16() != 409 {
                    assert!(response.status().is_success(), "{result:?}");
                    break;
                }
            }
        }
        let home = test.regions()[0];
        let request = configure(&HOME_NAMESPACE.parse().unwrap(), "lww", Some(home), None);
        let result = test.gateway.call(home, request, NO_DELAY, FREEZE_DURATION).await;
        assert!(
            matches!(&result, CallResult::Responded(response) if response.status().is_success()),
            "{result:?}"
        );
        let workload = workload(8);
        let until = time::now() + WORKLOAD_DURATION;
        for number in 0..workload.clients {
            let client = Client {
                id: ClientId(number),
                tick: NO_DELAY,
                rng: Rng::new(seed, &format!("client {number}")),
                workload: workload.clone(),
                regions: test.regions(),
                gateway: test.gateway.clone(),
                history: test.history.clone(),
            };
            test.clients.spawn(client.run(until));
        }
        test
    }

    fn regions(&self) -> Vec<RegionId> {
        let regions = self.cluster.regions().iter();
        regions.map(|region| region.id.parse().unwrap()).collect()
    }

    /// Waits for the clients to finish and the regions to converge, then runs the checkers.
    async fn check(mut self) {
        while let Some(result) = self.clients.join_next().await {
            result.unwrap();
        }
        let started = Instant::now();
        self.cluster.converged().await;
        let settled = Settled::After(started.elapsed());
        // The reads below need direct links to the home region. Convergence does not imply that
        // those links are up, since a third region can relay changes.
        self.cluster.linked().await;
        let records: Vec<RecordId> = self.history.records().into_iter().collect();
        let mut final_states = BTreeMap::new();
        for region in self.cluster.regions() {
            let id = region.id.parse().unwrap();
            let reads = read_all(self.gateway.clone(), id, records.clone(), NO_DELAY).await;
            final_states.insert(id, final_region(region, reads.unwrap()).await);
            let at_home = self
                .gateway
                .call(id, read_at_home(), NO_DELAY, FREEZE_DURATION)
                .await;
            assert!(
                matches!(&at_home, CallResult::Responded(response) if [200, 404].contains(&response.status().as_u16())),
                "{id} cannot reach the home region: {at_home:?}"
            );
        }
        // Purging may have resumed since the links came up. Digests are comparable only at equal
        // version vectors, so the harness compares them instead of the checkers.
        self.cluster.converged().await;
        let evidence = Evidence {
            operations: self.history.operations(),
            final_states,
            settled,
            ..Evidence::default()
        };
        let is_done = |outcome: &Outcome| matches!(outcome, Outcome::Done(_));
        let done = evidence
            .operations
            .iter()
            .filter(|operation| is_done(&operation.outcome))
            .count();
        assert!(
            done > 100,
            "only {done} operations succeeded, too few for a meaningful test"
        );
        let mut violations = checkers::check_all(&checkers::Analysis::new(&evidence));
        violations.extend(self.recorder.violations());
        assert!(violations.is_empty(), "{violations:#?}");
        self.cluster.stop_and_verify().await;
    }
}

async fn final_region(region: &Region, reads: BTreeMap<RecordId, evidence::Observed>) -> FinalRegion {
    FinalRegion {
        conflict_log: region
            .conflicts()
            .await
            .iter()
            .filter_map(parse_conflict)
            .collect(),
        reads,
        ..FinalRegion::default()
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Parses a conflict log entry from the API. Returns `None` for system records, which the clients
/// never write.
fn parse_conflict(entry: &Value) -> Option<ConflictLogEntry> {
    let namespace = text(&entry["namespace"]).parse().ok()?;
    let record_type = RecordType::ALL
        .into_iter()
        .find(|candidate| candidate.name() == entry["type"])
        .unwrap();
    let reasons = [
        LossReason::ConcurrentWrite,
        LossReason::ConcurrentDelete,
        LossReason::DeleteOverruled,
        LossReason::ConcurrentField,
        LossReason::Overruled,
    ];
    Some(ConflictLogEntry {
        content_type: None,
        record: RecordId::new(namespace, record_type, Key::new(&text(&entry["key"])).unwrap()),
        field: entry["field"].as_str().map(|field| SubKey::new(field).unwrap()),
        winner: text(&entry["winner"]).parse().unwrap(),
        losing_version: text(&entry["loser"]).parse().unwrap(),
        value: entry["value_base64"]
            .as_str()
            .map(|value| Bytes::from(STANDARD.decode(value).unwrap())),
        reason: reasons
            .into_iter()
            .find(|candidate| candidate.name() == entry["reason"])
            .unwrap(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_consistent_with_repeated_kills() {
    let test = HistoryTest::start(1).await;
    let rng = Rng::new(1, "kills");
    // Kill and restart random regions at short, random intervals.
    for _ in 0..10 {
        tokio::time::sleep(rng.up_to(Duration::from_millis(1500))).await;
        let region = &test.cluster.regions()[rng.index(3)];
        region.kill();
        tokio::time::sleep(rng.up_to(Duration::from_millis(300))).await;
        region.start().await;
    }
    test.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_consistent_with_region_frozen_past_all_timeouts() {
    let test = HistoryTest::start(2).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let eu = test.cluster.eu();
    eu.signal(Signal::STOP);
    tokio::time::sleep(FREEZE_DURATION).await;
    eu.signal(Signal::CONT);
    test.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_consistent_with_paused_links() {
    let test = HistoryTest::start(3).await;
    for (one, other) in [
        ("us-east", "eu-west"),
        ("eu-west", "ap-south"),
        ("ap-south", "us-east"),
    ] {
        let region = test
            .cluster
            .regions()
            .iter()
            .find(|region| region.id == one)
            .unwrap();
        region.pause(other).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        // A detour through the third region would otherwise end the divergence.
        region.pause_all().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        region.resume_all().await;
    }
    test.check().await;
}
