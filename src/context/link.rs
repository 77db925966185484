//! What the link to one node shows to others: its connections, its errors, what the node has durably applied, when it was
//! heard. What is true of the node's region is asked of [`PeerRegion`](crate::context::peer_region::PeerRegion).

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

/// How long a link stays quarantined after the last stamp that was refused: the sender tries again each second.
pub(crate) const QUARANTINE: Duration = Duration::from_secs(3);

const OTHER_AUTH_KEY: &str = "the peer's auth.key differs from this node's, so access keys created on one node may not \
     work on the other: copy the same file to all nodes and run `atoll config reload`";

/// Changes of a batch: a full one has 100 by default, and one commit more than that.
const CHANGES: [u64; 11] = powers(1, 2);
/// Bytes of a batch: up to a frame.
const BYTES: [u64; 10] = powers(256, 4);

/// What the links to all nodes of a region share.
#[derive(Default)]
pub struct RegionLink {
    /// An operator of this region has paused them.
    pub(super) is_paused: AtomicBool,
    pub(super) shipped: Shipped,
}

/// The batches that were sent to a region.
pub struct Shipped {
    /// Changes in each.
    pub changes: Histogram,
    /// Bytes of each as it was sent.
    pub bytes: Histogram,
    /// Bytes of all before compression.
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
    /// A batch was sent.
    pub(crate) fn note(&self, changes: u64, plain_bytes: u64, bytes: u64) {
        self.changes.note(changes);
        self.bytes.note(bytes);
        self.plain_bytes.add(plain_bytes);
    }
}

/// Stamps are refused, here or there.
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
    /// The shipper has found that the log lacks what it should ship next.
    needs_resync: bool,
    watermarks: Vec<VersionVector>,
    /// What the node leads in its region, as it has told last.
    leads: Arc<Leads>,
    /// The incarnation under which its region makes changes, as it has told last.
    name: Option<Incarnation>,
    /// Its `auth.key` is not that of this node.
    has_other_auth_key: bool,
    /// The last moment that the node has told of itself.
    heard_ping: Option<Ping>,
    /// When its last word came in.
    heard_at: Option<Tick>,
    suspicion: Suspicion,
    clock: ClockOffsets,
    certificate_expires: Option<SystemTime>,
    /// What connections have carried that are gone.
    past_traffic: Traffic,
    /// Partitions whose digests differed from the node's when they were compared last.
    differing: BTreeSet<PartitionId>,
}

/// What a link is like at a moment.
#[derive(Debug, Clone)]
pub struct LinkView {
    /// Stamps are refused, here or there, until then; none when they are not, or no longer.
    pub quarantined_until: Option<Tick>,
    /// Connections stand in both directions.
    pub is_up: bool,
    /// Round-trip time; none while this node has not dialled a connection.
    pub round_trip: Option<Duration>,
    /// How improbable the node's silence is: 10^-phi; none while it was never heard.
    pub phi: Option<f64>,
    /// When the node's certificate expires, if it was seen.
    pub certificate_expires: Option<SystemTime>,
    /// The last thing that went wrong; while the link is quarantined, why it is.
    pub last_error: Option<String>,
}

/// The link to one node.
pub struct Link {
    target: DialTarget,
    region: Arc<RegionLink>,
    /// What the node leads as long as it has not told.
    leads_untold: Arc<Leads>,
    inner: Mutex<Inner>,
}

impl Link {
    /// A link that was not made yet. The node is expected to send a heartbeat each `heartbeat_ms`, and leads
    /// `leads_untold` until it tells.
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

    /// The node that the link leads to.
    pub fn peer(&self) -> PeerNode {
        PeerNode::from(&self.target)
    }

    /// How to reach it.
    pub fn target(&self) -> &DialTarget {
        &self.target
    }

    /// Whether an operator of this region has paused the links to the node's region.
    pub fn is_paused(&self) -> bool {
        self.region.is_paused.load(Ordering::Acquire)
    }

    /// Whether an operator of the node's region has paused the link, as far as the node has told.
    pub fn is_paused_by_peer(&self) -> bool {
        self.inner.lock().is_paused_by_peer
    }

    /// Whether connections stand in both directions.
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

