//! Limits and timeouts for communication between nodes and between regions.

use crate::model::limits::{LISTING_BYTES_MAX, NODES_PER_REGION_MAX, REQUEST_TIMEOUT_MS_MAX};

/// Maximum payload of one inter-region frame. Fits a batch with the largest commit, including its
/// keys, version vectors and siblings.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Number of recent intra-region heartbeats for which an acknowledgment is accepted, covering 1.6
/// s. A lease based on an older heartbeat would already have expired.
pub const HEARTBEATS_UNACKNOWLEDGED_MAX: usize = 16;
/// Capacity, in slots, for queued and in-flight RPC calls to another node in the region. The same
/// limit applies to in-flight calls on each incoming connection. Allows a few calls for each of
/// 1024 partitions. At the limit, the sender rejects new calls and the receiver stops reading.
pub const CALL_SLOTS_MAX: usize = 4096;
/// Number of RPC call slots reserved for requests that fit in one slot. Leaves room for one Raft
/// vote request per partition even when large entries occupy all other slots.
pub const SMALL_CALL_RESERVED_SLOTS: usize = CALL_SLOTS_MAX / 4;
/// Request bytes per call slot. A request's size is rounded up to whole slots, and all slots
/// together hold 64 MiB.
pub const CALL_SLOT_BYTES: usize = 16 * 1024;
/// Maximum body size of a call between nodes of a region: one frame minus room for the envelope.
pub const CALL_BODY_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;
/// Maximum response size of a call between nodes of a region. Fits the outcome of a write with many
/// operations and maximum-length region names, or the tag of a register with the maximum number of
/// siblings. All other responses are under 1% of this size. Responses are buffered until the caller
/// reads them, so [`CALL_SLOTS_MAX`] of them must fit in memory.
pub const CALL_RESPONSE_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of a failed call's error message: a few sentences.
pub const CALL_REASON_BYTES_MAX: usize = 1024;
/// Maximum bytes of requests or responses batched into one frame, unless a single message is
/// larger. Takes a fraction of a millisecond to send within a region.
pub const CALL_FRAME_BYTES: usize = 256 * 1024;
/// Maximum timeout of a call between nodes, equal to the maximum client request timeout. The call
/// holds its slots while it waits.
pub const CALL_TIMEOUT_MS_MAX: u64 = REQUEST_TIMEOUT_MS_MAX;

/// Interval at which a node polls its peers until it is bootstrapped. Short enough that an operator
/// notices no delay.
pub const BOOTSTRAP_POLL_INTERVAL_MS: u64 = 200;
/// Maximum age of a peer's response when a region is bootstrapped. Tolerates a few lost requests,
/// but makes bootstrap wait for a node that has gone down again.
pub const BOOTSTRAP_RESPONSE_AGE_MS_MAX: u64 = 2000;
/// Interval at which a node logs the peers that it is waiting for during bootstrap.
pub const BOOTSTRAP_LOG_INTERVAL_MS: u64 = 5000;
/// Maximum number of queued bootstrap requests from other nodes. Each node sends one at a time.
pub const BOOTSTRAP_REQUESTS_MAX: usize = NODES_PER_REGION_MAX;

