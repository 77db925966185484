//! Limits on access keys, tenants, policies and the audit log.

use crate::model::limits::{KEY_BYTES_MAX, LABEL_BYTES_MAX, NAMESPACE_BYTES_MAX};

/// Lifetime of a login derived from the cluster's `auth.key`: one working day. For longer access,
/// log in again or create an access key.
pub const LOGIN_SECONDS: u64 = 12 * 60 * 60;
/// Maximum time to wait for an unknown access key, which may just have been created in another
/// region. This covers worldwide replication latency and also slows down key guessing.
pub const UNKNOWN_KEY_WAIT_MS_MAX: u64 = 1_000;
/// Approximate size of an access key or KMS key, excluding policies and namespace names.
pub const KEY_RECORD_BYTES: usize = 1024;
/// Maximum number of unrevoked access keys that cluster admins may create for one tenant, or
/// without a tenant. Every node holds all keys in memory.
pub const ACCESS_KEYS_MAX: usize = 10_000;
/// Maximum number of access keys that a tenant's admins may create. Keeps one tenant from
/// exhausting a node's memory. Revoked keys count too, because they stay in memory.
pub const TENANT_KEYS_MAX: usize = 1_000;
/// Maximum memory per node for one tenant's namespace settings. Fits 100,000 namespaces at
/// [`SETTINGS_BYTES`] each, plus bucket documents. Settings outlive deleted buckets, and some
/// tenants create many short-lived buckets.
pub const TENANT_SETTINGS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Approximate memory used by one namespace's settings, excluding documents.
pub(crate) const SETTINGS_BYTES: usize = 512;
/// Maximum number of distinct names that one tenant can bind to placements. Every node keeps the
/// bindings in memory, so the limit matches the number of namespaces that can have settings.
pub const TENANT_BINDINGS_MAX: usize = 100_000;
/// Maximum number of namespaces with data per tenant. Each node tracks their usage per partition,
/// which takes 6 MB with 64 partitions.
pub const TENANT_NAMESPACES_MAX: usize = 1_000;
/// Maximum number of a tenant's namespaces that contain any rows, even if only tombstones. Each
/// node tracks the usage of these namespaces in memory. The limit is close to the number of
/// namespaces that a tenant may configure.
pub const TENANT_USAGE_ENTRIES_MAX: usize = 100_000;
/// Maximum number of character comparisons when evaluating policies for one request. This many take
/// at most 100 ms, and are enough to check a batch of 1000 records against 300 names in a policy.
/// Without a limit, crafted patterns could block a thread a thousand times longer.
pub const POLICY_STEPS_MAX: u32 = 10_000_000;
/// Number of policy evaluation steps per request that are exempt from rate limiting. They take 0.2
/// ms, and are enough to evaluate any ordinary policy once, even at the maximum policy size.
pub const POLICY_FREE_STEPS: u32 = 20_000;
/// Per-tenant rate limit on policy evaluation steps, excluding the `POLICY_FREE_STEPS` of each
/// request. Equivalent to a quarter of a CPU core.
pub const POLICY_STEPS_PER_SECOND: u64 = 25_000_000;
/// Burst allowance for a tenant's policy evaluation, expressed as time at the rate of
/// [`POLICY_STEPS_PER_SECOND`].
pub const POLICY_BURST_MS: u64 = 1_000;
/// Maximum total amount by which one request may change counters, fields and scores if the caller
/// has no permission to read them. With larger amounts, the caller could discover a value by a binary
/// search for the amount that causes an overflow error.
pub const WRITE_ONLY_COUNTER_CHANGE_MAX: u64 = 1 << 48;
/// Maximum length of an access key's display name. Each node holds all keys in memory and lists
/// them in one response.
pub const ACCESS_KEY_NAME_BYTES_MAX: usize = 64;
/// Maximum number of namespaces to which an access key can be restricted. Each node holds all keys
/// in memory and lists them in one response.
pub const ACCESS_KEY_NAMESPACES_MAX: usize = 64;
/// Maximum size of an access key policy or bucket policy, matching the AWS bucket policy limit.
/// Each node holds all policies in memory.
pub const POLICY_BYTES_MAX: usize = 20 * 1024;
/// Approximate worst-case resident memory of a policy per byte of its text. The worst case is a
/// policy that consists of many short conditions.
pub const POLICY_MEMORY_FACTOR: usize = 8;
/// Maximum length of a request value, such as a header, that a policy condition evaluates. Fits any
/// object key or copy source. Conditions fail closed on longer values, because the cost of matching
/// can reach the pattern length times the value length.
pub(crate) const POLICY_VALUE_BYTES_MAX: usize = 4 * 1024;
/// Maximum number of request values available to policy conditions. Fits ten existing and ten new
/// object tags with their names, plus one value for every other condition key.
pub(crate) const POLICY_VALUES_MAX: usize = 64;
/// Maximum configurable request rate per second or burst size. Exceeds the capacity of any region.
pub const REQUEST_RATE_MAX: u32 = 1_000_000;
/// Minimum interval between log messages about rejected requests of one access key. Frequent enough
/// to be noticed without filling the disk.
pub const REJECTED_KEY_LOG_INTERVAL_MS: u64 = 60_000;
/// Maximum time for which both secrets of a rotated access key are valid. Ninety days is enough to
/// distribute the new secret.
pub const KEY_OVERLAP_SECONDS_MAX: u64 = 90 * 24 * 60 * 60;
/// Default time for which the previous secret remains valid after a rotation.
pub const KEY_OVERLAP_SECONDS_DEFAULT: u64 = 24 * 60 * 60;
/// Maximum lifetime of temporary credentials, as in AWS.
pub const TEMPORARY_CREDENTIALS_SECONDS_MAX: u64 = 12 * 60 * 60;
/// Maximum time by which a link outlives its session: seven days, plus one for clock skew.
pub const LINK_SECONDS_MAX: u64 = 8 * 24 * 60 * 60;
/// Time for which a single sign-on session can be renewed. Bounds how long its revocation is kept.
pub const RENEWAL_SECONDS_MAX: u64 = 30 * 24 * 60 * 60;
/// Minimum lifetime of temporary credentials, as in AWS. Client clocks may be skewed by this much.
pub const TEMPORARY_CREDENTIALS_SECONDS_MIN: u64 = 15 * 60;
/// Default lifetime of temporary credentials, as in AWS.
pub const TEMPORARY_CREDENTIALS_SECONDS_DEFAULT: u64 = 60 * 60;
/// Maximum size of a session policy, as in AWS. The policy is embedded in the session token, and
/// proxies limit headers and URLs to about 8 KB.
pub const SESSION_POLICY_BYTES_MAX: usize = 2048;
/// Maximum size of an STS request body. Fits a fully percent-encoded session policy and a few
/// names. The S3 library enforces the same limit.
pub const STS_BODY_BYTES_MAX: usize = 8192;
/// Maximum size of a request body that contains a token from an identity provider. A token that
/// lists several hundred groups takes about 20 KB.
pub const TOKEN_BODY_BYTES_MAX: usize = 32 * 1024;

