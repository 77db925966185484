//! Generates client requests: single operations, or batches on records that share a hash tag. The
//! numbers of records, members and fields are small so that clients conflict.

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::records::{RecordId, RecordType};
use bytes::Bytes;

use super::client::{Client, ClientState, HOME_NAMESPACE, PLAIN_NAMESPACE, SIBLINGS_NAMESPACE};
use crate::evidence::{Action, Condition};

/// Maximum number of members in a set or fields in a map.
const PARTS: u64 = 4;

/// The operations of one request.
pub struct RequestPlan {
    /// The action for each record. Only batches have more than one element.
    pub parts: Vec<(RecordId, Action)>,
    pub is_batch: bool,
}

/// An operation category, which determines the namespace and record type.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Register,
    Condition,
    Sibling,
    Strong,
    Counter,
    Set,
    Map,
}

impl Kind {
    fn namespace(self) -> &'static str {
        match self {
            Self::Strong => HOME_NAMESPACE,
            Self::Sibling => SIBLINGS_NAMESPACE,
            _ => PLAIN_NAMESPACE,
        }
    }

    /// Returns the record type and key prefix.
    fn records(self) -> (RecordType, &'static str) {
        match self {
            Self::Register => (RecordType::Register, "r"),
            Self::Condition => (RecordType::Register, "c"),
            Self::Strong => (RecordType::Register, "h"),
            Self::Sibling => (RecordType::Register, "s"),
            Self::Counter => (RecordType::Counter, "n"),
            Self::Set => (RecordType::Set, "m"),
            Self::Map => (RecordType::Map, "f"),
        }
    }
}

/// Returns the hash tag shared by the keys of a batch.
pub(super) fn tag(number: u64) -> String {
    format!("{{b{number}}}")
}

pub(super) fn record(namespace: &str, record_type: RecordType, key: &str) -> RecordId {
    let namespace: Namespace = namespace.parse().expect("a valid name");
    RecordId::new(namespace, record_type, Key::new(key).expect("a valid key"))
}

impl Client {
    pub(super) fn draw(&self, state: &mut ClientState) -> RequestPlan {
        let workload = &self.workload;
        let mut draw = self.rng.below(workload.total());
        for (weight, kind) in [
            (workload.registers, Kind::Register),
            (workload.conditions, Kind::Condition),
            (workload.siblings, Kind::Sibling),
            (workload.strong, Kind::Strong),
            (workload.counters, Kind::Counter),
            (workload.sets, Kind::Set),
            (workload.maps, Kind::Map),
        ] {
            if draw < weight {
                let record = self.record(kind);
                let action = self.action(kind, &record, state);
                return RequestPlan {
                    parts: vec![(record, action)],
                    is_batch: false,
                };
            }
            draw -= weight;
        }
        self.batch(state)
    }

    fn record(&self, kind: Kind) -> RecordId {
        let number = self.rng.below(self.workload.keys);
        let (record_type, prefix) = kind.records();
        // Let single operations also target some of the records that batches write.
        let is_shared =
            self.workload.batches > 0 && kind.namespace() == PLAIN_NAMESPACE && self.rng.percent(30);
        let key = if is_shared && !matches!(kind, Kind::Register) {
            format!("{}{prefix}", tag(number))
        } else {
            format!("{prefix}{number}")
        };
        record(kind.namespace(), record_type, &key)
    }

    /// Generates a batch that writes a register pair and, at random, a counter, a set, a map and a
    /// conditional register.
    fn batch(&self, state: &mut ClientState) -> RequestPlan {
        let tag = tag(self.rng.below(self.workload.keys));
        let mut parts = Vec::new();
        for kind in [Kind::Condition, Kind::Counter, Kind::Set, Kind::Map] {
            if self.rng.percent(40) {
                let (record_type, name) = kind.records();
                let record = record(PLAIN_NAMESPACE, record_type, &format!("{tag}{name}"));
                let action = self.action(kind, &record, state);
                if action.is_write() {
                    parts.push((record, action));
                }
            }
        }
        let pair = self.pair(&tag, state);
        // Insert the pair at a random position, keeping its writes adjacent.
        let index = self.rng.index(parts.len() + 1);
        parts.splice(index..index, pair);
        RequestPlan {
            parts,
            is_batch: true,
        }
    }