/// Maximum bytes of commits in one replication batch, unless a single commit is larger. Two batches
/// in flight saturate a typical 160 Mbit/s link with a 100 ms round trip.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of commits that a partition buffers while waiting for their dependencies. Beyond
/// this limit the sender must rewind and retransmit, which closes a large gap faster than
/// buffering. Each region gets an equal share of the buffer, so regions whose commits depend on
/// each other can all make progress.
pub const HELD_COMMITS_MAX: usize = 4096;
/// Maximum size of the commits that a partition buffers while waiting for their dependencies. Each
/// is held both encoded and decoded, so 64 waiting partitions use at most 2 GiB.
pub const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of unacknowledged changes in flight to one peer. Sustaining 100,000 changes per
/// second over a 300 ms round trip requires 30,000 in flight.
pub(crate) const UNACKED_CHANGES_MAX: u64 = 65_536;
/// Maximum unacknowledged bytes in flight to one peer: the bandwidth-delay product of 2 Gbit/s at
/// 250 ms.
pub const UNACKED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Receive window of a connection, across all its streams. Exceeds the peer's send buffer by more
/// than one stalled stream, so control frames get through even when the bulk streams are full.
pub const CONNECTION_WINDOW_BYTES: usize = 2 * UNACKED_BYTES_MAX;
/// Receive window of one stream. Half of [`UNACKED_BYTES_MAX`], so one stalled replication stream
/// cannot starve the others. Allows a single stream 1 Gbit/s over a 250 ms round trip.
pub const STREAM_WINDOW_BYTES: usize = UNACKED_BYTES_MAX / 2;
/// Maximum number of client requests that a node forwards concurrently on dedicated streams. With a
/// round trip of 80 ms, one tenant's share allows 6400 requests per second.
pub const FORWARDED_REQUESTS_MAX: usize = 2048;
/// Maximum number of requests that are proxied to or from a node. They can last for hours, so they
/// may use only half of the streams for forwarded requests.
pub const PROXIED_REQUESTS_MAX: usize = FORWARDED_REQUESTS_MAX / 2;
/// Initial receive window of a proxied body. All these windows together take 256 MiB.
pub const PROXY_WINDOW_BYTES: usize = 256 * 1024;
/// Amount by which the receive window of a large proxied body grows.
pub const PROXY_WINDOW_STEP_BYTES: usize = 4 * 1024 * 1024;
/// Maximum growth of that window: four times the data in flight at 300 Mbit/s and 100 ms.
pub const PROXY_LARGE_WINDOW_BYTES: usize = 4 * PROXY_WINDOW_STEP_BYTES;
/// Maximum number of window steps on a node, which together take 256 MiB.
pub const PROXY_WINDOW_STEPS_MAX: usize = 64;
/// Maximum number of listings that may concurrently query the Raft read index of every partition.
/// Each listing occupies one RPC call slot per partition for a round trip, and competes with Raft
/// traffic for those slots.
pub const CATCH_UPS_MAX: usize = 16;
/// Maximum number of RPC call slots that forwarded writes may occupy. Leaves half of all slots for
/// Raft traffic.
pub const FORWARDED_WRITE_SLOTS_MAX: usize = CALL_SLOTS_MAX / 2;
/// Maximum number of streams that a peer may have open on one connection:
/// [`FORWARDED_REQUESTS_MAX`] each for requests and for queries, plus 512 for replication, control
/// messages and chunk transfers.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 2 * FORWARDED_REQUESTS_MAX as u32 + 512;
/// Maximum number of concurrent incoming handshakes. Lets all nodes of a large cluster reconnect
/// within a few round trips after an outage. Above the limit, peers must retry. Once half of the
/// limit is in use, new connections must pass address validation.
pub const HANDSHAKES_MAX: usize = 64;
/// Additional handshake slots reserved for each configured node and unavailable to unknown clients:
/// one for the current attempt and one for an abandoned attempt.
pub const HANDSHAKES_RESERVED_PER_NODE: usize = 2;
/// Maximum number of established connections waiting for `accept`.
pub const ACCEPTED_CONNECTIONS_QUEUED_MAX: usize = 64;
/// Maximum number of addresses of a host name tried per connection attempt. Covers IPv4 and IPv6,
/// with room for round-robin DNS.
pub const DIAL_ADDRESSES_MAX: usize = 4;
/// Maximum length of a connection close reason. It is one sentence and must fit in a single packet.
pub const CLOSE_REASON_BYTES_MAX: usize = 200;
/// Number of recent rejected handshakes retained for the node's status.
pub const RECENT_REJECTIONS_MAX: usize = 32;

/// Size above which a partition's commits in flight count as bulk data. Takes 5 ms at 100 Mbit/s.
pub const BULK_BYTES_MIN: usize = 64 * 1024;
/// Time for which a partition's backlog has precedence after a request has last waited for it.
pub const EXPEDITE_MS: u64 = 2_000;
/// One partition may use at most `1 / UNACKED_SHARES` of the limit on unacknowledged data sent to a
/// peer. A stalled partition therefore cannot block the others.
pub(crate) const UNACKED_SHARES: usize = 4;
/// Maximum number of one partition's commits in flight to one peer. Equals the number of commits
/// that the peer can buffer per sending region in a five-region cluster. The peer would reject any
/// excess commits, which would then have to be resent along with all later commits in flight.
pub(crate) const UNACKED_COMMITS_MAX: usize = HELD_COMMITS_MAX / 4;

/// Maximum number of commits from one replication stream that may be queued, across all of its
/// partitions. Beyond this, backpressure is applied to the stream.
pub const REMOTE_COMMITS_QUEUED_MAX: usize = 1024;

