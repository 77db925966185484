//! The write history of every register and object, and the states that each history allows.
//!
//! An acknowledged write replaces the writes that the same region had acknowledged before it was
//! sent. Writes in different regions count as concurrent, unless both are global. A write with an
//! unknown outcome may take effect at any later time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use atoll_core::model::ids::RegionId;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::expectations::Expectations;
use super::{Call, Context, Kind, Property};
use crate::evidence::Moment;
use crate::world::time;

/// Length of the prefix that identifies a value in a message.
const VALUE_BYTES_SHOWN: usize = 24;
/// Number of keys that are verified concurrently.
const CONCURRENT_READS: usize = 16;

/// A register or an object. Its names must not need percent-encoding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub kind: Kind,
    pub container: String,
    pub name: String,
}

impl Key {
    pub fn register(namespace: &str, name: &str) -> Self {
        Self {
            kind: Kind::Namespace,
            container: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub fn object(bucket: &str, name: &str) -> Self {
        Self {
            kind: Kind::Bucket,
            ..Self::register(bucket, name)
        }
    }

    /// Returns a request for the key.
    pub fn call(&self, method: Method) -> Call {
        match self.kind {
            Kind::Namespace => Call::new(
                method,
                format!("/v1/data/{}/registers/{}", self.container, self.name),
            ),
            Kind::Bucket => Call::new(method, format!("/{self}")).s3(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.container, self.name)
    }
}

/// The durability that an acknowledgment guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// The write is durable in one region.
    Local,
    /// The write is durable in a majority of the regions.
    Global,
}

/// The result of a write, as observed by its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    /// The write must never take effect.
    Rejected,
    /// The write is in flight, or may or may not take effect.
    Unknown,
}

/// One attempt to change a key.
#[derive(Debug, Clone)]
pub struct Write {
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    pub region: RegionId,
    pub level: Level,
    pub sent: Moment,
    /// The time of the response, or `None` while the write is in flight.
    pub finished: Option<Moment>,
    pub outcome: Outcome,
}

impl Write {
    pub fn is_acknowledged_by(&self, moment: Moment) -> bool {
        self.outcome == Outcome::Acknowledged && self.finished.is_some_and(|finished| finished <= moment)
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = describe(self.value.as_ref());
        write!(
            f,
            "{value} sent to {} at {} ({:?}, {:?})",
            self.region, self.sent, self.level, self.outcome
        )
    }
}

/// Identifies a write in the ledger.
pub struct WriteId {
    key: Key,
    index: usize,
}

/// The writes of all activities.
#[derive(Default)]
pub struct Ledger {
    pub(super) expectations: Expectations,
    writes: Mutex<BTreeMap<Key, Vec<Write>>>,
    placed: Mutex<BTreeSet<String>>,
    outside: Mutex<BTreeSet<RegionId>>,
}

impl Ledger {
    /// Records that a container is in the placement.
    pub fn mark_placed(&self, container: &str) {
        self.placed.lock().insert(container.to_owned());
    }

    /// Records that a region is outside the placement for at least part of the run.
    pub fn mark_outside(&self, region: RegionId) {
        self.outside.lock().insert(region);
    }

    /// Returns whether any member of the placement may have executed a write. A proxy can fail over
    /// to a member that is missing the earlier writes, so only global writes are then ordered.
    pub fn may_be_proxied(&self, key: &Key, write: &Write) -> bool {
        self.placed.lock().contains(&key.container) && self.outside.lock().contains(&write.region)
    }

    fn follows(&self, key: &Key, later: &Write, earlier: &Write) -> bool {
        let are_global = later.level == Level::Global && earlier.level == Level::Global;
        let is_same_region = later.region == earlier.region && !self.may_be_proxied(key, later);
        earlier.is_acknowledged_by(later.sent) && (is_same_region || are_global)
    }

    /// Records a write that is about to be sent. Its outcome is unknown until [`Self::finish`].
    pub fn begin(&self, key: &Key, value: Option<Bytes>, region: RegionId, level: Level) -> WriteId {
        let mut keys = self.writes.lock();
        let writes = keys.entry(key.clone()).or_default();
        writes.push(Write {
            value,
            region,
            level,
            sent: time::now(),
            finished: None,
            outcome: Outcome::Unknown,
        });
        WriteId {
            key: key.clone(),
            index: writes.len() - 1,
        }
    }

