//! Shared state of the link to one remote node: connections, errors, watermarks and liveness.
//!
//! For the state of the node's region as a whole, see
//! [`PeerRegion`](crate::state::peer_region::PeerRegion).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use atoll_core::format::Ping;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::health::{ClockOffsets, FailureDetector};
use atoll_core::model::ids::{Incarnation, PartitionCount, PartitionId};
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::{CloseCode, Connection, DialTarget, Traffic};
use atoll_runtime::telemetry::{Counter, Histogram, exponential_bounds};
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::Mutex;

use crate::state::routing::NeighborState;

/// How long a link stays quarantined after the last rejected timestamp. The sender retries every
/// second.
pub const QUARANTINE: Duration = Duration::from_secs(3);

/// Time for this process to read the messages that arrived while it was paused.
const SILENCE_CONFIRMATION_MS: u64 = 200;
/// Time to connect despite lost handshake packets, or to elect a leader. Shorter than the default
/// request timeout, so that a request can continue without the peer afterward.
const RECOVERY_MS: u64 = 4000;
/// Time to dial a peer that has already reconnected: a dial timeout, the longest backoff and a handshake.
const REDIAL_MS: u64 = 12_000;

const AUTH_KEY_MISMATCH: &str = "the peer's auth.key differs from this node's, so access keys created on one node may not \
     work on the other: copy the same file to all nodes and run `atoll config reload`";

/// Histogram bounds for changes per batch. By default a batch is full at 100 changes, but the last
/// commit added to a batch can push it past that size.
const BATCH_CHANGES_BOUNDS: [u64; 11] = exponential_bounds(1, 2);
/// Histogram bounds for bytes per batch, up to the frame size.
const BATCH_BYTES_BOUNDS: [u64; 10] = exponential_bounds(256, 4);

/// State shared by the links to all nodes of a remote region.
#[derive(Default)]
pub struct RegionLink {
    /// Whether an operator has paused the links from the local side.
    pub(super) is_paused: AtomicBool,
    pub(super) shipped: ShippingStats,
    /// Notified on each heartbeat, and when a connection, pause, quarantine or leader changes.
    pub(super) liveness_changed: ChangeNotifier,
    pub(super) watermark_changed: ChangeNotifier,
}

/// Statistics on the batches shipped to a region.
pub struct ShippingStats {
    /// Changes per batch.
    pub changes: Histogram,
    /// Bytes per batch on the wire.
    pub bytes: Histogram,
    /// Total bytes before compression.
    pub uncompressed_bytes: Counter,
}

impl Default for ShippingStats {
    fn default() -> Self {
        Self {
            changes: Histogram::new(&BATCH_CHANGES_BOUNDS),
            bytes: Histogram::new(&BATCH_BYTES_BOUNDS),
            uncompressed_bytes: Counter::default(),
        }
    }
}

impl ShippingStats {
    /// Records a shipped batch.
    pub fn record(&self, changes: u64, uncompressed_bytes: u64, bytes: u64) {
        self.changes.observe(changes);
        self.bytes.observe(bytes);
        self.uncompressed_bytes.add(uncompressed_bytes);
    }
}

/// A period during which one end of the link rejects the other end's timestamps.
struct Quarantine {
    until: Tick,
    reason: String,
}

struct Inner {
    is_paused_by_peer: bool,
    outbound: Option<Arc<dyn Connection>>,
    inbound: Vec<(u64, Arc<dyn Connection>)>,
    next_inbound_id: u64,
    last_error: Option<String>,
    /// The reason that the outbound connection needed a callback.
    dial_error: Option<String>,
    quarantine: Option<Quarantine>,
    /// Whether the shipper found that the next entries to ship are no longer in the log.
    needs_resync: bool,
    watermarks: Vec<VersionVector>,
    /// The partitions that the peer last reported leading in its region.
    leads: Arc<LeadershipClaim>,
    /// The incarnation number that the peer's region uses for new writes, as last reported by the
    /// peer.
    incarnation: Option<Incarnation>,
    /// Whether the peer's `auth.key` differs from the local one.
    has_auth_key_mismatch: bool,
    /// The last ping received from the peer.
    last_ping: Option<Ping>,
    /// Arrival time of the peer's last message.
    last_seen_at: Option<Tick>,
    /// Time of the first call to [`Link::confirm_silence`] since the peer's last message.
    silence_noticed_at: Option<Tick>,
    /// Time of the first call to [`Link::start_detection`].
    detecting_since: Option<Tick>,
    /// End of the last pause of this process that the peer was alive before.
    resumed_at: Option<Tick>,
    /// Arrival time of the first message since the connections or the peer's leadership changed.
    stable_since: Option<Tick>,
    suspicion: FailureDetector,
    clock: ClockOffsets,
    certificate_expires: Option<SystemTime>,
    /// Total traffic of closed connections.
    past_traffic: Traffic,
    /// Partitions whose digests differed from the peer's in the last comparison.
    differing: BTreeSet<PartitionId>,
}