/// Maximum response size of a forwarded request. Exceeds a page of [`LISTING_BYTES_MAX`] because a
/// register can have dozens of large siblings.
pub const FORWARDED_RESPONSE_BYTES_MAX: usize = 4 * LISTING_BYTES_MAX;
/// Frame size for forwarded responses. Small enough to avoid starving other streams.
pub const RESPONSE_PART_BYTES: usize = 256 * 1024;

/// Time that a commit waits for its missing dependencies to arrive before they are fetched. Longer
/// than the usual difference in delay between replication streams or links, but barely noticeable
/// to users.
pub const GAP_TIMEOUT_MS: u64 = 200;

/// Minimum bytes of a large response that must arrive per timeout period for the transfer to
/// continue. With a 10 s timeout, sixteen concurrent transfers need 0.2 Mbit/s.
pub const PROGRESS_BYTES_MIN: usize = 16 * 1024;
/// Overall deadline for downloading commits or chunks, even if the transfer makes progress. Allows
/// one megabyte at close to the minimum rate.
pub const DOWNLOAD_MS_MAX: u64 = 600_000;

/// Time without progress after which a fetch of missing commits is abandoned and retried.
pub const FETCH_TIMEOUT_MS: u64 = 10_000;

/// Maximum number of concurrent fetches per node. After an outage every partition may be missing
/// commits, and the source must still serve its own clients. Around a failed link, a conditional
/// write needs one round trip for this many busy partitions.
pub const FETCHES_MAX: usize = 32;

/// Maximum number of changes requested in one fetch. Uses at most half of the partition's buffer
/// for commits that await dependencies, so the response fits and is not discarded.
pub const FETCH_CHANGES_MAX: u64 = HELD_COMMITS_MAX as u64 / 2;

/// Maximum backoff between a partition's fetches when they return nothing.
pub const FETCH_BACKOFF_MS_MAX: u64 = 10_000;

/// Maximum number of partitions that a node resyncs concurrently. Keeps the link busy during requests
/// and merges. More would need more staging space, and pin more storage snapshots at the source.
pub const RESYNCS_MAX: usize = 8;
/// Maximum number of those partitions that are merged at once, which leaves CPU time for clients.
pub const RESYNC_MERGES_MAX: usize = 2;
/// Unacknowledged frames, of about 1 MiB each, that a node's responses of rows and commits share. Uses
/// half of a send buffer, and covers 1 Gbit/s over a round trip of 250 ms.
pub const RESPONSE_WINDOW_FRAMES: usize = 32;
/// Granularity, in changes, at which the lag of resync sources is compared. The nearest region wins
/// a tie. Log shipping quickly delivers the remaining changes.
pub(crate) const RESYNC_SOURCE_LAG_CHANGES_MAX: u64 = 10_000;
/// Time without progress after which a resync transfer fails. Allows for disk I/O at both ends.
pub const RESYNC_TIMEOUT_MS: u64 = 10_000;
/// Timeout for fetching the rows for a repair, which scans the whole partition. Allows for 25 GB at
/// 200 MB/s while clients are also served.
pub const REPAIR_TIMEOUT_MS: u64 = 500_000;
/// Maximum number of digest leaves whose rows are compared with other regions at once. These rows,
/// one sixteenth of the partition, are held in memory.
pub const COMPARED_LEAVES_MAX: usize = 64;
/// Maximum number of local row hashes sent to another region in a comparison. At 9 bytes each, they
/// fill half a frame.
pub(crate) const KNOWN_ROWS_MAX: usize = 500_000;
/// Two regions compare a partition's rows only if they are at most this many changes apart. The
/// comparison must read those changes from the log.
pub const COMPARED_CHANGES_MAX: u64 = 10_000;
/// Minimum timeout for querying the state of the other regions before a resync.
pub const RESYNC_QUERY_TIMEOUT_MS: u64 = 1_000;
/// Delay before a resync starts when no region's log can supply a partition's missing changes.
/// Waiting can avoid the resync, because one of those regions may be about to receive the changes.
pub const RESYNC_AFTER_MS: u64 = 2_000;

/// Maximum time that writes wait at startup for all other regions to report which of this region's
/// changes they have. Links connect within a second or two, and clients time out after five.
pub const INCARNATION_CHECK_TIMEOUT_MS: u64 = 2_000;

