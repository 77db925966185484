//! Evaluates bucket lifecycle rules to determine when objects, noncurrent versions and incomplete
//! multipart uploads expire, and when versions change their storage class. The effect of expiration
//! is decided in the write path, by
//! [`ExpireVersion`](crate::model::records::rows::Operation::ExpireVersion).

use std::time::Duration;

use crate::inject_bug;
use crate::model::limits;
use crate::model::objects::storage_class::StorageClass;
use crate::model::records::rows::ObjectSummary;
use crate::model::time::WallTime;

const DAY_MICROS: u64 = 24 * 60 * 60 * 1_000_000;

/// The length of a day, which tests can shorten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Day(pub Duration);

impl Default for Day {
    fn default() -> Self {
        Self(Duration::from_micros(DAY_MICROS))
    }
}

impl Day {
    /// Adds `days` to `since` and rounds up to the next midnight UTC, as S3 does.
    #[must_use]
    pub fn midnight_after(self, since: WallTime, days: u32) -> WallTime {
        let length = self.0.as_micros() as u64;
        let day = since.as_micros() / length + u64::from(days) + 1;
        WallTime::from_micros(day.saturating_mul(length))
    }
}

/// The size below which rules without a size filter do not transition a version.
#[derive(Debug, Clone, Copy, Default)]
pub struct TransitionMinimum {
    pub bytes: u64,
    /// Whether smaller versions can still move to `GLACIER` and `DEEP_ARCHIVE`.
    pub exempts_archives: bool,
}

/// The time at which an action applies to a current object version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiration {
    /// This many days after the version was written.
    Days(u32),
    /// From this date on, regardless of when the version was written.
    Date(WallTime),
}

impl Expiration {
    /// Returns the expiration time of an object with the given write time.
    fn expires_at(self, written: WallTime, day: Day) -> WallTime {
        match self {
            Self::Days(0) => written,
            Self::Days(days) => day.midnight_after(written, days),
            Self::Date(date) => date,
        }
    }
}

/// The time at which an action applies to a noncurrent object version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoncurrentExpiration {
    /// Number of days between a version becoming noncurrent and the action.
    pub days: u32,
    /// Number of newest noncurrent versions to retain, not counting delete markers.
    pub retained: usize,
}

/// A bucket lifecycle rule, consisting of an object filter and actions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpirationRule {
    /// The client-visible rule ID.
    pub id: String,
    /// Key prefix that an object must have.
    pub prefix: String,
    /// Tags that must all be present on an object.
    pub tags: Vec<(String, String)>,
    /// Exclusive lower bound on object size, in bytes.
    pub larger_than: Option<u64>,
    /// Exclusive upper bound on object size, in bytes.
    pub smaller_than: Option<u64>,
    pub expiration: Option<Expiration>,
    /// Whether delete markers without older versions expire immediately. Otherwise they expire like
    /// objects.
    pub expires_delete_markers: bool,
    pub noncurrent_expiration: Option<NoncurrentExpiration>,
    /// Days after initiation at which incomplete multipart uploads expire. Only the prefix filter
    /// applies to uploads.
    pub upload_days: Option<u32>,
    pub transitions: Vec<(Expiration, StorageClass)>,
    pub noncurrent_transitions: Vec<(NoncurrentExpiration, StorageClass)>,
    pub day: Day,
}

/// The kind of item that expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiredKind {
    Object,
    NoncurrentVersion,
    DeleteMarker,
    Upload,
}

impl ExpiredKind {
    pub const ALL: [Self; 4] = [
        Self::Object,
        Self::NoncurrentVersion,
        Self::DeleteMarker,
        Self::Upload,
    ];

    /// Returns the metric label value.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Object => "object",
            Self::NoncurrentVersion => "old_version",
            Self::DeleteMarker => "delete_marker",
            Self::Upload => "upload",
        }
    }
}

/// State carried from one version of an object to the next while scanning a version listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionScanState {
    key: String,
    /// Write time of the last version returned.
    written: WallTime,
    /// Number of noncurrent versions returned, excluding delete markers.
    noncurrent_count: usize,
}

