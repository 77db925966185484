//! S3 Object Lock: retention periods and legal holds on object versions (decision 0089).
//!
//! A lock is part of its version's row. A lock change rewrites that row, so it wins over a
//! concurrent removal, and concurrent changes leave several values whose locks are merged.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::objects::object::{LOCK, ObjectVersion};
use crate::model::records::rows::Row;
use crate::model::time::WallTime;

/// Length of a day, the unit of default retention periods.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A retention mode. Stricter modes sort higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Callers with `s3:BypassGovernanceRetention` can shorten or remove the retention.
    Governance,
    /// The retention can only be extended.
    Compliance,
}

impl Mode {
    /// Returns the name that S3 uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Governance => "GOVERNANCE",
            Self::Compliance => "COMPLIANCE",
        }
    }

    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Governance, Self::Compliance]
            .into_iter()
            .find(|mode| mode.name() == name)
    }
}

/// Protects a version from removal until a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub mode: Mode,
    pub until: WallTime,
}

/// The protection of one object version. The default protects nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub retention: Option<Retention>,
    pub has_legal_hold: bool,
}

/// A client's change to the lock of an existing version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// Replaces or removes the retention.
    Retention {
        retention: Option<Retention>,
        bypasses_governance: bool,
    },
    /// Places or releases the legal hold.
    LegalHold(bool),
}

/// The reason that Object Lock forbids a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum LockRejection {
    #[error("the object version is under a legal hold: release the hold first")]
    LegalHold,
    #[error(
        "the object version is under compliance retention, which can only be extended: wait until it ends"
    )]
    Compliance,
    #[error(
        "the object version is under governance retention: wait until it ends, or send \
         x-amz-bypass-governance-retention with the permission s3:BypassGovernanceRetention"
    )]
    Governance,
    #[error(
        "delete markers and the null version cannot be locked: copy the object onto itself, and \
         lock the new version"
    )]
    NotLockable,
}

impl Retention {
    fn rejection(self) -> LockRejection {
        match self.mode {
            Mode::Governance => LockRejection::Governance,
            Mode::Compliance => LockRejection::Compliance,
        }
    }
}

impl Lock {
    /// Returns the merged lock of all concurrent values in a version's row.
    #[must_use]
    pub fn of_row(row: Option<&Row>) -> Self {
        let Some(Row::Object(row)) = row else {
            return Self::default();
        };
        let versions = row
            .versions()
            .iter()
            .filter_map(|written| written.value.version());
        versions.fold(Self::default(), |lock, version| lock.merge(version.lock()))
    }

    /// Returns the lock with the later date, the stricter mode and either legal hold.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let retentions = self.retention.into_iter().chain(other.retention);
        Self {
            retention: retentions.reduce(|one, other| Retention {
                mode: one.mode.max(other.mode),
                until: one.until.max(other.until),
            }),
            has_legal_hold: self.has_legal_hold || other.has_legal_hold,
        }
    }

    fn active_retention(self, now: WallTime) -> Option<Retention> {
        self.retention.filter(|retention| retention.until > now)
    }

    /// Checks that the version may be removed at `now`.
    ///
    /// # Errors
    /// Returns the legal hold or retention that protects the version.
    pub fn check_removal(self, now: WallTime) -> Result<(), LockRejection> {
        if self.has_legal_hold {
            return Err(LockRejection::LegalHold);
        }
        self.active_retention(now)
            .map_or(Ok(()), |active| Err(active.rejection()))
    }

    /// Returns the lock after `change`.
    ///
    /// # Errors
    /// Fails if the change shortens a retention that is active at `now` or changes its mode, unless
    /// the change bypasses a governance retention.
    pub fn changed(mut self, change: LockChange, now: WallTime) -> Result<Self, LockRejection> {
        match change {
            LockChange::LegalHold(is_on) => self.has_legal_hold = is_on,
            LockChange::Retention {
                retention,
                bypasses_governance,
            } => {
                if let Some(active) = self.active_retention(now) {
                    let extends =
                        retention.is_some_and(|new| new.mode == active.mode && new.until >= active.until);
                    let is_bypassed = bypasses_governance && active.mode == Mode::Governance;
                    if !extends && !is_bypassed {
                        return Err(active.rejection());
                    }
                }
                self.retention = retention;
            }
        }
        Ok(self)
    }

    /// Returns the entry of [`ObjectVersion::headers`] that stores this lock, if it protects
    /// anything.
    #[must_use]
    pub fn to_header(self) -> Option<(String, String)> {
        let hold = if self.has_legal_hold { "ON" } else { "OFF" };
        let text = match self.retention {
            Some(Retention { mode, until }) => format!("{hold} {} {}", mode.name(), until.as_micros()),
            None => hold.to_owned(),
        };
        (self != Self::default()).then(|| (LOCK.to_owned(), text))
    }

    /// Parses the value of [`Self::to_header`]. A malformed value counts as a legal hold.
    fn parse(text: &str) -> Self {
        let mut words = text.split(' ');
        let hold = words.next();
        let retention = words.next().zip(words.next()).and_then(|(mode, until)| {
            Some(Retention {
                mode: Mode::parse(mode)?,
                until: WallTime::from_micros(until.parse().ok()?),
            })
        });
        Self {
            retention,
            has_legal_hold: hold != Some("OFF") || retention.is_none(),
        }
    }
}

