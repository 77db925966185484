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
use atoll::model::ids::ClusterName;
use atoll::ports::link::{CloseCode, Connection, DialTarget, LinkError, Network, PeerIdentity};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::recorder::Recorder;
use super::site::Site;
use super::time;
use super::wire::Wire;
use crate::dice::Dice;
use crate::evidence::Moment;

/// Minimum retransmission delay, regardless of path latency.
const RETRANSMIT_MIN: Duration = Duration::from_millis(30);
/// Maximum consecutive losses of one packet, which guarantees progress.
const LOSSES_IN_A_ROW_MAX: u32 = 6;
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
    pub is_cut: bool,
}

impl Path {
    /// Samples the transit time for a message of `bytes` bytes.
    fn travel(&self, bytes: usize, dice: &Dice) -> Duration {
        let mut time = self.delay + dice.up_to(self.jitter);
        let mut losses = 0;
        while losses < LOSSES_IN_A_ROW_MAX && self.loss_permille > 0 && dice.permille(self.loss_permille) {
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
    wires: Vec<Weak<Wire>>,
    /// Time of the last idle check.
    looked_at: Moment,
}

/// The simulated network. Clones share the same state.
#[derive(Clone)]
pub struct Fabric {
    state: Arc<Mutex<State>>,
    directions: Arc<BTreeMap<(Site, Site), Direction>>,
    dice: Arc<Dice>,
    pub recorder: Recorder,
    cluster: ClusterName,
}

impl Fabric {
    pub fn new(cluster: ClusterName, paths: &Paths, dice: Dice, recorder: Recorder) -> Self {
        let directions = paths.iter();
        let directions = directions.map(|(ends, path)| (*ends, Arc::new(Mutex::new(*path))));
        Self {
            state: Arc::default(),
            directions: Arc::new(directions.collect()),
            dice: Arc::new(dice),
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
        let mut known = self.direction(from, to).lock();
        let is_cut = known.is_cut;
        *known = Path { is_cut, ..path };
    }

    /// Blocks or unblocks one direction.
    pub fn set_cut(&self, from: Site, to: Site, is_cut: bool) {
        let direction = self.direction(from, to);
        let was_cut = std::mem::replace(&mut direction.lock().is_cut, is_cut);
        if was_cut == is_cut {
            return;
        }
        let what = if is_cut { "is blocked" } else { "is healed" };
        self.recorder.event(format_args!("{from} -> {to} {what}"));
        for wire in self.live_wires() {
            if !is_cut {
                wire.healed(direction);
            }
            wire.wake_all();
        }
    }

    /// Samples a message's transit time, ignoring any partition, and whether the message is
    /// duplicated.
    pub fn travel(&self, direction: &Direction, bytes: usize) -> (Duration, bool) {
        let path = *direction.lock();
        let time = path.travel(bytes, &self.dice);
        let twice = path.duplicate_permille > 0 && self.dice.permille(path.duplicate_permille);
        (time, twice)
    }

    /// Creates the network endpoint for a new process.
    pub fn open(&self, site: Site) -> SimNetwork {
        let listener = Arc::<Listener>::default();
        self.lock().listeners.insert(site, Arc::clone(&listener));
        SimNetwork {
            fabric: self.clone(),
            site,
            listener,
        }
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
            if now - state.looked_at < EXPIRY_INTERVAL {
                return;
            }
            state.looked_at = now;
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
    pub fn bytes_under_way(&self) -> u64 {
        let wires = self.live_wires();
        wires.iter().map(|wire| wire.bytes_under_way()).sum()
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
        let (fabric, own) = (&self.fabric, self.site);
        let mut peers = fabric.directions.keys().filter(|(from, _)| *from == own);
        let (_, peer) = *peers
            .find(|(_, to)| (to.region, to.node) == (target.region, target.node))
            .ok_or(LinkError::TimedOut)?;
        let ways = [fabric.direction(own, peer), fabric.direction(peer, own)];
        let [(there, _), (back, _)] = ways.map(|direction| fabric.travel(direction, 1200));
        tokio::time::sleep(there).await;
        let listener = fabric.lock().listeners.get(&peer).cloned();
        let is_cut = ways.iter().any(|direction| direction.lock().is_cut);
        let Some(listener) = listener.filter(|_| !is_cut) else {
            tokio::time::sleep(DIAL_TIMEOUT).await;
            return Err(LinkError::TimedOut);
        };
        let (wire, [mine, accepted]) = Wire::connect(fabric, [own, peer]);
        fabric.lock().wires.push(Arc::downgrade(&wire));
        listener.incoming.lock().push_back((time::now(), accepted));
        listener.arrived.notify_one();
        tokio::time::sleep(back).await;
        Ok(mine)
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

    async fn shutdown(&self) {
        self.listener.is_closed.store(true, Ordering::Relaxed);
        self.listener.arrived.notify_one();
        self.fabric.lock().listeners.remove(&self.site);
        for wire in self.fabric.live_wires() {
            wire.close_of(self.site, CloseCode::Done, "the node is shutting down");
        }
    }
}
