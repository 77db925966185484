//! Resource pools for client requests, with a limit on how much of each pool one client may use
//! (decision 0047).
//!
//! A request reserves capacity from its client's [`PoolShare`] first, and then from the node-wide pool.
//! A client that has exhausted its share therefore never queues in front of other clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use atoll_core::model::time::Tick;
use atoll_core::model::{RequestError, limits};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The name and size of a [`Budget`] or [`Queue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolDefinition {
    /// The name in metrics and documentation.
    pub name: &'static str,
    /// The number of bytes, requests or permits per node.
    pub capacity: usize,
}

/// A resource pool without a wait queue. Requests are rejected while the pool is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Budget {
    Requests,
    BodyBytes,
    ResponseBytes,
    /// The state of open change feeds, and their unsent checkpoints.
    FeedBytes,
}

impl Budget {
    pub const ALL: [Self; 4] = [
        Self::Requests,
        Self::BodyBytes,
        Self::ResponseBytes,
        Self::FeedBytes,
    ];

    pub const fn definition(self) -> PoolDefinition {
        let (name, capacity) = match self {
            Self::Requests => ("requests", limits::ADMITTED_REQUESTS_MAX),
            Self::BodyBytes => ("body_bytes", limits::ADMITTED_BYTES_MAX),
            Self::ResponseBytes => ("response_bytes", limits::RESPONSE_BYTES_MAX),
            Self::FeedBytes => ("feed_bytes", limits::FEED_BYTES_MAX),
        };
        PoolDefinition { name, capacity }
    }
}

/// A pool in which requests wait for permits in FIFO order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Uploads that are buffering a chunk in memory.
    Uploads,
    /// Chunks that are being written to the disks of the region.
    StoredChunks,
    /// Local chunks that are being sent to clients.
    ReadChunks,
    /// Reserve capacity for the first chunk of a download, used when `ReadChunks` is exhausted.
    FirstChunks,
    /// Chunks that are fetched from other nodes.
    FetchedChunks,
    /// Reads of many rows.
    Scans,
    /// Listings that merge pages from several nodes.
    Gathers,
    /// Reads that span many partitions and request a read index from the leader of each partition.
    CatchUps,
    /// Requests forwarded to other regions. Each occupies a QUIC stream, including while it waits on
    /// the remote node.
    ForwardedRequests,
    /// Requests forwarded to another node of this region. Each occupies a QUIC stream.
    NodeRequests,
    /// Queries of other regions that need no further permit. Each occupies a QUIC stream.
    ///
    /// One request can pass through `ForwardedRequests`, `NodeRequests` and this queue, in that
    /// order and on different nodes. With a common queue, two busy nodes would deadlock.
    RegionQueries,
    /// Keys of bulk deletes that are in flight, beyond one per request.
    BulkDeletes,
    /// Writes forwarded to a partition leader. They share a limited number of RPC slots with Raft
    /// traffic, and each permit represents one slot.
    ForwardedWrites,
    /// Merge handlers that are being compiled or executed.
    Merges,
    /// Requests that are proxied to or from this node. Each has a small receive window.
    ProxiedRequests,
    /// Large receive windows for proxied transfers.
    ProxyWindows,
}

impl Queue {
    pub const ALL: [Self; 16] = [
        Self::Uploads,
        Self::StoredChunks,
        Self::ReadChunks,
        Self::FirstChunks,
        Self::FetchedChunks,
        Self::Scans,
        Self::Gathers,
        Self::CatchUps,
        Self::ForwardedRequests,
        Self::NodeRequests,
        Self::RegionQueries,
        Self::BulkDeletes,
        Self::ForwardedWrites,
        Self::Merges,
        Self::ProxiedRequests,
        Self::ProxyWindows,
    ];

    pub const fn definition(self) -> PoolDefinition {
        let (name, capacity) = match self {
            Self::Uploads => ("uploads", limits::UPLOADS_MAX),
            Self::StoredChunks => ("stored_chunks", limits::STORED_CHUNKS_MAX),
            Self::ReadChunks => ("read_chunks", limits::READ_CHUNKS_MAX),
            Self::FirstChunks => ("first_chunks", limits::OPENED_CHUNKS_MAX),
            Self::FetchedChunks => ("fetched_chunks", limits::FETCHED_CHUNKS_MAX),
            Self::Scans => ("scans", limits::SCANS_MAX),
            Self::Gathers => ("gathers", limits::GATHERS_MAX),
            Self::CatchUps => ("catch_ups", limits::CATCH_UPS_MAX),
            Self::ForwardedRequests => ("forwarded_requests", limits::FORWARDED_REQUESTS_MAX),
            Self::NodeRequests => ("node_requests", limits::FORWARDED_REQUESTS_MAX),
            Self::RegionQueries => ("region_queries", limits::FORWARDED_REQUESTS_MAX),
            Self::BulkDeletes => ("bulk_deletes", limits::BULK_DELETES_MAX),
            Self::ForwardedWrites => ("forwarded_writes", limits::FORWARDED_WRITE_SLOTS_MAX),
            Self::Merges => ("merges", limits::MERGES_MAX),
            Self::ProxiedRequests => ("proxied_requests", limits::PROXIED_REQUESTS_MAX),
            Self::ProxyWindows => ("proxy_windows", limits::PROXY_WINDOW_STEPS_MAX),
        };
        PoolDefinition { name, capacity }
    }

    /// Returns the error for a request that timed out waiting for a permit.
    pub fn exhausted(self) -> RequestError {
        let name = self.definition().name.replace('_', " ");
        RequestError::Overloaded(format!(
            "this node has reached its limit of concurrent {name}, in total or for your tenant; \
             retry in a second"
        ))
    }
}

/// The kind of client that a [`PoolShare`] belongs to. The kind determines the size of the share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ShareKind {
    /// The whole node.
    #[default]
    Node,
    /// All access keys of one tenant.
    Tenant,
    /// One access key that has no tenant.
    Key,
    /// All anonymous clients together.
    Anonymous,
}

impl ShareKind {
    /// Returns how much of a pool's total `capacity` this kind of client may use.
    pub fn of(self, capacity: usize) -> usize {
        match self {
            Self::Node => capacity,
            Self::Tenant | Self::Key => (capacity / 4).max(2),
            Self::Anonymous => (capacity / 8).max(1),
        }
    }
}

/// Usage of every pool by one client, or by the whole node.
#[derive(Debug)]
pub struct PoolShare {
    kind: ShareKind,
    budgets: [AtomicUsize; Budget::ALL.len()],
    queues: [Arc<Semaphore>; Queue::ALL.len()],
    /// Lets one request at a time through [`Self::throttle`].
    throttle: Semaphore,
    policy_debt: Debt,
    /// Rate limiter for the stored bytes that are read to execute this client's writes.
    read_debt: Debt,
}

/// A token bucket that is charged after the work is done, when the cost is known. Stores the
/// monotonic time, in microseconds, at which the bucket will be full again.
#[derive(Debug, Default)]
struct Debt(AtomicU64);

impl Debt {
    fn is_within(&self, burst_ms: u64, now: Tick) -> bool {
        self.0.load(Ordering::Relaxed) <= now.as_micros() + burst_ms * 1000
    }

    fn add(&self, amount: u64, per_second: u64, now: Tick) {
        self.0.fetch_max(now.as_micros(), Ordering::Relaxed);
        self.0
            .fetch_add(amount * 1_000_000 / per_second, Ordering::Relaxed);
    }
}

impl Default for PoolShare {
    fn default() -> Self {
        Self::new(ShareKind::Node)
    }
}

impl PoolShare {
    pub fn new(kind: ShareKind) -> Self {
        Self {
            kind,
            budgets: Default::default(),
            queues: Queue::ALL.map(|queue| Arc::new(Semaphore::new(kind.of(queue.definition().capacity)))),
            throttle: Semaphore::new(1),
            policy_debt: Debt::default(),
            read_debt: Debt::default(),
        }
    }

    pub fn kind(&self) -> ShareKind {
        self.kind
    }

    /// Reserves `amount` from a pool for a request that has already reserved `held`. Returns
    /// `false` if there is not enough capacity.
    ///
    /// The last quarter of the capacity is available only to small allocations. A request may
    /// exceed its client's share if no other request is using the share, so that even the largest
    /// valid request can succeed.
    pub(super) fn take(&self, budget: Budget, amount: usize, held: usize) -> bool {
        let size = self.kind.of(budget.definition().capacity);
        let is_large = match budget {
            Budget::Requests => false,
            Budget::BodyBytes => held + amount > limits::SMALL_BODY_BYTES_MAX,
            Budget::ResponseBytes => amount > limits::VALUE_RESPONSE_BYTES_MAX,
            // New feeds leave room for the checkpoints and the growth of open feeds.
            Budget::FeedBytes => amount >= limits::FEED_BASE_BYTES,
        };
        let limit = if is_large { size - size / 4 } else { size };
        let before = self.budgets[budget as usize].fetch_add(amount, Ordering::Relaxed);
        let fits = before + amount <= limit || (before == held && self.kind != ShareKind::Node);
        if !fits {
            self.release(budget, amount);
        }
        fits
    }

    pub(super) fn release(&self, budget: Budget, amount: usize) {
        self.budgets[budget as usize].fetch_sub(amount, Ordering::Relaxed);
    }

    /// Returns the amount of a budget that is in use.
    pub(crate) fn used(&self, budget: Budget) -> usize {
        self.budgets[budget as usize].load(Ordering::Relaxed)
    }

    pub fn is_exhausted(&self, budget: Budget) -> bool {
        self.used(budget) >= self.kind.of(budget.definition().capacity)
    }

    /// Returns the number of permits of a queue that are in use.
    pub(crate) fn permits_used(&self, queue: Queue) -> usize {
        self.kind.of(queue.definition().capacity) - self.queues[queue as usize].available_permits()
    }

    /// Waits for `count` permits from `queue`. The count is capped at the total number of permits
    /// in this share.
    pub(super) async fn acquire(&self, queue: Queue, count: usize) -> OwnedSemaphorePermit {
        let count = count.min(self.kind.of(queue.definition().capacity));
        let count = u32::try_from(count).expect("queue capacities fit in 32 bits");
        let permit = Arc::clone(&self.queues[queue as usize]).acquire_many_owned(count);
        permit.await.expect("the semaphore is never closed")
    }

    pub(super) fn try_acquire(&self, queue: Queue) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.queues[queue as usize]).try_acquire_owned().ok()
    }

    /// Returns whether at most half of the permits are in use.
    pub(super) fn is_half_free(&self, queue: Queue) -> bool {
        self.permits_used(queue) <= self.kind.of(queue.definition().capacity) / 2
    }

    /// Yields to other runnable tasks. Call this before a computation that takes a millisecond or
    /// more.
    ///
    /// Only one of this client's requests proceeds per scheduler round. Thousands of expensive
    /// requests therefore delay other clients no more than a single request does.
    pub async fn throttle(&self) {
        let _permit = self.throttle.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns whether this client may start another expensive policy evaluation.
    pub fn has_policy_credit(&self, now: Tick) -> bool {
        self.policy_debt.is_within(limits::POLICY_BURST_MS, now)
    }

    pub fn charge_policy_steps(&self, steps: u32, now: Tick) {
        self.policy_debt
            .add(steps.into(), limits::POLICY_STEPS_PER_SECOND, now);
    }

    pub(super) fn has_read_credit(&self, now: Tick) -> bool {
        self.read_debt.is_within(limits::WRITE_READ_BURST_MS, now)
    }

    pub(super) fn charge_read_bytes(&self, bytes: usize, now: Tick) {
        self.read_debt
            .add(bytes as u64, limits::WRITE_READ_BYTES_PER_SECOND, now);
    }
}

/// Holds [`Queue`] permits from both the client's share and the node-wide pool. The permits are
/// released on drop.
#[derive(Debug)]
pub struct Permit {
    pub(super) _client: Option<OwnedSemaphorePermit>,
    pub(super) _node: OwnedSemaphorePermit,
}

#[cfg(test)]
#[path = "pools_test.rs"]
mod tests;
