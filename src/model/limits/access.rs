//! Limits of who may do what: keys of clients, their policies, the audit log.

use crate::model::limits::{KEY_BYTES_MAX, LABEL_BYTES_MAX, NAMESPACE_BYTES_MAX};

/// How long a login lasts that somebody has made from the cluster's `auth.key`: a day's work. Whoever comes again makes another one, or a key.
pub const LOGIN_SECONDS: u64 = 12 * 60 * 60;
/// How long a key that is not known here is waited for: it may have been made a moment ago, in another region. Changes take no longer around
/// the world, and whoever guesses keys gets on more slowly.
pub const NEW_KEY_MS_MAX: u64 = 1_000;
/// Keys of clients that are not revoked: every node holds all of them in memory, with some hundred bytes each.
pub const ACCESS_KEYS_MAX: usize = 10_000;
/// Keys that a tenant's admins may make. Those that were revoked count, too: they stay in memory, and no tenant shall fill that of all.
pub const TENANT_KEYS_MAX: usize = 1_000;
/// What the settings may take in the memory of each node that a tenant makes for its namespaces: those of a hundred thousand, with [`SETTINGS_BYTES`]
/// each and the documents of buckets. They stay when a bucket is deleted, and some make many for a moment.
pub const TENANT_SETTINGS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// What the settings of a namespace take there without documents, about.
pub const SETTINGS_BYTES: usize = 512;
/// Namespaces of a tenant that hold data. Each node counts what is in them, in each partition: 6 MB for 64 partitions.
pub const TENANT_NAMESPACES_MAX: usize = 1_000;
/// Namespaces of a tenant that hold any rows, including those with nothing but tombstones. Each
/// node keeps their usage in memory. The number is close to how many namespaces a tenant may
/// configure.
pub const TENANT_USAGE_ENTRIES_MAX: usize = 100_000;
/// Characters that policies compare for one request, which takes a tenth of a second at most: a batch of 1000 records with 300 names. Patterns can be
/// made that take a thousand times as long, and nobody else is served by a thread that compares them.
pub const POLICY_STEPS_MAX: u32 = 10_000_000;
/// Steps per request that are not charged to the client: 0.2 ms, enough for one check against any
/// ordinary policy of the maximum size.
pub const POLICY_FREE_STEPS: u32 = 20_000;
/// Steps per second that one tenant may use beyond the free ones: a quarter of a CPU core.
pub const POLICY_STEPS_PER_SECOND: u64 = 25_000_000;
/// How far a tenant may run ahead of [`POLICY_STEPS_PER_SECOND`].
pub const POLICY_BURST_MS: u64 = 1_000;
/// Maximum sum of counter changes in one request by a caller who may not read the counters. With
/// larger changes, a binary search for the overflow error would reveal a counter's total.
pub const WRITE_ONLY_COUNTER_CHANGE_MAX: u64 = 1 << 48;
/// What a key is called by people, and the namespaces that it may be limited to: each node has them in memory, and shows all of them at once.
pub const ACCESS_KEY_NAME_BYTES_MAX: usize = 64;
/// See [`ACCESS_KEY_NAME_BYTES_MAX`].
pub const ACCESS_KEY_NAMESPACES_MAX: usize = 64;
/// Bytes of the policy of a key or a bucket, as AWS has it for buckets. Each node has all of them in memory.
pub const POLICY_BYTES_MAX: usize = 20 * 1024;
/// Approximate worst-case memory of a parsed policy per byte of its text. Each two-byte entry of a
/// list such as `[1,1,1]` becomes a pattern with its own allocation.
pub const POLICY_MEMORY_FACTOR: usize = 32;
/// Bytes of what a policy looks at in a request, such as a header: more than a key or the source of a copy has. Comparing can take as many steps as
/// both texts have, multiplied; a longer one counts as one that nobody can read.
pub const POLICY_VALUE_BYTES_MAX: usize = 4 * 1024;
/// What a request can have for that: ten tags that an object has and ten that it gets, with their names, and everything else once.
pub const POLICY_VALUES_MAX: usize = 64;
/// Requests for each second, or at once, that a limit may allow: more than any region answers.
pub const REQUEST_RATE_MAX: u32 = 1_000_000;
/// How often the log says of one key that its requests are refused: often enough to be seen, and too seldom to fill a disk.
pub const REFUSED_KEY_LOG_INTERVAL_MS: u64 = 60_000;
/// How long two secrets of a key may be good: a quarter of a year, in which whoever uses it has got the new one.
pub const KEY_OVERLAP_SECONDS_MAX: u64 = 90 * 24 * 60 * 60;
/// How long the last secret of a key stays good where nobody says: a day.
pub const KEY_OVERLAP_SECONDS_DEFAULT: u64 = 24 * 60 * 60;
/// How long a temporary key may last, as AWS has it: twelve hours. None can be revoked by itself.
pub const TEMPORARY_KEY_SECONDS_MAX: u64 = 12 * 60 * 60;
/// How long it lasts at least, as AWS has it: clocks of clients may be wrong by as much.
pub const TEMPORARY_KEY_SECONDS_MIN: u64 = 15 * 60;
/// How long it lasts where nobody says, as AWS has it.
pub const TEMPORARY_KEY_SECONDS_DEFAULT: u64 = 60 * 60;
/// Bytes of its policy, as AWS has it. That is in its token, and proxies take some 8 KB in a header or an address.
pub const TEMPORARY_KEY_POLICY_BYTES_MAX: usize = 2048;
/// Bytes of the request for one: such a policy with three bytes for each, and some names. The library of S3 reads no more.
pub const STS_BODY_BYTES_MAX: usize = 8192;

