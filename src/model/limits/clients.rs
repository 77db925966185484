//! Limits of what clients ask, and of their connections.

use crate::model::limits::{CHUNK_READS_MAX, STORE_OPEN_FILES_MAX, VALUE_BYTES_MAX};

/// Body of one HTTP request that carries operations: [`OPERATIONS_PER_REQUEST_MAX`](super::OPERATIONS_PER_REQUEST_MAX) members of
/// full length, JSON-escaped, still fit.
pub const REQUEST_BODY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Body of a batch: operations worth [`COMMIT_BYTES_MAX`](super::COMMIT_BYTES_MAX), their values in base64, with names and braces around them.
pub const BATCH_BODY_BYTES_MAX: usize = 6 * 1024 * 1024;

/// Requests of clients that a node works on or queues at a time; over it they get 503 with `Retry-After`. At 40 k
/// writes a second this is 200 ms of queue.
pub const ADMITTED_REQUESTS_MAX: usize = 8192;
/// Bytes of bodies of such requests that have arrived.
pub const ADMITTED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// A body that is no larger may use the last quarter of [`ADMITTED_BYTES_MAX`], where large ones get no more: most values are
/// smaller, and [`ADMITTED_REQUESTS_MAX`] bounds how many there are.
pub const SMALL_BODY_BYTES_MAX: usize = 64 * 1024;
/// Bytes of answers that wait for their clients to read them; over it large ones are refused with `Retry-After`. Twelve full pages
/// of map fields and many values beside them, and as much as bodies may have.
pub const ANSWER_BYTES_MAX: usize = ADMITTED_BYTES_MAX;
/// An answer that is no larger may use the last quarter of [`ANSWER_BYTES_MAX`]: any single value, also in JSON. A dozen clients that
/// read pages slowly would stop all reads of values else.
pub const VALUE_ANSWER_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// Responses up to this size are not counted against [`ANSWER_BYTES_MAX`], so small reads succeed
/// when it is exhausted. Unread ones count against [`CONNECTION_BUFFER_BYTES_MAX`].
pub const SMALL_ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Answers out of many rows that are put together at a time; others wait for their turn. Each takes up to some 60 MiB until it is
/// counted, and more at a time would only share the processors and the disk.
pub const SCANS_MAX: usize = 4;
/// Listings that merge pages from several nodes at a time. Each holds the pages that have arrived.
pub const GATHERS_MAX: usize = 32;
/// Bodies above this size are parsed only after other tasks have run. It is about a millisecond of
/// parsing.
pub const THROTTLED_BODY_BYTES_MIN: usize = 64 * 1024;

/// Entries of a listing page when the client names none, and at most.
pub const LISTING_DEFAULT: usize = 1000;
/// See [`LISTING_DEFAULT`]: a page of full-length keys stays near 10 MiB.
pub const LISTING_MAX: usize = 10_000;
/// Bytes of values in one page of map fields, so that 10 000 fields of 1 MiB do not become one answer.
pub const LISTING_BYTES_MAX: usize = 16 * 1024 * 1024;

/// `Atoll-Max-Staleness-Ms`: a day; whoever takes older data need not ask.
pub const STALENESS_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Entries of a page of the conflict ledger when the client names no limit, and at most. Each may hold a value of
/// [`VALUE_BYTES_MAX`], so pages are shorter than listings of keys.
pub const CONFLICTS_DEFAULT: usize = 100;
/// See [`CONFLICTS_DEFAULT`].
pub const CONFLICTS_MAX: usize = 1000;

/// How long a write waits for its outcome when the client names no time, by the HTTP contract, and at most: what waits
/// holds a place among the admitted requests.
pub const REQUEST_TIMEOUT_MS_DEFAULT: u64 = 5_000;
/// See [`REQUEST_TIMEOUT_MS_DEFAULT`].
pub const REQUEST_TIMEOUT_MS_MAX: u64 = 60_000;

