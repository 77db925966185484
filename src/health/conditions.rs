//! The registry through which higher layers report problems to the health checks.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::model::health::Condition;

/// The current conditions of one engine on this node. They are not stored, so each component
/// reports its conditions again after a restart or a reload.
#[derive(Default)]
pub struct Conditions {
    reported: Mutex<BTreeMap<String, Condition>>,
    probes: Mutex<Vec<Probe>>,
}

type Probe = Box<dyn Fn() -> Option<Condition> + Send>;

impl Conditions {
    /// Replaces the condition named `key`, such as `backup/nightly`. `None` clears it.
    pub fn set(&self, key: &str, condition: Option<Condition>) {
        let mut conditions = self.reported.lock();
        match condition {
            Some(condition) => conditions.insert(key.to_owned(), condition),
            None => conditions.remove(key),
        };
    }

    /// Adds a condition that every node derives from replicated state. It is evaluated for each
    /// report and is not sent to other nodes, so it clears as soon as its cause does.
    pub fn add_probe(&self, probe: impl Fn() -> Option<Condition> + Send + 'static) {
        self.probes.lock().push(Box::new(probe));
    }

    pub(super) fn probe(&self) -> Vec<Condition> {
        self.probes.lock().iter().filter_map(|probe| probe()).collect()
    }

    /// Returns all conditions from [`Self::set`], ordered by key.
    pub fn all(&self) -> Vec<Condition> {
        self.reported.lock().values().cloned().collect()
    }
}
