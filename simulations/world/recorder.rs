//! Sees everything that happens in a run: keeps the evidence and counts the situations reached. Where somebody wants them, it remembers
//! the last events for people, and folds all of it into one hash, by which two runs of a seed are compared.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt::{self, Write as _};
use std::sync::Arc;

use atoll::model::change::{Commit, Delta};
use atoll::model::hlc::Hlc;
use atoll::model::ids::{LogIndex, Namespace, PartitionId, RegionId};
use atoll::model::partition::PartitionState;
use atoll::model::raft::Term;
use atoll::model::replication::leadership::Leads;
use atoll::model::vector::VersionVector;
use atoll::ports::store::{Family, Update, WriteSet};
use atoll::wire::codec::DecodeError;
use atoll::wire::keys::log::LogKey;
use atoll::wire::keys::{meta, raft};
use atoll::wire::messages::{Heartbeat, Message, Rewind, RewindReason};
use atoll::wire::namespace::{self, StoredSetting};
use atoll::wire::values::{decode_commit, decode_partition_state};
use parking_lot::Mutex;

use super::site::Site;
use super::time;
use crate::evidence::{Advertised, ClockPromise, Evidence, Gauge, HealthHistory, Logged, Violation};

/// What people see of one event.
const EVENT_BYTES_MAX: usize = 2000;
/// Events that are kept for people: all of most runs.
const TRACE_EVENTS_MAX: usize = 100_000;

/// What people see of an event: whoever formats it is stopped there, since values may be long.
struct Line(String);

impl fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let room = EVENT_BYTES_MAX - self.0.len();
        self.0.push_str(&text[..text.floor_char_boundary(room)]);
        if text.len() > room {
            Err(fmt::Error)
        } else {
            Ok(())
        }
    }
}

#[derive(Default)]
struct State {
    hasher: blake3::Hasher,
    /// Counts what is in the evidence.
    order: u64,
    evidence: Evidence,
    last_advertised: BTreeMap<(Site, PartitionId), VersionVector>,
    /// By node: the last of its promises, and by connection what its node leads.
    last_promised: BTreeMap<Site, ClockPromise>,
    told_leads: BTreeMap<(Site, Site), Leads>,
    gauges: BTreeMap<(RegionId, &'static str), Gauge>,
    health: BTreeMap<u64, HealthHistory>,
    situations: BTreeMap<&'static str, u64>,
    violations: Vec<Violation>,
    /// How often each region was booted.
    boots: BTreeMap<RegionId, u64>,
    /// Hand-overs of which the second write is still to come: the old home, and its boots when it began.
    hand_overs: BTreeMap<Namespace, (RegionId, u64)>,
    /// By the hash of their bytes, which are the same in all logs: each is read once.
    commits: HashMap<blake3::Hash, Arc<Commit>>,
    /// In regions of several nodes: what is at a place of the log, and who wrote it first.
    by_place: BTreeMap<(RegionId, PartitionId, LogIndex), (Site, Arc<Commit>)>,
    /// In regions of several nodes: the latest term in which each partition was led.
    terms: BTreeMap<(RegionId, PartitionId), Term>,
    trace: VecDeque<String>,
}

impl State {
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

/// What becomes of the events of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Events {
    /// People see them, and they make the hash.
    Kept,
    /// Nobody asks for them. To write them down takes longer than all else that is recorded.
    Dropped,
}

/// The recorder of a run; clones share it.
#[derive(Clone)]
pub struct Recorder {
    state: Arc<Mutex<State>>,
    events: Events,
}

/// What a recorder has at the end.
pub struct Record {
    /// Without what clients did, and what is there in the end.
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

    /// Something happened.
    pub fn event(&self, text: impl fmt::Display) {
        if self.events == Events::Dropped {
            return;
        }
        let mut line = Line(String::with_capacity(128));
        // What is too long ends early.
        let _ = write!(line, "{} {text}", time::now());
        let mut state = self.state.lock();
        state.hasher.update(line.0.as_bytes());
        state.hasher.update(b"\n");
        if state.trace.len() == TRACE_EVENTS_MAX {
            state.trace.pop_front();
        }
        state.trace.push_back(line.0);
    }

