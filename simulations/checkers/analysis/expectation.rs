//! Decides whether a row's state is consistent with a response.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use atoll_core::model::objects::object::ObjectValue;
use atoll_core::model::records::Version;
use atoll_core::model::records::change::Delta;
use bytes::Bytes;

use super::journal::{ChangeNumber, Journal, RowFacts};
use super::replay::RowState;
use crate::evidence::{Action, Observed, SuccessResponse};

/// Constraints that a read result places on a record's rows.
#[derive(Debug)]
pub(crate) struct Expectation<'a> {
    observed: &'a Observed,
    version: Option<Version>,
    tag: Option<&'a str>,
    /// The member queried by a membership test.
    member: Option<&'a str>,
    /// The members returned by a listing.
    members: HashSet<&'a str>,
}

impl<'a> Expectation<'a> {
    /// Builds the constraints for a read response.
    pub(crate) fn from_response(action: &'a Action, response: &'a SuccessResponse) -> Self {
        let member = match action {
            Action::Contains { member } => Some(member.as_str()),
            _ => None,
        };
        Self {
            version: response.version,
            tag: response.tag.as_deref(),
            member,
            ..Self::from_observed(&response.observed)
        }
    }

    /// Builds the constraints for a read of the whole record.
    pub(crate) fn from_observed(observed: &'a Observed) -> Self {
        let members = match observed {
            Observed::Members(members) => members.iter().map(String::as_str).collect(),
            _ => HashSet::new(),
        };
        Self {
            observed,
            version: None,
            tag: None,
            member: None,
            members,
        }
    }

    /// Returns the members or fields reported as present.
    pub(crate) fn parts(&self) -> Vec<&'a str> {
        match self.observed {
            Observed::Members(members) => members.iter().map(String::as_str).collect(),
            Observed::Fields(fields) => fields.keys().map(String::as_str).collect(),
            Observed::Member(true) => self.member.into_iter().collect(),
            _ => Vec::new(),
        }
    }

    /// Returns whether the result is consistent with a record that was never written.
    pub(crate) fn is_empty(&self) -> bool {
        match self.observed {
            Observed::Absent | Observed::Total(0) | Observed::Member(false) | Observed::Nothing => true,
            Observed::Members(members) => members.is_empty(),
            Observed::Fields(fields) => fields.is_empty(),
            _ => false,
        }
    }

    /// Returns whether the result constrains `row`.
    pub(crate) fn concerns(&self, row: &RowFacts<'_>) -> bool {
        self.member.is_none_or(|member| row.sub_key == Some(member))
    }

    /// Returns whether the given row state is consistent with the result.
    pub(crate) fn matches_row(
        &self,
        journal: &Journal<'_>,
        row: &RowFacts<'_>,
        state: Option<&RowState>,
    ) -> bool {
        let live = state.map_or(&[][..], RowState::live);
        match self.observed {
            Observed::Nothing => true,
            Observed::Absent | Observed::Value(_) | Observed::Siblings(_) => {
                self.matches_register(journal, live)
            }
            Observed::Total(total) => match state {
                Some(RowState::Total(value)) => *value == i128::from(*total),
                _ => *total == 0,
            },
            Observed::Member(is_member) => {
                live.is_empty() != *is_member && self.matches_tag(member_tag(journal, live).as_deref())
            }
            Observed::Members(_) => {
                let is_visible = row.sub_key.is_some_and(|member| self.members.contains(member));
                live.is_empty() != is_visible
            }
            Observed::Fields(fields) => matches_field(journal, row, live, fields),
        }
    }

    fn matches_register(&self, journal: &Journal<'_>, live: &[ChangeNumber]) -> bool {
        let visible = visible(journal, live);
        let is_value = match (self.observed, visible.as_slice()) {
            (Observed::Absent, []) => return true,
            (Observed::Value(value), [(_, content)]) => *content == value,
            (Observed::Siblings(siblings), [_, _, ..]) => {
                let held = visible
                    .iter()
                    .map(|(number, content)| (journal.change(*number).version, *content));
                let observed = siblings.iter().map(|(version, value)| (*version, value));
                held.collect::<BTreeSet<_>>() == observed.collect::<BTreeSet<_>>()
            }
            _ => false,
        };
        let highest = visible.first().map(|(number, _)| journal.change(*number).version);
        let is_version = self.version.is_none() || self.version == highest;
        is_value && is_version && self.matches_tag(entity_tag(journal, live).as_deref())
    }

    /// Returns whether the response's entity tag, if any, equals `expected`.
    fn matches_tag(&self, expected: Option<&str>) -> bool {
        self.tag.is_none_or(|tag| Some(tag.trim_matches('"')) == expected)
    }
}