    fn action(&self, kind: Kind, record: &RecordId, state: &mut ClientState) -> Action {
        let is_read = self.rng.percent(self.workload.reads_percent);
        let is_delete = !is_read && self.rng.percent(self.workload.deletes_percent);
        let unique = self.unique_value(state);
        let mut value = unique.clone().into_bytes();
        value.resize(value.len().max(self.workload.value_bytes), b' ');
        let value = Bytes::from(value);
        let put = |value, condition, context| Action::Put {
            value,
            condition,
            context,
        };
        let name = (record.clone(), None::<String>);
        match kind {
            Kind::Register | Kind::Condition | Kind::Sibling | Kind::Strong if is_read => Action::Get,
            Kind::Register | Kind::Sibling if is_delete => Action::Delete {
                condition: Condition::None,
            },
            Kind::Register => put(value, Condition::None, None),
            Kind::Sibling => {
                let context = state.contexts.remove(record);
                let is_repeated =
                    self.workload.equal_values && context.is_some() && state.values.is_multiple_of(4);
                let value = if is_repeated {
                    Bytes::from_static(b"same")
                } else {
                    value
                };
                put(value, Condition::None, context)
            }
            Kind::Condition | Kind::Strong => {
                let condition = self.condition(state.tags.get(&name));
                if is_delete {
                    Action::Delete { condition }
                } else {
                    put(value, condition, None)
                }
            }
            Kind::Counter if is_read => Action::Count,
            Kind::Counter if is_delete => Action::Reset,
            Kind::Counter => Action::Add {
                delta: self.rng.error(10),
                condition: if self.is_conditional() {
                    self.condition(state.tags.get(&name))
                } else {
                    Condition::None
                },
            },
            Kind::Set if is_read => self.set_read(),
            Kind::Set => self.set_update(is_delete, record, state),
            Kind::Map if is_read => Action::Fields,
            Kind::Map => self.map_update(is_delete, &unique),
        }
    }

    pub(super) fn unique_value(&self, state: &mut ClientState) -> String {
        state.values += 1;
        format!("c{}-{}", self.id.0, state.values)
    }

    /// Decides whether a write to a set or counter is conditional.
    fn is_conditional(&self) -> bool {
        // Do not consume a random number if conditional writes are disabled.
        self.workload.conditional_percent > 0 && self.rng.percent(self.workload.conditional_percent)
    }

    fn condition(&self, tag: Option<&String>) -> Condition {
        match (self.rng.below(5), tag) {
            (0, _) => Condition::None,
            (1, _) => Condition::Present,
            (2 | 3, Some(tag)) => Condition::Tag(tag.clone()),
            _ => Condition::Absent,
        }
    }

    /// Picks between `from` and `to` member or field names.
    fn parts(&self, prefix: &str, from: u64, to: u64) -> Vec<String> {
        let mut parts: Vec<String> = (0..PARTS).map(|part| format!("{prefix}{part}")).collect();
        let count = self.rng.between(from, to);
        while parts.len() as u64 > count {
            parts.remove(self.rng.index(parts.len()));
        }
        parts
    }

    fn set_read(&self) -> Action {
        if self.rng.percent(50) {
            return Action::Members;
        }
        let member = self.parts("e", 1, 1).remove(0);
        Action::Contains { member }
    }

    fn set_update(&self, is_delete: bool, record: &RecordId, state: &ClientState) -> Action {
        let is_conditional = self.is_conditional();
        let mut add = self.parts("e", 1, if is_conditional { 1 } else { 3 });
        let mut remove = Vec::new();
        let mut condition = Condition::None;
        if is_conditional {
            let name = (record.clone(), add.first().cloned());
            condition = self.condition(state.tags.get(&name));
        } else if !is_delete && self.rng.percent(20) {
            remove = self.parts("e", 1, 2);
            remove.retain(|member| !add.contains(member));
        }
        if is_delete {
            std::mem::swap(&mut add, &mut remove);
        }
        Action::ChangeMembers {
            add,
            remove,
            condition,
        }
    }

    fn map_update(&self, is_delete: bool, unique: &str) -> Action {
        let fields = self.parts("f", 1, 3);
        if is_delete {
            return Action::ChangeFields {
                set: Vec::new(),
                remove: fields,
            };
        }
        let set = fields.into_iter().map(|field| {
            let value = format!("\"{unique}-{field}\"");
            (field, value)
        });
        Action::ChangeFields {
            set: set.collect(),
            remove: Vec::new(),
        }
    }
}
