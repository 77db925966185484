//! Collects evidence for the checkers and counts the situations that a run reaches.
//!
//! Optionally keeps a trace of recent events and a hash of all events. The hash is used to verify
//! that two runs of a seed are identical.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt::{self, Write as _};
use std::iter::repeat;
use std::sync::Arc;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::log::LogKey;
use atoll_core::format::keys::{meta, raft};
use atoll_core::format::namespace::{self, StoredSetting};
use atoll_core::format::raft::StoredLogId;
use atoll_core::format::values::{decode_commit, decode_partition_state, is_redacted_commit};
use atoll_core::format::{Heartbeat, Message, Rewind, RewindReason};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::consensus::{RaftIndex, RaftNodeId, Term};
use atoll_core::model::ids::{LogIndex, Namespace, PartitionId, RegionId, ReplicaId};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::records::change::{Commit, Delta};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::store::{Family, Update, WriteSet};
use parking_lot::Mutex;

use super::log_versions::LogVersions;
use super::raft_state::partition_of_key;
use super::site::Site;
use super::time;
use crate::evidence::{Advertised, ClosedTimestampEvent, Evidence, Gauge, HealthHistory, Logged, Violation};

/// Maximum length of one trace line.
const EVENT_BYTES_MAX: usize = 2000;
/// Maximum number of events in the trace, enough to hold most runs in full.
const TRACE_EVENTS_MAX: usize = 100_000;

/// A trace line that aborts formatting at the length limit, since values can be large.
struct Line(String);

impl fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let remaining = EVENT_BYTES_MAX - self.0.len();
        self.0.push_str(&text[..text.floor_char_boundary(remaining)]);
        if text.len() > remaining {
            Err(fmt::Error)
        } else {
            Ok(())
        }
    }
}

#[derive(Default)]
struct State {
    hasher: blake3::Hasher,
    /// Sequence number of the latest evidence item.
    order: u64,
    evidence: Evidence,
    last_advertised: BTreeMap<(Site, PartitionId), VersionVector>,
    /// The last closed timestamp announced by each node.
    last_closed_timestamps: BTreeMap<Site, ClosedTimestampEvent>,
    announced_leads: BTreeMap<(Site, Site), LeadershipClaim>,
    gauges: BTreeMap<(RegionId, &'static str), Gauge>,
    health: BTreeMap<u64, HealthHistory>,
    situations: BTreeMap<&'static str, u64>,
    violations: Vec<Violation>,
    /// Number of node boots in each region.
    boots: BTreeMap<RegionId, u64>,
    /// Handovers that await their second write, with the old home region and its boot count at the
    /// start.
    handovers: BTreeMap<Namespace, (RegionId, u64)>,
    /// Decoded commits by content hash. A commit has the same bytes in every log, so it is decoded
    /// once.
    commits: HashMap<blake3::Hash, Arc<Commit>>,
    /// The complete causal context of each replica's first commit.
    first_contexts: BTreeMap<(PartitionId, ReplicaId), VersionVector>,
    /// The first writer and the commit at each log position, for multi-node regions.
    by_position: BTreeMap<(RegionId, PartitionId, LogIndex), (Site, Arc<Commit>)>,
    /// Commits at log positions that a rollback caused to be written again. They are not in the
    /// evidence until another region receives them.
    rewritten: Vec<(PartitionId, Arc<Commit>)>,
    /// Regions in which a rollback can assign a log position again.
    rolled_back: BTreeMap<RegionId, LogVersions>,
    /// The latest term in which each partition had a leader, for multi-node regions.
    terms: BTreeMap<(RegionId, PartitionId), Term>,
    /// Indexes of the Raft entries that any replica of a partition has applied, by leadership.
    applied: BTreeMap<(RegionId, PartitionId, Term, RaftNodeId), BTreeSet<RaftIndex>>,
    /// The regions that have ever stored each chunk, by content hash.
    chunks: HashMap<blake3::Hash, BTreeSet<RegionId>>,
    trace: VecDeque<String>,
}

impl State {
    /// Adds the changes that precede the first commit of each replica in `pruned`. Does not use the
    /// lineage, which is under test.
    fn causal_closure(&self, partition: PartitionId, pruned: &VersionVector) -> VersionVector {
        let contexts = pruned
            .iter()
            .filter_map(|dot| self.first_contexts.get(&(partition, dot.replica)));
        contexts
            .flat_map(VersionVector::iter)
            .chain(pruned.iter())
            .collect()
    }

