//! Storage format of KMS keys: registers in the system namespace.
//!
//! | key | contents |
//! |---|---|
//! | `TENANT:kms/NAME/ID` | a secret, sealed under `auth.key` |
//! | `TENANT:kms/NAME/ID/destroyed` | empty; marks the secret as destroyed |
//! | `TENANT:kms/NAME/disabled` | empty; marks all secrets of the name as disabled |
//!
//! The states are separate records, so that no concurrent write can replace a secret or revive a
//! destroyed key. The keys start like a setting of the whole tenant, so dropping the tenant drops
//! its KMS keys.

use crate::format::codec::{self, DecodeError};
use crate::model::ids::{Key, KmsKeyName, Namespace};
use crate::model::objects::sse::KmsKeyId;
use crate::model::records::{RecordId, RecordType};
use crate::model::security::SealedSecret;

const INFIX: &str = ":kms/";
const FORMAT: u8 = 1;

/// The kinds of record that belong to a key name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KmsRecord {
    Secret(KmsKeyId),
    Destroyed(KmsKeyId),
    Disabled,
}

/// Returns the common prefix of a tenant's records. `tenant` is a whole-tenant name with its
/// generation, or `None` for the keys of buckets that have no tenant.
#[must_use]
pub fn prefix_of(tenant: Option<&Namespace>) -> String {
    format!("{}{INFIX}", tenant.map_or("", Namespace::as_str))
}

/// Returns the ID of a record. `prefix` is the result of [`prefix_of`].
#[must_use]
pub fn record_of(prefix: &str, name: KmsKeyName, kind: KmsRecord) -> RecordId {
    let key = match kind {
        KmsRecord::Secret(id) => format!("{prefix}{name}/{id}"),
        KmsRecord::Destroyed(id) => format!("{prefix}{name}/{id}/destroyed"),
        KmsRecord::Disabled => format!("{prefix}{name}/disabled"),
    };
    let key = Key::new(&key).expect("tenant and key names are short");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Reverses [`record_of`]. Returns `None` for any other system record.
#[must_use]
pub fn parse(record: &RecordId) -> Option<(KmsKeyName, KmsRecord)> {
    let key = record.key.as_str();
    let (name, rest) = key[key.find(':')?..].strip_prefix(INFIX)?.split_once('/')?;
    let kind = match rest.strip_suffix("/destroyed") {
        Some(id) => KmsRecord::Destroyed(KmsKeyId::parse(id)?),
        None if rest == "disabled" => KmsRecord::Disabled,
        None => KmsRecord::Secret(KmsKeyId::parse(rest)?),
    };
    Some((name.parse().ok()?, kind))
}

#[must_use]
pub fn encode_secret(secret: &SealedSecret) -> Vec<u8> {
    codec::encode_versioned(FORMAT, secret)
}

pub fn decode_secret(bytes: &[u8]) -> Result<SealedSecret, DecodeError> {
    codec::decode_versioned("KMS key", FORMAT, bytes)
}
