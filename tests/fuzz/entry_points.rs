//! Entry points for the fuzzer in `tests/fuzz`: private parsers of untrusted input, and an
//! in-memory node.
//!
//! The fuzzer measures allocations with its own global allocator, so it must be a separate binary
//! and can only call public items. Each public wrapper calls a private parser in the same way as
//! production code. This module is hidden from the documentation, and only the fuzzer may use it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::internals::QueryParams;
use atoll_api::{endpoints, path, routes};
use atoll_cli::internals::{InputRecordReader, LineReader};
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::{Key, Namespace, RegionId, SubKey};
use atoll_core::model::records::Version;
use atoll_core::model::request::Operation;
use atoll_core::model::security::{Grant, Role};
use atoll_node::{NodeCore, NodePorts, test_kit};
use atoll_replication::partition::conflict_log;
use atoll_runtime::env::SeededEntropy;
use atoll_storage::{Identity, TruncatedTail};
use bytes::Bytes;
use futures_util::FutureExt as _;

/// Percent-decodes part of a path or query.
#[must_use]
pub(crate) fn percent_decoded(text: &str) -> Option<String> {
    path::decode(text).ok().map(std::borrow::Cow::into_owned)
}

/// Returns the route template that matches a raw path, and the raw path parameters.
#[must_use]
pub(crate) fn route(path: &str) -> Option<(&'static str, [&str; 3])> {
    routes::find(None, path).map(|found| (found.endpoint.path, found.params))
}

/// The results of parsing one URL path segment as a namespace, key, subkey and region.
#[derive(Debug)]
pub(crate) struct ParsedPathSegment {
    pub namespace: Option<Namespace>,
    pub key: Option<Key>,
    /// The segment parsed as a set member or map field.
    pub sub_key: Option<SubKey>,
    pub region: Option<RegionId>,
}

/// Parses a raw path segment as every kind of path parameter.
#[must_use]
pub(crate) fn segment(raw: &str) -> ParsedPathSegment {
    ParsedPathSegment {
        namespace: path::namespace(&Grant::for_role(Role::Reader), raw).ok(),
        key: path::key(raw).ok(),
        sub_key: path::sub_key("member", raw).ok(),
        region: path::region(raw).ok(),
    }
}

/// Parses the query string of a listing into `(prefix, after, limit)`.
#[must_use]
pub(crate) fn listing_query(raw: &str) -> Option<(String, Option<String>, usize)> {
    let query = QueryParams::parse(Some(raw), endpoints::KEYS).ok()?;
    let page = query.page().ok()?;
    let prefix = query.key_text("prefix").ok()?.unwrap_or_default().to_owned();
    Some((prefix, page.after, page.limit))
}

/// Parses the body of a request that sets and removes map fields.
#[must_use]
pub(crate) fn map_update(body: &Bytes) -> Option<Operation> {
    atoll_api::internals::parse_update(body).ok()
}

/// Parses an `Atoll-Context` header into versions.
#[must_use]
pub(crate) fn context_versions(text: &str) -> Option<Vec<Version>> {
    atoll_api::internals::parse_context(text)
}

/// Formats versions as an `Atoll-Context` header.
#[must_use]
pub(crate) fn context_text(versions: &[Version]) -> String {
    atoll_api::internals::encode_context(versions.iter().copied())
}

/// Decodes a conflict log cursor into the key at which the listing resumes.
#[must_use]
pub(crate) fn conflict_log_start(cursor: &str) -> Option<Vec<u8>> {
    conflict_log::start_after(cursor).ok()
}

/// Starts a single-node cluster with an in-memory store. Responses are deterministic on a runtime
/// with paused time.
pub(crate) async fn node() -> NodeCore {
    const CLUSTER: &str = "
        cluster = 'test'
        partitions = 1
        region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2' }] }]
    ";
    let cluster = ClusterConfig::parse("regions.toml", CLUSTER).expect("the configuration is valid");
    let ports = NodePorts {
        entropy: Arc::new(SeededEntropy::new(1)),
        ..test_kit::ports_on(&Arc::default())
    };
    test_kit::start(&cluster, "us-east-1", ports, test_kit::hooks()).await
}

/// Decodes a data directory's identity.
#[must_use]
pub(crate) fn identity(bytes: &[u8]) -> Option<Identity> {
    atoll_storage::internals::decode_identity(Path::new("folder"), bytes).ok()
}

/// Encodes a data directory's identity.
#[must_use]
pub(crate) fn identity_bytes(identity: &Identity) -> Vec<u8> {
    atoll_storage::internals::encode_identity(identity)
}

/// The result of inspecting a database's write-ahead logs before RocksDB opens them.
#[derive(Debug)]
pub(crate) struct WalInspection {
    /// Set if the newest log ends in the middle of a record.
    pub truncated: Option<TruncatedTail>,
    /// File and offset of corruption near the end of the newest log.
    pub corrupt_tail: Option<(PathBuf, u64)>,
    /// File and offset of the first corruption in any log.
    pub first_corruption: Option<(PathBuf, u64)>,
}

/// Inspects the write-ahead logs in a database directory.
///
/// # Errors
/// Fails if the files cannot be read.
pub(crate) fn read_logs(database: &Path) -> io::Result<WalInspection> {
    use atoll_storage::wal_tail::{WalCorruption, WalTail, find_corruption, inspect};
    let location = |corruption: WalCorruption| (corruption.file, corruption.offset);
    let (truncated, corrupt_tail) = match inspect(database)? {
        WalTail::Complete => (None, None),
        WalTail::Truncated(tail) => (Some(tail), None),
        WalTail::Corrupt(corruption) => (None, Some(location(corruption))),
    };
    Ok(WalInspection {
        truncated,
        corrupt_tail,
        first_corruption: find_corruption(database).map(location),
    })
}

/// Reads the marker that records a torn write at the end of a data directory's write-ahead log.
#[must_use]
pub(crate) fn torn_tail_mark(dir: &Path) -> Option<TruncatedTail> {
    atoll_storage::internals::read_marker(dir).ok().flatten()
}

/// A record parsed by `atoll load`: key, value and content type.
pub(crate) type LoadedRecord = (Key, Bytes, &'static str);

/// Parses `atoll load` input into records, with `None` for each invalid line.
#[must_use]
pub(crate) fn load_lines(input: &[u8]) -> Vec<Option<LoadedRecord>> {
    let mut reader = LineReader::new(input);
    let mut parser = InputRecordReader::new(None);
    let mut records = Vec::new();
    while let Ok(Some(line)) = reader.next().now_or_never().expect("in-memory reads never block") {
        if let Some(read) = parser.read(line.bytes) {
            let record = read.ok();
            records.push(record.map(|record| (record.key, record.value, record.content_type)));
        }
    }
    records
}

/// Sanitizes text received from a peer for display.
#[must_use]
pub(crate) fn sanitize_peer_text(bytes: &[u8]) -> String {
    atoll_net::internals::sanitize_peer_text(bytes)
}

/// Rewrites a certificate validity error with a human-readable time.
#[must_use]
pub(crate) fn describe_validity_error(words: &str) -> Option<String> {
    atoll_net::internals::describe_validity(words)
}