    fn log(&mut self, region: RegionId, partition: PartitionId, index: LogIndex, commit: Arc<Commit>) {
        self.order += 1;
        self.evidence.logged.push(Logged {
            at: time::now(),
            order: self.order,
            region,
            partition,
            index,
            commit,
        });
    }
}

/// Controls whether events are traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Events {
    /// Events are added to the trace and the hash.
    Traced,
    /// Events are discarded. Formatting them costs more than all other recording.
    Dropped,
}

/// The recorder of a run. Clones share the same state.
#[derive(Clone)]
pub struct Recorder {
    state: Arc<Mutex<State>>,
    events: Events,
}

/// The data recorded during a run.
pub struct Record {
    /// The evidence, excluding client operations and final state.
    pub evidence: Evidence,
    pub situations: BTreeMap<&'static str, u64>,
    pub violations: Vec<Violation>,
    pub trace: Vec<String>,
    pub hash: blake3::Hash,
}

impl Recorder {
    pub fn new(events: Events) -> Self {
        Self {
            state: Arc::default(),
            events,
        }
    }

    /// Adds an event to the trace and the hash.
    pub fn event(&self, text: impl fmt::Display) {
        if self.events == Events::Dropped {
            return;
        }
        let mut line = Line(String::with_capacity(128));
        // An error only means that the line was truncated.
        let _ = write!(line, "{} {text}", time::now());
        tracing::info!(target: "simulation", "{}", line.0);
        let mut state = self.state.lock();
        state.hasher.update(line.0.as_bytes());
        state.hasher.update(b"\n");
        if state.trace.len() == TRACE_EVENTS_MAX {
            state.trace.pop_front();
        }
        state.trace.push_back(line.0);
    }

    /// Hashes an event that is too frequent to include in the trace.
    fn hash_event(&self, parts: &[&[u8]]) {
        if self.events == Events::Dropped {
            return;
        }
        let mut state = self.state.lock();
        let micros = time::now().elapsed().as_micros().to_le_bytes();
        state.hasher.update(&micros);
        for part in parts {
            state.hasher.update(&part.len().to_le_bytes());
            state.hasher.update(part);
        }
    }

    pub fn on_chunk_stored(&self, region: RegionId, content: &[u8]) {
        self.state
            .lock()
            .chunks
            .entry(blake3::hash(content))
            .or_default()
            .insert(region);
    }

    pub fn regions_that_stored(&self, content: &[u8]) -> BTreeSet<RegionId> {
        self.state
            .lock()
            .chunks
            .get(&blake3::hash(content))
            .cloned()
            .unwrap_or_default()
    }

    /// Counts an occurrence of `situation`.
    pub fn reached(&self, situation: &'static str) {
        *self.state.lock().situations.entry(situation).or_default() += 1;
    }

    /// Records a violation, ignoring duplicates.
    pub fn report_violation(&self, checker: &'static str, detail: String) {
        self.event(format_args!("VIOLATION {checker}: {detail}"));
        let mut state = self.state.lock();
        if state.violations.iter().all(|known| known.detail != detail) {
            state.violations.push(Violation { checker, detail });
        }
    }

    pub fn has_violations(&self) -> bool {
        !self.state.lock().violations.is_empty()
    }

    /// Records a sample, keeping the maximum for each region and name.
    pub fn gauge(&self, region: RegionId, name: &'static str, value: u64, limit: u64) {
        let gauge = Gauge {
            at: time::now(),
            region,
            name,
            value,
            limit,
        };
        let mut state = self.state.lock();
        let highest = state
            .gauges
            .entry((region, name))
            .or_insert_with(|| gauge.clone());
        if value > highest.value {
            *highest = gauge;
        }
    }