    /// Something happened that is too frequent to be told; the hash has it.
    fn quiet_event(&self, parts: &[&[u8]]) {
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

    /// A situation was reached.
    pub fn reached(&self, situation: &'static str) {
        *self.state.lock().situations.entry(situation).or_default() += 1;
    }

    /// Something is wrong. The same is told once.
    pub fn violated(&self, checker: &'static str, detail: String) {
        self.event(format_args!("VIOLATION {checker}: {detail}"));
        let mut state = self.state.lock();
        if state.violations.iter().all(|known| known.detail != detail) {
            state.violations.push(Violation { checker, detail });
        }
    }

    /// A size; the highest of each kind is kept.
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

    /// The states that a boot of a region has gone through so far; the last call of each boot counts.
    pub fn note_health(&self, history: HealthHistory) {
        self.state.lock().health.insert(history.boot_id, history);
    }

    /// How many changes of state a boot has shown so far.
    pub fn changes_seen(&self, boot_id: u64) -> usize {
        let state = self.state.lock();
        state
            .health
            .get(&boot_id)
            .map_or(0, |known| known.transitions.len())
    }

    /// A process of a node begins.
    pub fn booted(&self, site: Site) {
        self.event(format_args!("{site} boots"));
        *self.state.lock().boots.entry(site.region).or_default() += 1;
    }

    /// A node of a region leads a partition in a term.
    pub fn led(&self, site: Site, partition: PartitionId, term: Term) {
        let place = (site.region, partition);
        let known = self.state.lock().terms.get(&place).copied();
        match known {
            Some(known) if known == term => return,
            // Who was deposed and has not noticed says so of an earlier term.
            Some(known) if known > term => {
                return self.reached("partition led by two nodes, as one of them believes");
            }
            Some(_) => self.reached("partition led anew"),
            None => {}
        }
        self.state.lock().terms.insert(place, term);
        self.event(format_args!(
            "{site} leads partition {partition} in term {}",
            term.0
        ));
    }

    /// Whether a region has begun to hand a home over, and has not finished.
    pub fn is_handing_over(&self, region: RegionId) -> bool {
        let state = self.state.lock();
        state.hand_overs.values().any(|(from, _)| *from == region)
    }

    /// Looks for the two writes of a hand-over in what a region has made durable of its own.
    fn note_hand_over(&self, region: RegionId, commit: &Commit) {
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
                state.hand_overs.insert(homed, (region, boots));
                continue;
            }
            let begun = state.hand_overs.remove(&homed);
            drop(state);
            if let Some((_, boots_then)) = begun {
                self.reached("home handed over");
                if boots_then != boots {
                    self.reached("home handed over by the next incarnation of the old one");
                }
            }
        }
    }

