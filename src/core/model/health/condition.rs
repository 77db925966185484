//! A problem that a component reports to the health checks.

use serde::{Deserialize, Serialize};

use crate::model::cluster::placement::PlacementName;

/// The kind of data or resource that a [`Condition`] affects. Only append variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Subject {
    /// Records and object metadata.
    Rows,
    /// Replicated object data.
    Chunks,
    /// Erasure-coded object data.
    Shards,
    /// Object data in the cold store.
    Cold,
    Backups,
    Disks,
    /// Access keys, KMS keys and policies.
    Access,
    Network,
}

/// The urgency of a [`Condition`]. No severity fails a probe. Only append variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// Listed as a problem, while the region stays healthy.
    Notice,
    /// Degrades the region.
    Warning,
    /// Degrades the region, and marks the subject as unable to survive another failure.
    AtRisk,
    /// Degrades the region, and marks data of the subject as lost.
    Lost,
}

/// A current problem and its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    pub subject: Subject,
    pub severity: Severity,
    /// A lowercase phrase. Unauthenticated probes return it, so it must not contain tenant data,
    /// paths or URLs.
    pub summary: String,
    /// The action to take, in full sentences, with commands in backticks.
    pub remedy: String,
}

impl Condition {
    /// Returns whether the reporting node cannot decrypt some data.
    #[must_use]
    pub fn is_missing_key(&self) -> bool {
        self.subject == Subject::Access && self.severity == Severity::Lost
    }

    /// Adds the name of the affected placement, if any, to the summary.
    #[must_use]
    pub fn in_placement(mut self, placement: Option<PlacementName>) -> Self {
        if let Some(name) = placement {
            self.summary = format!("placement {name}: {}", self.summary);
        }
        self
    }
}
