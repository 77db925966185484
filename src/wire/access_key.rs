//! The keys of clients as registers of the namespace `_iam`, one for each.
//!
//! A record is what [`encode`] writes of a key, with a proof that whoever wrote it has the cluster's `auth.key`. What is wrong with that is
//! not for this file to find out; but nobody may [`decode`] a key before.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::access::{AccessKey, AccessKeyId};
use crate::model::ids::{Key, Namespace};
use crate::model::record::{RecordId, RecordType};
use crate::wire::codec::{self, DecodeError};

const FORMAT: u8 = 1;

/// What is in the record of a key, and in the token of a temporary one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedKey {
    /// The version of `auth.key`.
    pub version: u32,
    /// The proof.
    pub proof: [u8; 32],
    /// The key; in a record as [`encode`] has written it.
    pub key: Bytes,
}

impl SignedKey {
    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode("an access key record", bytes)
    }
}

/// The record of a key.
#[must_use]
pub fn record_of(id: AccessKeyId) -> RecordId {
    let key = Key::new(&id.to_string()).expect("access key IDs are valid record keys");
    RecordId::new(Namespace::iam(), RecordType::Register, key)
}

/// The key that a record is of.
#[must_use]
pub fn id_of(record: &RecordId) -> Option<AccessKeyId> {
    AccessKeyId::parse(record.key.as_str())
}

/// Whether a record is that of a key.
#[must_use]
pub fn is_key(record: &RecordId) -> bool {
    record.namespace == Namespace::iam() && id_of(record).is_some()
}

/// The bytes of a key.
#[must_use]
pub fn encode(key: &AccessKey) -> Vec<u8> {
    codec::encode_versioned(FORMAT, key)
}

/// Reads what [`encode`] wrote.
///
/// # Errors
/// [`DecodeError`], also where a newer version has written it: whoever reads it must refuse the key.
pub fn decode(bytes: &[u8]) -> Result<AccessKey, DecodeError> {
    codec::decode_versioned("an access key", FORMAT, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::access::{Grant, KeySecret, Role, SealedSecret};
    use crate::model::hlc::WallTime;
    use crate::model::policy::Policy;
    use crate::model::rate_limit::RateLimit;
    use crate::wire::hex;

    #[test]
    fn golden_bytes_and_records_that_lead_back() {
        let id = AccessKeyId::new(7 << 48);
        assert_eq!(id_of(&record_of(id)), Some(id));
        let policy = r#"{"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}"#;
        let key = AccessKey {
            name: "web".to_owned(),
            grant: Grant {
                role: Role::Writer,
                tenant: Some("acme".parse().unwrap()),
                namespaces: Some(["acme/shop".parse().unwrap()].into()),
                policies: vec![Policy::of_key(policy).unwrap()],
            },
            limit: RateLimit::new(5, 9),
            is_limit_kept: true,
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
        let (name, limit, nonce) = ("03776562", "010509", "02".repeat(12));
        let grant = "01010461636d6501010961636d652f73686f70";
        let policies = format!("01{:02x}{}", policy.len(), hex::encode(policy.as_bytes()));
        let expected = format!("01{name}{grant}{policies}{limit}01000701010901{nonce}020304");
        assert_eq!(hex::encode(&encode(&key)), expected);
        assert_eq!(decode(&encode(&key)), Ok(key));

        let signed = SignedKey {
            version: 5,
            proof: [6; 32],
            key: Bytes::from_static(b"ab"),
        };
        assert_eq!(
            hex::encode(&signed.encode()),
            format!("05{}026162", "06".repeat(32))
        );
        assert_eq!(SignedKey::decode(&signed.encode()), Ok(signed));
    }
}
