//! The network between nodes: paths with delay, jitter, loss, duplicates and cuts; connections that die in silence.
//! Implements the link port as QUIC would look to its users: streams are ordered and reliable among themselves and overtake
//! each other, lost packets come later, a connection over which nothing was heard ends by itself.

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

/// A lost packet is sent again after so long at least, whatever the distance.
const RETRANSMIT_MIN: Duration = Duration::from_millis(30);
/// A packet is not lost more often than this in a row: the run must go on.
const LOSSES_IN_A_ROW_MAX: u32 = 6;
/// A connection over which nothing was heard for so long ends; as the QUIC transport has it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks at that: it may end so much later.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long dialling a node that does not answer takes.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The quality of one direction between two nodes.
#[derive(Debug, Clone, Copy)]
pub struct Path {
    /// The shortest time that a packet takes.
    pub delay: Duration,
    /// Up to so much is added.
    pub jitter: Duration,
    /// Of a thousand packets so many are lost, and sent again later.
    pub loss_permille: u64,
    /// Of a thousand batches so many arrive twice.
    pub duplicate_permille: u64,
    pub bytes_per_second: Option<u64>,
    /// Nothing gets through.
    pub is_cut: bool,
}

impl Path {
    /// How long some bytes take.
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

/// By direction: from one node to another.
pub type Paths = BTreeMap<(Site, Site), Path>;
/// A path as it is now. Connections hold it: looking it up for every frame would cost more than the frame.
pub type Direction = Arc<Mutex<Path>>;

/// A process that accepts connections.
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
    /// When connections were last looked at for their silence.
    looked_at: Moment,
}

/// The network of a world; clones share it.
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

    /// What goes from one node to another.
    pub fn direction(&self, from: Site, to: Site) -> &Direction {
        &self.directions[&(from, to)]
    }

    /// Sets the quality of one direction; keeps whether it is cut.
    pub fn set_path(&self, from: Site, to: Site, path: Path) {
        let mut known = self.direction(from, to).lock();
        let is_cut = known.is_cut;
        *known = Path { is_cut, ..path };
    }

    /// Cuts one direction, or lets it through again.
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

    /// How long some bytes take, were the path open; and whether they arrive twice.
    pub fn travel(&self, direction: &Direction, bytes: usize) -> (Duration, bool) {
        let path = *direction.lock();
        let time = path.travel(bytes, &self.dice);
        let twice = path.duplicate_permille > 0 && self.dice.permille(path.duplicate_permille);
        (time, twice)
    }

    /// The network of one boot of a process.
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

    /// A process is gone without a word: its side of everything falls silent.
    pub fn crash(&self, site: Site) {
        self.lock().listeners.remove(&site);
        for wire in self.live_wires() {
            wire.crash(site);
        }
    }

    /// Ends connections over which nothing was heard for too long. Called between ticks.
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

    /// Breaks all connections between two nodes, as a box between them may.
    pub fn reset(&self, one: Site, other: Site) {
        self.recorder
            .event(format_args!("connections between {one} and {other} were reset"));
        for wire in self.live_wires() {
            wire.reset(one, other);
        }
    }

    /// Bytes on their way in the whole network.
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

/// The network as one boot of a process sees it.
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
