//! Storage format of uploaded merge handlers: one register per module in the system namespace.
//!
//! The key starts like a setting of the whole tenant, so dropping the tenant drops its handlers.
//! The content type carries the module's digest, which makes the digest available from the listing
//! index without reading the module.

use crate::model::ids::{HandlerName, Key, Namespace};
use crate::model::records::{RecordId, RecordType};

/// Ends with a slash, so that no handler name can form the suffix of a setting or of a drop record.
const INFIX: &str = ":handler/";

/// Start of a module's content type. The hexadecimal digest follows.
pub const CONTENT_TYPE_PREFIX: &str = "application/wasm; sha256=";

/// Returns the common prefix of the keys of a tenant's handlers. `tenant` is a whole-tenant name
/// with its generation, or `None` for the handlers of namespaces that have no tenant.
#[must_use]
pub fn prefix_of(tenant: Option<&Namespace>) -> String {
    format!("{}{INFIX}", tenant.map_or("", Namespace::as_str))
}

/// Returns the ID of the record that stores a handler. `prefix` is the result of [`prefix_of`].
#[must_use]
pub fn record_of(prefix: &str, name: HandlerName) -> RecordId {
    let key = Key::new(&format!("{prefix}{name}")).expect("tenant and handler names are short");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Returns the name of the handler in a system record, or `None` for any other system record.
#[must_use]
pub fn name_of(record: &RecordId) -> Option<HandlerName> {
    let key = record.key.as_str();
    key[key.find(':')?..].strip_prefix(INFIX)?.parse().ok()
}