    /// Stores the health transitions of one boot, replacing any earlier history for that boot.
    pub fn record_health(&self, history: HealthHistory) {
        self.state.lock().health.insert(history.boot_id, history);
    }

    /// Returns the number of health transitions recorded for a boot.
    pub fn changes_seen(&self, boot_id: u64) -> usize {
        let state = self.state.lock();
        state
            .health
            .get(&boot_id)
            .map_or(0, |known| known.transitions.len())
    }

    /// Records a node boot.
    pub fn record_boot(&self, site: Site) {
        self.event(format_args!("{site} boots"));
        *self.state.lock().boots.entry(site.region).or_default() += 1;
    }

    /// Records that `site` leads `partition` in `term`. Returns how `term` compares with the latest
    /// term recorded before.
    pub fn record_leader(&self, site: Site, partition: PartitionId, term: Term) -> Ordering {
        let key = (site.region, partition);
        let known = self.state.lock().terms.get(&key).copied();
        match known {
            Some(known) if known == term => return Ordering::Equal,
            // A deposed leader reports its old term until it detects the new term.
            Some(known) if known > term => {
                self.reached("partition with a stale leader");
                return Ordering::Less;
            }
            Some(_) => self.reached("partition leader elected"),
            None => {}
        }
        self.state.lock().terms.insert(key, term);
        self.event(format_args!(
            "{site} leads partition {partition} in term {}",
            term.0
        ));
        term.cmp(&known.unwrap_or(term))
    }

    /// Records that a replica of `partition` has applied the Raft entry `id`.
    pub fn record_applied(&self, region: RegionId, partition: PartitionId, id: StoredLogId) {
        let key = (region, partition, id.term, id.leader);
        self.state.lock().applied.entry(key).or_default().insert(id.index);
    }

    /// Returns the last index through `id` that any replica of `partition` has applied. Considers
    /// only the entries of the same leadership, because a rollback can discard earlier entries.
    pub fn last_applied_through(
        &self,
        region: RegionId,
        partition: PartitionId,
        id: StoredLogId,
    ) -> Option<RaftIndex> {
        let state = self.state.lock();
        let applied = state.applied.get(&(region, partition, id.term, id.leader))?;
        applied.range(..=id.index).next_back().copied()
    }

    /// Returns whether `region` has an outgoing home region handover in progress.
    pub fn is_handing_over(&self, region: RegionId) -> bool {
        let state = self.state.lock();
        state.handovers.values().any(|(from, _)| *from == region)
    }

    /// Detects the two writes of a handover among a region's durable local commits.
    fn record_handover(&self, region: RegionId, commit: &Commit) {
        for change in commit.changes.iter().filter(|_| commit.origin.region == region) {
            let Delta::Register {
                content: Some(content),
                ..
            } = &change.delta
            else {
                continue;
            };
            let Some(homed) = namespace::namespace_of(&change.record) else {
                continue;
            };
            let takeover = match namespace::decode(&content.payload) {
                Ok(StoredSetting::Home(stored)) => stored.takeover.filter(|takeover| takeover.from == region),
                _ => None,
            };
            let Some(takeover) = takeover else { continue };
            let mut state = self.state.lock();
            let boots = state.boots.get(&region).copied().unwrap_or(0);
            if takeover.needs.is_none() {
                state.handovers.insert(homed, (region, boots));
                continue;
            }
            let started = state.handovers.remove(&homed);
            drop(state);
            if let Some((_, boots_at_start)) = started {
                self.reached("home handed over");
                if boots_at_start != boots {
                    self.reached("home handed over by the next incarnation of the old one");
                }
            }
        }
    }

