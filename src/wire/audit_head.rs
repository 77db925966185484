//! How the audit log of a node ends, as a register of the namespace `_iam`: its last line. All nodes have it, so a log that lacks it was cut
//! off.

use crate::model::ids::{Key, Namespace, NodeId};
use crate::model::record::{RecordId, RecordType};

/// What the keys of these records begin with.
pub const PREFIX: &str = "audit:";

/// The record of a node.
#[must_use]
pub fn record_of(node: NodeId) -> RecordId {
    let key = Key::new(&format!("{PREFIX}{node}")).expect("node IDs form valid record keys");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::access_key;

    #[test]
    fn it_is_not_taken_for_the_key_of_a_client() {
        let record = record_of("0123456789abcdef0123".parse().unwrap());
        assert_eq!(record.key.as_str(), "audit:0123456789abcdef0123");
        assert_eq!(access_key::id_of(&record), None);
    }
}