    /// Takes note of something that went wrong.
    pub fn note_error(&self, error: String, is_paused_by_peer: bool) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error);
        inner.is_paused_by_peer = is_paused_by_peer;
    }

    /// The connection that this node has dialled is made, or gone.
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

    /// The connection that this node has dialled, for requests.
    pub fn outbound(&self) -> Option<Arc<dyn Connection>> {
        self.inner.lock().outbound.clone()
    }

    /// The peer has dialled a connection; none when the link is paused.
    pub fn add_inbound(&self, connection: Arc<dyn Connection>) -> Option<u64> {
        let mut inner = self.inner.lock();
        // Under the lock: whoever pauses sets this first and then closes what is here.
        if self.is_paused() {
            return None;
        }
        let id = inner.next_inbound_id;
        inner.next_inbound_id += 1;
        inner.inbound.push((id, connection));
        Some(id)
    }

    /// A connection that the peer has dialled is gone. With the last one goes what it has told of its leadership: a node that
    /// never comes back would else lead for ever, should its region begin anew with lower terms. Returns whether that is new.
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

    /// The node has told what it leads. Returns whether that is new.
    pub fn set_leads(&self, leads: Arc<Leads>) -> bool {
        self.inner.lock().set_leads(leads)
    }

    /// The node has told under which incarnation its region makes changes; none while that is not sure.
    pub fn set_name(&self, name: Option<Incarnation>) {
        self.inner.lock().name = name;
    }

    /// The incarnation under which the node's region makes changes, as far as it has told.
    pub fn name(&self) -> Option<Incarnation> {
        self.inner.lock().name
    }

    /// The node has told whether it has the `auth.key` of this one.
    pub fn set_has_other_auth_key(&self, has_other: bool) {
        self.inner.lock().has_other_auth_key = has_other;
    }

    /// Whether it has another one, as it has told last.
    pub fn has_other_auth_key(&self) -> bool {
        self.inner.lock().has_other_auth_key
    }

    /// What the node leads in its region, as far as it has told.
    pub fn leads(&self) -> Arc<Leads> {
        Arc::clone(&self.inner.lock().leads)
    }

    /// Stamps are refused, here or there, until then.
    pub fn quarantine(&self, until: Tick, error: String) {
        let mut inner = self.inner.lock();
        inner.last_error = Some(error.clone());
        inner.quarantine = Some(Quarantine { until, reason: error });
    }

    /// Whether the link is quarantined.
    pub fn is_quarantined(&self, now: Tick) -> bool {
        self.inner.lock().quarantine(now).is_some()
    }

    /// Whether the log lacks what the node should be shipped next.
    pub fn needs_resync(&self) -> bool {
        self.inner.lock().needs_resync
    }

    /// Notes whether the log lacks what the node should be shipped next.
    pub fn set_needs_resync(&self, needs_resync: bool) {
        self.inner.lock().needs_resync = needs_resync;
    }

    /// What the node has durably applied.
    pub fn set_watermark(&self, partition: PartitionId, watermark: &VersionVector) {
        self.inner.lock().watermarks[usize::from(partition.0)].clone_from(watermark);
    }

    /// What the node has durably applied, as far as is known.
    pub fn watermark(&self, partition: PartitionId) -> VersionVector {
        self.inner.lock().watermarks[usize::from(partition.0)].clone()
    }

    /// The node has told its own time; none when a new connection begins.
    pub fn set_heard_ping(&self, ping: Option<Ping>) {
        self.inner.lock().heard_ping = ping;
    }

    /// The last time that the node has told of itself.
    pub fn heard_ping(&self) -> Option<Ping> {
        self.inner.lock().heard_ping
    }

    /// The node has said something.
    pub(crate) fn heard(&self, now: Tick) {
        let mut inner = self.inner.lock();
        inner.heard_at = Some(now);
        inner.suspicion.heard(now);
    }

    /// A heartbeat that was sent at `sent_at` by the peer's clock has come.
    pub fn heard_time(&self, sent_at: WallTime, now: Tick) {
        let mut inner = self.inner.lock();
        let round_trip = inner.outbound.as_ref().map(|connection| connection.round_trip());
        let round_trip_ms = round_trip.unwrap_or_default().as_millis();
        inner
            .clock
            .heard(sent_at, now, u64::try_from(round_trip_ms).unwrap_or(u64::MAX));
    }

    /// How far the peer's clock is ahead of this process's steady time, by its heartbeats.
    pub fn clock_offset_ms(&self) -> Option<i64> {
        self.inner.lock().clock.offset_ms()
    }

    /// This process itself did not run for so long: the peer's silence was none.
    pub fn forgive(&self, pause_ms: u64, now: Tick) {
        self.inner.lock().suspicion.forgive(pause_ms, now);
    }

    /// Whether the node was heard of within `silence_ms`.
    pub fn is_heard(&self, now: Tick, silence_ms: u64) -> bool {
        // `<=`: silence of exactly the limit is still fresh.
        self.inner
            .lock()
            .heard_at
            .is_some_and(|at| now.millis_since(at) <= silence_ms)
    }

    /// What was shipped to the node's region.
    pub fn shipped(&self) -> &Shipped {
        &self.region.shipped
    }

    /// What the link has carried since the parts of this node were made.
    pub fn traffic(&self) -> Traffic {
        let inner = self.inner.lock();
        let mut traffic = inner.past_traffic;
        let inbound = inner.inbound.iter().map(|(_, connection)| connection);
        for connection in inbound.chain(&inner.outbound) {
            traffic += connection.traffic();
        }
        traffic
    }

    /// The digests of a partition were compared with the node's at equal vectors. Returns whether the result is new.
    pub fn compared(&self, partition: PartitionId, is_equal: bool) -> bool {
        let mut inner = self.inner.lock();
        if is_equal {
            inner.differing.remove(&partition)
        } else {
            inner.differing.insert(partition)
        }
    }

    /// Partitions whose digests differed from the node's when they were compared last.
    pub fn differing(&self) -> BTreeSet<PartitionId> {
        self.inner.lock().differing.clone()
    }

    /// What the link is like now.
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
        // `>`: at the named time it no longer is.
        self.quarantine
            .as_ref()
            .filter(|quarantine| quarantine.until > now)
    }

    /// Why the link is in its state. A new connection makes up for what ended the last one, and for no quarantine: that
    /// lasts until its end, and shows its own reason until then.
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