    /// Write sets became durable on a node. In a region of several: they were made, since what is applied there is agreed on, and
    /// durable in the agreement's log. The first node to do so counts; others must write the same.
    pub fn durable(&self, site: Site, sets: &[WriteSet]) {
        for set in sets {
            self.note_joined(site, set);
        }
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            let Update::Put { key, value } = update else {
                continue;
            };
            match family {
                Family::Staging => self.reached("chunk of a snapshot stored"),
                Family::Raft if is_dropped(key) => self.reached("copy of a partition given up"),
                Family::Log => self.note_logged(site, key, value),
                _ => {}
            }
        }
    }

    fn note_logged(&self, site: Site, key: &[u8], value: &[u8]) {
        let (key, commit) = match (LogKey::decode(key), self.commit_of(value)) {
            (Ok(key), Ok(commit)) => (key, commit),
            (Err(error), _) | (_, Err(error)) => {
                let detail = format!("{site} wrote an undecodable log entry: {error}");
                return self.violated("log", detail);
            }
        };
        if !site.is_alone && !self.is_first(site, key, &commit) {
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
        self.note_hand_over(site.region, &commit);
        self.state
            .lock()
            .log(site.region, key.partition, key.index, commit);
    }

    fn commit_of(&self, bytes: &[u8]) -> Result<Arc<Commit>, DecodeError> {
        let name = blake3::hash(bytes);
        let mut state = self.state.lock();
        if let Some(known) = state.commits.get(&name) {
            return Ok(Arc::clone(known));
        }
        let commit = Arc::new(decode_commit(bytes)?);
        state.commits.insert(name, Arc::clone(&commit));
        Ok(commit)
    }

    /// Whether no other node of its region has written this entry of the log before.
    fn is_first(&self, site: Site, key: LogKey, commit: &Arc<Commit>) -> bool {
        let place = (site.region, key.partition, key.index);
        let (first, known) = match self.state.lock().by_place.entry(place) {
            Entry::Vacant(place) => {
                place.insert((site, Arc::clone(commit)));
                return true;
            }
            Entry::Occupied(known) => known.get().clone(),
        };
        if known != *commit {
            let (partition, index) = (key.partition, key.index.0);
            let detail = format!(
                "{site} logged {partition}/{index}: {commit:?}, but {first} has {known:?} at \
                 that position"
            );
            self.violated("replicas", detail);
        }
        false
    }

    /// Rows of another region were joined with those of a partition if its state is written together with the word that it is
    /// filled. All commits that the state covers then count as logged there, in the order in which they were made.
    fn note_joined(&self, site: Site, set: &WriteSet) {
        let puts = || {
            set.iter().filter_map(|(family, update)| match update {
                Update::Put { key, value } if family == Family::Meta => Some((key, value)),
                _ => None,
            })
        };
        if !puts().any(|(key, _)| meta::is_filled_key(key)) {
            return;
        }
        let states = puts().filter_map(|(_, value)| decode_partition_state(value).ok());
        let joined = states.filter(|state| {
            let is_there = |wanted: [u8; 3]| puts().any(|(key, _)| key == wanted);
            is_there(meta::partition_state(state.partition)) && is_there(meta::filled(state.partition))
        });
        for PartitionState {
            partition, vector, ..
        } in joined
        {
            self.reached("rows of another region joined");
            self.event(format_args!(
                "{site} resynced partition {partition} up to {vector:?}"
            ));
            let mut state = self.state.lock();
            let name = |logged: &Logged| (logged.commit.origin, logged.commit.first_seq);
            let all = state.evidence.logged.iter();
            let all = all.filter(|logged| logged.partition == partition);
            let here = all.clone().filter(|logged| logged.region == site.region);
            let mut known: BTreeSet<_> = here.map(name).collect();
            let covered = all.filter(|logged| logged.commit.last_seq() <= vector.get(&logged.commit.origin));
            let brought: Vec<Arc<Commit>> = covered
                .filter(|logged| known.insert(name(logged)))
                .map(|logged| Arc::clone(&logged.commit))
                .collect();
            for commit in brought {
                state.log(site.region, partition, LogIndex(0), commit);
            }
        }
    }

    /// A frame goes from one node to another. Tells whether it opens a lane between regions.
    pub fn sent(&self, from: Site, to: Site, frame: &[u8]) -> bool {
        self.quiet_event(&[from.as_str().as_bytes(), to.as_str().as_bytes(), frame]);
        if from.region == to.region {
            return false; // What the nodes of a region tell each other is their own affair.
        }
        let Ok(message) = Message::decode(frame) else {
            self.violated("wire", format!("{from} sent an undecodable frame to {to}"));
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
                self.promise((from, to), through, busy, leads);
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
                    RewindReason::Full => "rewind asked for: queue full",
                    RewindReason::Clock => "remote stamp refused",
                    RewindReason::Storage => "rewind asked for: disk",
                    RewindReason::Poison => "lane stopped by an entry that cannot be applied",
                    RewindReason::NotLeader => "commits refused by a node that does not lead",
                });
                self.advertise(from, vec![(partition, vector)]);
            }
            Message::Fetch { replica, .. } => self.reached(if replica.region == to.region {
                "gap asked of its origin"
            } else {
                "gap asked of a relay"
            }),
            Message::FetchEnd { complete: false } => self.reached("gap that the asked region could not fill"),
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

    /// A heartbeat promises something. `leads` is told when it is new.
    fn promise(
        &self,
        connection: (Site, Site),
        through: Hlc,
        except: Vec<PartitionId>,
        leads: Option<Leads>,
    ) {
        let (site, mut state) = (connection.0, self.state.lock());
        if let Some(leads) = leads {
            state.told_leads.insert(connection, leads);
        }
        let Some(leads) = state.told_leads.get(&connection).cloned() else {
            return;
        };
        let last = state.last_promised.get(&site);
        if last.is_some_and(|last| (last.through, &last.leads, &last.except) == (through, &leads, &except)) {
            return;
        }
        state.order += 1;
        let promised = ClockPromise {
            at: time::now(),
            order: state.order,
            region: site.region,
            through,
            leads,
            except,
        };
        state.last_promised.insert(site, promised.clone());
        state.evidence.promised.push(promised);
    }

    /// Takes everything out.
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

/// Whether a key of a group says that its node has given the copy up.
fn is_dropped(key: &[u8]) -> bool {
    let partition = key
        .first_chunk()
        .map(|front| PartitionId(u16::from_be_bytes(*front)));
    partition.is_some_and(|partition| key == raft::dropped(partition))
}
