//! The ordered list of a tree's actors, used for status reports and for shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ractor::ActorCell;
use tokio::time::Instant;

use crate::supervision::activity::{Leaf, Scope};
use crate::supervision::record::Record;
use crate::supervision::status::{ActivityStatus, ActivityTotals};

/// A supervisor, or the restarter of a leaf.
#[derive(Debug)]
struct Entry {
    actor: ActorCell,
    scope: Scope,
    leaf: Option<Arc<Leaf>>,
}

/// Reports the status of all activities in a tree. Cheap to clone, and keeps no activity alive.
#[derive(Debug, Clone, Default)]
pub struct Registry(Arc<Mutex<Vec<Entry>>>);

impl Registry {
    /// Returns the status of every activity, in the order in which they were added.
    pub fn snapshot(&self) -> Vec<ActivityStatus> {
        self.statuses_where(|_, _| true)
    }

    /// Returns the activities that affect the node's health. Allocates only if there are any.
    pub fn failing(&self) -> Vec<ActivityStatus> {
        self.statuses_where(Record::is_failing)
    }

    /// Returns counters by activity name. The number of names does not depend on the number of
    /// partitions or peers.
    pub fn totals(&self) -> BTreeMap<String, ActivityTotals> {
        let mut by_name = BTreeMap::<_, ActivityTotals>::new();
        for status in self.snapshot() {
            let totals = by_name.entry(status.name).or_default();
            totals.failing += u64::from(status.failing);
            totals.runs += status.runs;
            totals.restarts += status.restarts;
            totals.errors += status.errors;
        }
        by_name
    }

    /// Makes the activity at `path` panic inside its actor, and returns whether the path exists.
    ///
    /// An activity in backoff panics during its next start. A finished or permanently failed
    /// activity is unaffected. For a thread, only the watching actor panics.
    #[cfg(any(test, feature = "testing"))]
    pub fn inject_panic(&self, path: &str) -> bool {
        let entries = self.0.lock();
        let mut leaves = entries.iter().filter_map(|entry| entry.leaf.as_ref());
        let found = leaves.find(|leaf| leaf.path == path);
        found.inspect(|leaf| leaf.fault.arm()).is_some()
    }

    /// Returns the path and first error of each activity that has crashed for a reason other than
    /// [`Self::inject_panic`]. A crash is any error or panic that ends an instance.
    #[cfg(any(test, feature = "testing"))]
    pub fn uninjected_crashes(&self) -> Vec<(String, String)> {
        let crash = |entry: &Entry| {
            let leaf = entry.leaf.as_ref()?;
            let error = leaf.fault.uninjected_crash.get()?;
            Some((leaf.path.clone(), error.clone()))
        };
        self.0.lock().iter().filter_map(crash).collect()
    }

    fn statuses_where(&self, is_selected: fn(&Record, Instant) -> bool) -> Vec<ActivityStatus> {
        let now = Instant::now();
        let status = |entry: &Entry| {
            let leaf = entry.leaf.as_ref()?;
            let record = leaf.record();
            is_selected(&record, now).then(|| record.status(&leaf.path, &leaf.name, &leaf.spec, now))
        };
        self.0.lock().iter().filter_map(status).collect()
    }

    pub(super) fn leaf_of(&self, restarter: &ActorCell) -> Option<Arc<Leaf>> {
        let entries = self.0.lock();
        entries
            .iter()
            .find(|entry| entry.actor == *restarter)?
            .leaf
            .clone()
    }

    /// Registers an actor, which is killed immediately if `scope` is closed.
    pub(super) fn register(&self, scope: &Scope, leaf: Option<Arc<Leaf>>, actor: ActorCell) {
        let mut entries = self.0.lock();
        if scope.is_closed() {
            return actor.kill();
        }
        let scope = scope.clone();
        entries.push(Entry { actor, scope, leaf });
    }

    /// Closes `scope`, then removes and kills its actors, newest first. Ractor would kill them in
    /// hash order, which is not deterministic.
    pub(super) fn cancel(&self, scope: &Scope) {
        let mut entries = self.0.lock();
        scope.close();
        let removed: Vec<_> = entries.extract_if(.., |entry| entry.scope.is_closed()).collect();
        for entry in removed.iter().rev() {
            entry.actor.kill();
            // Only a restarter's single instance remains, because other children are newer entries.
            entry.actor.get_children().iter().for_each(ActorCell::kill);
        }
    }
}
