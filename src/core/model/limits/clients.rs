//! Limits on client requests and connections.

use crate::model::limits::{CHUNK_READS_MAX, VALUE_BYTES_MAX};

/// Maximum body size of an HTTP request that carries operations. Fits
/// [`OPERATIONS_PER_REQUEST_MAX`](super::OPERATIONS_PER_REQUEST_MAX) JSON-escaped members of
/// maximum length.
pub const REQUEST_BODY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Maximum body size of a batch. Fits [`COMMIT_BYTES_MAX`](super::COMMIT_BYTES_MAX) of operations,
/// plus base64 and JSON overhead.
pub const BATCH_BODY_BYTES_MAX: usize = 6 * 1024 * 1024;

/// Maximum number of in-flight or queued client requests per node. Further requests receive 503
/// with `Retry-After`. At 40,000 writes per second, this is 200 ms of queueing.
pub const ADMITTED_REQUESTS_MAX: usize = 8192;
/// Maximum total size of the buffered bodies of admitted requests.
pub const ADMITTED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum estimated memory for parsing one JSON body. Fits the largest valid batch. Together with
/// the body, it also fits in a tenant's share of [`ADMITTED_BYTES_MAX`].
pub const PARSED_BYTES_MAX: usize = 40 * 1024 * 1024;
/// Maximum total memory for parsing requests that have not been authenticated yet. Fits three
/// worst-case request heads, or hundreds of large tokens.
pub const UNIDENTIFIED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum size of a request body that counts as small. The last quarter of [`ADMITTED_BYTES_MAX`]
/// is reserved for small bodies, and [`ADMITTED_REQUESTS_MAX`] bounds their number. Most values fit
/// in a small body.
pub const SMALL_BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum total memory of open change feeds. Fits about 2,000 feeds of 64 partitions.
pub const FEED_BYTES_MAX: usize = ADMITTED_BYTES_MAX;
/// Memory of an open feed apart from its positions: its task, socket buffers and snapshot key.
pub const FEED_BASE_BYTES: usize = 32 * 1024;
/// Maximum total size of responses that clients have not read yet. Above it, requests for large
/// responses are rejected with `Retry-After`. Equals the request body budget, and fits twelve full
/// pages of map fields plus many single values.
pub const RESPONSE_BYTES_MAX: usize = ADMITTED_BYTES_MAX;
/// Maximum size of a response that may use the reserved last quarter of [`RESPONSE_BYTES_MAX`]. Any
/// single value fits, even as JSON. Without the reserve, a dozen clients that download listing
/// pages slowly would block all reads of single values.
pub const VALUE_RESPONSE_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// Responses up to this size are exempt from [`RESPONSE_BYTES_MAX`], so small reads still succeed
/// at that limit. They count against [`CONNECTION_BUFFER_BYTES_MAX`] instead until the client reads
/// them.
pub const SMALL_RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of scans that build multi-row responses concurrently. Further scans wait. Each
/// scan uses up to about 60 MiB before its response counts against the memory limit. More
/// concurrency would only add contention for CPU and disk.
pub const SCANS_MAX: usize = 4;
/// Maximum number of concurrent listings that merge pages from several nodes. Each buffers the
/// pages it has received.
pub const GATHERS_MAX: usize = 32;
/// Request body size above which a handler yields to other tasks before parsing. Parsing a body of
/// this size takes about a millisecond.
pub const THROTTLED_BODY_BYTES_MIN: usize = 64 * 1024;

/// Default number of entries in a listing page.
pub const LISTING_DEFAULT: usize = 1000;
/// Maximum number of entries in a listing page. A page of maximum-length keys is about 10 MiB.
pub const LISTING_MAX: usize = 10_000;
/// Maximum size of the values in one page of map fields. Prevents a single response with 10,000
/// fields of 1 MiB each.
pub const LISTING_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum value of `Atoll-Max-Staleness-Ms`: one day. Clients that accept older data do not need a
/// bound.
pub const STALENESS_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Default number of entries in a conflict log page. Each entry can hold a value of
/// [`VALUE_BYTES_MAX`], so these pages are shorter than key listings.
pub const CONFLICTS_DEFAULT: usize = 100;
/// Maximum number of entries in a conflict log page.
pub const CONFLICTS_MAX: usize = 1000;