/// How long a body may take to arrive before its client must be as fast as [`CLIENT_BYTES_PER_SECOND_MIN`]: most are there at once.
/// A client that stalls must not keep its admission.
pub const BODY_READ_MS_MAX: u64 = 30_000;
/// What a client must send or read of large bodies: a twentieth of a bad mobile connection. Slower ones only hold memory.
pub const CLIENT_BYTES_PER_SECOND_MIN: u64 = 8 * 1024;

/// How long a client of HTTPS may take for its handshake: two round trips, and some lost packets.
pub const TLS_HANDSHAKE_MS_MAX: u64 = 5_000;
/// How long the head of a request may take, from its first byte on: a client sends it in one piece. Slower ones are attackers.
pub const HEAD_READ_MS_MAX: u64 = 10_000;
/// Bytes of the head of a request, which are here before it is admitted: the longest `Atoll-Context`, of [`CONTEXT_VERSIONS_MAX`](super::CONTEXT_VERSIONS_MAX)
/// versions, has 86 KB, and all other headers some KB.
pub const HEAD_BYTES_MAX: usize = 128 * 1024;
/// How long an answer may take until its client must have read as much of it as [`CLIENT_BYTES_PER_SECOND_MIN`] asks for. The
/// system takes bytes in steps of up to a megabyte, so it is longer than for bodies.
pub const ANSWER_WRITE_MS_MAX: u64 = 60_000;
/// How often each connection is looked at for these limits; each is exceeded by so much at most. 8192 connections then wake up
/// four thousand times a second, for a microsecond each.
pub const CONNECTION_LOOK_MS: u64 = 2_000;
/// How long a connection may be idle where three quarters of those that may be are open: long enough for a client that sends one
/// request after the other.
pub const CROWDED_IDLE_MS_MAX: u64 = 5_000;
/// Connections above the limit that are kept until their first request is authenticated. An
/// attacker must open this many during another client's handshake to push that client out.
pub const OVERFLOW_CONNECTIONS_MAX: usize = 1024;
/// Lower bound of [`OVERFLOW_CONNECTIONS_MAX`] when few file descriptors are available.
pub const OVERFLOW_CONNECTIONS_MIN: usize = 32;
/// Bytes of a request head or an unread response that a connection may hold without being counted.
/// It is twice the header size that common proxies accept.
pub const CONNECTION_FREE_BYTES: usize = 16 * 1024;
/// Bytes that the connections of one port may hold in large heads and in unread responses that no
/// pool accounts for. It fits 256 heads of [`HEAD_BYTES_MAX`].
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes per read from a client socket. hyper doubles its buffer whenever a read fills it, up to
/// 400 KiB per connection, so this is one byte less than a buffer size.
pub const SOCKET_READ_BYTES_MAX: u64 = 32 * 1024 - 1;
/// Length of a PROXY protocol header. Cloud load balancers add up to about 200 bytes of TLVs.
pub const PROXY_HEADER_BYTES_MAX: usize = 2048;
/// Headers of a request, as limited by hyper. Also bounds lists of header names within a request.
pub const HEADERS_MAX: usize = 100;
/// How long it is waited before the next connection is accepted where the system has no more files to open, in milliseconds.
pub const ACCEPT_PAUSE_MS: u64 = 100;
/// Files that a node needs beside those of its HTTP connections: [`STORE_OPEN_FILES_MAX`], [`CHUNK_READS_MAX`], and some for logs, new
/// files of compactions, and sockets.
pub const NODE_FILES: u64 = STORE_OPEN_FILES_MAX as u64 + CHUNK_READS_MAX as u64 + 64;

/// What is read and thrown away of a body that an error was found for, so that the client has sent it and reads the
/// error instead of finding its connection reset. Clients with more to send may see the reset.
pub const DISCARDED_BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long that may take.
pub const DISCARDED_BODY_MS_MAX: u64 = 5_000;