/// Bytes of one file of the audit log: read as a whole when a node starts, in a tenth of a second.
pub const AUDIT_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Bytes that the newest of these files has on the disk before it needs them: when nothing else fits there, admins can still do some thousand
/// things, of which one may free space.
pub const AUDIT_RESERVE_BYTES: u64 = 1024 * 1024;
/// Lines that wait for the one thread that writes them; what may be left out then is. A few megabytes, and a second's work of a busy node.
pub const AUDIT_LINES_WAITING_MAX: usize = 8192;
/// Lines that are written at once, and share an fsync: some hundred kilobytes.
pub const AUDIT_BATCH_LINES_MAX: usize = 1024;
/// Maximum number of rejected requests that the audit log records per minute for one source.
pub const AUDIT_REFUSALS_PER_MINUTE: u32 = 10;
/// Maximum number of rejected requests recorded per minute for a group of sources, such as all
/// anonymous clients. A flood that never stops writes about 25 MB per day with typical lines.
pub const AUDIT_GROUP_REJECTIONS_PER_MINUTE: u32 = 40;
/// Maximum length in bytes of each client-supplied text in the line of a rejected request.
pub const AUDIT_REJECTION_TEXT_BYTES_MAX: usize = 256;
/// Maximum length of an unverified access key ID in the audit log. Secrets are longer, so a secret
/// that was pasted in place of the ID is never recorded.
pub const AUDIT_CLAIMED_KEY_BYTES_MAX: usize = 24;
/// What the admins of a tenant may change on one node at once: all of it is in the audit log. Tests make and remove thousands of buckets in an hour.
/// With [`TENANT_CHANGE_INTERVAL_MS`] that makes a few gigabytes in the year for which lines are kept, whatever they do. Of what they read it has as
/// many lines.
pub const TENANT_CHANGES_MAX: u64 = 10_000;
/// How long it takes until they may make one more.
pub const TENANT_CHANGE_INTERVAL_MS: u64 = 10_000;
/// What one text in the audit log may have of a request: the names of a tenant, a namespace, a key and a member, of full length. All parameters
/// together are one.
pub const AUDIT_TEXT_BYTES_MAX: usize = LABEL_BYTES_MAX + NAMESPACE_BYTES_MAX + 2 * KEY_BYTES_MAX;
/// How often all nodes are told how the audit log of one ends, in milliseconds. What is cut off sooner is not missed.
pub const AUDIT_HEAD_INTERVAL_MS: u64 = 60_000;
