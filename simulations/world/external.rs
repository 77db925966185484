//! The S3 service outside the cluster that holds backups and cold data.
//!
//! A path starts with the name of the bucket. The service is strongly consistent, but requests to it
//! can be lost, delayed, duplicated and corrupted. A delayed write belongs to the service, so it takes
//! effect even if its sender has crashed or timed out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_services::backup::BackupIo;
use bytes::Bytes;
use object_store::PutMode;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::external_client::ExternalClient;
use super::recorder::Recorder;
use super::time;
use crate::evidence::Moment;
use crate::rng::Rng;

const LATENCY_MAX: Duration = Duration::from_millis(4);
const SLOWDOWN_MS_MAX: u64 = 80;
/// Time after which the client abandons an attempt.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum delay of a delayed or duplicated write. It exceeds the duration of a leader election.
const DELAY_MAX: Duration = Duration::from_secs(8);
/// Probability that the client repeats a failed attempt instead of returning the error.
const RETRY_PERCENT: u64 = 60;
/// Maximum probability of each fault. A round of archiving consists of about 30 requests.
const FAULT_PERMILLE_MAX: u64 = 10;

/// The probability of each fault per request, in thousandths.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExternalFaults {
    pub lost_requests: u64,
    pub lost_responses: u64,
    pub delayed: u64,
    pub duplicated: u64,
    /// A download returns a flipped bit. An upload is rejected, because its signature covers the body.
    pub corrupted: u64,
    /// Maximum additional latency of every request, which makes jobs overlap with other faults.
    pub slowdown: Duration,
}

impl ExternalFaults {
    pub fn random(rng: &Rng) -> Self {
        let rate = || rng.sometimes(60, FAULT_PERMILLE_MAX);
        Self {
            lost_requests: rate(),
            lost_responses: rate(),
            delayed: rate(),
            duplicated: rate(),
            corrupted: rate(),
            slowdown: Duration::from_millis(rng.sometimes(60, SLOWDOWN_MS_MAX)),
        }
    }
}

/// Damage to a file at rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileDamage {
    Flip,
    Truncate,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Write,
    Delete,
}

/// A request that has changed a file.
#[derive(Debug, Clone)]
pub struct Change {
    pub at: Moment,
    pub sender: String,
    pub path: String,
    pub kind: ChangeKind,
}

#[derive(Clone)]
pub(super) struct File {
    pub bytes: Bytes,
    pub e_tag: String,
    pub modified_at: SystemTime,
}

/// A request that changes a file.
#[derive(Clone)]
pub(super) struct Update {
    pub sender: String,
    pub path: String,
    /// `None` deletes the file.
    pub bytes: Option<Bytes>,
    pub mode: PutMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    TimedOut,
    BadSignature,
    PreconditionFailed,
    Full,
}

struct State {
    rng: Rng,
    recorder: Recorder,
    files: BTreeMap<String, File>,
    faults: ExternalFaults,
    /// The prefixes that are unreachable. Outages can overlap.
    outages: Vec<String>,
    /// Delayed requests with their arrival times, earliest first.
    in_flight: Vec<(Moment, Update)>,
    /// The delay of the next write to each path.
    stalls: BTreeMap<String, Duration>,
    /// A prefix whose files must not exceed a total size.
    capacity: Option<(String, usize)>,
    changes: Vec<Change>,
}

impl State {
    fn happens(&self, permille: u64, situation: &'static str) -> bool {
        let happens = self.rng.permille(permille);
        if happens {
            self.recorder.reached(situation);
        }
        happens
    }

    fn loses_request(&self, path: &str) -> bool {
        self.outages
            .iter()
            .any(|prefix| path.starts_with(prefix.as_str()))
            || self.happens(self.faults.lost_requests, "external store lost a request")
    }

    fn loses_response(&self) -> bool {
        self.happens(self.faults.lost_responses, "external store lost a response")
    }

    fn delay(&mut self, update: &Update, delay: Duration) {
        self.in_flight.push((time::now() + delay, update.clone()));
        self.in_flight.sort_by_key(|(due, _)| *due);
    }

