//! The signed record that stores a list of revoked sessions.

use atoll_core::format::codec;
use atoll_core::model::security::{RevocationScope, RevokedSessions};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::{AuthKey, Version};

const FORMAT: u8 = 1;

/// A list with one proof for each version of `auth.key`, so that all nodes can verify it during a
/// rotation.
#[derive(Debug, Serialize, Deserialize)]
pub struct SignedRevocations {
    pub scope: RevocationScope,
    pub list: RevokedSessions,
    proofs: Vec<Vec<u8>>,
}

impl SignedRevocations {
    /// Returns the payload of the record.
    pub fn sign(auth_key: &AuthKey, scope: RevocationScope, list: RevokedSessions) -> Vec<u8> {
        let text = signed_text(scope, &list);
        let tags = auth_key
            .versions()
            .map(|version| hmac::sign(&version.record_key, &text));
        let proofs = tags.map(|tag| tag.as_ref().to_vec()).collect();
        codec::encode_versioned(FORMAT, &Self { scope, list, proofs })
    }

    /// Decodes a payload, or returns `None` if it is not authentic.
    pub fn verify(auth_key: &AuthKey, payload: &[u8]) -> Option<Self> {
        let signed: Self = codec::decode_versioned("revoked sessions", FORMAT, payload).ok()?;
        let is_authentic = auth_key.versions().any(|version| signed.is_signed_by(version));
        is_authentic.then_some(signed)
    }

    /// Returns whether the record remains valid after older versions of `auth.key` are removed.
    pub fn is_current(&self, auth_key: &AuthKey) -> bool {
        self.is_signed_by(&auth_key.newest)
    }

    fn is_signed_by(&self, version: &Version) -> bool {
        let tag = hmac::sign(&version.record_key, &signed_text(self.scope, &self.list));
        // These hashes are compared in constant time.
        let expected = blake3::hash(tag.as_ref());
        self.proofs.iter().any(|proof| blake3::hash(proof) == expected)
    }
}

fn signed_text(scope: RevocationScope, list: &RevokedSessions) -> Vec<u8> {
    codec::encode(&("revoked sessions", scope, list))
}
