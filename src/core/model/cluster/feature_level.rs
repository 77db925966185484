//! Feature levels, which version all storage and network formats together (decision 0094).
//!
//! Invariant 27: a level becomes active on any node only after every node has durably required it.

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

/// Number of protocol versions that predate feature levels.
const EARLIER_PROTOCOLS: u16 = 13;
/// Number of data directory formats that predate feature levels.
const EARLIER_FORMATS: u32 = 9;

/// A set of formats. Each level corresponds to one protocol version and one data directory format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The formats of Atoll 0.1.
    pub const INITIAL: Self = Self(1);
    /// Atoll 1.0: commits end with a checksum.
    pub const COMMIT_CHECKSUMS: Self = Self(2);
    /// Atoll 1.1. The formats of this level may change until that version is released.
    pub const V3: Self = Self(3);

    /// The lowest level that this binary supports. Every new data directory starts at this level.
    pub const OLDEST: Self = Self::INITIAL;
    /// The highest level that this binary supports.
    pub const LATEST: Self = Self::V3;

    #[must_use]
    pub const fn protocol_version(self) -> u16 {
        self.0 + EARLIER_PROTOCOLS
    }

    /// Returns level 0 for a version that predates feature levels.
    #[must_use]
    pub(crate) fn from_protocol_version(version: u16) -> Self {
        Self(version.saturating_sub(EARLIER_PROTOCOLS))
    }

    #[must_use]
    pub const fn directory_format(self) -> u32 {
        self.0 as u32 + EARLIER_FORMATS
    }

    /// Returns level 0 for a format that predates feature levels.
    #[must_use]
    pub fn from_directory_format(format: u32) -> Self {
        Self(u16::try_from(format.saturating_sub(EARLIER_FORMATS)).unwrap_or(u16::MAX))
    }
}

/// A node's replica of the cluster's feature level. Both fields only increase, so replicas merge
/// without consensus.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelState {
    /// The level that a binary must support to open the node's data directory or connect to it.
    pub required: FeatureLevel,
    /// The level whose formats the node writes. Lower than `required` during finalization.
    pub active: FeatureLevel,
}

impl LevelState {
    /// Returns the state in which `level` is required and active.
    #[must_use]
    pub fn finalized(level: FeatureLevel) -> Self {
        Self {
            required: level,
            active: level,
        }
    }

    /// Returns the lowest state in which `level` is required.
    #[must_use]
    pub fn requiring(level: FeatureLevel) -> Self {
        Self {
            required: level,
            active: FeatureLevel::OLDEST,
        }
    }

    /// Returns the higher level of each field. The result always requires its active level.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let active = self.active.max(other.active);
        Self {
            required: self.required.max(other.required).max(active),
            active,
        }
    }

    #[must_use]
    pub fn is_finalizing(self) -> bool {
        self.active < self.required
    }
}