    /// Records write sets that became durable on a node.
    ///
    /// In a multi-node region, this is called as soon as they are applied, because they are already
    /// committed in the Raft log. The first node's write is recorded, and the other replicas must
    /// match it.
    pub fn record_durable(&self, site: Site, sets: &[WriteSet]) {
        for set in sets {
            self.record_resync(site, set);
        }
        for (set, (family, update)) in sets.iter().flat_map(|set| repeat(set).zip(set.iter())) {
            let Update::Put { key, value } = update else {
                continue;
            };
            match family {
                Family::Staging => self.reached("chunk of a snapshot stored"),
                Family::Raft if is_dropped(key) => self.reached("replica dropped"),
                Family::Meta if key == meta::split_level() => self.reached("split committed"),
                Family::Log if is_redacted_commit(value) => self.check_redaction(site, key, value),
                Family::Log => self.record_log_entry(site, set, key, value),
                _ => {}
            }
        }
    }

    /// Checks that a rewritten log entry differs from the original only in its placeholders.
    fn check_redaction(&self, site: Site, key: &[u8], value: &[u8]) {
        let (Ok(key), Ok(redacted)) = (LogKey::decode(key), decode_commit(value)) else {
            return self.report_violation("log", format!("{site} wrote an undecodable redacted entry"));
        };
        let position = (site.region, key.partition, key.index);
        let Some((_, original)) = self.state.lock().by_position.get(&position).cloned() else {
            return;
        };
        let matches = |original: &Commit| {
            let mut pairs = redacted.changes.iter().zip(&original.changes);
            redacted.origin == original.origin
                && redacted.last_seq() == original.last_seq()
                && pairs.all(|(new, old)| new.is_redacted() || new == old)
        };
        let is_rewritten = |versions: &LogVersions| versions.any(key, matches);
        if !matches(&original)
            && !self
                .state
                .lock()
                .rolled_back
                .get(&site.region)
                .is_some_and(is_rewritten)
        {
            self.report_violation(
                "replicas",
                format!("{site} redacted {original:?} to {redacted:?}"),
            );
        }
    }

    fn record_log_entry(&self, site: Site, set: &WriteSet, key: &[u8], value: &[u8]) {
        let (key, commit) = match (LogKey::decode(key), self.decode_cached(key, value)) {
            (Ok(key), Ok(commit)) => (key, commit),
            (Err(error), _) | (_, Err(error)) => {
                let detail = format!("{site} wrote an undecodable log entry: {error}");
                return self.report_violation("log", detail);
            }
        };
        if !site.is_single_node && !self.is_first(site, set, key, &commit) {
            return;
        }
        self.event(format_args!(
            "{site} logs {}/{}: {}..={} of {} at {} deps {:?}",
            key.partition,
            key.index.0,
            commit.first_seq,
            commit.last_seq(),
            commit.origin,
            commit.hlc,
            commit.deps
        ));
        if commit
            .changes
            .iter()
            .any(|change| matches!(change.delta, Delta::CounterFold(_)))
        {
            self.reached("counter folded");
        }
        self.record_handover(site.region, &commit);
        self.state
            .lock()
            .log(site.region, key.partition, key.index, commit);
    }

    /// Decodes a log entry and restores the dependencies that were pruned from it.
    fn decode_cached(&self, key: &[u8], bytes: &[u8]) -> Result<Arc<Commit>, DecodeError> {
        let hash = blake3::hash(bytes);
        let partition = LogKey::decode(key)?.partition;
        let mut state = self.state.lock();
        if let Some(known) = state.commits.get(&hash) {
            return Ok(Arc::clone(known));
        }
        let mut commit = decode_commit(bytes)?;
        let explicit = commit.deps.iter().chain([commit.change_meta(0).dot]).collect();
        commit.deps = state.causal_closure(partition, &explicit).without(&commit.origin);
        if commit.first_seq == 1 {
            state
                .first_contexts
                .insert((partition, commit.origin), commit.deps.clone());
        }
        let commit = Arc::new(commit);
        state.commits.insert(hash, Arc::clone(&commit));
        Ok(commit)
    }

