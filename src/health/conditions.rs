//! The registry through which higher layers report problems to the health checks.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::model::health::Condition;

/// The current conditions of one engine on this node. They are not stored, so each component
/// reports its conditions again after a restart or a reload.
#[derive(Debug, Default)]
pub struct Conditions(Mutex<BTreeMap<String, Condition>>);

impl Conditions {
    /// Replaces the condition named `key`, such as `backup/nightly`. `None` clears it.
    pub fn set(&self, key: &str, condition: Option<Condition>) {
        let mut conditions = self.0.lock();
        match condition {
            Some(condition) => conditions.insert(key.to_owned(), condition),
            None => conditions.remove(key),
        };
    }

    /// Returns all conditions, ordered by key.
    pub fn all(&self) -> Vec<Condition> {
        self.0.lock().values().cloned().collect()
    }
}
