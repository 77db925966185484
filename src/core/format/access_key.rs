//! Stores each access key as a register in the `_iam` namespace.
//!
//! A record contains the output of [`encode`] and a proof that the writer had the cluster's
//! `auth.key`. This module does not verify the proof. Callers must do so before calling [`decode`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::ids::{Key, Namespace};
use crate::model::records::{RecordId, RecordType};
use crate::model::security::{AccessKeyId, AccessKeyRecord, RevocationScope};

const FORMAT: u8 = 1;
/// A key followed by its chosen ID. Requires feature level 3.
const FORMAT_WITH_ID: u8 = 2;
const REVOCATIONS_PREFIX: &str = "revoked-sessions:";

/// The contents of an access key record, or of the session token of temporary credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedKey {
    /// The version of the cluster secret `auth.key` that was used to compute `proof`.
    pub version: u32,
    /// Proof that the `key` field was written by a holder of the cluster secret `auth.key`.
    pub proof: [u8; 32],
    /// The serialized key. In a record, this is the output of [`encode`].
    pub key: Bytes,
}

impl SignedKey {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Parses the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode("an access key record", bytes)
    }
}

/// Returns the ID of the record that stores an access key.
#[must_use]
pub fn record_of(id: AccessKeyId) -> RecordId {
    let key = Key::new(&id.to_string()).expect("access key IDs are valid record keys");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

/// Parses the access key ID from a record's key.
#[must_use]
pub fn id_of(record: &RecordId) -> Option<AccessKeyId> {
    AccessKeyId::parse(record.key.as_str())
}

/// Returns the ID of the record that stores a list of revoked sessions.
#[must_use]
pub fn revocations_of(scope: RevocationScope) -> RecordId {
    let name = match scope {
        RevocationScope::Cluster => "*".to_owned(),
        RevocationScope::Tenant(None) => String::new(),
        RevocationScope::Tenant(Some(tenant)) => tenant.to_string(),
    };
    let key = Key::new(&format!("{REVOCATIONS_PREFIX}{name}")).expect("tenant names are short");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

/// The inverse of [`revocations_of`].
#[must_use]
pub fn revocation_scope_of(record: &RecordId) -> Option<RevocationScope> {
    Some(match record.key.as_str().strip_prefix(REVOCATIONS_PREFIX)? {
        "*" => RevocationScope::Cluster,
        "" => RevocationScope::Tenant(None),
        name => RevocationScope::Tenant(Some(name.parse().ok()?)),
    })
}

/// Returns whether `record` stores an access key or a list of revoked sessions.
#[must_use]
pub fn is_key(record: &RecordId) -> bool {
    record.namespace == Namespace::iam() && (id_of(record).is_some() || revocation_scope_of(record).is_some())
}

/// Serializes an access key, prefixed with the format version.
#[must_use]
pub fn encode(key: &AccessKeyRecord) -> Vec<u8> {
    match &key.grant.chosen_id {
        Some(id) => codec::encode_versioned(FORMAT_WITH_ID, &(key, id.to_string())),
        None => codec::encode_versioned(FORMAT, key),
    }
}

/// Parses the output of [`encode`].
///
/// # Errors
/// [`DecodeError`] if the bytes are malformed or use a newer format. The caller must then reject
/// the key.
pub fn decode(bytes: &[u8]) -> Result<AccessKeyRecord, DecodeError> {
    const SUBJECT: &str = "an access key";
    let Some(bytes) = bytes.strip_prefix(&[FORMAT_WITH_ID]) else {
        return codec::decode_versioned(SUBJECT, FORMAT, bytes);
    };
    let (mut key, id): (AccessKeyRecord, String) = codec::decode(SUBJECT, bytes)?;
    let id = id
        .parse()
        .map_err(|_| DecodeError::new(SUBJECT, "its ID is invalid"))?;
    key.grant.chosen_id = Some(id);
    Ok(key)
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::model::security::policy::Policy;
    use crate::model::security::{Grant, KeySecret, RateLimit, Role, SealedSecret};
    use crate::model::time::WallTime;

    #[test]
    fn matches_golden_bytes_and_round_trips() {
        let id = AccessKeyId::new(7 << 48);
        assert_eq!(id_of(&record_of(id)), Some(id));
        let policy = r#"{"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}"#;
        let key = AccessKeyRecord {
            name: "web".to_owned(),
            grant: Grant {
                role: Role::Writer,
                tenant: Some("acme".parse().unwrap()),
                namespaces: Some(["acme/shop".parse().unwrap()].into()),
                policies: vec![Policy::for_key(policy).unwrap()],
                chosen_id: None,
            },
            limit: RateLimit::new(5, 9),
            is_limit_locked: true,
            is_revoked: false,
            revision: 7,
            secrets: vec![KeySecret {
                until: Some(WallTime::from_micros(9)),
                sealed: SealedSecret {
                    version: 1,
                    nonce: [2; 12],
                    bytes: vec![3, 4],
                },
            }],
        };
        let name = "03776562";
        let limit = "010509";
        let nonce = "02".repeat(12);
        let grant = "01010461636d6501010961636d652f73686f70";
        let policies = format!("01{:02x}{}", policy.len(), HEXLOWER.encode(policy.as_bytes()));
        let expected = format!("01{name}{grant}{policies}{limit}01000701010901{nonce}020304");
        assert_eq!(HEXLOWER.encode(&encode(&key)), expected);
        let mut imported = key.clone();
        imported.grant.chosen_id = "ada".parse().ok();
        assert_eq!(
            HEXLOWER.encode(&encode(&imported)),
            format!("02{}03616461", &expected[2..])
        );
        assert_eq!(decode(&encode(&imported)), Ok(imported));
        assert_eq!(decode(&encode(&key)), Ok(key));

        let signed = SignedKey {
            version: 5,
            proof: [6; 32],
            key: Bytes::from_static(b"ab"),
        };
        assert_eq!(
            HEXLOWER.encode(&signed.encode()),
            format!("05{}026162", "06".repeat(32))
        );
        assert_eq!(SignedKey::decode(&signed.encode()), Ok(signed));
    }
}