/// Returns the value of a register write, or `None` for deletes and other changes.
pub(crate) fn content<'a>(journal: &Journal<'a>, number: ChangeNumber) -> Option<&'a Bytes> {
    match journal.change(number).delta {
        Delta::Register { content, .. } => content.as_ref().map(|content| &content.payload),
        _ => None,
    }
}

/// Returns the value written by an object or upload change, if any.
pub(crate) fn object_value(journal: &Journal<'_>, number: ChangeNumber) -> Option<ObjectValue> {
    match journal.change(number).delta {
        Delta::ObjectPut {
            value: ObjectValue::Tombstone { .. },
            ..
        } => None,
        Delta::ObjectPut { value, .. } => Some(value.clone()),
        Delta::UploadPut { value, .. } => Some(ObjectValue::Version(value.clone())),
        _ => None,
    }
}

/// Returns whether two changes to a row wrote the same value, or both wrote no value.
pub(crate) fn is_equal(journal: &Journal<'_>, one: ChangeNumber, other: ChangeNumber) -> bool {
    let written = |number| {
        let object = object_value(journal, number);
        (content(journal, number), field_value(journal, number), object)
    };
    written(one) == written(other)
}

/// Returns the register versions visible to readers, in the given order. Only the first of several
/// identical values is included.
pub(crate) fn visible<'a>(journal: &Journal<'a>, live: &[ChangeNumber]) -> Vec<(ChangeNumber, &'a Bytes)> {
    let mut visible: Vec<(ChangeNumber, &Bytes)> = Vec::new();
    for number in live {
        if let Some(value) = content(journal, *number)
            && !visible.iter().any(|(_, observed)| *observed == value)
        {
            visible.push((*number, value));
        }
    }
    visible
}

/// Returns a register's unquoted entity tag, or `None` if no version is visible.
pub(crate) fn entity_tag(journal: &Journal<'_>, live: &[ChangeNumber]) -> Option<String> {
    let visible = visible(journal, live).into_iter();
    let versions: Vec<String> = visible
        .map(|(number, _)| journal.change(number).version.to_string())
        .collect();
    (!versions.is_empty()).then(|| versions.join("+"))
}

/// Returns a set member's unquoted entity tag, or `None` if it has no live adds.
pub(crate) fn member_tag(journal: &Journal<'_>, live: &[ChangeNumber]) -> Option<String> {
    let mut adds: Vec<_> = live.iter().map(|number| journal.change(*number).dot).collect();
    adds.sort_unstable();
    let adds: Vec<String> = adds.iter().map(ToString::to_string).collect();
    (!adds.is_empty()).then(|| adds.join("+"))
}

/// Returns the value written by a field put.
pub(crate) fn field_value<'a>(journal: &Journal<'a>, number: ChangeNumber) -> Option<&'a Bytes> {
    match journal.change(number).delta {
        Delta::FieldPut { value, .. } => Some(value),
        _ => None,
    }
}

fn matches_field(
    journal: &Journal<'_>,
    row: &RowFacts<'_>,
    live: &[ChangeNumber],
    fields: &BTreeMap<String, String>,
) -> bool {
    let observed = row.sub_key.and_then(|field| fields.get(field));
    let held = live.first().and_then(|number| field_value(journal, *number));
    match (observed, held) {
        (None, None) => true,
        (Some(observed), Some(held)) => is_same_json(observed, held),
        _ => false,
    }
}

/// Compares two JSON values, ignoring formatting. Values are stored verbatim, but the client that
/// recorded a response may have reserialized them.
pub(crate) fn is_same_json(observed: &str, held: &[u8]) -> bool {
    if observed.as_bytes() == held {
        return true;
    }
    let parsed = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).ok();
    parsed(observed.as_bytes()).is_some_and(|value| Some(value) == parsed(held))
}
