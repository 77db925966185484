//! The audit log line format.
//!
//! Each line is a JSON object that contains the hash of the previous line and, if the node has the
//! cluster's `auth.key`, a proof (a MAC). To modify, remove or reorder a line, an attacker must
//! rewrite all later lines, which requires that key.

use std::collections::BTreeMap;
use std::net::IpAddr;

use atoll_core::model::ids::{NodeId, Tenant};
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::AuthKey;
use crate::audit::internal;

/// The JSON text that precedes a line's proof (its MAC). The proof is always the last field of the
/// line.
const PROOF_PREFIX: &str = ",\"proof\":\"";

/// A protocol-independent description of a request. Never contains values, secrets or tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AuditCall {
    /// The principal: the ID of an access key or user, `operator` for a login derived from
    /// `auth.key`, `anonymous` for an anonymous client, or `node` for events about the log itself.
    pub who: String,
    /// The identity provider's name and the user's `sub` claim, as `PROVIDER:SUBJECT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Human-readable name of the access key or user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The tenant that owns the access key, if any. If set, other names in the event, such as
    /// namespaces, are relative to this tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Tenant>,
    /// Session name, if the request used temporary credentials. In that case, `who` is the access
    /// key that issued the credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// The access key ID in a request that failed authentication. Any client can claim any ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_key: Option<String>,
    /// The S3 error code of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Address of the client, or of the load balancer that forwarded the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The client and proxy addresses listed in the request's forwarding header. Clients can forge
    /// this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarded_for: Option<String>,
    /// The region or node to which this node relayed the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The node that relayed the request to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Stable action name that does not depend on the URL path, such as `key.create`.
    pub action: String,
    /// Target of the action. Empty if the action name alone identifies the target.
    pub resource: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Request ID shared by all lines for the request. Traced requests use the trace ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,
}

impl AuditCall {
    /// Creates an event about the audit log itself, such as `audit.dropped`. `count` is stored in
    /// the `resource` field.
    pub(super) fn internal_event(action: &str, count: u64) -> Self {
        Self {
            who: internal::PRINCIPAL.to_owned(),
            action: action.to_owned(),
            resource: count.to_string(),
            ..Self::default()
        }
    }

    /// Truncates each client-controlled field to `bytes_max`. For request parameters, the limit
    /// applies to their combined size, because S3 clients can send any number of parameters.
    pub(super) fn truncate_fields(&mut self, bytes_max: usize) {
        for text in [&mut self.resource].into_iter().chain(&mut self.session) {
            truncate_text(text, bytes_max);
        }
        // Proxies append, so the trustworthy addresses are at the end.
        if let Some(list) = self.forwarded_for.as_mut().filter(|list| list.len() > bytes_max) {
            list.replace_range(..list.ceil_char_boundary(list.len() - bytes_max), "…");
        }
        let mut remaining = bytes_max;
        let mut parameters = BTreeMap::new();
        for (mut name, mut value) in std::mem::take(&mut self.parameters) {
            if remaining == 0 {
                break;
            }
            for text in [&mut name, &mut value] {
                let length = text.len();
                truncate_text(text, remaining);
                remaining = remaining.saturating_sub(length);
            }
            parameters.insert(name, value);
        }
        self.parameters = parameters;
    }
}

fn truncate_text(text: &mut String, bytes_max: usize) {
    // The limit is inclusive.
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
}

/// An audit log line, excluding the proof (MAC) that authenticates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLine {
    /// Sequence number, starting at 1 and without gaps.
    pub sequence: u64,
    /// Time of the event (RFC 3339).
    pub time: String,
    pub node: NodeId,
    #[serde(flatten)]
    pub call: AuditCall,
    /// Outcome of the event: `requested` if the request has not been executed yet, the HTTP status
    /// of a completed request, or `noted` for an event about the log itself.
    pub outcome: String,
    /// SHA-256 of the previous line as stored, excluding the newline. Empty for the first line.
    pub previous: String,
}

impl AuditLine {
    /// Serializes the line as JSON, appending a proof (MAC) if `auth_key` is available.
    pub(super) fn seal(&self, auth_key: Option<&AuthKey>) -> String {
        let mut text = serde_json::to_string(self).expect("a line is plain data with text keys");
        if let Some(auth_key) = auth_key {
            let proof = auth_key.sign_audit_line(&text);
            // Insert the proof before the closing brace.
            text.truncate(text.len() - 1);
            text = text + PROOF_PREFIX + &proof + "\"}";
        }
        text
    }
}

/// Splits a line into the authenticated text and its proof. Returns `None` if there is no proof.
pub(super) fn split_proof(text: &str) -> Option<(String, &str)> {
    let (payload, proof) = text.strip_suffix("\"}")?.rsplit_once(PROOF_PREFIX)?;
    // If the text contains a quote, the prefix matched a request parameter named `proof`, not the
    // line's proof.
    (!proof.contains('"')).then(|| (format!("{payload}}}"), proof))
}

/// Returns the hash that the next line stores in its `previous` field.
pub(super) fn hash(line: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, line).as_ref())
}