/// An object version to evaluate for expiration, with its position in the version history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpirationCandidate<'a> {
    pub key: &'a str,
    pub version: &'a ObjectSummary,
    /// The version's tags. `None` if they have not been read yet, which matches every tag filter.
    pub tags: Option<&'a [(String, String)]>,
    /// Time at which the version became noncurrent, or `None` for the current version.
    pub noncurrent_since: Option<WallTime>,
    /// Number of newer noncurrent versions, excluding delete markers.
    pub newer: usize,
    /// Whether an older version is known to exist.
    pub has_older: bool,
}

impl<'a> ExpirationCandidate<'a> {
    /// Creates the candidate for the next version in a listing. The listing must group versions by
    /// key, newest first.
    pub fn next(
        scan: &mut Option<VersionScanState>,
        key: &'a str,
        version: &'a ObjectSummary,
        has_older: bool,
    ) -> Self {
        let newer = scan.take().filter(|scan| scan.key == key);
        let candidate = Self {
            key,
            version,
            tags: None,
            noncurrent_since: newer.as_ref().map(|newer| newer.written),
            newer: newer.as_ref().map_or(0, |newer| newer.noncurrent_count),
            has_older,
        };
        let is_noncurrent = candidate.kind() == ExpiredKind::NoncurrentVersion && !version.is_delete_marker;
        *scan = Some(VersionScanState {
            key: key.to_owned(),
            written: version.version.hlc.wall(),
            noncurrent_count: candidate.newer + usize::from(is_noncurrent),
        });
        candidate
    }

    /// Returns whether any rule expires this version as of `now`.
    #[must_use]
    pub fn is_expired(&self, rules: &[ExpirationRule], now: WallTime) -> bool {
        let size = (!self.version.is_delete_marker).then_some(self.version.size);
        let expires =
            |rule: &ExpirationRule| rule.matches(self.key, size, self.tags) && rule.expires(self, now);
        rules.iter().any(expires)
    }

    /// Returns the class to which the rules move this version as of `now`, if any. As in S3, a
    /// version only moves to a cheaper class, and the cheapest class wins.
    #[must_use]
    pub fn transition(
        &self,
        rules: &[ExpirationRule],
        minimum: TransitionMinimum,
        now: WallTime,
    ) -> Option<StorageClass> {
        let size = self.version.size;
        let written = self.version.version.hlc.wall();
        let mut classes = Vec::new();
        for rule in rules
            .iter()
            .filter(|rule| rule.matches(self.key, Some(size), self.tags))
        {
            let current = rule.transitions.iter().filter(|(when, _)| {
                self.noncurrent_since.is_none() && when.expires_at(written, rule.day) <= now
            });
            let noncurrent = rule
                .noncurrent_transitions
                .iter()
                .filter(|(when, _)| self.is_due(*when, rule.day, now));
            let due = current
                .map(|(_, class)| *class)
                .chain(noncurrent.map(|(_, class)| *class));
            let is_large = size >= minimum.bytes || rule.larger_than.is_some() || rule.smaller_than.is_some();
            classes.extend(due.filter(|class| is_large || (minimum.exempts_archives && class.is_archive())));
        }
        classes
            .into_iter()
            .max()
            .filter(|class| *class > self.version.storage.class && !self.version.is_delete_marker)
    }

    /// Returns whether an action for noncurrent versions applies to this version.
    fn is_due(&self, action: NoncurrentExpiration, day: Day, now: WallTime) -> bool {
        self.due_at(action, day).is_some_and(|due| due <= now)
    }

    /// Returns the time from which an action for noncurrent versions applies to this version.
    fn due_at(&self, action: NoncurrentExpiration, day: Day) -> Option<WallTime> {
        // `>=`: newer versions already fill the retention count.
        let since = self.noncurrent_since.filter(|_| self.newer >= action.retained)?;
        inject_bug!(NoncurrentSinceCreation, {
            return Some(day.midnight_after(self.version.version.hlc.wall(), action.days));
        });
        Some(day.midnight_after(since, action.days))
    }

    /// Returns every time from which [`Self::is_expired`] or [`Self::transition`] can start to apply.
    pub(super) fn deadlines(&self, rules: &[ExpirationRule]) -> Vec<WallTime> {
        let written = self.version.version.hlc.wall();
        // A delete marker can expire immediately.
        let mut times = vec![WallTime::default()];
        for rule in rules.iter().filter(|rule| self.key.starts_with(&rule.prefix)) {
            let current = rule
                .transitions
                .iter()
                .map(|(when, _)| *when)
                .chain(rule.expiration);
            times.extend(current.map(|when| when.expires_at(written, rule.day)));
            let noncurrent = rule.noncurrent_transitions.iter().map(|(when, _)| *when);
            let noncurrent = noncurrent.chain(rule.noncurrent_expiration);
            times.extend(noncurrent.filter_map(|when| self.due_at(when, rule.day)));
        }
        times
    }