    fn receive(&mut self, update: &Update) -> Result<(), Failure> {
        if self.loses_request(&update.path) {
            return Err(Failure::TimedOut);
        }
        if self.happens(self.faults.corrupted, "external store rejected a corrupt request") {
            return Err(Failure::BadSignature);
        }
        let stall = self.stalls.remove(&update.path);
        let delay = stall.unwrap_or_else(|| self.rng.up_to(DELAY_MAX));
        if stall.is_some() || self.happens(self.faults.delayed, "external write was delayed") {
            self.delay(update, delay);
            return Err(Failure::TimedOut);
        }
        if self.happens(self.faults.duplicated, "external write was duplicated") {
            self.delay(update, delay);
        }
        let result = self.apply(update.clone(), time::now());
        if self.loses_response() {
            return Err(Failure::TimedOut);
        }
        result
    }

    fn apply(&mut self, update: Update, at: Moment) -> Result<(), Failure> {
        let Update {
            sender,
            path,
            bytes,
            mode,
        } = update;
        let current = self.files.get(&path).map(|file| &file.e_tag);
        let is_allowed = match &mode {
            PutMode::Overwrite => true,
            PutMode::Create => current.is_none(),
            PutMode::Update(expected) => current.is_some() && current == expected.e_tag.as_ref(),
        };
        if !is_allowed {
            self.recorder
                .reached("external store rejected an outdated conditional write");
            return Err(Failure::PreconditionFailed);
        }
        let kind = if let Some(bytes) = bytes {
            if !self.has_room(&path, bytes.len()) {
                self.recorder.reached("external store was full");
                return Err(Failure::Full);
            }
            let file = File {
                bytes,
                e_tag: self.changes.len().to_string(),
                modified_at: SystemTime::UNIX_EPOCH + Duration::from_millis(time::true_time().as_millis()),
            };
            self.files.insert(path.clone(), file);
            ChangeKind::Write
        } else {
            self.files.remove(&path);
            ChangeKind::Delete
        };
        let change = Change {
            at,
            sender,
            path,
            kind,
        };
        self.recorder.event(format_args!(
            "external store: {:?} of {} by {} at {}",
            change.kind, change.path, change.sender, change.at
        ));
        self.changes.push(change);
        Ok(())
    }

    fn size(&self, prefix: &str) -> usize {
        let files = self.files.iter().filter(|(path, _)| path.starts_with(prefix));
        files.map(|(_, file)| file.bytes.len()).sum()
    }

    /// Returns whether a file fits next to its previous version, as an atomic replacement requires.
    fn has_room(&self, path: &str, bytes: usize) -> bool {
        self.capacity.as_ref().is_none_or(|(prefix, capacity)| {
            !path.starts_with(prefix.as_str()) || self.size(prefix) + bytes <= *capacity
        })
    }

    fn with_flipped_bit(&self, bytes: &[u8]) -> Bytes {
        let mut flipped = bytes.to_vec();
        if !bytes.is_empty() {
            flipped[self.rng.index(bytes.len())] ^= 1;
        }
        flipped.into()
    }
}

/// A handle to the service.
#[derive(Clone)]
pub struct ExternalStore(Arc<Mutex<State>>);

