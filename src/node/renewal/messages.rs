//! The JSON messages with which a node without the CA key renews a certificate. They use the
//! transport of joining nodes, which works without a valid client certificate.

use atoll_auth::{AuthKey, RelayCipher};
use serde::{Deserialize, Serialize};

/// Distinguishes a renewal from a request to join, and its proofs from other uses of `auth.key`.
pub(super) const PREFIX: &[u8] = b"atoll renewal 1\n";

/// A request to renew `certificate`. A replay is harmless, because the result is for the same key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RenewalRequest {
    /// Identifies the sender.
    pub(super) node_certificate: String,
    pub(super) certificate: String,
    /// The names to add to an HTTPS certificate.
    pub(super) hosts: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    request: String,
    /// An authentication tag for each version of `auth.key`. A stolen node key cannot renew itself.
    proofs: Vec<Vec<u8>>,
}

impl RenewalRequest {
    pub(super) fn encode(&self, auth_key: Option<&AuthKey>) -> Vec<u8> {
        let request = to_json(self);
        let context = [PREFIX, request.as_bytes()].concat();
        let ciphers = RelayCipher::all(auth_key).into_iter();
        let proofs = ciphers.map(|cipher| cipher.seal(&context, Vec::new())).collect();
        [PREFIX, to_json(&Envelope { request, proofs }).as_bytes()].concat()
    }

    /// Returns `None` unless the sender has a version of `auth_key`.
    pub(super) fn decode(message: &[u8], auth_key: &AuthKey) -> Option<Self> {
        let envelope: Envelope = serde_json::from_slice(message.strip_prefix(PREFIX)?).ok()?;
        let context = [PREFIX, envelope.request.as_bytes()].concat();
        for cipher in RelayCipher::all(Some(auth_key)) {
            if envelope
                .proofs
                .iter()
                .any(|proof| cipher.open(&context, proof).is_some())
            {
                return serde_json::from_str(&envelope.request).ok();
            }
        }
        None
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum RenewalResponse {
    Renewed(String),
    /// The sender may not renew its certificates.
    Rejected(String),
    /// Another node or a later attempt may succeed.
    Unavailable(String),
}

impl RenewalResponse {
    pub(super) fn encode(&self) -> Vec<u8> {
        to_json(self).into_bytes()
    }

    pub(super) fn decode(message: &[u8]) -> Self {
        serde_json::from_slice(message)
            .unwrap_or_else(|_| Self::Unavailable("it does not renew certificates".to_owned()))
    }
}

fn to_json(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("the messages contain only strings and lists")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let request = RenewalRequest {
            node_certificate: "n".to_owned(),
            certificate: "c".to_owned(),
            hosts: vec!["h".to_owned()],
        };
        let request = to_json(&request);
        assert_eq!(
            request,
            r#"{"node_certificate":"n","certificate":"c","hosts":["h"]}"#
        );
        let envelope = Envelope {
            request: "r".to_owned(),
            proofs: vec![vec![1]],
        };
        assert_eq!(to_json(&envelope), r#"{"request":"r","proofs":[[1]]}"#);
        let responses = [
            RenewalResponse::Renewed(String::new()),
            RenewalResponse::Rejected(String::new()),
            RenewalResponse::Unavailable(String::new()),
        ];
        assert_eq!(
            to_json(&responses),
            r#"[{"Renewed":""},{"Rejected":""},{"Unavailable":""}]"#
        );
    }

    #[test]
    fn request_needs_a_common_version_of_auth_key() {
        let dir = tempfile::tempdir().unwrap();
        let load = |name: &str| AuthKey::load(&dir.path().join(name)).unwrap().unwrap();
        AuthKey::create(&dir.path().join("cluster")).unwrap();
        AuthKey::create(&dir.path().join("other")).unwrap();
        let old = load("cluster");
        AuthKey::add_version(&dir.path().join("cluster")).unwrap();
        let new = load("cluster");
        let request = RenewalRequest {
            node_certificate: String::new(),
            certificate: String::new(),
            hosts: vec!["good.example".to_owned()],
        };
        assert!(RenewalRequest::decode(&request.encode(Some(&old)), &new).is_some());
        assert!(RenewalRequest::decode(&request.encode(Some(&new)), &old).is_some());
        let altered = String::from_utf8(request.encode(Some(&new)))
            .unwrap()
            .replace("good", "evil");
        for message in [
            altered.into_bytes(),
            request.encode(None),
            request.encode(Some(&load("other"))),
        ] {
            assert_eq!(RenewalRequest::decode(&message, &new), None);
        }
    }
}