    /// Returns the category under which the version's expiration is counted.
    #[must_use]
    pub fn kind(&self) -> ExpiredKind {
        match self.noncurrent_since {
            Some(_) => ExpiredKind::NoncurrentVersion,
            None if self.version.is_delete_marker => ExpiredKind::DeleteMarker,
            None => ExpiredKind::Object,
        }
    }
}

impl ExpirationRule {
    /// Returns whether the rule's filter matches a version. `size` is `None` for a delete marker,
    /// which has neither size nor tags. `tags` is `None` if the tags are unknown.
    fn matches(&self, key: &str, size: Option<u64>, tags: Option<&[(String, String)]>) -> bool {
        if !key.starts_with(&self.prefix) {
            return false;
        }
        let Some(size) = size else {
            return self.tags.is_empty() && self.larger_than.is_none() && self.smaller_than.is_none();
        };
        // Both size bounds are exclusive.
        self.larger_than.is_none_or(|min| size > min)
            && self.smaller_than.is_none_or(|max| size < max)
            && tags.is_none_or(|tags| self.tags.iter().all(|tag| tags.contains(tag)))
    }

    fn expires(&self, candidate: &ExpirationCandidate<'_>, now: WallTime) -> bool {
        let is_marker = candidate.version.is_delete_marker;
        if candidate.noncurrent_since.is_some() {
            return self
                .noncurrent_expiration
                .is_some_and(|action| candidate.is_due(action, self.day, now));
        }
        if is_marker && (candidate.has_older || self.expires_delete_markers) {
            return !candidate.has_older;
        }
        let written = candidate.version.version.hlc.wall();
        self.expiration
            .is_some_and(|expiration| expiration.expires_at(written, self.day) <= now)
    }

    fn affects_objects(&self) -> bool {
        let has_transitions = !self.transitions.is_empty() || !self.noncurrent_transitions.is_empty();
        has_transitions
            || self.expiration.is_some()
            || self.expires_delete_markers
            || self.noncurrent_expiration.is_some()
    }
}

/// Returns the earliest expiration time of a current version and the rule that sets it, or `None`
/// if no rule applies.
#[must_use]
pub fn earliest_expiration<'a>(
    rules: &'a [ExpirationRule],
    key: &str,
    size: u64,
    tags: &[(String, String)],
    written: WallTime,
) -> Option<(WallTime, &'a ExpirationRule)> {
    let rules = rules
        .iter()
        .filter(|rule| rule.matches(key, Some(size), Some(tags)));
    let expirations = rules.filter_map(|rule| Some((rule.expiration?.expires_at(written, rule.day), rule)));
    expirations.min_by_key(|(expires_at, _)| *expires_at)
}

/// Returns the longest key prefix shared by all rules that expire or transition objects, or `None`
/// if there are no such rules.
#[must_use]
pub(super) fn common_rule_prefix(rules: &[ExpirationRule]) -> Option<&str> {
    let rules = rules.iter().filter(|rule| rule.affects_objects());
    let prefixes = rules.map(|rule| rule.prefix.as_str());
    prefixes.reduce(|common, other| {
        let letters = common.chars().zip(other.chars());
        let same = letters.take_while(|(one, other)| one == other);
        let len: usize = same.map(|(letter, _)| letter.len_utf8()).sum();
        &common[..len]
    })
}