/// A snapshot of a link's state.
#[derive(Debug, Clone)]
pub struct LinkView {
    /// End of the current quarantine for rejected timestamps, if any.
    pub quarantined_until: Option<Tick>,
    /// Whether connections are established in both directions.
    pub is_up: bool,
    /// Round-trip time, or `None` without an outbound connection.
    pub round_trip: Option<Duration>,
    /// Phi accrual suspicion level: a gap this long between messages has probability 10^-phi.
    /// `None` before the first message.
    pub phi: Option<f64>,
    /// Expiry time of the peer's certificate, if known.
    pub certificate_expires: Option<SystemTime>,
    /// The most recent error, or the reason for the quarantine while one is in effect.
    pub last_error: Option<String>,
}

/// The link to one node of another region.
pub struct Link {
    pub neighbor: NeighborState,
    target: DialTarget,
    region: Arc<RegionLink>,
    /// The partitions that the peer is assumed to lead until it reports otherwise.
    default_leads: Arc<LeadershipClaim>,
    inner: Mutex<Inner>,
}

impl Link {
    /// Creates a disconnected link. The peer is expected to send a heartbeat every `heartbeat_ms`,
    /// and is assumed to lead `default_leads` until it reports otherwise.
    pub fn new(
        target: DialTarget,
        partitions: PartitionCount,
        region: Arc<RegionLink>,
        heartbeat_ms: u64,
        default_leads: LeadershipClaim,
    ) -> Self {
        let default_leads = Arc::new(default_leads);
        let inner = Inner {
            is_paused_by_peer: false,
            outbound: None,
            inbound: Vec::new(),
            next_inbound_id: 0,
            last_error: None,
            dial_error: None,
            quarantine: None,
            needs_resync: false,
            watermarks: vec![VersionVector::new(); usize::from(partitions.get())],
            leads: Arc::clone(&default_leads),
            incarnation: None,
            has_auth_key_mismatch: false,
            last_ping: None,
            last_seen_at: None,
            silence_noticed_at: None,
            detecting_since: None,
            resumed_at: None,
            stable_since: None,
            suspicion: FailureDetector::new(heartbeat_ms),
            clock: ClockOffsets::default(),
            certificate_expires: None,
            past_traffic: Traffic::default(),
            differing: BTreeSet::new(),
        };
        Self {
            neighbor: NeighborState::default(),
            target,
            region,
            default_leads,
            inner: Mutex::new(inner),
        }
    }

    /// Returns the node at the other end of the link.
    pub fn peer(&self) -> PeerNode {
        PeerNode::from(&self.target)
    }

    /// Returns the details needed to dial the peer.
    pub fn target(&self) -> &DialTarget {
        &self.target
    }

    /// Returns whether a local operator has paused the links to the peer's region.
    pub fn is_paused(&self) -> bool {
        self.region.is_paused.load(Ordering::Acquire)
    }

    /// Returns whether the peer has reported that the link is paused on its side.
    pub fn is_paused_by_peer(&self) -> bool {
        self.inner.lock().is_paused_by_peer
    }

    /// Returns whether connections are established in both directions.
    pub fn is_up(&self) -> bool {
        self.inner.lock().is_up()
    }

    /// Returns whether the peer has connected, but this node cannot send requests yet.
    pub fn is_inbound_only(&self) -> bool {
        let inner = self.inner.lock();
        inner.outbound.is_none() && !inner.inbound.is_empty()
    }

    /// Closes the connections in both directions.
    pub(super) fn close(&self, code: CloseCode, reason: &str) {
        let mut inner = self.inner.lock();
        let inbound = std::mem::take(&mut inner.inbound);
        self.notify_liveness();
        for (_, connection) in &inbound {
            inner.past_traffic += connection.traffic();
        }
        let outbound = inner.outbound.clone();
        drop(inner);
        let inbound = inbound.into_iter().map(|(_, connection)| connection);
        for connection in inbound.chain(outbound) {
            connection.close(code, reason);
        }
    }

