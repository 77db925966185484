//! Strongly typed names and identifiers.
//!
//! Values are validated once at the system boundary, and are valid by construction from then on.

mod label;
mod namespace;

use std::fmt;

use derive_more::derive::Display;
use serde::{Deserialize, Deserializer, Serialize};

use crate::model::limits;
use crate::model::time::WallTime;

pub use label::{
    BackupName, ClusterName, ConsumerName, HandlerName, KmsKeyName, NodeId, PlacementName, ProviderName,
    RegionId, SinkName, Tenant, Zone,
};
pub use namespace::Namespace;

/// An invalid name. Each message describes the valid format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// A region, node, cluster, zone or tenant name has an invalid length or character.
    #[error(
        "{kind} name {given:?} is not valid: use 1 to {max} characters of a-z, 0-9 and '-', starting with a letter or digit"
    )]
    Label {
        /// The kind of name, such as `region` or `node`.
        kind: &'static str,
        /// The rejected name.
        given: String,
        /// The length limit in bytes.
        max: usize,
    },
    /// A namespace name has an invalid length or character.
    #[error(
        "namespace {0:?} is not valid: use 2 to 63 characters of a-z, 0-9 and '-', starting with \
         a letter or digit, or a valid bucket name"
    )]
    Namespace(String),
    /// A bucket name violates the S3 naming rules.
    #[error(
        "bucket {0:?} is not valid: use 3 to 63 characters of a-z, 0-9, '-' and '.', with a \
         letter or digit at both ends and on both sides of each '.'; IP addresses are not allowed"
    )]
    Bucket(String),
    /// A key, member or field has an invalid length.
    #[error("{kind} is {len} bytes long: it must have 1 to {max} bytes of UTF-8", max = limits::KEY_BYTES_MAX)]
    KeyLength {
        /// `key`, `member` or `field`.
        kind: &'static str,
        /// The actual length in bytes.
        len: usize,
    },
    /// Partition count that is not a power of two in range.
    #[error("partition count {0} is not valid: use a power of two from 1 to {max}", max = limits::PARTITIONS_MAX)]
    PartitionCount(u32),
}

/// A generation number that changes when a region is created, restored from a backup or
/// re-admitted, so that dots are never reused.
///
/// The value is the time of that event in seconds since the Unix epoch. This makes it unique
/// without coordination, even if the data directory was lost or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u32);

impl Incarnation {
    /// The lowest incarnation.
    pub const FIRST: Self = Self(1);

    /// Returns the incarnation that starts at `now`. The result is greater than `previous` even if
    /// the clock is behind.
    #[must_use]
    pub fn starting_at(now: WallTime, previous: Option<Self>) -> Self {
        let seconds = u32::try_from(now.as_millis() / 1000).unwrap_or(u32::MAX);
        let minimum = previous.map_or(Self::FIRST.0, |previous| previous.0.saturating_add(1));
        Self(seconds.max(minimum))
    }

    /// Returns the value that a new incarnation must exceed. `self` is the latest incarnation known
    /// to be in use, and `clock` is the incarnation derived from the current time.
    ///
    /// The clock normally keeps incarnations unique after a rollback. If the clock is far behind
    /// `self`, however, every restore of the same snapshot would continue at `self + 1`. In that
    /// case an offset derived from `random` is added to `self`.
    #[must_use]
    pub fn skip_if_ahead_of(self, clock: Self, random: u64) -> Self {
        const CLOCK_ERROR_SECONDS: u32 = 10;
        const GAP_MAX: u64 = 4096;
        if self.0.saturating_sub(clock.0) <= CLOCK_ERROR_SECONDS {
            return self;
        }
        Self(
            self.0
                .saturating_add(u32::try_from(random % GAP_MAX).unwrap_or_default()),
        )
    }

    /// Returns the start time, according to the clock of the node that started the incarnation.
    #[must_use]
    pub fn started_at(self) -> WallTime {
        WallTime::from_millis(u64::from(self.0) * 1000)
    }
}

