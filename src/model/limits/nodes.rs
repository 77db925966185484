//! Limits of what nodes and regions say to each other, and of what they wait for.

use crate::model::limits::{LISTING_BYTES_MAX, NODES_PER_REGION_MAX, REQUEST_TIMEOUT_MS_MAX};

/// Payload of one frame between regions: the largest commit with room for its keys, vectors and siblings in a batch.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Heartbeats inside a region whose acknowledgement still counts: 1.6 s of them. Leases that rest on older ones would be over.
pub const HEARTBEATS_UNACKNOWLEDGED_MAX: usize = 16;
/// Places for requests of this node to another one of its region that wait or are under way, and for requests that one
/// connection of such a node has under way here. 1024 partitions have a few each. Over it requests are refused here, and
/// not read there.
pub const CALL_PLACES_MAX: usize = 4096;
/// Of these, so many are for requests that take one place: a vote for each partition, while large entries have all the others.
pub const CALL_PLACES_FOR_SMALL: usize = CALL_PLACES_MAX / 4;
/// A request takes one place for each so many bytes that it begins, so that all together hold 64 MiB.
pub const CALL_PLACE_BYTES: usize = 16 * 1024;
/// Body of one request between nodes of a region: a frame with room for what is around it.
pub const CALL_BODY_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;
/// What one such request is answered with: what became of a write of many operations, with versions and tags of regions whose names
/// have full length, or the tag of a register with all siblings that it can have; all other answers are less than a hundredth of it.
/// Answers wait for their asker to read them, so [`CALL_PLACES_MAX`] of them must fit into memory.
pub const CALL_ANSWER_BYTES_MAX: usize = 128 * 1024;
/// Words that say why there is no answer: some sentences.
pub const CALL_REASON_BYTES_MAX: usize = 1024;
/// Bytes of requests or answers that are put into one frame, unless a single one is larger: a fraction of a millisecond
/// on a network inside a region.
pub const CALL_FRAME_BYTES: usize = 256 * 1024;
/// How long one request waits for its answer at most, in milliseconds: as long as a request of a client may. A place is
/// held as long.
pub const CALL_TIMEOUT_MS_MAX: u64 = REQUEST_TIMEOUT_MS_MAX;

/// How often a node that is not bootstrapped asks the others, in milliseconds: an operator who starts a region notices nothing.
pub const BOOTSTRAP_ASK_INTERVAL_MS: u64 = 200;
/// How old the answer of another node may be when a region is bootstrapped, in milliseconds: some questions may be lost, and a
/// node that has gone away again is waited for.
pub const BOOTSTRAP_ANSWER_MS_MAX: u64 = 2000;
/// How often a node that is not bootstrapped says for whom it waits, in milliseconds.
pub const BOOTSTRAP_LOG_INTERVAL_MS: u64 = 5000;
/// Questions of other nodes about the bootstrap that wait here: each node asks one at a time.
pub const BOOTSTRAP_QUESTIONS_MAX: usize = NODES_PER_REGION_MAX;

/// Bytes of commits in one batch, unless a single commit is larger: two fill a typical window at 100 ms and 160 Mbit/s.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Commits that a partition holds back while it waits for their dependencies; beyond it the sender is told to
/// rewind, since a hole that large is filled faster by sending again than by keeping everything. The regions share it
/// evenly, so that those that depend on each other advance together.
pub const HELD_COMMITS_MAX: usize = 4096;
/// The same in bytes. Each is there as it came and decoded: 64 partitions that all wait stay under 2 GiB.
pub const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Changes on their way to one peer without acknowledgement. 100 k changes/s at 300 ms round trip need 30 k.
pub const UNACKED_CHANGES_MAX: u64 = 65_536;
/// The same in bytes: a bandwidth-delay product of 2 Gbit/s at 250 ms.
pub const UNACKED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Unread bytes that a peer may send on one connection, all streams together: whatever is on its way without
/// acknowledgement fits, and one more frame, so that control frames pass while the lanes are full.
pub const CONNECTION_WINDOW_BYTES: usize = UNACKED_BYTES_MAX + FRAME_BYTES_MAX;
/// Unread bytes that a peer may send on one stream: half of [`UNACKED_BYTES_MAX`], so that one lane that stands still
/// cannot take the connection from the others. 1 Gbit/s at 250 ms for a single lane.
pub const STREAM_WINDOW_BYTES: usize = UNACKED_BYTES_MAX / 2;
/// Client requests that a node has forwarded on streams of their own. With a round trip of 80 ms,
/// one tenant's share allows 6400 requests per second.
pub const FORWARDED_REQUESTS_MAX: usize = 2048;
/// Listings that query the read index of every partition at a time. Each takes a call slot per
/// partition for one round trip, and Raft needs the same slots.
pub const CATCH_UPS_MAX: usize = 16;
/// Call slots that forwarded writes may occupy. The other half is left to Raft.
pub const FORWARDED_WRITE_SLOTS_MAX: usize = CALL_PLACES_MAX / 2;
/// Streams that a peer may have open on one connection: [`FORWARDED_REQUESTS_MAX`], and 512 for
/// lanes, control messages and chunks.
pub const STREAMS_PER_CONNECTION_MAX: u32 = FORWARDED_REQUESTS_MAX as u32 + 512;
/// Incoming handshakes at a time. All nodes of a large cluster that dial at once after an outage are through within
/// a few round trips; above it peers are told to come again. From half of it on, a peer must first prove its address.
pub const HANDSHAKES_MAX: usize = 64;
/// As many more for each node of the configuration, which strangers cannot take: one for its connection, and one for the attempt that it has
/// given up before.
pub const HANDSHAKES_KEPT: usize = 2;
/// Connections whose handshake is done and that wait to be taken by `accept`.
pub const ACCEPTED_CONNECTIONS_QUEUED_MAX: usize = 64;
/// Addresses of one host name that are tried in one dial: an IPv4 and an IPv6 address, with room for round robin.
pub const DIAL_ADDRESSES_MAX: usize = 4;
/// Bytes of the words that go with closing a connection: one sentence, and it must fit into one packet.
pub const CLOSE_REASON_BYTES_MAX: usize = 200;
/// Refused handshakes that a node remembers, for its status.
pub const REFUSALS_KEPT_MAX: usize = 32;

