//! The simulated network, with delay, jitter, loss, duplication, partitions and silent connection
//! failures.
//!
//! Implements the link port with QUIC's semantics: each stream is ordered and reliable, streams can
//! overtake each other, lost packets are retransmitted, and unresponsive connections time out.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_core::model::ids::{ClusterName, RegionId};
use atoll_net::Caps;
use atoll_runtime::env::{
    BandwidthCaps, CloseCode, Connection, DialTarget, LinkError, Network, PeerIdentity,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::recorder::Recorder;
use super::site::Site;
use super::time;
use super::wire::Wire;
use crate::evidence::Moment;
use crate::rng::Rng;

/// Minimum retransmission delay, regardless of path latency.
const RETRANSMIT_MIN: Duration = Duration::from_millis(30);
/// Maximum consecutive losses of one packet, which guarantees progress.
const CONSECUTIVE_LOSSES_MAX: u32 = 6;
/// Idle timeout for connections, matching the QUIC transport.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between idle checks. A timeout can fire this much late.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for dialing an unreachable node.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Network conditions in one direction between two nodes.
#[derive(Debug, Clone, Copy)]
pub struct Path {
    /// Minimum one-way latency.
    pub delay: Duration,
    /// Maximum random latency added to `delay`.
    pub jitter: Duration,
    /// Packets lost and retransmitted, per thousand.
    pub loss_permille: u64,
    /// Batches delivered twice, per thousand.
    pub duplicate_permille: u64,
    pub bytes_per_second: Option<u64>,
    /// Whether all traffic is blocked.
    pub is_blocked: bool,
    /// Whether the topology forbids direct connections. Dialing is then a violation.
    pub is_firewalled: bool,
    /// Whether the destination is behind NAT, so that only the destination can open connections.
    pub drops_dials: bool,
}

impl Path {
    /// Samples the transit time for a message of `bytes` bytes.
    fn transit_time(&self, bytes: usize, rng: &Rng) -> Duration {
        let mut time = self.delay + rng.up_to(self.jitter);
        let mut losses = 0;
        while losses < CONSECUTIVE_LOSSES_MAX && self.loss_permille > 0 && rng.permille(self.loss_permille) {
            time += (self.delay * 2).max(RETRANSMIT_MIN);
            losses += 1;
        }
        if let Some(rate) = self.bytes_per_second {
            time += Duration::from_micros(bytes as u64 * 1_000_000 / rate.max(1));
        }
        time
    }
}

/// Network paths, keyed by source and destination.
pub type Paths = BTreeMap<(Site, Site), Path>;
/// Shared handle to a path's current conditions. Connections cache it because a map lookup would
/// dominate the cost of each frame.
pub type Direction = Arc<Mutex<Path>>;

/// The messages that a node has sent.
#[derive(Default)]
pub struct Traffic {
    pub frames: u64,
    pub bytes: u64,
}

/// The accept queue of a process.
#[derive(Default)]
struct Listener {
    incoming: Mutex<VecDeque<(Moment, Arc<dyn Connection>)>>,
    arrived: Notify,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct State {
    listeners: BTreeMap<Site, Arc<Listener>>,
    /// The bandwidth caps of the latest process at each site.
    caps: BTreeMap<Site, Arc<Caps>>,
    traffic: BTreeMap<Site, Arc<Mutex<Traffic>>>,
    wires: Vec<Weak<Wire>>,
    /// Time of the last idle check.
    idle_checked_at: Moment,
}

/// The simulated network. Clones share the same state.
#[derive(Clone)]
pub struct Fabric {
    state: Arc<Mutex<State>>,
    directions: Arc<BTreeMap<(Site, Site), Direction>>,
    rng: Arc<Rng>,
    pub recorder: Recorder,
    cluster: ClusterName,
}

impl Fabric {
    pub fn new(cluster: ClusterName, paths: &Paths, rng: Rng, recorder: Recorder) -> Self {
        let directions = paths
            .iter()
            .map(|(ends, path)| (*ends, Arc::new(Mutex::new(*path))));
        Self {
            state: Arc::default(),
            directions: Arc::new(directions.collect()),
            rng: Arc::new(rng),
            recorder,
            cluster,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the path from `from` to `to`.
    pub fn direction(&self, from: Site, to: Site) -> &Direction {
        &self.directions[&(from, to)]
    }

    /// Sets the conditions in one direction, without blocking or unblocking it.
    pub fn set_path(&self, from: Site, to: Site, path: Path) {
        let mut current = self.direction(from, to).lock();
        let is_blocked = current.is_blocked;
        *current = Path { is_blocked, ..path };
    }

    /// Blocks or unblocks one direction.
    pub fn set_blocked(&self, from: Site, to: Site, is_blocked: bool) {
        let direction = self.direction(from, to);
        let was_blocked = std::mem::replace(&mut direction.lock().is_blocked, is_blocked);
        if was_blocked == is_blocked {
            return;
        }
        let change = if is_blocked { "is blocked" } else { "is healed" };
        self.recorder.event(format_args!("{from} -> {to} {change}"));
        for wire in self.live_wires() {
            if !is_blocked {
                wire.on_healed(direction);
            }
            wire.wake_all();
        }
    }

    /// Samples a message's transit time, ignoring any partition, and whether the message is
    /// duplicated.
    pub fn sample_transit(&self, direction: &Direction, bytes: usize) -> (Duration, bool) {
        let path = *direction.lock();
        let time = path.transit_time(bytes, &self.rng);
        let is_duplicated = path.duplicate_permille > 0 && self.rng.permille(path.duplicate_permille);
        (time, is_duplicated)
    }

    /// Creates the network endpoint for a new process.
    pub fn open(&self, site: Site) -> SimNetwork {
        let listener = Arc::<Listener>::default();
        self.lock().listeners.insert(site, Arc::clone(&listener));
        self.lock().caps.remove(&site);
        SimNetwork {
            fabric: self.clone(),
            site,
            listener,
        }
    }

    pub fn caps(&self, site: Site) -> Arc<Caps> {
        Arc::clone(self.lock().caps.entry(site).or_default())
    }

    /// Returns the bytes that the nodes of one region have sent to another region.
    pub fn link_bytes(&self, from: RegionId, to: RegionId) -> u64 {
        let state = self.lock();
        let senders = state.caps.iter().filter(|(site, _)| site.region == from);
        senders.map(|(_, caps)| caps.of(to).sent_bytes()).sum()
    }

    pub fn identity(&self, site: Site) -> PeerIdentity {
        PeerIdentity {
            cluster: self.cluster,
            region: site.region,
            node: site.node,
            certificate_expires: SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000),
        }
    }

    /// Disconnects a crashed process without notifying its peers.
    pub fn crash(&self, site: Site) {
        self.lock().listeners.remove(&site);
        for wire in self.live_wires() {
            wire.crash(site);
        }
    }

    /// Times out idle connections. Called between ticks.
    pub fn expire(&self) {
        let now = time::now();
        {
            let mut state = self.lock();
            if now - state.idle_checked_at < EXPIRY_INTERVAL {
                return;
            }
            state.idle_checked_at = now;
        }
        for wire in self.live_wires() {
            wire.expire(IDLE_TIMEOUT);
        }
    }

    /// Resets all connections between two nodes, as a middlebox might.
    pub fn reset(&self, one: Site, other: Site) {
        self.recorder
            .event(format_args!("connections between {one} and {other} were reset"));
        for wire in self.live_wires() {
            wire.reset(one, other);
        }
    }

    /// Returns the total number of bytes in flight.
    pub fn bytes_in_flight(&self) -> u64 {
        let wires = self.live_wires();
        wires.iter().map(|wire| wire.bytes_in_flight()).sum()
    }

    /// Returns the bytes that each node has sent on the connections that still exist.
    pub fn sent_bytes(&self) -> BTreeMap<Site, u64> {
        let mut totals = BTreeMap::new();
        for (site, count) in self.live_wires().iter().flat_map(|wire| wire.sent_bytes()) {
            *totals.entry(site).or_default() += count;
        }
        totals
    }

    pub fn traffic(&self, site: Site) -> Arc<Mutex<Traffic>> {
        Arc::clone(self.lock().traffic.entry(site).or_default())
    }

    /// Returns the messages that each node has sent since the last call.
    pub fn take_traffic(&self) -> BTreeMap<Site, Traffic> {
        let state = self.lock();
        let counters = state.traffic.iter();
        counters
            .map(|(site, traffic)| (*site, std::mem::take(&mut *traffic.lock())))
            .collect()
    }

    fn live_wires(&self) -> Vec<Arc<Wire>> {
        let mut state = self.lock();
        state.wires.retain(|wire| wire.strong_count() > 0);
        state.wires.iter().filter_map(Weak::upgrade).collect()
    }
}

/// The network endpoint of one process.
pub struct SimNetwork {
    fabric: Fabric,
    site: Site,
    listener: Arc<Listener>,
}

#[async_trait]
impl Network for SimNetwork {
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        let fabric = &self.fabric;
        let local = self.site;
        let candidates = [false, true].map(|is_single_node| Site {
            region: target.region,
            node: target.node,
            is_single_node,
        });
        let peer = candidates
            .into_iter()
            .find(|peer| fabric.directions.contains_key(&(local, *peer)))
            .ok_or(LinkError::TimedOut)?;
        let directions = [fabric.direction(local, peer), fabric.direction(peer, local)];
        if directions[0].lock().is_firewalled {
            fabric
                .recorder
                .report_violation("hubs", format!("{local} dialed {peer} directly"));
            return Err(LinkError::TimedOut);
        }
        let [(outbound_delay, _), (return_delay, _)] =
            directions.map(|direction| fabric.sample_transit(direction, 1200));
        tokio::time::sleep(outbound_delay).await;
        let listener = fabric.lock().listeners.get(&peer).cloned();
        let is_blocked = directions.iter().any(|direction| direction.lock().is_blocked);
        let drops_dials = directions[0].lock().drops_dials;
        let Some(listener) = listener.filter(|_| !is_blocked && !drops_dials) else {
            tokio::time::sleep(DIAL_TIMEOUT).await;
            return Err(LinkError::TimedOut);
        };
        let (wire, [dialed, accepted]) = Wire::connect(fabric, [local, peer]);
        fabric.lock().wires.push(Arc::downgrade(&wire));
        listener.incoming.lock().push_back((time::now(), accepted));
        listener.arrived.notify_one();
        tokio::time::sleep(return_delay).await;
        Ok(dialed)
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        while !self.listener.is_closed.load(Ordering::Relaxed) {
            let next = self.listener.incoming.lock().pop_front();
            match next {
                Some((due, side)) => {
                    time::sleep_until(due).await;
                    return Some(side);
                }
                None => self.listener.arrived.notified().await,
            }
        }
        None
    }

    fn set_bandwidth_caps(&self, caps: &BandwidthCaps) {
        self.fabric.caps(self.site).replace(caps);
    }

    fn sent_bytes(&self, region: RegionId) -> u64 {
        self.fabric.caps(self.site).of(region).sent_bytes()
    }

    async fn shutdown(&self) {
        self.listener.is_closed.store(true, Ordering::Relaxed);
        self.listener.arrived.notify_one();
        self.fabric.lock().listeners.remove(&self.site);
        for wire in self.fabric.live_wires() {
            wire.close_from(self.site, CloseCode::Done, "the node is shutting down");
        }
    }
}
