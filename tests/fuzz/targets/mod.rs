//! Fuzz targets: every parser of input from a peer, a client or a disk, with its required
//! properties.
//!
//! A target panics when a property is violated, and must depend only on its input. The exception is
//! the HTTP request target, which also sees the writes of a few earlier inputs. A failure that
//! depends on those writes does not reproduce from the saved input alone.

mod files;
mod http;
mod keys;
mod messages;
mod stored;
mod text;

use crate::judge::Budget;

/// The result of running a target on one input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The input was decoded and all properties hold.
    Accepted,
    /// The input was rejected cleanly.
    Rejected,
}

impl Verdict {
    pub(crate) fn accepted_if(is_accepted: bool) -> Self {
        if is_accepted {
            Self::Accepted
        } else {
            Self::Rejected
        }
    }
}

/// A parser under test.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    /// Name of the target and of its corpus directory.
    pub(crate) name: &'static str,
    /// Parses an input and checks the target's properties.
    pub(crate) run: fn(&[u8]) -> Verdict,
    /// Resource limits per input.
    pub(crate) budget: Budget,
}

/// Budget for the binary codec. It preallocates up to 1 MiB per list nesting level, and up to 256
/// times the input size for byte strings. Elements of one or two bytes can occupy 64 bytes in
/// memory, or three times that while a list grows.
const CODEC: Budget = Budget {
    fixed_bytes: 4 * 1024 * 1024,
    bytes_per_byte: 512,
    allocations_per_byte: 8,
};

/// Budget for parsers that copy parts of their input once or twice, including into error messages.
const PLAIN: Budget = Budget {
    fixed_bytes: 64 * 1024,
    bytes_per_byte: 64,
    allocations_per_byte: 4,
};

/// Budget for `regions.toml` and policies, whose parse trees are much larger than their text.
const TREE: Budget = Budget {
    fixed_bytes: 256 * 1024,
    bytes_per_byte: 1024,
    allocations_per_byte: 16,
};

/// Budget for the write-ahead log reader, which reads 32 KiB blocks and restarts at every plausible
/// record header.
const BLOCKS: Budget = Budget {
    fixed_bytes: 256 * 1024,
    bytes_per_byte: 4,
    allocations_per_byte: 8,
};

/// Budget for a complete HTTP request and its response.
const REQUEST: Budget = Budget {
    fixed_bytes: 512 * 1024,
    bytes_per_byte: 128,
    allocations_per_byte: 16,
};

pub(crate) const ALL: &[Target] = &[
    target("message", messages::message, CODEC),
    target("peer-request", messages::peer_request, CODEC),
    target("peer-answer", messages::peer_response, CODEC),
    target("batch", messages::batch, CODEC),
    target("commit", stored::commit, CODEC),
    target("register-row", stored::register_row, CODEC),
    target("counter-row", stored::counter_row, CODEC),
    target("member-row", stored::member_row, CODEC),
    target("field-row", stored::field_row, CODEC),
    target("bounded-row", stored::bounded_row, CODEC),
    target("flag-row", stored::flag_row, CODEC),
    target("object-row", stored::object_row, CODEC),
    target("upload-row", stored::upload_row, CODEC),
    target("lost-object", stored::lost_object, CODEC),
    target("summary", stored::summary, CODEC),
    target("partition-state", stored::partition_state, CODEC),
    target("ledger-entry", stored::conflict_log_entry, CODEC),
    target("remembered-outcome", stored::idempotency_record, CODEC),
    target("entry", stored::entry, CODEC),
    target("raft-entry", stored::raft_entry, CODEC),
    target("snapshot-chunk", stored::snapshot_chunk, CODEC),
    target("snapshot-records", stored::snapshot_records, PLAIN),
    target("namespace-configuration", stored::namespace_configuration, PLAIN),
    target("access-key", stored::access_key, CODEC),
    target("bootstrap", stored::bootstrap, CODEC),
    target("identity", stored::identity, PLAIN),
    target("key", keys::key, PLAIN),
    target("log-index", keys::log_index, CODEC),
    target("name", text::name, PLAIN),
    target("context", text::context, CODEC),
    target("session-token", text::session_token, PLAIN),
    target("cursor", text::cursor, PLAIN),
    target("peer-words", text::peer_text, PLAIN),
    target("load-lines", text::load_lines, PLAIN),
    target("regions-toml", text::regions_toml, TREE),
    target("policy", text::policy, TREE),
    target("path", http::path, PLAIN),
    target("query", http::query, PLAIN),
    target("map-update", http::map_update, PLAIN),
    target("request", http::request, REQUEST),
    target("write-ahead-log", files::write_ahead_log, BLOCKS),
    target("torn-tail-mark", files::torn_tail_mark, PLAIN),
    target("certificate", files::certificate, PLAIN),
];

const fn target(name: &'static str, run: fn(&[u8]) -> Verdict, budget: Budget) -> Target {
    Target { name, run, budget }
}
