//! Stores the head of each node's audit log as a register in the `_iam` namespace. The
//! register is replicated to all nodes, which makes truncation detectable: an intact log must
//! contain the stored line.

use crate::model::ids::{Key, Namespace, NodeId};
use crate::model::records::record::{RecordId, RecordType};

/// Key prefix of audit head records.
pub const PREFIX: &str = "audit:";

/// Returns the ID of the record that stores the head of a node's audit log.
#[must_use]
pub fn record_of(node: NodeId) -> RecordId {
    let key = Key::new(&format!("{PREFIX}{node}")).expect("node IDs form valid record keys");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::access_key;

    #[test]
    fn audit_head_is_not_parsed_as_access_key() {
        let record = record_of("0123456789abcdef0123".parse().unwrap());
        assert_eq!(record.key.as_str(), "audit:0123456789abcdef0123");
        assert_eq!(access_key::id_of(&record), None);
    }
}
