//! Reads of a range of keys, members, fields or scores, in either direction.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use crate::model::ids::Namespace;
use crate::model::limits;
use crate::model::records::RecordType;
use crate::model::records::rows::Number;
use crate::model::request::PageRequest;

/// The direction of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Order {
    #[default]
    Ascending,
    Descending,
}

impl Order {
    /// Converts the result of an ascending comparison to this direction.
    #[must_use]
    pub fn apply(self, ascending: Ordering) -> Ordering {
        match self {
            Self::Ascending => ascending,
            Self::Descending => ascending.reverse(),
        }
    }
}

/// A page of keys, members or fields within a range, which is defined in byte order regardless of
/// the direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRange {
    /// Inclusive lower bound.
    pub start: Option<String>,
    /// Exclusive upper bound.
    pub end: Option<String>,
    pub order: Order,
    /// The page size, and the cursor in the direction of `order`.
    pub page: PageRequest,
}

impl NameRange {
    /// Returns whether the page alone describes the range, as it does before feature level 3.
    #[must_use]
    pub fn is_plain_page(&self) -> bool {
        self.start.is_none() && self.end.is_none() && self.order == Order::Ascending
    }

    /// Returns whether the names and the page size are within their limits.
    pub(crate) fn is_bounded(&self) -> bool {
        let mut names = [&self.start, &self.end, &self.page.after].into_iter().flatten();
        (1..=limits::LISTING_MAX).contains(&self.page.limit)
            && names.all(|name| name.len() <= limits::KEY_BYTES_MAX)
    }
}

impl From<PageRequest> for NameRange {
    fn from(page: PageRequest) -> Self {
        Self {
            start: None,
            end: None,
            order: Order::Ascending,
            page,
        }
    }
}

/// A page of a sorted set, whose members are ordered by score and then by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScoreRange {
    /// Inclusive lower bound.
    pub min: Option<Number>,
    /// Inclusive upper bound.
    pub max: Option<Number>,
    pub order: Order,
    /// Exclusive start position in the direction of `order`.
    pub after: Option<ScoreCursor>,
    /// Maximum number of members to return.
    pub limit: usize,
}

impl ScoreRange {
    /// Returns whether `score` is within the bounds.
    #[must_use]
    pub fn contains(&self, score: Number) -> bool {
        let score = score.to_f64();
        self.min.is_none_or(|min| min.to_f64() <= score) && self.max.is_none_or(|max| score <= max.to_f64())
    }

    /// Returns whether the cursor and the page size are within their limits.
    pub(crate) fn is_bounded(&self) -> bool {
        let member_len = self.after.as_ref().map_or(0, |after| after.member.len());
        (1..=limits::LISTING_MAX).contains(&self.limit) && member_len <= limits::KEY_BYTES_MAX
    }
}

/// A position in a sorted set. Its text form is `SCORE:MEMBER`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::derive::Display)]
#[display("{score}:{member}")]
pub struct ScoreCursor {
    pub score: Number,
    pub member: String,
}

impl ScoreCursor {
    /// Parses the text form, or returns `None` if it is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (score, member) = text.split_once(':')?;
        let score = Number::score(score.parse().ok()?)?;
        let member = member.to_owned();
        (member.len() <= limits::KEY_BYTES_MAX).then_some(Self { score, member })
    }
}

/// The part of a collection to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// Members of a set or fields of a map.
    Names(NameRange),
    /// Members of a sorted set.
    Scores(ScoreRange),
    /// Only the number of members or fields.
    Size,
}

/// A listing of the records of one type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordListing {
    pub namespace: Namespace,
    pub record_type: RecordType,
    /// Restricts the listing to keys with this prefix.
    pub prefix: String,
    pub range: NameRange,
    /// Whether to return the row of each record. Only for single-row records.
    pub includes_rows: bool,
}