    /// Returns a function to call when all disks of `region` are rolled back to their current state.
    /// The region may then write each later log position once more.
    pub fn prepare_rollback(&self, region: RegionId) -> impl FnOnce() + use<> {
        let state = Arc::clone(&self.state);
        let written: BTreeSet<_> = state.lock().by_position.keys().copied().collect();
        move || {
            let positions = &mut state.lock().by_position;
            positions.retain(|position, _| position.0 != region || written.contains(position));
        }
    }

    /// Lets each later incarnation of a region assign log positions again.
    pub fn allow_rewritten_logs(&self, region: RegionId) {
        self.state.lock().rolled_back.entry(region).or_default();
    }

    /// Returns whether this is the region's first write to the log position. Reports a violation if
    /// an earlier write differs.
    fn is_first(&self, site: Site, set: &WriteSet, key: LogKey, commit: &Arc<Commit>) -> bool {
        let position = (site.region, key.partition, key.index);
        let mut state = self.state.lock();
        let is_first = !state.by_position.contains_key(&position);
        let entry = state.by_position.entry(position);
        let (first, known) = entry.or_insert_with(|| (site, Arc::clone(commit))).clone();
        let agrees = match state.rolled_back.get_mut(&site.region) {
            Some(versions) => versions.record(set, key, commit, &known),
            None => known == *commit,
        };
        drop(state);
        if !agrees {
            let partition = key.partition;
            let index = key.index.0;
            let detail = format!(
                "{site} logged {partition}/{index}: {commit:?}, but {first} has {known:?} at \
                 that position"
            );
            self.report_violation("replicas", detail);
            self.state.lock().rewritten.push((partition, Arc::clone(commit)));
        }
        is_first
    }

    /// Detects a completed resync, which writes the partition state together with the completion
    /// marker. All commits that the state covers then count as logged in that region, in their
    /// original order.
    fn record_resync(&self, site: Site, set: &WriteSet) {
        let puts = || {
            set.iter().filter_map(|(family, update)| match update {
                Update::Put { key, value } if family == Family::Meta => Some((key, value)),
                _ => None,
            })
        };
        if !puts().any(|(key, _)| meta::is_synced_key(key)) {
            return;
        }
        let states = puts().filter_map(|(_, value)| decode_partition_state(value).ok());
        let resynced = states.filter(|state| {
            let is_written = |expected: [u8; 3]| puts().any(|(key, _)| key == expected);
            is_written(meta::partition_state(state.partition)) && is_written(meta::synced(state.partition))
        });
        for PartitionState {
            partition, vector, ..
        } in resynced
        {
            self.reached("rows of another region joined");
            self.event(format_args!(
                "{site} resynced partition {partition} up to {vector:?}"
            ));
            let mut state = self.state.lock();
            let vector = state.causal_closure(partition, &vector);
            let commit_id = |commit: &Commit| (commit.origin, commit.first_seq);
            let all = state
                .evidence
                .logged
                .iter()
                .filter(|logged| logged.partition == partition);
            let local = all.clone().filter(|logged| logged.region == site.region);
            let mut known: BTreeSet<_> = local.map(|logged| commit_id(&logged.commit)).collect();
            let rewritten = state.rewritten.iter().filter(|(id, _)| *id == partition);
            let received: Vec<Arc<Commit>> = all
                .map(|logged| &logged.commit)
                .chain(rewritten.map(|(_, commit)| commit))
                .filter(|commit| commit.last_seq() <= vector.get(&commit.origin))
                .filter(|commit| known.insert(commit_id(commit)))
                .cloned()
                .collect();
            for commit in received {
                state.log(site.region, partition, LogIndex(0), commit);
            }
        }
    }

