//! The workloads, and the history that each workload records.

use std::cell::RefCell;
use std::rc::Rc;

use serde_json::json;

use super::history::{Operation, Outcome, TimedOperation};
use crate::harness::Region;

/// Number of keys that a workload uses at a time.
const ACTIVE_KEYS: usize = 2;
/// A key is replaced after this many operations, so that a run covers many partitions.
const OPERATIONS_PER_KEY_MAX: usize = 150;
/// A key is replaced after this many unknown outcomes, each of which can double the search time.
const UNKNOWN_PER_KEY_MAX: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    StrongRegisters,
    StrongBucket,
    /// Conditional writes to a bucket with default settings, and the reads that follow them.
    DefaultBucket,
    /// Registers at `local_quorum` that only one region uses.
    RegionalRegisters,
    /// Registers at `local_quorum` that all regions use. The checker must reject this history.
    Control,
}

/// The history of one register or object.
#[derive(Default)]
pub(super) struct Key {
    pub(super) path: String,
    pub(super) operations: RefCell<Vec<TimedOperation>>,
    /// The value and entity tag in the latest response, which the next conditional write expects.
    pub(super) last_seen: RefCell<Option<(u64, String)>>,
}

impl Key {
    fn count_writes(&self, outcome: Outcome) -> usize {
        let operations = self.operations.borrow();
        operations
            .iter()
            .filter(|timed| matches!(timed.operation, Operation::Write(_, _, found) if found == outcome))
            .count()
    }

    fn is_full(&self) -> bool {
        let is_long = self.operations.borrow().len() >= OPERATIONS_PER_KEY_MAX;
        is_long || self.count_writes(Outcome::Unknown) >= UNKNOWN_PER_KEY_MAX
    }
}

/// A namespace or bucket, and the histories of its keys.
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Maximum number of attempts of a write. All attempts together count as one operation.
    pub(super) attempts_max: u32,
    /// Sequences of keys. The last key of each sequence is in use.
    slots: RefCell<[Vec<Rc<Key>>; ACTIVE_KEYS]>,
}

impl Workload {
    pub(super) fn all() -> [Self; 7] {
        let table = [
            ("strong-registers", Kind::StrongRegisters, 1),
            ("retried-registers", Kind::StrongRegisters, 4),
            ("strong-bucket", Kind::StrongBucket, 1),
            ("retried-bucket", Kind::StrongBucket, 4),
            ("default-bucket", Kind::DefaultBucket, 1),
            ("regional-registers", Kind::RegionalRegisters, 1),
            ("control", Kind::Control, 1),
        ];
        table.map(|(name, kind, attempts_max)| Self {
            name,
            kind,
            attempts_max,
            slots: RefCell::default(),
        })
    }

    pub(super) fn is_bucket(&self) -> bool {
        matches!(self.kind, Kind::StrongBucket | Kind::DefaultBucket)
    }

    pub(super) fn has_home(&self) -> bool {
        self.is_bucket() || self.kind == Kind::StrongRegisters
    }

    pub(super) fn settings_path(&self) -> String {
        format!("/v1/data/{}", self.name)
    }

    /// Creates and configures the namespace or bucket.
    pub(super) async fn create(&self, home: &Region) {
        if self.is_bucket() {
            let path = format!("/{}", self.name);
            home.try_s3("PUT", &path, &[], Vec::new())
                .await
                .unwrap()
                .expect(200);
        }
        if matches!(self.kind, Kind::StrongRegisters | Kind::StrongBucket) {
            let settings = json!({"home_region": home.id, "default_consistency": "strong"});
            home.call("PUT", &self.settings_path(), settings.to_string())
                .await
                .expect(200);
        }
    }

    /// Returns the key for which all clients contend in a burst.
    pub(super) fn key(&self, burst: usize) -> Rc<Key> {
        let slot = burst % ACTIVE_KEYS;
        let mut slots = self.slots.borrow_mut();
        let keys = &mut slots[slot];
        if keys.last().is_none_or(|key| key.is_full()) {
            let number = keys.len() * ACTIVE_KEYS + slot;
            let path = if self.is_bucket() {
                format!("/{}/{number:04}", self.name)
            } else {
                format!("/v1/data/{}/registers/{number:04}", self.name)
            };
            keys.push(Rc::new(Key {
                path,
                ..Key::default()
            }));
        }
        Rc::clone(keys.last().unwrap())
    }

    pub(super) fn keys(&self) -> Vec<Rc<Key>> {
        self.slots.borrow().concat()
    }

    pub(super) fn count_writes(&self, outcome: Outcome) -> usize {
        self.keys().iter().map(|key| key.count_writes(outcome)).sum()
    }

    pub(super) fn count_operations(&self) -> usize {
        self.keys().iter().map(|key| key.operations.borrow().len()).sum()
    }
}
