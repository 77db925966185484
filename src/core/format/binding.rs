//! Storage format of bindings: one JSON register per namespace or tenant in the system namespace.
//!
//! The key starts like a setting of the whole tenant. A binding therefore survives a drop of its
//! namespace, but not a drop of its tenant.

use crate::format::codec::DecodeError;
use crate::model::ids::{Key, Namespace};
use crate::model::namespaces::BindingState;
use crate::model::records::{RecordId, RecordType};

/// Ends with a slash, so that no name can form the suffix of a setting or of a drop record.
const INFIX: &str = ":binding/";

/// Returns the ID of the record that stores the binding of `namespace`. `tenant` is the namespace's
/// whole-tenant name with its generation, if the namespace has a tenant.
#[must_use]
pub fn record_of(tenant: Option<&Namespace>, namespace: &Namespace) -> RecordId {
    let key = Key::new(&format!(
        "{}{INFIX}{namespace}",
        tenant.map_or("", Namespace::as_str)
    ));
    let key = key.expect("namespace names are short and valid keys");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Returns the namespace or tenant that a system record binds, or `None` for any other record.
#[must_use]
pub fn namespace_of(record: &RecordId) -> Option<Namespace> {
    let key = record.key.as_str();
    let namespace = Namespace::from_stored(key[key.find(':')?..].strip_prefix(INFIX)?).ok();
    namespace.filter(|namespace| !namespace.is_system())
}

#[must_use]
pub fn encode(state: &BindingState) -> Vec<u8> {
    serde_json::to_vec(state).expect("plain fields always encode")
}

/// Decodes the output of [`encode`].
pub fn decode(bytes: &[u8]) -> Result<BindingState, DecodeError> {
    serde_json::from_slice(bytes).map_err(|error| DecodeError::new("a binding", error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::namespace;
    use crate::model::time::Hlc;

    #[test]
    fn golden_bytes_and_round_trip() {
        let text = r#"{"current":{"locations":["eu",null],"bucket":null},"pending":[{"locations":[],"bucket":1},2]}"#;
        assert_eq!(encode(&decode(text.as_bytes()).unwrap()), text.as_bytes());
    }

    #[test]
    fn record_belongs_to_the_generation_of_the_tenant() {
        for name in ["shop", "dropped", "acme/dropped", "acme/"] {
            let name = Namespace::from_stored(name).unwrap();
            let tenant = name.whole_tenant().map(|tenant| tenant.with_generation(Hlc(7)));
            let record = record_of(tenant.as_ref(), &name);
            assert_eq!(namespace::generation_of(&record), tenant.map(|_| Hlc(7)));
            assert_eq!(namespace_of(&namespace::drop_record_of(&name)), None);
            assert_eq!(namespace_of(&record), Some(name));
        }
    }
}
