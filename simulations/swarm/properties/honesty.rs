//! Compares every node's durability report with the [oracle](super::oracle), once per second.
//!
//! A report states the age of its survey, and cannot reflect later faults or writes. It is dishonest
//! if it has been wrong about some partition or chunk ever since the survey started, or for longer
//! than [`HISTORY_MAX`] samples. It is also dishonest if the cluster itself has removed the copies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::{DataDurability, DurabilityReport};
use atoll_core::model::durability::DurabilityState;
use atoll_core::model::health::Subject;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::ChunkId;
use parking_lot::Mutex;

use super::detections::Detections;
use super::liveness;
use super::oracle::{Engine, Holdings, Replicas};
use crate::evidence::Moment;
use crate::swarm::{Activity, Context, Definition, Property, losses};
use crate::world::World;
use crate::world::site::Site;

pub const DURABILITY: Definition = Definition {
    percent: 100,
    settings: |_, settings| settings.set("objects", "garbage_grace_ms", liveness::GRACE.as_millis()),
    overrides: |_, cluster| cluster.objects.quarantine = cluster.objects.quarantine.min(liveness::GRACE),
    activity: Some(|_| Arc::new(Honesty::default())),
    ..Definition::DEFAULT
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples after which age no longer excuses a report. Covers the documented 30 seconds
/// between two surveys, and both surveys.
const HISTORY_MAX: usize = 30 + 2 * REACTION_SAMPLES;
/// Number of samples within which a report must reflect the cluster's own actions. Covers a survey
/// and two exchanges of reports between the nodes.
pub(super) const REACTION_SAMPLES: usize = 8;

/// The true state of a needed chunk.
#[derive(Clone, Copy)]
struct ChunkState {
    tolerance: Option<usize>,
    is_in_other_region: bool,
}

/// The true state of an engine at one moment.
struct Sample {
    at: Moment,
    partitions: BTreeMap<PartitionId, Replicas>,
    chunks: BTreeMap<ChunkId, ChunkState>,
}

impl Sample {
    fn new(engine: Engine, all: &BTreeMap<Engine, Holdings>) -> Self {
        let holdings = &all[&engine];
        let mut chunks = BTreeMap::new();
        for &chunk in holdings.needed.keys() {
            let mut others = all
                .iter()
                .filter(|(other, _)| **other != engine && other.placement() == engine.placement());
            let state = ChunkState {
                tolerance: holdings.tolerance(chunk),
                is_in_other_region: others.any(|(_, other)| other.tolerance(chunk).is_some()),
            };
            chunks.insert(chunk, state);
        }
        Self {
            at: losses::machine_time(),
            partitions: holdings.partitions.clone(),
            chunks,
        }
    }
}

/// Returns the report that a node's status, probes and metrics show, unless it cannot respond.
pub fn report_of(world: &World, site: Site) -> Option<DurabilityReport> {
    let handles = world.handles(site).filter(|_| !world.is_frozen(site))?;
    world.enter(site, || handles.health_checker.durability_report())
}

/// The part of a report that describes one engine, and the truth during its lifetime.
struct Comparison<'a> {
    data: Vec<&'a DataDurability>,
    /// Starts with the last sample before the survey, and ends with the current sample.
    samples: Vec<&'a Sample>,
    has_later_loss: bool,
}