/// Returns whether a multipart upload initiated at `initiated_at` has expired.
#[must_use]
pub fn is_upload_expired(rules: &[ExpirationRule], key: &str, initiated_at: WallTime, now: WallTime) -> bool {
    let rules = rules.iter().filter(|rule| key.starts_with(&rule.prefix));
    let ends = rules.filter_map(|rule| Some(rule.day.midnight_after(initiated_at, rule.upload_days?)));
    let default = Day::default().midnight_after(initiated_at, limits::UPLOAD_DAYS_DEFAULT);
    ends.min().unwrap_or(default) <= now
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::objects::object::version_id;
    use crate::model::records::Version;
    use crate::model::time::Hlc;

    fn at(day: u64, hour: u64) -> WallTime {
        WallTime::from_micros(day * DAY_MICROS + hour * DAY_MICROS / 24)
    }

    /// Returns a 5-byte version or a delete marker, written at 15:00 on `day`.
    fn written(day: u64, is_delete_marker: bool) -> ObjectSummary {
        let version = Version {
            hlc: Hlc::from_wall(at(day, 15)),
            region: "us".parse().unwrap(),
        };
        ObjectSummary {
            id: version_id(version),
            version,
            is_delete_marker,
            size: if is_delete_marker { 0 } else { 5 },
            etag: String::new(),
            storage: StorageClass::Standard.into(),
        }
    }

    #[test]
    fn version_expires_at_midnight_set_by_rule() {
        let object = written(10, false);
        let marker = written(10, true);
        let tags = [("a", "1"), ("b", "2")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let current = |version| ExpirationCandidate::next(&mut None, "a/b", version, false);
        let old = |version, newer| ExpirationCandidate {
            noncurrent_since: Some(at(20, 1)),
            newer,
            ..current(version)
        };
        let tagged = |tags| ExpirationCandidate {
            tags: Some(tags),
            ..current(&object)
        };
        let hiding = ExpirationCandidate {
            has_older: true,
            ..current(&marker)
        };
        let days = ExpirationRule {
            expiration: Some(Expiration::Days(3)),
            ..ExpirationRule::default()
        };
        let date = ExpirationRule {
            expiration: Some(Expiration::Date(at(12, 0))),
            ..ExpirationRule::default()
        };
        let below = |prefix: &str| ExpirationRule {
            prefix: prefix.to_owned(),
            ..days.clone()
        };
        let sized = |larger_than, smaller_than| ExpirationRule {
            larger_than,
            smaller_than,
            ..days.clone()
        };
        let with_tag = ExpirationRule {
            tags: vec![tags[1].clone()],
            ..days.clone()
        };
        let markers = ExpirationRule {
            expires_delete_markers: true,
            ..ExpirationRule::default()
        };
        let versions = |days, retained| ExpirationRule {
            noncurrent_expiration: Some(NoncurrentExpiration { days, retained }),
            ..ExpirationRule::default()
        };
        for (rule, candidate, first_day) in [
            (days.clone(), current(&object), Some(14)),
            (date, current(&object), Some(12)),
            (below("a/"), current(&object), Some(14)),
            (below("b"), current(&object), None),
            (sized(Some(4), Some(6)), current(&object), Some(14)),
            (sized(Some(5), None), current(&object), None),
            (sized(None, Some(5)), current(&object), None),
            (with_tag.clone(), current(&object), Some(14)),
            (with_tag.clone(), tagged(&tags), Some(14)),
            (with_tag.clone(), tagged(&tags[..1]), None),
            (markers.clone(), current(&object), None),
            (markers.clone(), current(&marker), Some(0)),
            (markers, hiding, None),
            (days.clone(), current(&marker), Some(14)),
            (days.clone(), hiding, None),
            (sized(None, Some(6)), current(&marker), None),
            (with_tag, current(&marker), None),
            (days, old(&object, 0), None),
            (versions(2, 0), old(&object, 0), Some(23)),
            (versions(2, 0), old(&marker, 0), Some(23)),
            (versions(2, 2), old(&object, 1), None),
            (versions(2, 2), old(&object, 2), Some(23)),
            (versions(2, 0), current(&object), None),
        ] {
            let rules = [ExpirationRule::default(), rule];
            let found = (0..99).find(|day| candidate.is_expired(&rules, at(*day, 0)));
            assert_eq!(found, first_day, "{:?} {candidate:?}", rules[1]);
        }
    }

    #[test]
    fn version_moves_to_the_cheapest_due_class() {
        use StorageClass::{DeepArchive, Glacier, Standard, StandardIa};
        let rules = [ExpirationRule {
            transitions: vec![(Expiration::Days(0), StandardIa), (Expiration::Days(3), Glacier)],
            noncurrent_transitions: vec![(NoncurrentExpiration { days: 2, retained: 0 }, DeepArchive)],
            ..ExpirationRule::default()
        }];
        for (class, noncurrent_since, (bytes, exempts_archives), today, expected) in [
            (Standard, None, (5, false), 11, Some(StandardIa)),
            (Standard, None, (5, false), 14, Some(Glacier)),
            (StandardIa, None, (5, false), 13, None),
            (DeepArchive, None, (5, false), 99, None),
            (Standard, None, (6, false), 99, None),
            (Standard, None, (6, true), 11, None),
            (Standard, None, (6, true), 14, Some(Glacier)),
            (Standard, Some(at(20, 1)), (5, false), 22, None),
            (Standard, Some(at(20, 1)), (5, false), 23, Some(DeepArchive)),
        ] {
            let version = ObjectSummary {
                storage: class.into(),
                ..written(10, false)
            };
            let candidate = ExpirationCandidate {
                noncurrent_since,
                ..ExpirationCandidate::next(&mut None, "a", &version, false)
            };
            let minimum = TransitionMinimum {
                bytes,
                exempts_archives,
            };
            assert_eq!(
                candidate.transition(&rules, minimum, at(today, 0)),
                expected,
                "{class} on day {today}"
            );
        }
    }

    #[test]
    fn earliest_expiration_wins() {
        let rule = |id: &str, prefix: &str, days| ExpirationRule {
            id: id.to_owned(),
            prefix: prefix.to_owned(),
            expiration: Some(Expiration::Days(days)),
            ..ExpirationRule::default()
        };
        let rules = [ExpirationRule::default(), rule("a", "a", 9), rule("b", "a/b", 3)];
        for (key, expires_at) in [("b", None), ("a/c", Some((20, "a"))), ("a/b", Some((14, "b")))] {
            let found = earliest_expiration(&rules, key, 5, &[], at(10, 15))
                .map(|(expires_at, rule)| (expires_at.as_micros() / DAY_MICROS, rule.id.as_str()));
            assert_eq!(found, expires_at, "{key}");
        }
    }

    #[test]
    fn version_becomes_noncurrent_when_successor_is_written() {
        let versions = [30, 20, 15, 10].map(|day| written(day, day == 20));
        let mut scan = None;
        let mut next = |key, version| {
            let candidate = ExpirationCandidate::next(&mut scan, key, version, false);
            let noncurrent_since = candidate.noncurrent_since.map(|at| at.as_micros() / DAY_MICROS);
            (noncurrent_since, candidate.newer, candidate.kind())
        };
        assert_eq!(next("a", &versions[0]), (None, 0, ExpiredKind::Object));
        for (index, noncurrent_since, newer) in [(1, 30, 0), (2, 20, 0), (3, 15, 1)] {
            let expected = (Some(noncurrent_since), newer, ExpiredKind::NoncurrentVersion);
            assert_eq!(next("a", &versions[index]), expected);
        }
        assert_eq!(next("b", &versions[1]), (None, 0, ExpiredKind::DeleteMarker));
    }

    #[test]
    fn uploads_expire_after_a_week_by_default() {
        let rule = |prefix: &str, days| ExpirationRule {
            prefix: prefix.to_owned(),
            upload_days: days,
            ..ExpirationRule::default()
        };
        let rules = [
            rule("", None),
            rule("a", Some(30)),
            rule("a/b", Some(1)),
            rule("a/b/c", Some(2)),
        ];
        for (key, first_day) in [("b", 18), ("a/c", 41), ("a/b/c", 12)] {
            let is_expired = |day: &u64| is_upload_expired(&rules, key, at(10, 15), at(*day, 0));
            assert_eq!((0..99).find(is_expired), Some(first_day), "{key}");
        }
    }

    #[test]
    fn scan_prefix_is_common_prefix_of_rules() {
        let rules = |prefixes: &[&str]| {
            let rules = prefixes.iter().map(|prefix| ExpirationRule {
                prefix: (*prefix).to_owned(),
                expires_delete_markers: true,
                ..ExpirationRule::default()
            });
            rules.chain([ExpirationRule::default()]).collect::<Vec<_>>()
        };
        for (prefixes, expected) in [
            (&["a/b"][..], Some("a/b")),
            (&[], None),
            (&["a/b", "a/c"], Some("a/")),
            (&["é", "è"], Some("")),
            (&["aé", "aéb", "aé"], Some("aé")),
        ] {
            assert_eq!(common_rule_prefix(&rules(prefixes)), expected);
        }
    }
}
