//! S3 storage classes, and the tiers that store their data (decision 0093).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::objects::object::ObjectVersion;
use crate::model::time::WallTime;

/// Name of the request header, and of the internal header that stores a version's class.
pub const CLASS_HEADER: &str = "x-amz-storage-class";
/// Name of the response header for a restored object. The internal header of the same name stores
/// the expiration time in Unix milliseconds.
pub const RESTORE_HEADER: &str = "x-amz-restore";

/// Days without access after which `INTELLIGENT_TIERING` data becomes warm, as in S3.
const WARM_AFTER_DAYS: u32 = 30;
/// Days without access after which `INTELLIGENT_TIERING` data becomes cold, as in S3.
pub const COLD_AFTER_DAYS: u32 = 90;

/// A kind of storage, ordered from fastest to cheapest.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Tier {
    #[default]
    Hot,
    Warm,
    /// An external object store.
    Cold,
}

impl Tier {
    pub const ALL: [Self; 3] = [Self::Hot, Self::Warm, Self::Cold];
}

/// An S3 storage class. Lifecycle rules move objects only to later variants. The order is
/// persisted.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum StorageClass {
    #[default]
    #[strum(to_string = "STANDARD", serialize = "REDUCED_REDUNDANCY")]
    Standard,
    StandardIa,
    IntelligentTiering,
    OnezoneIa,
    GlacierIr,
    Glacier,
    DeepArchive,
}

impl StorageClass {
    /// Returns the tier for the class, or `None` if the tier depends on the last access.
    #[must_use]
    pub fn tier(self) -> Option<Tier> {
        match self {
            Self::Standard => Some(Tier::Hot),
            Self::StandardIa | Self::OnezoneIa => Some(Tier::Warm),
            Self::IntelligentTiering => None,
            Self::GlacierIr | Self::Glacier | Self::DeepArchive => Some(Tier::Cold),
        }
    }

    /// Returns whether objects of the class must be restored before clients can read them.
    #[must_use]
    pub fn is_archive(self) -> bool {
        self >= Self::Glacier
    }
}

/// The storage class of an object version, and the state of its restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectStorage {
    pub class: StorageClass,
    /// End of the period that the last `RestoreObject` request set, which may have passed.
    pub restored_until: Option<WallTime>,
}

impl From<StorageClass> for ObjectStorage {
    fn from(class: StorageClass) -> Self {
        Self {
            class,
            restored_until: None,
        }
    }
}

impl ObjectStorage {
    /// Parses the output of [`Self::to_headers`], ignoring all other headers.
    #[must_use]
    pub fn from_headers(headers: &[(String, String)]) -> Self {
        let value = |wanted| headers.iter().find(|(name, _)| name == wanted);
        let class = value(CLASS_HEADER).and_then(|(_, class)| class.parse().ok());
        let until = value(RESTORE_HEADER).and_then(|(_, millis)| millis.parse().ok());
        Self {
            class: class.unwrap_or_default(),
            restored_until: until.map(WallTime::from_millis),
        }
    }

    /// Returns the internal headers that store this value. The default needs none.
    pub fn to_headers(self) -> impl Iterator<Item = (String, String)> {
        let class = (self.class != StorageClass::Standard).then(|| (CLASS_HEADER, self.class.to_string()));
        let until = self
            .restored_until
            .map(|until| (RESTORE_HEADER, until.as_millis().to_string()));
        let headers = class.into_iter().chain(until);
        headers.map(|(name, value)| (name.to_owned(), value))
    }

    /// Returns the end of the restore that is in effect at `now`, if any.
    #[must_use]
    pub fn restore_at(self, now: WallTime) -> Option<WallTime> {
        self.restored_until.filter(|until| now < *until)
    }

    /// Returns whether clients may read the object's data at `now`.
    #[must_use]
    pub fn is_readable(self, now: WallTime) -> bool {
        !self.class.is_archive() || self.restore_at(now).is_some()
    }
}

impl ObjectVersion {
    #[must_use]
    pub fn storage(&self) -> ObjectStorage {
        ObjectStorage::from_headers(&self.headers)
    }

    pub fn set_storage(&mut self, storage: ObjectStorage) {
        self.headers
            .retain(|(name, _)| name != CLASS_HEADER && name != RESTORE_HEADER);
        self.headers.extend(storage.to_headers());
    }
}

/// The combined requirements of the rows that reference a chunk, on one node or in a region.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The hottest tier among the versions whose class has a fixed tier.
    pub tier: Option<Tier>,
    /// Whether a version has the class `INTELLIGENT_TIERING`.
    pub is_intelligent: bool,
    /// Latest write or read of such a version.
    pub accessed_at: WallTime,
    /// Whether an archived version is restored.
    pub is_restored: bool,
    /// Whether an incomplete multipart upload references the chunk.
    pub is_part: bool,
    pub is_manifest: bool,
    /// Number of referencing rows. Only a partition's leader counts a row, so the counts add up.
    pub rows: u32,
    /// Whether a node uses the chunk but has no replica of it.
    pub needs_pack: bool,
}