/// One partition may take up one n-th of these at most, so that one that stands still leaves room for the others.
pub const UNACKED_SHARES: usize = 4;
/// Commits of one partition on their way to one peer: as many as it holds back of each of four other regions. It takes them in before it has
/// applied them, and would refuse more; these, and all that is behind them on its way, would be sent again.
pub const UNACKED_COMMITS_MAX: usize = HELD_COMMITS_MAX / 4;

/// Remote commits queued at a partition, by peer, before its lane is held back.
pub const REMOTE_COMMITS_QUEUED_MAX: usize = 1024;

/// An answer that another node gives in this one's stead: more than a page of [`LISTING_BYTES_MAX`], since a register may have dozens
/// of large siblings.
pub const FORWARDED_ANSWER_BYTES_MAX: usize = 4 * LISTING_BYTES_MAX;
/// One frame of such an answer: small enough that other streams get their turn.
pub const ANSWER_PART_BYTES: usize = 256 * 1024;

/// How long a commit waits for what must come before it until somebody is asked for that: longer than lanes of one
/// link, or two links, usually differ; short against what a person notices.
pub const GAP_TIMEOUT_MS: u64 = 200;

/// Bytes of a large answer that must come within its timeout for it to go on. In ten seconds, sixteen of them get so many over 0.2 Mbit/s.
pub const PROGRESS_BYTES_MIN: usize = 16 * 1024;
/// How long commits that are fetched, or chunks, may take however steadily they come: a megabyte at nearly that pace.
pub const DOWNLOAD_MS_MAX: u64 = 600_000;

/// How long a fetch of missing commits may stand still before it is given up and asked anew.
pub const FETCH_TIMEOUT_MS: u64 = 10_000;

/// Fetches of a node that are under way at a time. After an outage all its partitions may lack something, and whoever is asked
/// has clients of its own.
pub const FETCHES_MAX: usize = 8;

/// Changes that one fetch asks for: half of what a partition holds back, so that the answer is not thrown away.
pub const FETCH_CHANGES_MAX: u64 = HELD_COMMITS_MAX as u64 / 2;

/// Longest pause between fetches that bring a partition nothing.
pub const FETCH_BACKOFF_MS_MAX: u64 = 10_000;

/// Partitions of a node that get rows of another region at a time: one is joined while another one comes. More would take processors from
/// the clients of whoever is near, and views of the store from the source.
pub const FILLINGS_MAX: usize = 2;
/// How far a nearby region may be behind a distant one, in changes of a partition, and still be who gives its rows: what it lacks
/// comes by the log within moments.
pub const FILLING_NEAR_CHANGES: u64 = 10_000;
/// How long rows may stand still, which one disk reads and another writes.
pub const FILLING_TIMEOUT_MS: u64 = 10_000;
/// How long the few rows may take that repair others, for which the whole partition is read: 25 GB at 200 MB/s, while clients are served.
pub const REPAIR_TIMEOUT_MS: u64 = 500_000;
/// Leaves of the digest whose rows are compared with other regions at a time: a sixteenth of a partition is in memory.
pub const COMPARED_LEAVES_MAX: usize = 64;
/// Rows of them that another region is told to be here, by hashes of 9 bytes: half a frame.
pub const KNOWN_ROWS_MAX: usize = 500_000;
/// How far regions may be apart to be compared, in changes of a partition: those in between are read from the log.
pub const COMPARED_CHANGES_MAX: u64 = 10_000;
/// How long the other regions may take to say what they have.
pub const FILLING_ASK_MS: u64 = 1_000;
/// How long a partition must have lacked what no log has until it gets rows instead: a region that was asked in vain may be about
/// to get it.
pub const FILLING_AFTER_MS: u64 = 2_000;