/// Maximum size of one audit log file. A node reads a whole file at startup, which takes about 100
/// ms.
pub const AUDIT_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Disk space preallocated for the current audit log file. On a full disk, admins can still perform
/// a few thousand operations, including ones that free space.
pub const AUDIT_RESERVE_BYTES: u64 = 1024 * 1024;
/// Capacity of the audit writer thread's queue, in lines. When the queue is full, lines that are
/// logged on a best-effort basis are dropped. A full queue takes a few megabytes and holds one
/// second of activity on a busy node.
pub const AUDIT_LINES_QUEUED_MAX: usize = 8192;
/// Maximum number of audit lines written with one fsync: a few hundred kilobytes.
pub const AUDIT_BATCH_LINES_MAX: usize = 1024;
/// Maximum number of rejected requests that the audit log records per minute for one source.
pub const AUDIT_REJECTIONS_PER_MINUTE: u32 = 10;
/// Maximum number of rejected requests that the audit log records per minute for a group of
/// sources, such as all anonymous clients. At this rate, a continuous flood typically adds about 25
/// MB to the log per day.
pub const AUDIT_GROUP_REJECTIONS_PER_MINUTE: u32 = 40;
/// Maximum length in bytes of each client-supplied string in the audit log entry for a rejected
/// request.
pub const AUDIT_REJECTION_TEXT_BYTES_MAX: usize = 256;
/// Maximum length of an unverified access key ID in the audit log. Secrets are longer, so a secret
/// that was pasted in place of the ID is never recorded.
pub const AUDIT_CLAIMED_KEY_BYTES_MAX: usize = 24;
/// Maximum burst of administrative changes by one tenant on one node. Allows for test suites, which
/// create and delete thousands of buckets per hour.
///
/// Every change is audited. Together with [`TENANT_CHANGE_INTERVAL_MS`], this limit bounds a
/// tenant's audit lines to a few gigabytes over the one-year retention period. Audit lines for
/// reads have a limit of the same size.
pub const TENANT_CHANGES_MAX: u64 = 10_000;
/// Refill interval of the rate limit on a tenant's administrative changes. Each interval permits
/// one more change.
pub const TENANT_CHANGE_INTERVAL_MS: u64 = 10_000;
/// Maximum length of one request-derived field in the audit log. Fits maximum-length tenant,
/// namespace, key and member names. All parameters together count as one field.
pub const AUDIT_TEXT_BYTES_MAX: usize = LABEL_BYTES_MAX + NAMESPACE_BYTES_MAX + 2 * KEY_BYTES_MAX;
/// Interval at which a node publishes the head of its audit log to all nodes. Truncation of lines
/// written since the last publication cannot be detected.
pub const AUDIT_HEAD_INTERVAL_MS: u64 = 60_000;

/// Maximum number of distinct namespace names that a tenant's own admins can drop. Every node keeps
/// about 100 bytes in memory for each name.
pub const TENANT_DROPPED_NAMES_MAX: usize = 50_000;

/// Maximum number of pending erasures. Every node reads all of them once per second.
pub const ERASURES_PENDING_MAX: usize = 256;

/// Maximum number of pending erasures per tenant, so that one tenant cannot block the others.
pub const TENANT_ERASURES_PENDING_MAX: usize = 32;

/// Maximum number of erasures in one page of a listing.
pub const ERASURES_LISTED_MAX: usize = 1000;