    pub fn finish(&self, id: &WriteId, outcome: Outcome) {
        let mut keys = self.writes.lock();
        if let Some(write) = keys.get_mut(&id.key).and_then(|writes| writes.get_mut(id.index)) {
            write.finished = Some(time::now());
            write.outcome = outcome;
        }
    }

    /// Allows the loss of the acknowledged writes that match, for example the unreplicated local
    /// writes of a destroyed region. Their outcome becomes unknown.
    pub fn excuse(&self, may_be_lost: impl Fn(&Key, &Write) -> bool) {
        self.expectations.excuse(&may_be_lost);
        for (key, writes) in self.writes.lock().iter_mut() {
            for write in writes {
                if write.outcome == Outcome::Acknowledged && may_be_lost(key, write) {
                    write.outcome = Outcome::Unknown;
                }
            }
        }
    }

    /// Stops tracking the keys that match.
    pub fn remove(&self, matches: impl Fn(&Key) -> bool) {
        self.writes.lock().retain(|key, _| !matches(key));
    }

    pub fn keys(&self) -> Vec<Key> {
        self.writes.lock().keys().cloned().collect()
    }

    /// Returns the writes of a key, in the order sent.
    pub fn history(&self, key: &Key) -> Vec<Write> {
        self.writes.lock().get(key).cloned().unwrap_or_default()
    }

    /// Returns the values that a replica may have if it has received all writes that were
    /// acknowledged by `since`. `None` stands for an absent key.
    pub fn allowed(&self, key: &Key, since: Moment) -> Vec<Option<Bytes>> {
        let writes = self.history(key);
        let mut allowed = Vec::new();
        if !writes.iter().any(|write| write.is_acknowledged_by(since)) {
            allowed.push(None);
        }
        for (index, write) in writes.iter().enumerate() {
            let replaces = |later: &Write| later.is_acknowledged_by(since) && self.follows(key, later, write);
            if write.outcome != Outcome::Rejected && !writes[index + 1..].iter().any(replaces) {
                allowed.push(write.value.clone());
            }
        }
        allowed
    }

    /// Checks that `found` is [allowed](Self::allowed). The error includes the key's history.
    pub fn check(&self, key: &Key, found: Option<&Bytes>, since: Moment) -> Result<(), String> {
        if self.allowed(key, since).contains(&found.cloned()) {
            return Ok(());
        }
        Err(format!(
            "{key} is {} after {}",
            describe(found),
            self.describe_history(key)
        ))
    }

    pub fn describe_history(&self, key: &Key) -> String {
        let writes: Vec<String> = self.history(key).iter().map(ToString::to_string).collect();
        format!("[{}]", writes.join("; "))
    }
}

fn describe(value: Option<&Bytes>) -> String {
    let Some(value) = value else {
        return "absent".to_owned();
    };
    let prefix = value.slice(..value.len().min(VALUE_BYTES_SHOWN));
    format!("{prefix:?} ({} bytes)", value.len())
}

/// Reads every key in every live region of a converged cluster, and reports safety violations.
pub async fn verify(context: &Context) {
    let keys = context.ledger().keys();
    for batch in keys.chunks(CONCURRENT_READS) {
        let mut reads = Vec::new();
        for key in batch {
            reads.push(verify_key(context, key));
        }
        join_all(reads).await;
    }
    context.ledger().expectations.verify(context).await;
}

async fn verify_key(context: &Context, key: &Key) {
    let ledger = context.ledger();
    for region in context.regions() {
        let since = context.now();
        // Only errors are retried. A wrong value is a violation at once.
        let result = match context.eventually(|| context.read(region, key)).await {
            Ok(found) => ledger.check(key, found.as_ref(), since),
            Err(error) => Err(format!(
                "{key} is unreadable: {error}, after {}",
                ledger.describe_history(key)
            )),
        };
        if let Err(detail) = result {
            context.violation(Property::Safety, format!("in {region}, {detail}"));
        }
    }
}