impl ObjectVersion {
    /// Returns the lock that is stored in this value.
    #[must_use]
    pub fn lock(&self) -> Lock {
        let header = self.headers.iter().find(|(name, _)| name == LOCK);
        header.map(|(_, text)| Lock::parse(text)).unwrap_or_default()
    }

    /// Returns a copy with another lock.
    #[must_use]
    pub fn with_lock(&self, lock: Lock) -> Self {
        let mut version = self.clone();
        version.headers.retain(|(name, _)| name != LOCK);
        version.headers.extend(lock.to_header());
        version
    }
}

/// The retention that a bucket gives to new versions that specify none. Stored as text in the
/// [`OBJECT_LOCK`](crate::model::objects::bucket::OBJECT_LOCK) document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultRetention {
    pub mode: Mode,
    /// Length of the period, in days or years.
    pub count: u16,
    pub is_in_years: bool,
}

impl DefaultRetention {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (mode, period) = text.split_once(' ')?;
        let (count, unit) = period.split_once(' ')?;
        Some(Self {
            mode: Mode::parse(mode)?,
            count: count.parse().ok()?,
            is_in_years: unit == "years",
        })
    }

    /// Returns the length of the period. Years include every leap day that they could span.
    #[must_use]
    pub fn days(self) -> u32 {
        let count = u32::from(self.count);
        if self.is_in_years {
            count * 365 + count.div_ceil(4)
        } else {
            count
        }
    }

    /// Returns the retention of a version that is written at `now`.
    #[must_use]
    pub fn starting_at(self, now: WallTime) -> Retention {
        Retention {
            mode: self.mode,
            // Clients see milliseconds, and must be able to send the same date back.
            until: WallTime::from_millis(now.as_millis()).plus(DAY * self.days()),
        }
    }
}

impl fmt::Display for DefaultRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.is_in_years { "years" } else { "days" };
        write!(f, "{} {} {unit}", self.mode.name(), self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::Mode::{Compliance, Governance};
    use super::*;

    fn retained(mode: Mode, until_ms: u64) -> Lock {
        let until = WallTime::from_millis(until_ms);
        Lock {
            retention: Some(Retention { mode, until }),
            has_legal_hold: false,
        }
    }

    #[test]
    fn concurrent_locks_merge_to_the_later_date_and_the_stricter_mode() {
        let one = retained(Compliance, 10);
        let other = retained(Governance, 20);
        assert_eq!(one.merge(other), retained(Compliance, 20));
        assert_eq!(other.merge(one), retained(Compliance, 20));
        assert_eq!(Lock::default().merge(one), one);
    }

    #[test]
    fn active_retention_is_weakened_only_by_a_governance_bypass() {
        for (mode, new, bypasses_governance, now_ms, is_allowed) in [
            (Compliance, retained(Compliance, 11), false, 0, true),
            (Compliance, retained(Compliance, 9), true, 0, false),
            (Compliance, retained(Governance, 11), true, 0, false),
            (Compliance, Lock::default(), true, 9, false),
            (Compliance, Lock::default(), false, 10, true),
            (Governance, retained(Compliance, 10), false, 0, false),
            (Governance, Lock::default(), true, 0, true),
        ] {
            let change = LockChange::Retention {
                retention: new.retention,
                bypasses_governance,
            };
            let changed = retained(mode, 10).changed(change, WallTime::from_millis(now_ms));
            assert_eq!(changed.ok(), is_allowed.then_some(new), "{mode:?}, {change:?}");
        }
    }

    #[test]
    fn locks_survive_encoding_and_malformed_locks_protect() {
        let held = Lock {
            retention: None,
            has_legal_hold: true,
        };
        for lock in [
            Lock::default(),
            held,
            retained(Governance, 7),
            held.merge(retained(Compliance, 7)),
        ] {
            let version = ObjectVersion::default().with_lock(held).with_lock(lock);
            assert_eq!(version.lock(), lock);
            assert_eq!(version.visible_headers().count(), 0);
        }
        assert_eq!(Lock::parse("OFF COMPLIANCE soon"), held);
    }
}