    /// Records a frame sent between two nodes. Returns whether it opens a lane between regions.
    pub fn record_frame(&self, from: Site, to: Site, frame: &[u8]) -> bool {
        self.hash_event(&[from.as_str().as_bytes(), to.as_str().as_bytes(), frame]);
        if from.region == to.region {
            return false; // Intra-region traffic is not inspected.
        }
        let Ok(message) = Message::decode(frame) else {
            self.report_violation("wire", format!("{from} sent an undecodable frame to {to}"));
            return false;
        };
        match message {
            Message::OpenLane { .. } => return true,
            Message::Heartbeat(Heartbeat {
                vectors,
                through,
                busy,
                leads,
                ..
            }) => {
                self.advertise(from, vectors);
                self.record_closed_timestamp((from, to), through, busy, leads);
            }
            Message::Acknowledge(vectors) => self.advertise(from, vectors),
            Message::Rewind(Rewind {
                partition,
                vector,
                reason,
                ..
            }) => {
                self.event(format_args!(
                    "{from} requested a rewind of {partition} from {to}: {reason:?}"
                ));
                self.reached(match reason {
                    RewindReason::Full => "rewind requested: queue full",
                    RewindReason::Clock => "remote timestamp rejected",
                    RewindReason::Storage => "rewind requested: disk",
                    RewindReason::Poison => "lane stopped by an entry that cannot be applied",
                    RewindReason::NotLeader => "commits rejected by a follower",
                });
                self.advertise(from, vec![(partition, vector)]);
            }
            Message::Fetch { replica, .. } => self.reached(if replica.region == to.region {
                "gap requested from its origin"
            } else {
                "gap requested from a relay"
            }),
            Message::FetchEnd { complete: false } => self.reached("gap fetch incomplete"),
            _ => {}
        }
        false
    }

    fn advertise(&self, site: Site, vectors: Vec<(PartitionId, VersionVector)>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        for (partition, vector) in vectors {
            let last = state.last_advertised.entry((site, partition)).or_default();
            if *last == vector {
                continue;
            }
            last.clone_from(&vector);
            state.order += 1;
            state.evidence.advertised.push(Advertised {
                at: time::now(),
                order: state.order,
                region: site.region,
                partition,
                vector,
            });
        }
    }

    /// Records the closed timestamp in a heartbeat. `leads` is only sent when it changes.
    fn record_closed_timestamp(
        &self,
        connection: (Site, Site),
        through: Hlc,
        except: Vec<PartitionId>,
        leads: Option<LeadershipClaim>,
    ) {
        let site = connection.0;
        let mut state = self.state.lock();
        if let Some(leads) = leads {
            state.announced_leads.insert(connection, leads);
        }
        let Some(leads) = state.announced_leads.get(&connection).cloned() else {
            return;
        };
        let last = state.last_closed_timestamps.get(&site);
        if last.is_some_and(|last| (last.through, &last.leads, &last.except) == (through, &leads, &except)) {
            return;
        }
        state.order += 1;
        let closed = ClosedTimestampEvent {
            at: time::now(),
            order: state.order,
            region: site.region,
            through,
            leads,
            except,
        };
        state.last_closed_timestamps.insert(site, closed.clone());
        state.evidence.closed_timestamps.push(closed);
    }

    /// Discards the evidence about a cluster that has been replaced.
    pub fn start_new_cluster(&self) {
        self.event("all machines were replaced");
        let mut state = self.state.lock();
        let previous = std::mem::take(&mut *state);
        state.hasher = previous.hasher;
        state.trace = previous.trace;
        state.situations = previous.situations;
        state.violations = previous.violations;
    }

    /// Returns the recorded data and resets the recorder.
    pub fn finish(&self) -> Record {
        let mut state = std::mem::take(&mut *self.state.lock());
        state.evidence.gauges = state.gauges.into_values().collect();
        state.evidence.health = state.health.into_values().collect();
        Record {
            evidence: state.evidence,
            situations: state.situations,
            violations: state.violations,
            trace: state.trace.into(),
            hash: state.hasher.finalize(),
        }
    }
}

/// Returns whether a Raft key marks the local replica as dropped.
fn is_dropped(key: &[u8]) -> bool {
    partition_of_key(key).is_some_and(|partition| key == raft::dropped(partition))
}
