//! Shared state of the link to one remote node: connections, errors, watermarks and liveness.
//!
//! For the state of the node's region as a whole, see
//! [`PeerRegion`](crate::context::peer_region::PeerRegion).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::context::counts::{Counter, Histogram, powers};
use crate::context::peer_node::PeerNode;
use crate::model::health::{ClockOffsets, Suspicion};
use crate::model::hlc::WallTime;
use crate::model::ids::{Incarnation, PartitionCount, PartitionId};
use crate::model::replication::leadership::Leads;
use crate::model::tick::Tick;
use crate::model::vector::VersionVector;
use crate::ports::link::{CloseCode, Connection, DialTarget, Traffic};
use crate::wire::messages::Ping;

/// How long a link stays quarantined after the last rejected timestamp. The sender retries every
/// second.
pub(crate) const QUARANTINE: Duration = Duration::from_secs(3);

const OTHER_AUTH_KEY: &str = "the peer's auth.key differs from this node's, so access keys created on one node may not \
     work on the other: copy the same file to all nodes and run `atoll config reload`";

/// Histogram bounds for changes per batch. By default a batch is full at 100 changes, which its
/// last commit may exceed.
const CHANGES: [u64; 11] = powers(1, 2);
/// Histogram bounds for bytes per batch, up to the frame size.
const BYTES: [u64; 10] = powers(256, 4);

/// State shared by the links to all nodes of a remote region.
#[derive(Default)]
pub struct RegionLink {
    /// Whether an operator has paused the links from the local side.
    pub(super) is_paused: AtomicBool,
    pub(super) shipped: Shipped,
}

/// Statistics on the batches shipped to a region.
pub struct Shipped {
    /// Changes per batch.
    pub changes: Histogram,
    /// Bytes per batch on the wire.
    pub bytes: Histogram,
    /// Total bytes before compression.
    pub plain_bytes: Counter,
}

impl Default for Shipped {
    fn default() -> Self {
        Self {
            changes: Histogram::new(&CHANGES),
            bytes: Histogram::new(&BYTES),
            plain_bytes: Counter::default(),
        }
    }
}

impl Shipped {
    /// Records a shipped batch.
    pub(crate) fn note(&self, changes: u64, plain_bytes: u64, bytes: u64) {
        self.changes.note(changes);
        self.bytes.note(bytes);
        self.plain_bytes.add(plain_bytes);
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
    quarantine: Option<Quarantine>,
    /// Whether the shipper found that the next entries to ship are no longer in the log.
    needs_resync: bool,
    watermarks: Vec<VersionVector>,
    /// The partitions that the peer last reported leading in its region.
    leads: Arc<Leads>,
    /// The incarnation under which the peer's region writes, as last reported.
    name: Option<Incarnation>,
    /// Whether the peer's `auth.key` differs from the local one.
    has_other_auth_key: bool,
    /// The last ping received from the peer.
    heard_ping: Option<Ping>,
    /// Arrival time of the peer's last message.
    heard_at: Option<Tick>,
    suspicion: Suspicion,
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
    target: DialTarget,
    region: Arc<RegionLink>,
    /// The partitions that the peer is assumed to lead until it reports otherwise.
    leads_untold: Arc<Leads>,
    inner: Mutex<Inner>,
}

impl Link {
    /// Creates a disconnected link. The peer is expected to send a heartbeat every `heartbeat_ms`,
    /// and is assumed to lead `leads_untold` until it reports otherwise.
    pub fn new(
        target: DialTarget,
        partitions: PartitionCount,
        region: Arc<RegionLink>,
        heartbeat_ms: u64,
        leads_untold: Leads,
    ) -> Self {
        let leads_untold = Arc::new(leads_untold);
        let inner = Inner {
            is_paused_by_peer: false,
            outbound: None,
            inbound: Vec::new(),
            next_inbound_id: 0,
            last_error: None,
            quarantine: None,
            needs_resync: false,
            watermarks: vec![VersionVector::new(); usize::from(partitions.get())],
            leads: Arc::clone(&leads_untold),
            name: None,
            has_other_auth_key: false,
            heard_ping: None,
            heard_at: None,
            suspicion: Suspicion::new(heartbeat_ms),
            clock: ClockOffsets::default(),
            certificate_expires: None,
            past_traffic: Traffic::default(),
            differing: BTreeSet::new(),
        };
        Self {
            target,
            region,
            leads_untold,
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

    /// Closes the connections in both directions, because the link was paused.
    pub(super) fn close(&self, reason: &str) {
        let mut inner = self.inner.lock();
        let inbound = std::mem::take(&mut inner.inbound);
        for (_, connection) in &inbound {
            inner.past_traffic += connection.traffic();
        }
        let outbound = inner.outbound.clone();
        drop(inner);
        let inbound = inbound.into_iter().map(|(_, connection)| connection);
        for connection in inbound.chain(outbound) {
            connection.close(CloseCode::Paused, reason);
        }
    }

    /// Records the latest error, and whether the peer has paused the link.
    pub fn note_error(&self, error: String, is_paused_by_peer: bool) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error);
        inner.is_paused_by_peer = is_paused_by_peer;
    }

    /// Sets or clears the outbound connection. A new connection clears the last error.
    pub fn set_outbound(&self, connection: Option<Arc<dyn Connection>>) {
        let mut inner = self.inner.lock();
        if let Some(connection) = &connection {
            inner.certificate_expires = Some(connection.peer().certificate_expires);
            inner.last_error = None;
            inner.is_paused_by_peer = false;
        }
        if let Some(past) = std::mem::replace(&mut inner.outbound, connection) {
            inner.past_traffic += past.traffic();
        }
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
        Some(id)
    }