/// Default time that a write waits for its outcome, set by the HTTP contract.
pub const REQUEST_TIMEOUT_MS_DEFAULT: u64 = 5_000;
/// Maximum request timeout that a client can set. A waiting request holds an admission permit.
pub const REQUEST_TIMEOUT_MS_MAX: u64 = 60_000;

/// Grace period for receiving a request body, after which the client must sustain
/// [`CLIENT_BYTES_PER_SECOND_MIN`]. Most bodies arrive immediately, and a stalled client must not
/// keep its admission permit.
pub const BODY_READ_MS_MAX: u64 = 30_000;
/// Minimum rate at which a client must send or read a large body: one twentieth of a poor mobile
/// connection. Slower clients only tie up memory.
pub const CLIENT_BYTES_PER_SECOND_MIN: u64 = 8 * 1024;

/// Timeout for a client's TLS handshake. Allows two round trips and some packet loss.
pub const TLS_HANDSHAKE_MS_MAX: u64 = 5_000;
/// Timeout for reading a request head, measured from its first byte. Legitimate clients send the
/// head in one piece, so a slower one indicates an attack.
pub const HEAD_READ_MS_MAX: u64 = 10_000;
/// Maximum size of a request head, which is buffered before admission. The longest `Atoll-Context`,
/// with [`CONTEXT_VERSIONS_MAX`](super::CONTEXT_VERSIONS_MAX) versions, takes 86 KB, and all other
/// headers take a few KB.
pub const HEAD_BYTES_MAX: usize = 128 * 1024;
/// Grace period for sending a response, after which the client must sustain
/// [`CLIENT_BYTES_PER_SECOND_MIN`]. Longer than for request bodies, because the kernel accepts data
/// in increments of up to a megabyte.
pub const RESPONSE_WRITE_MS_MAX: u64 = 60_000;
/// Interval between timeout checks on each connection. A timeout can fire late by up to this
/// interval. With 8192 connections, the checks cause 4000 wakeups per second of about a microsecond
/// each.
pub const CONNECTION_CHECK_INTERVAL_MS: u64 = 2_000;
/// Idle timeout that applies once three quarters of the connection limit is in use. Long enough for
/// a client that sends requests back to back.
pub const IDLE_UNDER_PRESSURE_MS_MAX: u64 = 5_000;
/// Maximum number of connections accepted provisionally above the connection limit, pending
/// authentication of their first request. To evict another client, an attacker must open this many
/// connections during that client's handshake.
pub const OVERFLOW_CONNECTIONS_MAX: usize = 1024;
/// The lowest value to which [`OVERFLOW_CONNECTIONS_MAX`] is reduced when few file descriptors are
/// available.
pub const OVERFLOW_CONNECTIONS_MIN: usize = 32;
/// Bytes of request head or unread response that each connection may buffer without counting
/// against `CONNECTION_BUFFER_BYTES_MAX`. The value is twice the header size that common proxies
/// accept.
pub const CONNECTION_FREE_BYTES: usize = 16 * 1024;
/// Maximum total bytes that the connections of one port may buffer for large request heads and
/// unread responses. Responses that count against another memory limit are excluded. Fits 256 heads
/// of [`HEAD_BYTES_MAX`].
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum bytes per read from a client socket. hyper doubles its buffer whenever a read fills it,
/// up to 400 KiB per connection. Reading one byte less than 32 KiB stops that growth.
pub const SOCKET_READ_BYTES_MAX: u64 = 32 * 1024 - 1;
/// Maximum length of a PROXY protocol header. Cloud load balancers add up to about 200 bytes of
/// extension fields (TLVs).
pub const PROXY_HEADER_BYTES_MAX: usize = 2048;
/// Maximum number of headers in a request, matching hyper's limit. Also applies to any list of
/// header names within a request.
pub const HEADERS_MAX: usize = 100;
/// Delay before accepting the next connection after running out of file descriptors.
pub const ACCEPT_PAUSE_MS: u64 = 100;
/// File descriptors that a node needs in addition to its HTTP connections and its store's files:
/// [`CHUNK_READS_MAX`], and a margin for logs, compaction output and sockets.
pub const NODE_FILES: u64 = CHUNK_READS_MAX as u64 + 64;

/// Maximum number of body bytes drained from a failed request. Draining lets the client finish
/// sending and read the error instead of a connection reset. Clients with larger bodies may still
/// see a reset.
pub const DISCARDED_BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Timeout for draining the body of a failed request.
pub const DISCARDED_BODY_MS_MAX: u64 = 5_000;
