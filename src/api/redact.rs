//! Removes file paths and network addresses from messages for clients and unauthenticated probes.
//!
//! Storage and transport errors reach the API as text through many layers, so they are filtered
//! here. The node's log and `GET /v1/cluster/status` keep the full text for operators.

use std::net::IpAddr;

use atoll_cluster::health::WORKER_FAILING;

const PLACEHOLDER: &str = "[redacted]";
const PUNCTUATION: [char; 9] = ['(', ')', ',', ';', ':', '.', '"', '\'', '`'];

/// Replaces every word of `message` that is a file path or a network address.
pub(crate) fn internal_details(message: &str) -> String {
    let words = message.split(' ').map(|word| {
        let core = word.trim_matches(PUNCTUATION);
        if is_path(core) || is_address(core) {
            word.replacen(core, PLACEHOLDER, 1)
        } else {
            word.to_owned()
        }
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Redacts the description of a health problem for an unauthenticated probe. The panic message of a
/// crashed task is removed entirely, because it can contain keys or values.
pub(crate) fn health_reason(reason: &str) -> String {
    let markers = [
        "has failed: ",
        "is restarting: ",
        "is not running: ",
        "most recently with: ",
    ];
    let end = markers
        .iter()
        .filter_map(|marker| Some(reason.find(marker)? + marker.len()));
    let worker = reason
        .strip_suffix(WORKER_FAILING)
        .and_then(|rest| rest.rsplit_once(' '));
    match (end.min(), worker) {
        (Some(end), _) => internal_details(&reason[..end]) + "see `atoll status`",
        // Worker names resemble file paths, but are constants that the metrics also expose.
        (None, Some((start, name))) => format!("{} {name}{WORKER_FAILING}", internal_details(start)),
        (None, None) => internal_details(reason),
    }
}

fn is_path(word: &str) -> bool {
    let is_public = word == "I/O" || ["docs/", "/v1/"].iter().any(|start| word.starts_with(start));
    word.contains('/') && !is_public
}

fn is_address(word: &str) -> bool {
    let has_port = word
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    has_port || word.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_addresses_are_replaced() {
        for (message, expected) in [
            (
                "free space on /var/lib/atoll, then retry",
                "free space on [redacted], then retry",
            ),
            (
                "cannot reach eu-1.internal:7101: timeout",
                "cannot reach [redacted]: timeout",
            ),
            (
                "lost ([fd00::1]:7101) and 10.0.0.7.",
                "lost ([redacted]) and [redacted].",
            ),
            (
                "partition 7: I/O error (docs/reference/s3.md)",
                "partition 7: I/O error (docs/reference/s3.md)",
            ),
        ] {
            assert_eq!(internal_details(message), expected);
        }
        let reason = health_reason("the last attempt has failed: key \"pin\" is invalid");
        assert_eq!(reason, "the last attempt has failed: see `atoll status`");
    }
}