    /// Unregisters an inbound connection and returns whether the peer's known leadership changed.
    ///
    /// Removing the last connection resets the reported leadership. Otherwise a node that never
    /// returns would remain the leader forever if its region were rebuilt with lower terms.
    pub fn remove_inbound(&self, id: u64) -> bool {
        let mut inner = self.inner.lock();
        if let Some(place) = inner.inbound.iter().position(|(other, _)| *other == id) {
            let (_, past) = inner.inbound.remove(place);
            inner.past_traffic += past.traffic();
        }
        if !inner.inbound.is_empty() {
            return false;
        }
        inner.name = None;
        inner.set_leads(Arc::clone(&self.leads_untold))
    }

    /// Records the partitions that the peer leads. Returns whether they changed.
    pub fn set_leads(&self, leads: Arc<Leads>) -> bool {
        self.inner.lock().set_leads(leads)
    }

    /// Records the incarnation under which the peer's region writes. `None` means unconfirmed.
    pub fn set_name(&self, name: Option<Incarnation>) {
        self.inner.lock().name = name;
    }

    /// Returns the incarnation under which the peer's region writes, as last reported.
    pub fn name(&self) -> Option<Incarnation> {
        self.inner.lock().name
    }

    /// Records whether the peer's `auth.key` differs from the local one.
    pub fn set_has_other_auth_key(&self, has_other: bool) {
        self.inner.lock().has_other_auth_key = has_other;
    }

    /// Returns whether the peer's `auth.key` differs from the local one, as last reported.
    pub fn has_other_auth_key(&self) -> bool {
        self.inner.lock().has_other_auth_key
    }

    /// Returns the partitions that the peer leads in its region, as last reported.
    pub fn leads(&self) -> Arc<Leads> {
        Arc::clone(&self.inner.lock().leads)
    }

    /// Quarantines the link until the given time because either end rejected a timestamp.
    pub fn quarantine(&self, until: Tick, error: String) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error.clone());
        inner.quarantine = Some(Quarantine { until, reason: error });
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
    }

    /// Returns the last known version vector that the peer has durably applied for a partition.
    pub fn watermark(&self, partition: PartitionId) -> VersionVector {
        self.inner.lock().watermarks[usize::from(partition.0)].clone()
    }

    /// Records the peer's latest ping. Pass `None` when a new connection starts.
    pub fn set_heard_ping(&self, ping: Option<Ping>) {
        self.inner.lock().heard_ping = ping;
    }

    /// Returns the last ping received from the peer.
    pub fn heard_ping(&self) -> Option<Ping> {
        self.inner.lock().heard_ping
    }

    /// Records the arrival of a message for failure detection.
    pub(crate) fn heard(&self, now: Tick) {
        let mut inner = self.inner.lock();
        inner.heard_at = Some(now);
        inner.suspicion.heard(now);
    }

    /// Records a clock offset sample from a heartbeat sent at `sent_at` on the peer's clock.
    pub fn heard_time(&self, sent_at: WallTime, now: Tick) {
        let mut inner = self.inner.lock();
        let round_trip = inner.outbound.as_ref().map(|connection| connection.round_trip());
        let round_trip_ms = round_trip.unwrap_or_default().as_millis();
        inner
            .clock
            .heard(sent_at, now, u64::try_from(round_trip_ms).unwrap_or(u64::MAX));
    }

    /// Returns how far the peer's clock is ahead of the local monotonic clock, estimated from
    /// heartbeats.
    pub fn clock_offset_ms(&self) -> Option<i64> {
        self.inner.lock().clock.offset_ms()
    }

    /// Excludes a pause of the local process from failure detection, so that it does not count
    /// against the peer.
    pub fn forgive(&self, pause_ms: u64, now: Tick) {
        self.inner.lock().suspicion.forgive(pause_ms, now);
    }

    /// Returns whether a message from the peer arrived within the last `silence_ms`.
    pub fn is_heard(&self, now: Tick, silence_ms: u64) -> bool {
        // The limit is inclusive.
        self.inner
            .lock()
            .heard_at
            .is_some_and(|at| now.millis_since(at) <= silence_ms)
    }

    /// Returns statistics on the batches shipped to the peer's region.
    pub fn shipped(&self) -> &Shipped {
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

    /// Records the result of comparing a partition's digest with the peer's at equal version
    /// vectors. Returns whether the result changed.
    pub fn compared(&self, partition: PartitionId, is_equal: bool) -> bool {
        let mut inner = self.inner.lock();
        if is_equal {
            inner.differing.remove(&partition)
        } else {
            inner.differing.insert(partition)
        }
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

    fn set_leads(&mut self, leads: Arc<Leads>) -> bool {
        let is_new = self.leads != leads;
        self.leads = leads;
        is_new
    }

    fn quarantine(&self, now: Tick) -> Option<&Quarantine> {
        // The end time is exclusive.
        self.quarantine
            .as_ref()
            .filter(|quarantine| quarantine.until > now)
    }

    /// Returns the error that explains the link's state. Reconnecting clears a connection error but
    /// not a quarantine, whose reason takes precedence until it expires.
    fn last_error(&self, now: Tick) -> Option<&str> {
        let quarantine = self.quarantine(now);
        quarantine
            .map(|quarantine| quarantine.reason.as_str())
            .or(self.last_error.as_deref())
            .or(self.has_other_auth_key.then_some(OTHER_AUTH_KEY))
    }
}

#[cfg(test)]
#[path = "link_test.rs"]
mod tests;
