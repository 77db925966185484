//! Outcomes of conflict resolution: losing versions and the reasons they lost.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::objects::object::ObjectValue;
use crate::model::records::change::{ConflictPolicy, Content};
use crate::model::records::record::Version;
use crate::model::records::rows::Row;

/// A version that conflict resolution discarded or hid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LosingVersion {
    /// The version that won the conflict and remains visible.
    pub winner: Version,
    /// The version that lost.
    pub version: Version,
    /// The losing value, or `None` if a delete lost.
    pub value: Option<LostValue>,
    pub reason: LossReason,
}

/// The value of a losing version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostValue {
    /// Payload of a map field.
    Bytes(Bytes),
    Register(Content),
    /// Value of an object or upload row. Its chunks are retained for a limited time.
    Object(ObjectValue),
}

impl From<Bytes> for LostValue {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

/// Reason that a version lost. The variant order is part of the storage format, so only append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum LossReason {
    /// A concurrent register write has a higher timestamp. The region name breaks ties.
    ConcurrentWrite,
    /// A concurrent delete has a higher timestamp.
    ConcurrentDelete,
    /// A delete lost to a concurrent write with a higher timestamp.
    DeleteOverruled,
    /// A concurrent value of the same map field has a higher timestamp.
    ConcurrentField,
    /// A causally later register write overwrote this version, but the client did not list it among
    /// the versions to replace.
    Overruled,
    /// The row was corrupt on disk, and a repair replaced the version.
    Repaired,
}

impl LossReason {
    /// Returns the name used in API responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Outcome of a conflict, as counted in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConflictOutcome {
    /// One of the concurrent changes lost.
    Lost(LossReason),
    /// The register kept multiple visible versions under this policy.
    Retained(ConflictPolicy),
}

impl ConflictOutcome {
    /// All possible outcomes.
    pub const ALL: [Self; 8] = [
        Self::Lost(LossReason::ConcurrentWrite),
        Self::Lost(LossReason::ConcurrentDelete),
        Self::Lost(LossReason::DeleteOverruled),
        Self::Lost(LossReason::ConcurrentField),
        Self::Lost(LossReason::Overruled),
        Self::Lost(LossReason::Repaired),
        Self::Retained(ConflictPolicy::Siblings),
        Self::Retained(ConflictPolicy::Custom),
    ];
}

/// Returns the versions that are lost when a repair replaces `before` with `after`.
#[must_use]
pub(crate) fn lost_in_repair(before: &Row, after: Option<&Row>) -> Vec<LosingVersion> {
    let after = after.map(|row| row.rules().values()).unwrap_or_default();
    let lost = before
        .rules()
        .values()
        .into_iter()
        .filter(|version| !after.contains(version));
    lost.map(|(losing_version, value)| LosingVersion {
        winner: after.last().map_or(losing_version, |(version, _)| *version),
        version: losing_version,
        value,
        reason: LossReason::Repaired,
    })
    .collect()
}