impl ExternalStore {
    pub fn new(seed: u64, recorder: Recorder) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: Rng::new(seed, "external store"),
            recorder,
            files: BTreeMap::new(),
            faults: ExternalFaults::default(),
            outages: Vec::new(),
            in_flight: Vec::new(),
            stalls: BTreeMap::new(),
            capacity: None,
            changes: Vec::new(),
        })))
    }

    /// Locks the state, and applies the delayed requests that have arrived.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        while state
            .in_flight
            .first()
            .is_some_and(|(due, _)| *due <= time::now())
        {
            let (due, update) = state.in_flight.remove(0);
            if state.apply(update, due).is_ok() {
                state.recorder.reached("late external write took effect");
            }
        }
        state
    }

    /// Returns the port of a node. `sender` identifies the node in [`Self::changes`].
    pub fn connect(&self, sender: String) -> Arc<dyn BackupIo> {
        Arc::new(ExternalClient {
            service: self.clone(),
            sender,
        })
    }

    pub fn set_faults(&self, faults: ExternalFaults) {
        self.state().faults = faults;
    }

    /// Makes all paths with a prefix unreachable.
    pub fn start_outage(&self, prefix: &str) {
        let mut state = self.state();
        state
            .recorder
            .event(format_args!("external store: outage of {prefix:?} starts"));
        state.outages.push(prefix.to_owned());
    }

    pub fn end_outage(&self, prefix: &str) {
        let mut state = self.state();
        state
            .recorder
            .event(format_args!("external store: outage of {prefix:?} ends"));
        state.outages.retain(|other| other != prefix);
    }

    /// Leaves only `free_bytes` for the paths with a prefix, until [`Self::add_space`].
    pub fn fill(&self, prefix: &str, free_bytes: usize) {
        let mut state = self.state();
        state.recorder.event(format_args!(
            "external store: {prefix:?} has {free_bytes} free bytes"
        ));
        state.capacity = Some((prefix.to_owned(), state.size(prefix) + free_bytes));
    }

    pub fn add_space(&self) {
        self.state().capacity = None;
    }

    /// Delays the next write to a file. Its sender times out.
    pub fn stall_next_write(&self, path: &str, delay: Duration) {
        self.state().stalls.insert(path.to_owned(), delay);
    }

    /// Stops all faults. Requests that are already delayed still arrive.
    pub fn heal(&self) {
        let mut state = self.state();
        state.faults = ExternalFaults::default();
        state.outages.clear();
        state.stalls.clear();
    }

    /// Returns the paths with a prefix, in order.
    pub fn paths(&self, prefix: &str) -> Vec<String> {
        self.files(prefix).into_keys().collect()
    }

    pub fn read(&self, path: &str) -> Option<Bytes> {
        self.state().files.get(path).map(|file| file.bytes.clone())
    }

    /// Damages a file, if it exists, without changing its ETag.
    pub fn damage(&self, path: &str, damage: FileDamage) {
        let mut state = self.state();
        let Some(mut file) = state.files.remove(path) else {
            return;
        };
        state
            .recorder
            .event(format_args!("external store: {path} is damaged: {damage:?}"));
        match damage {
            FileDamage::Flip => file.bytes = state.with_flipped_bit(&file.bytes),
            FileDamage::Truncate => file.bytes = file.bytes.slice(..state.rng.index(file.bytes.len().max(1))),
            FileDamage::Delete => return,
        }
        state.files.insert(path.to_owned(), file);
    }

    /// Returns all changes so far, oldest first.
    pub fn changes(&self) -> Vec<Change> {
        self.state().changes.clone()
    }

    fn files(&self, prefix: &str) -> BTreeMap<String, File> {
        let state = self.state();
        let following = state.files.range(prefix.to_owned()..);
        following
            .take_while(|(path, _)| path.starts_with(prefix))
            .map(|(path, file)| (path.clone(), file.clone()))
            .collect()
    }

    /// Sends a request that changes a file.
    pub(super) async fn update(&self, update: Update) -> Result<(), Failure> {
        self.send(|| self.state().receive(&update)).await
    }

    /// Sends a request for the files with a prefix.
    pub(super) async fn query(&self, prefix: &str) -> Result<BTreeMap<String, File>, Failure> {
        let attempt = || {
            let files = self.files(prefix);
            let state = self.state();
            if state.loses_request(prefix) || state.loses_response() {
                return Err(Failure::TimedOut);
            }
            Ok(files)
        };
        self.send(attempt).await
    }

    /// Returns the body of a response as the client receives it.
    pub(super) fn download(&self, bytes: Bytes) -> Bytes {
        let state = self.state();
        if state.happens(state.faults.corrupted, "external store corrupted a response") {
            return state.with_flipped_bit(&bytes);
        }
        bytes
    }

    /// Repeats an attempt after a timeout, as the S3 client does.
    async fn send<T>(&self, attempt: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
        loop {
            let result = attempt();
            if !matches!(result, Err(Failure::TimedOut)) {
                sleep(self.response_time()).await;
                return result;
            }
            sleep(TIMEOUT).await;
            let is_repeated = self.state().rng.percent(RETRY_PERCENT);
            if !is_repeated {
                return result;
            }
        }
    }

    fn response_time(&self) -> Duration {
        let state = self.state();
        let is_slow = state.happens(state.faults.delayed, "external response was delayed");
        state.rng.up_to(if is_slow {
            TIMEOUT
        } else {
            LATENCY_MAX + state.faults.slowdown
        })
    }
}