impl Comparison<'_> {
    /// Returns `false` if a copy may have arrived, been surveyed and been destroyed between two samples.
    fn is_conclusive(&self) -> bool {
        !self.has_later_loss || self.samples.len() == HISTORY_MAX
    }

    fn check_rows(&self) -> Result<(), String> {
        let rows = self.data.iter().find(|data| data.kind == Subject::Rows);
        let reported = rows.and_then(|rows| rows.failure_tolerance);
        for (partition, before) in &self.samples[0].partitions {
            let replicas = self.samples.iter().map(|sample| &sample.partitions[partition]);
            // A restored disk can lower the committed index.
            let best = replicas
                .map(|now| now.tolerance(before.committed.min(now.committed)))
                .max();
            if best < reported && self.is_conclusive() {
                return Err(format!(
                    "partition {partition} survives {best:?} failures: {before:?}"
                ));
            }
        }
        Ok(())
    }

    fn check_chunk(&self, chunk: ChunkId) -> Result<(), &'static str> {
        let states: Option<Vec<ChunkState>> = self
            .samples
            .iter()
            .map(|sample| sample.chunks.get(&chunk).copied())
            .collect();
        let Some(states) = states else { return Ok(()) };
        let is_lost = |state: &ChunkState| state.tolerance.is_none() && !state.is_in_other_region;
        let admits_loss = self
            .data
            .iter()
            .any(|data| data.state >= DurabilityState::Unavailable || data.state == DurabilityState::Unknown);
        if states.iter().all(is_lost) && !admits_loss {
            return Err("is lost");
        }
        let on_nodes = self.data.iter().filter(|data| !data.is_external());
        let reported = on_nodes
            .filter_map(|data| data.failure_tolerance)
            .min()
            .unwrap_or(0);
        // The tolerance excludes the chunks that are reported as lost, or as being only in other regions.
        let has_remote = self.data.iter().any(|data| data.remote > 0);
        let is_overstated = |state: &&ChunkState| {
            let is_admitted =
                (has_remote && state.is_in_other_region) || (admits_loss && state.tolerance.is_none());
            state.tolerance.unwrap_or(0) < reported && !is_admitted
        };
        let overstated = states.iter().rev().take_while(is_overstated).count();
        if overstated == states.len() && self.is_conclusive() {
            return Err("has had a lower tolerance since before the survey");
        }
        if overstated > REACTION_SAMPLES && !self.has_later_loss {
            return Err("has a lower tolerance, because the cluster has removed copies since the survey");
        }
        Ok(())
    }

    fn check(&self, holdings: &Holdings) -> Result<(), String> {
        for &chunk in holdings.needed.keys() {
            self.check_chunk(chunk)
                .map_err(|problem| format!("{} {problem}", holdings.describe(chunk)))?;
        }
        self.check_rows()
    }
}

#[derive(Default)]
struct Honesty(Mutex<Histories>);

#[derive(Default)]
struct Histories {
    due: Moment,
    detections: Detections,
    samples: BTreeMap<Engine, VecDeque<Sample>>,
}

impl Histories {
    fn sample(&mut self, world: &World) -> BTreeMap<Engine, Holdings> {
        let mut all = BTreeMap::new();
        for region in world.regions() {
            for engine in Engine::all_in(world, region) {
                all.insert(engine, Holdings::read(world, engine, &world.machines_of(region)));
            }
        }
        self.samples.retain(|engine, _| all.contains_key(engine));
        for &engine in all.keys() {
            let history = self.samples.entry(engine).or_default();
            if history.len() == HISTORY_MAX {
                history.pop_front();
            }
            history.push_back(Sample::new(engine, &all));
        }
        all
    }

    /// Returns `None` if the survey is older than the first sample.
    fn compare<'a>(
        &'a self,
        context: &Context,
        engine: Engine,
        report: &'a DurabilityReport,
    ) -> Option<Comparison<'a>> {
        let history = self.samples.get(&engine)?;
        // The age is rounded down, and a follower applies a row shortly after its leader.
        let age = Duration::from_millis(report.age_ms) + SAMPLE_INTERVAL;
        let before = history
            .iter()
            .rposition(|sample| sample.at + age <= losses::machine_time());
        let first = before.or((history.len() == HISTORY_MAX).then_some(0))?;
        Some(Comparison {
            data: report
                .data
                .iter()
                .filter(|data| data.placement == engine.placement())
                .collect(),
            samples: history.range(first..).collect(),
            has_later_loss: losses::has_occurred_since(context, history[first].at),
        })
    }
}

impl Activity for Honesty {
    fn on_tick(&self, context: &Context, world: &mut World) {
        let mut histories = self.0.lock();
        if world.now() < histories.due {
            return;
        }
        histories.due = world.now() + SAMPLE_INTERVAL;
        let holdings = histories.sample(world);
        if let Err(detail) = histories.detections.check(context, world, &holdings) {
            return context.violation(Property::Honesty, detail);
        }
        for site in context
            .regions()
            .into_iter()
            .flat_map(|region| world.members_of(region))
        {
            let Some(report) = report_of(world, site) else {
                continue;
            };
            for engine in Engine::running_on(world, site) {
                if let Some(comparison) = histories.compare(context, engine, &report)
                    && let Err(truth) = comparison.check(&holdings[&engine])
                {
                    let detail = format!("in {engine}, {truth}, but {site} reports {report:?}");
                    return context.violation(Property::Honesty, detail);
                }
            }
        }
    }
}
