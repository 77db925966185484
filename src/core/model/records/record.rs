//! Identifiers for records, their rows and their versions.

use std::fmt;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::{Key, Namespace, RegionId, SubKey};
use crate::model::time::Hlc;

/// Number of hexadecimal digits of the timestamp in a version.
const HLC_DIGITS: usize = 16;

/// The type of a record. The type is part of the record ID, so regions can never disagree on a
/// key's type.
///
/// The discriminants are persisted in row keys and must not change. The listing index reserves 8
/// for hidden objects (`core/format/keys/names.rs`).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum RecordType {
    /// A single value that each write overwrites.
    Register = 1,
    /// An integer that clients increment or decrement.
    Counter = 2,
    /// A set with one row per member.
    Set = 3,
    /// A map of JSON values with one row per field.
    Map = 4,
    /// A boolean for which an enable wins over a concurrent disable.
    Flag = 5,
    /// An [`object`](crate::model::objects::object) with one row per version.
    Object = 6,
    /// The multipart uploads of an object, with one row per part.
    Upload = 7,
    /// An integer that never drops below its floor.
    BoundedCounter = 9,
    /// A set whose members are ordered by a score, with one row per member. Requires feature level 3.
    SortedSet = 10,
}

impl RecordType {
    pub const ALL: [Self; 9] = [
        Self::Register,
        Self::Counter,
        Self::Set,
        Self::Map,
        Self::Flag,
        Self::Object,
        Self::Upload,
        Self::BoundedCounter,
        Self::SortedSet,
    ];

    /// Returns the persisted discriminant.
    #[must_use]
    pub(crate) fn tag(self) -> u8 {
        self as u8
    }

    /// Returns the type with the given persisted discriminant.
    #[must_use]
    pub(crate) fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|record_type| record_type.tag() == tag)
    }

    /// Returns the name used in API responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the noun for one row of this record type, such as "member" for a set. Returns `None`
    /// for single-row types.
    #[must_use]
    pub fn part_name(self) -> Option<&'static str> {
        match self {
            Self::Set | Self::SortedSet => Some("member"),
            Self::Map => Some("field"),
            Self::Object => Some("version"),
            Self::Upload => Some("part"),
            _ => None,
        }
    }

    /// Returns whether rows of this type can reference chunks.
    #[must_use]
    pub fn has_chunks(self) -> bool {
        matches!(self, Self::Object | Self::Upload)
    }

    /// Returns whether records of this type store each part in a separate row.
    #[must_use]
    pub fn has_parts(self) -> bool {
        self.part_name().is_some()
    }
}

/// Identifies a record by namespace, type and key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{} {namespace}/{key}", record_type.name())]
pub struct RecordId {
    pub namespace: Namespace,
    pub record_type: RecordType,
    pub key: Key,
}

impl RecordId {
    #[must_use]
    pub fn new(namespace: Namespace, record_type: RecordType, key: Key) -> Self {
        Self {
            namespace,
            record_type,
            key,
        }
    }

    /// Returns the ID of the single row of a register or counter.
    #[must_use]
    pub fn row(self) -> RowId {
        RowId {
            record: self,
            sub_key: None,
        }
    }

    /// Returns the ID of one of the record's sub-rows, such as a set member, map field or object
    /// version.
    #[must_use]
    pub fn sub_row(self, sub_key: SubKey) -> RowId {
        RowId {
            record: self,
            sub_key: Some(sub_key),
        }
    }
}

/// Identifies a row, such as a register, a counter, a set member or a map field.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RowId {
    pub record: RecordId,
    /// The member or field. `None` for single-row records and for the drop marker of a set or map.
    pub sub_key: Option<SubKey>,
}

/// A client-visible version, totally ordered by timestamp and then by region. Its text form sorts
/// in the same order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{hlc}-{region}")]
pub struct Version {
    /// HLC timestamp of the write.
    pub hlc: Hlc,
    /// The region that performed the write.
    pub region: RegionId,
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A malformed version string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a version: use a value returned in Atoll-Version or ETag")]
pub struct VersionError(String);

impl std::str::FromStr for Version {
    type Err = VersionError;

    fn from_str(text: &str) -> Result<Self, VersionError> {
        let error = || VersionError(text.to_owned());
        let (hlc, region) = text.split_once('-').ok_or_else(error)?;
        if hlc.len() != HLC_DIGITS
            || !hlc
                .bytes()
                .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        {
            return Err(error());
        }
        let hlc = u64::from_str_radix(hlc, 16).map_err(|_| error())?;
        Ok(Self {
            hlc: Hlc(hlc),
            region: region.parse().map_err(|_| error())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_round_trip_and_sort_as_text() {
        let version = |hlc, region: &str| Version {
            hlc: Hlc(hlc),
            region: region.parse().unwrap(),
        };
        let mut versions = [
            version(256, "a"),
            version(16, "us-east"),
            version(16, "eu"),
            version(u64::MAX, "a"),
        ];
        versions.sort();
        let texts = versions.map(|v| v.to_string());
        assert!(texts.is_sorted());
        for (text, version) in texts.iter().zip(versions) {
            assert_eq!(text.parse(), Ok(version));
        }
        for bad in [
            "",
            "16",
            "00000000000000zz-a",
            "0000000000000010-",
            "0000000000000010-A",
            "+000000000000010-a",
        ] {
            assert!(bad.parse::<Version>().is_err(), "{bad}");
        }
    }

    #[test]
    fn type_tags_are_fixed() {
        let tags = RecordType::ALL.into_iter().map(RecordType::tag);
        assert!(tags.eq([1, 2, 3, 4, 5, 6, 7, 9, 10]));
        assert_eq!(RecordType::from_tag(0), None);
    }
}
