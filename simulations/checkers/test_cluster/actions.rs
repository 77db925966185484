//! Shorthand constructors for client actions and results in checker tests.

use std::time::Duration;

use atoll_core::model::ids::{Key, RegionId};
use atoll_core::model::records::{RecordId, RecordType};
use bytes::Bytes;

use super::region::SIBLINGS;
use crate::evidence::{Action, Condition, Moment, Observed, Outcome};

/// Parses a record ID from `type/key`. Use `siblings/key` for a register with the siblings policy.
pub(crate) fn record(name: &str) -> RecordId {
    let (kind, key) = name.split_once('/').unwrap();
    let (namespace, record_type) = match kind {
        "register" => ("shop", RecordType::Register),
        "siblings" => (SIBLINGS, RecordType::Register),
        "counter" => ("shop", RecordType::Counter),
        "set" => ("shop", RecordType::Set),
        "map" => ("shop", RecordType::Map),
        other => panic!("unknown record type: {other}"),
    };
    RecordId::new(namespace.parse().unwrap(), record_type, Key::new(key).unwrap())
}

pub(crate) fn put(value: &str) -> Action {
    put_if(value, Condition::None)
}

pub(crate) fn put_if(value: &str, condition: Condition) -> Action {
    Action::Put {
        value: Bytes::copy_from_slice(value.as_bytes()),
        condition,
        context: None,
    }
}

pub(crate) fn delete() -> Action {
    Action::Delete {
        condition: Condition::None,
    }
}

pub(crate) fn add(delta: i64) -> Action {
    add_if(delta, Condition::None)
}

pub(crate) fn add_if(delta: i64, condition: Condition) -> Action {
    Action::Add { delta, condition }
}

pub(crate) fn members(add: &[&str], remove: &[&str]) -> Action {
    members_if(add, remove, Condition::None)
}

/// Conditionally adds or removes one member.
pub(crate) fn members_if(add: &[&str], remove: &[&str], condition: Condition) -> Action {
    Action::ChangeMembers {
        add: texts(add),
        remove: texts(remove),
        condition,
    }
}

/// Sets and removes fields. Values are JSON text.
pub(crate) fn fields(set: &[(&str, &str)], remove: &[&str]) -> Action {
    let pairs = set.iter();
    Action::ChangeFields {
        set: pairs
            .map(|(field, value)| ((*field).to_owned(), (*value).to_owned()))
            .collect(),
        remove: texts(remove),
    }
}

pub(crate) fn contains(member: &str) -> Action {
    Action::Contains {
        member: member.to_owned(),
    }
}

pub(crate) fn value(value: &'static str) -> Observed {
    Observed::Value(value.into())
}

pub(crate) fn all_members(members: &[&str]) -> Observed {
    Observed::Members(texts(members))
}

pub(crate) fn all_fields(fields: &[(&str, &str)]) -> Observed {
    let fields = fields.iter();
    Observed::Fields(
        fields
            .map(|(field, value)| ((*field).to_owned(), (*value).to_owned()))
            .collect(),
    )
}

pub(crate) fn rejected_with(status: u16) -> Outcome {
    Outcome::Rejected {
        status,
        code: "refused".to_owned(),
    }
}

pub(crate) fn region(name: &str) -> RegionId {
    name.parse().unwrap()
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns the time `millis` milliseconds after the start of the run.
pub(crate) fn moment(millis: u64) -> Moment {
    Moment::after(Duration::from_millis(millis))
}
