//! Arguments that select records, or parts of a collection.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::RecordKind;
use crate::node::RequestPath;

/// A record, or one of its members or fields.
///
/// ```
/// use atoll_client::{RecordKind, Target};
///
/// let session = Target::new(RecordKind::Registers, "session/ann");
/// let score = Target::new(RecordKind::SortedSets, "leaders").part("ann");
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    pub kind: RecordKind,
    pub key: &'a str,
    /// The member of a set or sorted set, or the field of a map.
    pub part: Option<&'a str>,
}

impl<'a> Target<'a> {
    /// Selects a whole record.
    pub fn new(kind: RecordKind, key: &'a str) -> Self {
        Self {
            kind,
            key,
            part: None,
        }
    }

    /// Selects one member or field of the record.
    #[must_use]
    pub fn part(self, name: &'a str) -> Self {
        Self {
            part: Some(name),
            ..self
        }
    }

    pub(crate) fn to_json(self) -> Value {
        let mut json = json!({ "type": self.kind.singular(), "key": self.key });
        if let Some(part) = self.part {
            json[self.kind.part_name()] = part.into();
        }
        json
    }
}

impl Serialize for Target<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_json().serialize(serializer)
    }
}

/// A range of keys, members or field names. The default is all names in ascending byte order.
#[derive(Debug, Clone, Copy, Default)]
pub struct NameRange<'a> {
    /// Inclusive lower bound, regardless of the direction.
    pub start: Option<&'a str>,
    /// Exclusive upper bound. The node rejects a bound that sorts before `start`.
    pub end: Option<&'a str>,
    /// Lists the names in descending order.
    pub reverse: bool,
}

impl NameRange<'_> {
    pub(crate) fn apply(self, path: RequestPath) -> RequestPath {
        path.query_optional("start", self.start)
            .query_optional("end", self.end)
            .query_flag("reverse", self.reverse)
    }
}

/// A range of a sorted set. The default is all members, lowest score first.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScoreRange {
    /// Inclusive lower bound, regardless of the direction.
    pub min: Option<f64>,
    /// Inclusive upper bound. The node rejects a bound below `min`.
    pub max: Option<f64>,
    /// Lists the highest score first.
    pub reverse: bool,
}

impl ScoreRange {
    pub(crate) fn apply(self, path: RequestPath) -> RequestPath {
        let min = self.min.map(|score| score.to_string());
        let max = self.max.map(|score| score.to_string());
        path.query_optional("min", min.as_deref())
            .query_optional("max", max.as_deref())
            .query_flag("reverse", self.reverse)
    }
}