impl Demand {
    /// Adds a version that was written at `written_at`.
    pub fn add_version(&mut self, storage: ObjectStorage, written_at: WallTime, now: WallTime) {
        let tier = storage.class.tier();
        self.merge(Self {
            tier,
            is_intelligent: tier.is_none(),
            accessed_at: tier.map_or(written_at, |_| WallTime::default()),
            is_restored: storage.restore_at(now).is_some(),
            ..Self::default()
        });
    }

    pub fn merge(&mut self, other: Self) {
        self.tier = self.tier.into_iter().chain(other.tier).min();
        self.is_intelligent |= other.is_intelligent;
        self.accessed_at = self.accessed_at.max(other.accessed_at);
        self.is_restored |= other.is_restored;
        self.is_part |= other.is_part;
        self.is_manifest |= other.is_manifest;
        self.rows = self.rows.saturating_add(other.rows);
        self.needs_pack |= other.needs_pack;
    }

    #[must_use]
    pub fn is_referenced(&self) -> bool {
        self.tier.is_some() || self.is_intelligent || self.is_part
    }

    /// Returns the tier in which the chunk belongs, or `None` if no version references the chunk.
    /// `day` is the length of a lifecycle day.
    #[must_use]
    pub fn target(&self, now: WallTime, day: Duration) -> Option<Tier> {
        let has_idled = |days| self.accessed_at.plus(day * days) <= now;
        let by_access = if !has_idled(WARM_AFTER_DAYS) {
            Tier::Hot
        } else if !has_idled(COLD_AFTER_DAYS) {
            Tier::Warm
        } else {
            Tier::Cold
        };
        let by_access = self.is_intelligent.then_some(by_access);
        self.tier.into_iter().chain(by_access).min()
    }

    /// Returns the time after which the chunk's target becomes colder unless a client reads it.
    #[must_use]
    pub fn next_demotion(&self, now: WallTime, day: Duration) -> Option<Duration> {
        let demotions = [WARM_AFTER_DAYS, COLD_AFTER_DAYS].map(|days| self.accessed_at.plus(day * days));
        let next = demotions
            .into_iter()
            .find(|at| self.is_intelligent && *at > now)?;
        Some(Duration::from_millis(next.millis_since(now)))
    }

    /// Returns whether a copy in a pack of `tier` makes a replica unnecessary. Manifests keep their
    /// replicas, because each node derives its reference index from them.
    #[must_use]
    pub fn is_met_by(&self, tier: Tier) -> bool {
        !self.is_manifest
            && self.tier.is_none_or(|required| tier <= required)
            && (tier == Tier::Hot || !self.is_part)
            && (tier != Tier::Cold || !self.is_restored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(1);

    fn day(number: u64) -> WallTime {
        WallTime::from_millis(number * 1000)
    }

    #[test]
    fn shared_chunk_belongs_in_the_hottest_required_tier() {
        use StorageClass::{Glacier, IntelligentTiering, Standard, StandardIa};
        for (classes, today, expected) in [
            (&[][..], 0, None),
            (&[Glacier], 0, Some(Tier::Cold)),
            (&[Glacier, StandardIa], 0, Some(Tier::Warm)),
            (&[Standard, Glacier], 999, Some(Tier::Hot)),
            (&[Glacier, IntelligentTiering], 39, Some(Tier::Hot)),
            (&[IntelligentTiering], 40, Some(Tier::Warm)),
            (&[IntelligentTiering], 100, Some(Tier::Cold)),
            (&[IntelligentTiering, StandardIa], 100, Some(Tier::Warm)),
        ] {
            let mut demand = Demand::default();
            for class in classes {
                demand.add_version((*class).into(), day(10), day(today));
            }
            assert_eq!(
                demand.target(day(today), DAY),
                expected,
                "{classes:?} on day {today}"
            );
        }
    }

    #[test]
    fn restored_version_needs_replicas_until_the_restore_expires() {
        let storage = ObjectStorage {
            class: StorageClass::Glacier,
            restored_until: Some(day(5)),
        };
        let headers: Vec<_> = storage.to_headers().collect();
        assert_eq!(ObjectStorage::from_headers(&headers), storage);
        for (today, is_restored) in [(4, true), (5, false)] {
            let mut demand = Demand::default();
            demand.add_version(storage, day(0), day(today));
            assert_eq!(storage.is_readable(day(today)), is_restored);
            assert_eq!(demand.is_met_by(Tier::Cold), !is_restored);
        }
    }
}
