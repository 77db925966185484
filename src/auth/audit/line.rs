//! A line of the audit log: JSON, with the hash of the line before it, and a proof where the node has the cluster's `auth.key`. Whoever
//! changes, removes or moves one would have to write all later ones anew, and has to have that file to do so.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::auth::AuthKey;
use crate::model::ids::{NodeId, Tenant};
use crate::wire::hex;

/// What stands before the proof, which is the last field.
const PROOF: &str = ",\"proof\":\"";

/// What somebody has asked of a node, in whatever protocol. Has no values, secrets or tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Call {
    /// The id of a key; `operator` for a login made from `auth.key`, `stranger`, or `node` where the log speaks of itself.
    pub who: String,
    /// What people call the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whose key it is, where it is not one of the cluster. All other names are then those that this tenant has for things.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Tenant>,
    /// What a temporary key was called by whoever made it. `who` is then the key that he made it with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// The access key ID in a request that failed authentication. Any client can claim any ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_key: Option<String>,
    /// The S3 error code of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Of the client, or of the balancer before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// What the request says of where it has come from. Anybody can say that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarded_for: Option<String>,
    /// What is done, by a name that stays when paths change: `key.create`.
    pub action: String,
    /// To what; empty where the action says it.
    pub resource: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Names the request: all of its lines have the same. That of the trace, where it is part of one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,
}

impl Call {
    /// What the log says of itself; `count` is what it is about.
    pub(super) fn of_log(action: &str, count: u64) -> Self {
        Self {
            who: "node".to_owned(),
            action: action.to_owned(),
            resource: count.to_string(),
            ..Self::default()
        }
    }

    /// Cuts what strangers may have made long. All parameters together are one text: clients of S3 can send any number of them.
    pub(super) fn shorten(&mut self, bytes_max: usize) {
        for text in [&mut self.resource].into_iter().chain(&mut self.session) {
            cut(text, bytes_max);
        }
        // Proxies append, so the trustworthy addresses are at the end.
        if let Some(list) = self.forwarded_for.as_mut().filter(|list| list.len() > bytes_max) {
            list.replace_range(..list.ceil_char_boundary(list.len() - bytes_max), "…");
        }
        let mut left = bytes_max;
        let mut parameters = BTreeMap::new();
        for (mut name, mut value) in std::mem::take(&mut self.parameters) {
            if left == 0 {
                break;
            }
            for text in [&mut name, &mut value] {
                let length = text.len();
                cut(text, left);
                left = left.saturating_sub(length);
            }
            parameters.insert(name, value);
        }
        self.parameters = parameters;
    }
}

fn cut(text: &mut String, bytes_max: usize) {
    // `>`: exactly the limit is allowed.
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
}

/// A line, without its proof.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Counts from 1, without gaps.
    pub sequence: u64,
    /// RFC 3339.
    pub time: String,
    pub node: NodeId,
    #[serde(flatten)]
    pub call: Call,
    /// `requested` before it is done, then the status of the answer; `noted` where the log speaks of itself.
    pub outcome: String,
    /// SHA-256 of the line before, as it stands in the file without its end; empty in the first one.
    pub previous: String,
}

impl Line {
    /// The text, with a proof if there is a key for it.
    pub(super) fn seal(&self, auth_key: Option<&AuthKey>) -> String {
        let mut text = serde_json::to_string(self).expect("a line is plain data with text keys");
        if let Some(auth_key) = auth_key {
            let proof = auth_key.prove(&text);
            // It comes before the last brace.
            text.truncate(text.len() - 1);
            text = text + PROOF + &proof + "\"}";
        }
        text
    }
}

/// What a line was before its proof was added, and that; none where it has none.
pub(super) fn proof_of(text: &str) -> Option<(String, &str)> {
    let (proven, proof) = text.strip_suffix("\"}")?.rsplit_once(PROOF)?;
    // Else it is a parameter of that name.
    (!proof.contains('"')).then(|| (format!("{proven}}}"), proof))
}

/// What the next line says of this one.
pub(super) fn hash(line: &[u8]) -> String {
    hex::encode(digest(&SHA256, line).as_ref())
}
