//! The registry through which higher layers report problems to the health checks.

use std::collections::BTreeMap;

use atoll_core::model::health::{Condition, Severity};
use atoll_core::model::ids::BackupName;
use parking_lot::Mutex;

use crate::health::losses::DetectedLosses;

/// The current conditions of one engine on this node. They are not stored, so each component
/// reports its conditions again after a restart or a reload.
#[derive(Default)]
pub struct Conditions {
    pub losses: DetectedLosses,
    reported: Mutex<BTreeMap<String, Condition>>,
    watched: Mutex<Vec<Probe>>,
    probes: Mutex<Vec<Probe>>,
    /// The backups that this node writes, and whether each has a current restore point.
    backups: Mutex<BTreeMap<BackupName, bool>>,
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

    /// Returns whether the condition named `key` is present.
    pub fn is_set(&self, key: &str) -> bool {
        self.reported.lock().contains_key(key)
    }

    /// Adds a condition of this node that is evaluated for each report, so it is never stale.
    pub fn watch(&self, probe: impl Fn() -> Option<Condition> + Send + 'static) {
        self.watched.lock().push(Box::new(probe));
    }

    /// Adds a condition that every node derives from replicated state. It is evaluated for each
    /// report and is not sent to other nodes, so it clears as soon as its cause does.
    pub fn add_probe(&self, probe: impl Fn() -> Option<Condition> + Send + 'static) {
        self.probes.lock().push(Box::new(probe));
    }

    /// Records whether a backup has a current restore point. `None` if another node writes it.
    pub fn set_backup(&self, name: BackupName, is_current: Option<bool>) {
        let mut backups = self.backups.lock();
        match is_current {
            Some(is_current) => backups.insert(name, is_current),
            None => backups.remove(&name),
        };
    }

    /// Counts the current backups that are not at risk. `None` if this node writes no backup.
    pub fn intact_backups(&self) -> Option<usize> {
        let mut backups = self.backups.lock().clone();
        if backups.is_empty() {
            return None;
        }
        for (key, condition) in self.reported.lock().iter() {
            if condition.severity >= Severity::AtRisk {
                backups.retain(|name, _| !key.starts_with(&format!("backup/{name}/")));
            }
        }
        Some(backups.values().filter(|is_current| **is_current).count())
    }

    pub fn probe(&self) -> Vec<Condition> {
        self.probes.lock().iter().filter_map(|probe| probe()).collect()
    }

    /// Returns the conditions from [`Self::set`], ordered by key, and then those from [`Self::watch`].
    pub fn all(&self) -> Vec<Condition> {
        let mut conditions: Vec<Condition> = self.reported.lock().values().cloned().collect();
        conditions.extend(self.watched.lock().iter().filter_map(|probe| probe()));
        conditions
    }
}