/// Identifies the writer in a dot: one incarnation of a region.
///
/// Ordered by region name first, as required by the last-writer-wins tiebreak.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{region}@{}", incarnation.0)]
pub struct ReplicaId {
    pub region: RegionId,
    pub incarnation: Incarnation,
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies one hash partition of the keyspace, in the range `0..partition_count`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
pub struct PartitionId(pub u16);

/// Number of partitions in the cluster. It is a power of two, is the same in all regions, and never
/// changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct PartitionCount(u16);

impl PartitionCount {
    /// Validates a partition count.
    ///
    /// # Errors
    /// Returns [`NameError::PartitionCount`] unless `count` is a power of two from 1 to
    /// [`limits::PARTITIONS_MAX`].
    pub fn new(count: u32) -> Result<Self, NameError> {
        if count.is_power_of_two() && count <= u32::from(limits::PARTITIONS_MAX) {
            Ok(Self(u16::try_from(count).expect("checked against a u16 limit")))
        } else {
            Err(NameError::PartitionCount(count))
        }
    }

    #[must_use]
    pub fn get(self) -> u16 {
        self.0
    }

    /// All partitions in order.
    pub fn ids(self) -> impl Iterator<Item = PartitionId> {
        (0..self.0).map(PartitionId)
    }
}

impl TryFrom<u32> for PartitionCount {
    type Error = NameError;

    fn try_from(count: u32) -> Result<Self, NameError> {
        Self::new(count)
    }
}

impl From<PartitionCount> for u32 {
    fn from(count: PartitionCount) -> Self {
        u32::from(count.0)
    }
}

/// Sequence number of a change within one replica and partition. Starts at 1 and has no gaps. 0
/// means no changes yet.
pub type Seq = u64;

/// Index of an entry in a region's partition log. Starts at 1 and has no gaps. 0 means no entries
/// yet.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default, Display,
)]
pub struct LogIndex(pub u64);

impl LogIndex {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

macro_rules! key_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(std::sync::Arc<str>);

        impl $name {
            /// Validates the length of `text`, which may contain any characters.
            ///
            /// # Errors
            /// Returns [`NameError::KeyLength`] unless `text` is 1 to [`limits::KEY_BYTES_MAX`]
            /// bytes long.
            pub fn new(text: &str) -> Result<Self, NameError> {
                if text.is_empty() || text.len() > limits::KEY_BYTES_MAX {
                    return Err(NameError::KeyLength { kind: $kind, len: text.len() });
                }
                Ok(Self(text.into()))
            }

            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
                Self::new(&text).map_err(serde::de::Error::custom)
            }
        }
    };
}

key_type!(
    /// The key of a record, unique within its namespace and record type.
    Key,
    "key"
);
key_type!(
    /// A member of a set, or a field of a map.
    SubKey,
    "member or field"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_incarnation_increases_even_if_clock_is_behind() {
        let at = |seconds: u64| WallTime::from_millis(seconds * 1000);
        assert_eq!(
            Incarnation::starting_at(at(1_800_000_000), None),
            Incarnation(1_800_000_000)
        );
        assert_eq!(
            Incarnation::starting_at(at(5), Some(Incarnation(9))),
            Incarnation(10)
        );
        assert_eq!(Incarnation::starting_at(at(0), None), Incarnation::FIRST);
    }

    #[test]
    fn keys_have_1_to_1024_bytes() {
        assert!(Key::new("").is_err());
        assert!(Key::new(&"é".repeat(512)).is_ok());
        assert!(Key::new(&"é".repeat(513)).is_err());
    }

    #[test]
    fn partition_counts_are_powers_of_two() {
        for good in [1, 2, 64, u32::from(limits::PARTITIONS_MAX)] {
            assert!(PartitionCount::new(good).is_ok(), "{good}");
        }
        for bad in [0, 3, 65, u32::from(limits::PARTITIONS_MAX) * 2, u32::MAX] {
            assert!(PartitionCount::new(bad).is_err(), "{bad}");
        }
    }
}