/// Time to wait for a peer's own changes after its heartbeat announces them. Changes that are still
/// missing are then fetched. Log shipping normally delivers them much sooner.
pub const STUCK_AFTER_MS: u64 = 2_000;
/// Maximum time to postpone fetching a partition's missing changes while the peer is still
/// delivering changes for other partitions. The missing changes may just be queued behind that
/// traffic, which drains within a few seconds.
pub(crate) const STUCK_AFTER_MS_MAX: u64 = 20_000;

/// Maximum number of partition leaders queried concurrently during a home region handover. Each
/// leader reports which writes the new home region needs. It first waits for its in-flight writes,
/// which is usually quick.
pub const DRAINING_PARTITIONS_MAX: usize = 64;
/// Grace period before a leader in a multi-node region concludes that local data was lost.
/// Throughout this period, peers must report changes from this region that the leader does not
/// have. The value is twice the time that a deposed leader takes to be suspected and step down
/// (decision 0018).
pub const LOCAL_LOSS_AFTER_MS: u64 = 2_000;

/// Maximum bytes of Raft entries in one message to a follower, unless a single entry is larger.
/// Equals the inter-region batch size, and far exceeds what is committed while one intra-region
/// message is in flight.
pub const RAFT_READ_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Number of entries retained before a group's checkpoint, per partition in the group. The log is
/// purged once it holds twice as many. A follower that is further behind receives a snapshot.
pub const RAFT_ENTRIES_RETAINED: u64 = 512;
/// Minimum size, per partition in the group, at which a Raft log is purged for being larger than
/// the group's data. Fits twice [`RAFT_ENTRIES_RETAINED`] small writes.
pub const RAFT_LOG_BYTES_MIN: u64 = 1024 * 1024;
/// Size, per partition in the group, at which a Raft log is purged regardless of the size of the
/// group's data. Limits the logs of 64 partitions to 4 GiB in total.
pub const RAFT_LOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Bytes of Raft log that a leader retains for a lagging follower regardless of other limits. A
/// follower that is a few large entries behind can then catch up without a snapshot.
pub const RAFT_LAGGING_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Number of recent entries cached per partition in a group, so that replicating and applying them
/// needs no storage reads. Healthy followers are at most a few entries behind.
pub const RAFT_RECENT_ENTRIES_MAX: usize = 32;
/// Maximum size of a group's entry cache, per partition in the group. 1024 partitions use at most
/// 64 MiB.
pub const RAFT_RECENT_BYTES_MAX: usize = 64 * 1024;
/// Maximum commit bytes from consecutive entries that a member applies in one write. Beyond this
/// size, per-byte cost dominates per-write cost.
pub const APPLY_BATCH_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of the subject of a decision among regions. Fits a tenant's namespace and a
/// region, and leaves room for the prefix of the record's key.
pub(crate) const AGREEMENT_SUBJECT_BYTES_MAX: usize = 512;
/// Maximum size of a value that regions agree on. Fits the addresses of a few thousand nodes.
pub const AGREEMENT_VALUE_BYTES_MAX: usize = 256 * 1024;

/// Transmit queue capacity per direction in `atoll wan`: 84 ms at 100 Mbit/s. Excess packets are
/// dropped, as in a router.
pub const WAN_QUEUE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum queueing delay in `atoll wan`, which matters on slow links. A packet delayed any longer
/// would already have been retransmitted.
pub const WAN_QUEUE_MS_MAX: u64 = 2_000;
/// Maximum bytes in flight per direction in `atoll wan`: 1 Gbit/s with 250 ms one-way latency.
pub const WAN_HELD_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Memory overhead charged per delayed packet in addition to its payload, so that the number of
/// small packets is also bounded.
pub const WAN_HELD_PACKET_BYTES: usize = 128;
/// Maximum number of senders tracked per `atoll wan` listener. Each node uses one socket, so this
/// allows many restarts. At the limit, the least recently active sender is evicted.
pub const WAN_FLOWS_MAX: usize = 64;
/// Idle time after which `atoll wan` evicts a sender. Far above the transport's idle timeout of a
/// few seconds, so the path of a live connection never changes.
pub const WAN_FLOW_IDLE_MS_MAX: u64 = 120_000;
/// Timeout for resolving a target's host name in `atoll wan`. Packets for the target queue in the
/// socket in the meantime.
pub const WAN_RESOLVE_MS_MAX: u64 = 2_000;
/// Maximum body size of a request that reconfigures an `atoll wan` link. Fits six numbers with
/// ample whitespace.
pub const WAN_CHANGE_BYTES_MAX: usize = 4 * 1024;