/// How long writes wait after a start until all other regions have said how far they know this one to have come: links are made in a
/// second or two, and clients wait for five.
pub const NAMING_TIMEOUT_MS: u64 = 2_000;

/// How long a peer's own changes may be missing, though its heartbeats tell of them, until they are fetched: the lanes
/// bring them much sooner unless something went wrong.
pub const STUCK_AFTER_MS: u64 = 2_000;
/// How long they may be missing while changes of other partitions come in, for which they may only wait: what is on its way takes
/// a few seconds.
pub const STUCK_AFTER_MS_MAX: u64 = 20_000;

/// Partitions whose leaders are asked at a time what a new home must have: each waits for what it has under way, and few wait
/// long.
pub const DRAINING_PARTITIONS_MAX: usize = 64;
/// How long a leader among several nodes hears of its own region's changes that it lacks until its disk counts as the one that
/// has lost them: twice the silence after which a leader that was deposed is given up, by itself too (decision 0018).
pub const OWN_LOSS_AFTER_MS: u64 = 2_000;

/// Bytes of raft entries that one message to a follower carries (a single larger entry still goes): as a batch between
/// regions, and far above what commits while a message within the region is under way.
pub const RAFT_READ_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Entries of a group that stay in its log after they were applied, and as many again before it is cut: who lacks more is sent the
/// whole partition.
pub const RAFT_ENTRIES_KEPT: u64 = 512;
/// A group's log is also truncated when it is larger than its partition, but not below this size.
/// It holds twice [`RAFT_ENTRIES_KEPT`] entries of small writes.
pub const RAFT_LOG_BYTES_MIN: u64 = 1024 * 1024;
/// Size at which a group's log is truncated however large its partition is: 4 GiB for 64
/// partitions.
pub const RAFT_LOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Bytes that a leader keeps in any case for a lagging follower, so that a follower that is a few
/// large entries behind does not need a snapshot.
pub const RAFT_LAGGING_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The last entries of a group that stay in memory, so that sending and applying them reads nothing from the store: followers
/// are a few behind at most, unless they have failed.
pub const RAFT_RECENT_ENTRIES_MAX: usize = 32;
/// Their bytes: 1024 partitions then hold 64 MiB at most, and a few for small writes.
pub const RAFT_RECENT_BYTES_MAX: usize = 64 * 1024;
/// Bytes of the commits of several entries that a member puts into its rows with one write. Beyond that the bytes cost, not the writes.
pub const APPLIED_TOGETHER_BYTES_MAX: usize = 64 * 1024;

/// Bytes that wait before the transmitter of one direction of `atoll wan`; what does not fit is dropped, as by a router:
/// 84 ms at 100 Mbit/s.
pub const WAN_QUEUE_BYTES_MAX: u64 = 1024 * 1024;
/// The same in time, for thin links: later the packet would be of no use, as it was sent again.
pub const WAN_QUEUE_MS_MAX: u64 = 2_000;
/// Bytes on their way in one direction of `atoll wan`: 1 Gbit/s over 250 ms one way.
pub const WAN_HELD_BYTES_MAX: usize = 32 * 1024 * 1024;
/// What one held packet counts beyond its payload: the memory of its entry, so that small packets are bounded, too.
pub const WAN_HELD_PACKET_BYTES: usize = 128;
/// Senders that one listener of `atoll wan` knows at a time. A node has one socket, so this is one of many restarts;
/// over it the one that was silent for longest is forgotten.
pub const WAN_FLOWS_MAX: usize = 64;
/// Silence after which a sender is forgotten: far beyond the transport's idle timeout of seconds, so that the path of a
/// living connection never changes.
pub const WAN_FLOW_IDLE_MS_MAX: u64 = 120_000;
/// Time to resolve the name of a target; packets to it wait in the socket meanwhile.
pub const WAN_RESOLVE_MS_MAX: u64 = 2_000;
/// Body of a call that changes a link of `atoll wan`: six numbers, generously spaced.
pub const WAN_CHANGE_BYTES_MAX: usize = 4 * 1024;