    /// Records the latest error, which also shows that the peer has not paused the link.
    pub fn record_error(&self, error: String) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error);
        inner.is_paused_by_peer = false;
        self.notify_liveness();
    }

    /// Records that the outbound connection ended because the peer has paused the link.
    pub fn record_peer_pause(&self, error: String) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error);
        inner.is_paused_by_peer = true;
        self.notify_liveness();
    }

    /// Sets or clears the reason that the outbound connection needed a callback.
    pub(crate) fn set_dial_error(&self, error: Option<String>) {
        self.inner.lock().dial_error = error;
    }

    /// Sets or clears the outbound connection. A new connection clears the last error.
    pub fn set_outbound(&self, connection: Option<Arc<dyn Connection>>) {
        let mut inner = self.inner.lock();
        if let Some(connection) = &connection {
            inner.certificate_expires = Some(connection.peer().certificate_expires);
            inner.last_error = None;
            inner.is_paused_by_peer = false;
        }
        if let Some(closed) = std::mem::replace(&mut inner.outbound, connection) {
            inner.past_traffic += closed.traffic();
            inner.stable_since = None;
            inner.dial_error = None;
        }
        self.notify_liveness();
    }

    /// Returns the outbound connection, which is used to send requests.
    pub fn outbound(&self) -> Option<Arc<dyn Connection>> {
        self.inner.lock().outbound.clone()
    }

    /// Registers an inbound connection and returns its ID, or `None` if the link is paused.
    pub fn add_inbound(&self, connection: Arc<dyn Connection>) -> Option<u64> {
        let mut inner = self.inner.lock();
        // Checked under the lock: pausing sets the flag first and then closes all registered
        // connections.
        if self.is_paused() {
            return None;
        }
        let id = inner.next_inbound_id;
        inner.next_inbound_id += 1;
        inner.inbound.push((id, connection));
        inner.stable_since = None;
        self.notify_liveness();
        Some(id)
    }

    /// Unregisters an inbound connection. Returns whether this changed the set of partitions that
    /// the peer is believed to lead.
    ///
    /// Removing the last connection discards the peer's leadership claims. Otherwise, if its region
    /// were rebuilt with lower Raft terms, a permanently failed node would be treated as the leader
    /// forever.
    pub fn remove_inbound(&self, id: u64) -> bool {
        let mut inner = self.inner.lock();
        if let Some(index) = inner.inbound.iter().position(|(other, _)| *other == id) {
            let (_, closed) = inner.inbound.remove(index);
            self.notify_liveness();
            inner.past_traffic += closed.traffic();
        }
        if !inner.inbound.is_empty() {
            return false;
        }
        inner.incarnation = None;
        self.notify_liveness();
        inner.set_leads(Arc::clone(&self.default_leads))
    }

    /// Records the partitions that the peer leads. Returns whether they changed.
    pub fn set_leads(&self, leads: Arc<LeadershipClaim>) -> bool {
        let is_new = self.inner.lock().set_leads(leads);
        if is_new {
            self.notify_liveness();
        }
        is_new
    }

    /// Records the incarnation number that the peer's region uses for new writes. `None` means that
    /// the region has not confirmed its incarnation.
    pub fn set_incarnation(&self, incarnation: Option<Incarnation>) {
        self.inner.lock().incarnation = incarnation;
        self.notify_liveness();
    }

    /// Returns the incarnation number that the peer's region uses for new writes, as last reported
    /// by the peer.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.inner.lock().incarnation
    }

    /// Records whether the peer's `auth.key` differs from the local one.
    pub fn set_auth_key_mismatch(&self, is_mismatch: bool) {
        self.inner.lock().has_auth_key_mismatch = is_mismatch;
    }

    /// Returns whether the peer's `auth.key` differs from the local one, as last reported.
    pub fn has_auth_key_mismatch(&self) -> bool {
        self.inner.lock().has_auth_key_mismatch
    }

    /// Returns the partitions that the peer leads in its region, as last reported.
    pub fn leads(&self) -> Arc<LeadershipClaim> {
        Arc::clone(&self.inner.lock().leads)
    }

    /// Quarantines the link until the given time because either end rejected a timestamp.
    pub fn quarantine(&self, until: Tick, error: String) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error.clone());
        inner.quarantine = Some(Quarantine { until, reason: error });
        self.notify_liveness();
    }

    pub fn is_quarantined(&self, now: Tick) -> bool {
        self.inner.lock().quarantine(now).is_some()
    }

    /// Returns whether the entries that the peer needs next are no longer in the log.
    pub fn needs_resync(&self) -> bool {
        self.inner.lock().needs_resync
    }

    /// Records whether the entries that the peer needs next are no longer in the log.
    pub fn set_needs_resync(&self, needs_resync: bool) {
        self.inner.lock().needs_resync = needs_resync;
    }

    /// Records the version vector that the peer has durably applied for a partition.
    pub fn set_watermark(&self, partition: PartitionId, watermark: &VersionVector) {
        self.inner.lock().watermarks[usize::from(partition.0)].clone_from(watermark);
        self.region.watermark_changed.notify();
    }

    /// Returns the last known version vector that the peer has durably applied for a partition.
    pub fn watermark(&self, partition: PartitionId) -> VersionVector {
        self.inner.lock().watermarks[usize::from(partition.0)].clone()
    }

    /// Records the peer's latest ping. Pass `None` when a new connection starts.
    pub fn set_last_ping(&self, ping: Option<Ping>) {
        self.inner.lock().last_ping = ping;
        self.notify_liveness();
    }

    /// Returns the last ping received from the peer.
    pub fn last_ping(&self) -> Option<Ping> {
        self.inner.lock().last_ping
    }

    /// Records the arrival of a message for failure detection.
    pub fn on_message(&self, now: Tick) {
        let mut inner = self.inner.lock();
        inner.last_seen_at = Some(now);
        inner.silence_noticed_at = None;
        inner.stable_since.get_or_insert(now);
        inner.suspicion.on_heartbeat(now);
        self.notify_liveness();
    }

    /// Records a clock offset sample from a heartbeat sent at `sent_at` on the peer's clock.
    pub fn record_clock_sample(&self, sent_at: WallTime, now: Tick) {
        let mut inner = self.inner.lock();
        let round_trip = inner.outbound.as_ref().map(|connection| connection.round_trip());
        let round_trip_ms = round_trip.unwrap_or_default().as_millis();
        inner
            .clock
            .on_heartbeat(sent_at, now, u64::try_from(round_trip_ms).unwrap_or(u64::MAX));
    }

    /// Returns how far the peer's clock is ahead of the local monotonic clock, estimated from
    /// heartbeats.
    pub fn clock_offset_ms(&self) -> Option<i64> {
        self.inner.lock().clock.offset_ms()
    }

    /// Excludes time during which this process was paused from failure detection, so that the peer
    /// is not wrongly suspected.
    pub(crate) fn discount_pause(&self, pause_ms: u64, now: Tick) {
        let was_alive = self.is_reachable(now, pause_ms.saturating_add(RECOVERY_MS));
        let mut inner = self.inner.lock();
        inner.suspicion.discount_pause(pause_ms, now);
        if was_alive {
            inner.resumed_at = Some(now);
            self.notify_liveness();
        }
    }

    /// Records that this node is running, so that messages are expected. Later calls have no effect.
    pub(crate) fn start_detection(&self, now: Tick) {
        let mut inner = self.inner.lock();
        if inner.detecting_since.is_none() {
            inner.detecting_since = Some(now);
            self.notify_liveness();
        }
    }

    /// Returns whether the start or a pause of this process can explain missing messages.
    pub(super) fn is_reconnecting(&self, now: Tick) -> bool {
        self.start_detection(now);
        let inner = self.inner.lock();
        let since = match inner.last_seen_at {
            Some(_) => inner.resumed_at,
            None => inner.detecting_since,
        };
        since.is_some_and(|at| now.millis_since(at) < RECOVERY_MS)
    }

    /// Returns whether the peer has just failed, connected, or gained or lost leadership.
    pub(super) fn has_just_changed(&self, now: Tick, timeout_ms: u64) -> bool {
        if !self.is_reachable(now, timeout_ms) {
            return self.is_reachable(now, RECOVERY_MS);
        }
        let inner = self.inner.lock();
        let limit_ms = if inner.outbound.is_some() {
            RECOVERY_MS
        } else {
            REDIAL_MS
        };
        inner
            .stable_since
            .is_none_or(|at| now.millis_since(at) < limit_ms)
    }

    /// Returns whether a message from the peer arrived within the last `timeout_ms`.
    pub fn is_reachable(&self, now: Tick, timeout_ms: u64) -> bool {
        // The limit is inclusive.
        self.inner
            .lock()
            .last_seen_at
            .is_some_and(|at| now.millis_since(at) <= timeout_ms)
    }

    /// Records that the peer's messages are overdue. Returns whether that was first noticed long
    /// enough ago to rule out a pause of this process as the cause.
    pub(super) fn confirm_silence(&self, now: Tick) -> bool {
        let mut inner = self.inner.lock();
        if inner.silence_noticed_at.is_none() {
            // Subscribers must schedule a wakeup for the confirmation.
            self.notify_liveness();
        }
        let noticed_at = *inner.silence_noticed_at.get_or_insert(now);
        now.millis_since(noticed_at) >= SILENCE_CONFIRMATION_MS
    }

    fn notify_liveness(&self) {
        self.region.liveness_changed.notify();
    }

    /// Returns the next time at which a liveness check changes its result without any event.
    /// `timeouts_ms` are the timeouts with which [`Self::is_reachable`] is called.
    pub(super) fn next_liveness_change(&self, now: Tick, timeouts_ms: &[u64]) -> Option<Tick> {
        let inner = self.inner.lock();
        // A node is still reachable in the millisecond in which its timeout is reached.
        let silences = timeouts_ms
            .iter()
            .chain(&[RECOVERY_MS])
            .map(|timeout_ms| (inner.last_seen_at, timeout_ms.saturating_add(1)));
        let periods = [
            (inner.silence_noticed_at, SILENCE_CONFIRMATION_MS),
            (inner.detecting_since, RECOVERY_MS),
            (inner.resumed_at, RECOVERY_MS),
            (inner.stable_since, RECOVERY_MS),
            (inner.stable_since, REDIAL_MS),
        ];
        let ends = silences
            .chain(periods)
            .filter_map(|(start, length_ms)| Some(start?.plus_millis(length_ms)));
        let quarantine_end = inner.quarantine(now).map(|quarantine| quarantine.until);
        ends.chain(quarantine_end).filter(|end| *end > now).min()
    }

    /// Returns the time of the last message from the node, if any has arrived since startup.
    pub fn last_seen_at(&self) -> Option<Tick> {
        self.inner.lock().last_seen_at
    }

    /// Returns the time since the last message from the node, or since startup if none has arrived.
    pub fn unreachable_ms(&self, now: Tick) -> u64 {
        let mut inner = self.inner.lock();
        let started_at = *inner.detecting_since.get_or_insert(now);
        now.millis_since(inner.last_seen_at.unwrap_or(started_at))
    }

    /// Returns statistics on the batches shipped to the peer's region.
    pub fn shipped(&self) -> &ShippingStats {
        &self.region.shipped
    }

    /// Returns the total traffic of all connections since this link was created.
    pub fn traffic(&self) -> Traffic {
        let inner = self.inner.lock();
        let mut traffic = inner.past_traffic;
        let inbound = inner.inbound.iter().map(|(_, connection)| connection);
        for connection in inbound.chain(&inner.outbound) {
            traffic += connection.traffic();
        }
        traffic
    }

    /// Records that a partition's digest matched the peer's.
    pub fn record_digest_match(&self, partition: PartitionId) {
        self.inner.lock().differing.remove(&partition);
    }

    /// Records that a partition's digest differed from the peer's when both had applied the same
    /// changes. Returns whether the mismatch is new.
    pub fn record_digest_mismatch(&self, partition: PartitionId) -> bool {
        self.inner.lock().differing.insert(partition)
    }

    /// Returns the partitions whose digests differed from the peer's in the last comparison.
    pub fn differing(&self) -> BTreeSet<PartitionId> {
        self.inner.lock().differing.clone()
    }

    /// Returns a snapshot of the link's state.
    pub fn view(&self, now: Tick) -> LinkView {
        let inner = self.inner.lock();
        LinkView {
            quarantined_until: inner.quarantine(now).map(|quarantine| quarantine.until),
            is_up: inner.is_up(),
            round_trip: inner.outbound.as_ref().map(|connection| connection.round_trip()),
            phi: inner.suspicion.phi(now),
            certificate_expires: inner.certificate_expires,
            last_error: inner.last_error(now).map(str::to_owned),
        }
    }
}

impl Inner {
    fn is_up(&self) -> bool {
        self.outbound.is_some() && !self.inbound.is_empty()
    }

    fn set_leads(&mut self, leads: Arc<LeadershipClaim>) -> bool {
        let is_new = self.leads != leads;
        self.leads = leads;
        if is_new {
            self.stable_since = None;
        }
        is_new
    }

    fn quarantine(&self, now: Tick) -> Option<&Quarantine> {
        // The end time is exclusive.
        self.quarantine
            .as_ref()
            .filter(|quarantine| quarantine.until > now)
    }

    /// Returns the error that explains the link's state. During a quarantine, this is the reason
    /// for the quarantine. Reconnecting clears a connection error but does not end a quarantine.
    fn last_error(&self, now: Tick) -> Option<&str> {
        let quarantine = self.quarantine(now);
        quarantine
            .map(|quarantine| quarantine.reason.as_str())
            .or(self.last_error.as_deref())
            .or(self.has_auth_key_mismatch.then_some(AUTH_KEY_MISMATCH))
            .or(self.dial_error.as_deref())
    }
}

#[cfg(test)]
#[path = "link_test.rs"]
mod tests;
