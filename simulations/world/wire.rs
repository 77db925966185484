//! A simulated connection that carries streams of frames between two nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::format::Message;
use atoll_net::Cap;
use atoll_runtime::env::{
    CloseCode, Connection, FrameReceiver, FrameSender, LinkError, PeerIdentity, Priority, Stream,
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::network::{Direction, Fabric, Traffic};
use super::site::Site;
use super::time;
use crate::evidence::Moment;

/// Maximum bytes in flight per stream, which models QUIC flow control.
const WINDOW_BYTES: usize = 1 << 20;

/// Frames of one stream in one direction.
#[derive(Default)]
struct Pipe {
    /// In-flight frames and their arrival times.
    frames: VecDeque<(Moment, Bytes)>,
    bytes: usize,
    last_due: Moment,
    /// Bytes of the next frame that have passed a bandwidth cap. `None` until a cap slices a frame.
    sliced_bytes: Option<usize>,
    /// Whether the sender was dropped.
    is_finished: bool,
    /// Whether the receiver was dropped.
    is_stopped: bool,
    /// Whether the stream carries batches, the only frames that may be duplicated.
    is_lane: bool,
    changed: Arc<Notify>,
}

/// The connection state of one side.
#[derive(Default)]
struct End {
    /// The time at which this side observes the close, and the resulting error.
    closed: Option<(Moment, LinkError)>,
    /// Whether this side's process has crashed.
    has_crashed: bool,
    /// The time at which the peer became unreachable.
    idle_since: Option<Moment>,
    /// Incoming streams that have not been accepted yet.
    unaccepted: VecDeque<u64>,
}

#[derive(Default)]
struct State {
    ends: [End; 2],
    /// The pipes of each stream, indexed by receiving side. The lowest bit of a stream ID is the
    /// side that opened it.
    streams: BTreeMap<u64, [Pipe; 2]>,
    streams_opened: u64,
    /// Total size of the frames that each side has sent.
    sent_bytes: [u64; 2],
    /// Whether the connection is one hop of a tunnel, or belongs to the engine of a placement.
    is_opaque: bool,
    /// The streams of proxied requests, whose frames are not messages.
    proxied: BTreeSet<u64>,
    /// Bytes in flight across all streams.
    bytes: usize,
}

impl State {
    /// Removes a stream once both sides have released it.
    fn remove_if_released(&mut self, id: u64) {
        let is_closed = |pipe: &Pipe| pipe.is_stopped && (pipe.is_finished || pipe.frames.is_empty());
        if let Some(pipes) = self.streams.get(&id)
            && pipes.iter().all(is_closed)
        {
            self.bytes -= pipes.iter().map(|pipe| pipe.bytes).sum::<usize>();
            self.streams.remove(&id);
        }
    }
}

/// A connection.
pub struct Wire {
    fabric: Fabric,
    sites: [Site; 2],
    identities: [PeerIdentity; 2],
    /// Network paths, indexed by receiving side.
    towards: [Direction; 2],
    /// Bandwidth caps, indexed by sending side.
    caps: [Arc<Cap>; 2],
    /// The counters of the nodes, indexed by sending side.
    traffic: [Arc<Mutex<Traffic>>; 2],
    state: Mutex<State>,
    changed: [Notify; 2],
}

impl Wire {
    /// Opens a connection and returns it with a handle for each side. The first side is the dialer.
    pub fn connect(fabric: &Fabric, sites: [Site; 2]) -> (Arc<Self>, [Arc<dyn Connection>; 2]) {
        let [dialer, acceptor] = sites;
        let towards = [
            fabric.direction(acceptor, dialer),
            fabric.direction(dialer, acceptor),
        ];
        let wire = Arc::new(Self {
            fabric: fabric.clone(),
            sites,
            identities: sites.map(|site| fabric.identity(site)),
            towards: towards.map(Arc::clone),
            caps: [
                fabric.caps(dialer).of(acceptor.region),
                fabric.caps(acceptor).of(dialer.region),
            ],
            traffic: sites.map(|site| fabric.traffic(site)),
            state: Mutex::default(),
            changed: Default::default(),
        });
        let sides = [0, 1].map(|side| {
            let wire = Arc::clone(&wire);
            let handle: Arc<dyn Connection> = Arc::new(Handle(Arc::new(Side { wire, side })));
            handle
        });
        (wire, sides)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns whether traffic to `side` is blocked.
    fn is_blocked_towards(&self, side: usize) -> bool {
        self.towards[side].lock().is_blocked
    }

    /// Wakes all tasks that are waiting on the connection.
    pub fn wake_all(&self) {
        for changed in &self.changed {
            changed.notify_waiters();
        }
        for pipe in self.lock().streams.values().flatten() {
            pipe.changed.notify_waiters();
        }
    }

    /// Reschedules the frames that were held while `direction` was blocked.
    pub fn on_healed(&self, direction: &Direction) {
        let Some(side) = self
            .towards
            .iter()
            .position(|towards| Arc::ptr_eq(towards, direction))
        else {
            return;
        };
        let due = time::now() + direction.lock().delay;
        for pipes in self.lock().streams.values_mut() {
            let pipe = &mut pipes[side];
            for (arrival, _) in &mut pipe.frames {
                *arrival = due.max(*arrival);
            }
            pipe.last_due = pipe.last_due.max(due);
        }
    }

    /// Marks the side that belongs to `site` as crashed.
    pub fn crash(&self, site: Site) {
        if let Some(side) = self.sites.iter().position(|candidate| *candidate == site) {
            self.lock().ends[side].has_crashed = true;
        }
        self.wake_all();
    }

    /// Times out each side whose peer has been unreachable for `idle`.
    pub fn expire(&self, idle: Duration) {
        let now = time::now();
        let mut timed_out = false;
        let mut state = self.lock();
        for side in [0, 1] {
            let other = &state.ends[1 - side];
            // A peer that has closed stops sending, even if this side was never notified.
            let is_reachable = !self.is_blocked_towards(side) && !other.has_crashed && other.closed.is_none();
            let local = &mut state.ends[side];
            if is_reachable {
                local.idle_since = None;
            } else if local.closed.is_none() && !local.has_crashed {
                let since = *local.idle_since.get_or_insert(now);
                if now - since >= idle {
                    local.closed = Some((now, LinkError::TimedOut));
                    timed_out = true;
                }
            }
        }
        drop(state);
        if timed_out {
            self.wake_all();
        }
    }

    /// Resets both sides immediately if the connection is between the given nodes.
    pub fn reset(&self, one: Site, other: Site) {
        if self.sites != [one, other] && self.sites != [other, one] {
            return;
        }
        for end in &mut self.lock().ends {
            let error = LinkError::Failed("connection reset".to_owned());
            end.closed.get_or_insert((time::now(), error));
        }
        self.wake_all();
    }

    pub fn sent_bytes(&self) -> [(Site, u64); 2] {
        [0, 1].map(|side| (self.sites[side], self.lock().sent_bytes[side]))
    }

    /// Records a frame sent by `side`, and returns whether the frame opens a lane. The reports in
    /// a tunnel are not the sender's own, and have already been recorded on a direct link.
    fn record(&self, side: usize, stream: u64, frame: &[u8]) -> bool {
        let mut state = self.lock();
        if state.sent_bytes == [0, 0] {
            // The next frame determines the purpose of a callback.
            if matches!(Message::decode(frame), Ok(Message::Callback)) {
                return false;
            }
            state.is_opaque = matches!(
                Message::decode(frame),
                Ok(Message::OpenTunnel(_) | Message::Placement(_))
            );
        }
        state.sent_bytes[side] += frame.len() as u64;
        let mut traffic = self.traffic[side].lock();
        traffic.frames += 1;
        traffic.bytes += frame.len() as u64;
        let from = self.sites[side];
        let to = self.sites[1 - side];
        !state.is_opaque
            && !state.proxied.contains(&stream)
            && self.fabric.recorder.record_frame(from, to, frame)
    }

    pub fn bytes_in_flight(&self) -> u64 {
        let state = self.lock();
        let is_closed = state.ends.iter().any(|end| end.closed.is_some());
        if is_closed { 0 } else { state.bytes as u64 }
    }

    /// Closes the side that belongs to `site`, if any.
    pub fn close_from(&self, site: Site, code: CloseCode, reason: &str) {
        if let Some(side) = self.sites.iter().position(|candidate| *candidate == site) {
            self.close(side, code, reason);
        }
    }

    fn close(&self, side: usize, code: CloseCode, reason: &str) {
        // Return before drawing random numbers. A crashed process drops its connections in an order
        // that depends on previously run seeds.
        if self.lock().ends[side].has_crashed {
            return;
        }
        let now = time::now();
        let other = 1 - side;
        let (transit_time, _) = self.fabric.sample_transit(&self.towards[other], 100);
        let is_blocked = self.is_blocked_towards(other);
        {
            let mut state = self.lock();
            let local = &mut state.ends[side];
            if local.closed.is_some() {
                return;
            }
            let reason = reason.to_owned();
            let error = LinkError::ClosedLocally {
                reason: reason.clone(),
            };
            local.closed = Some((now, error));
            let remote = &mut state.ends[other];
            if !is_blocked && !remote.has_crashed && remote.closed.is_none() {
                remote.closed = Some((now + transit_time, LinkError::ClosedByPeer { code, reason }));
            }
        }
        self.wake_all();
    }
}

/// One side of a connection. Dropping it closes the connection.
struct Side {
    wire: Arc<Wire>,
    side: usize,
}

impl Side {
    fn stream(handle: &Arc<Self>, id: u64) -> Stream {
        Stream {
            sender: Box::new(Sender {
                handle: Arc::clone(handle),
                id,
                is_announced: false,
                priority: Priority::default(),
            }),
            receiver: Box::new(Receiver {
                handle: Arc::clone(handle),
                id,
            }),
        }
    }

    /// Fails if this side has observed that the connection is closed.
    fn check(&self) -> Result<(), LinkError> {
        match &self.wire.lock().ends[self.side].closed {
            Some((due, error)) if *due <= time::now() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Waits until `changed` is notified, the close is observed, or `due` is reached.
    async fn wait(&self, changed: &Notify, due: Option<Moment>) {
        let end = self.wire.lock().ends[self.side]
            .closed
            .as_ref()
            .map(|(due, _)| *due);
        match due.into_iter().chain(end).min() {
            Some(due) => {
                tokio::select! {
                    biased;
                    () = changed.notified() => {}
                    () = time::sleep_until(due) => {}
                }
            }
            None => changed.notified().await,
        }
    }

    /// Releases one direction of a stream. Does nothing after a crash, which must not finish
    /// streams cleanly.
    fn release(&self, id: u64, towards: usize, update: impl FnOnce(&mut Pipe)) {
        let mut state = self.wire.lock();
        if state.ends[self.side].has_crashed {
            return;
        }
        if let Some(pipes) = state.streams.get_mut(&id) {
            update(&mut pipes[towards]);
            pipes[towards].changed.notify_waiters();
        }
        state.remove_if_released(id);
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        // As in QUIC, dropping the last handle closes the connection.
        self.wire.close(self.side, CloseCode::Done, "");
    }
}

/// The connection handle returned by the link port. As in QUIC, its streams also keep the
/// connection open.
struct Handle(Arc<Side>);

#[async_trait]
impl Connection for Handle {
    fn peer(&self) -> &PeerIdentity {
        &self.0.wire.identities[1 - self.0.side]
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        self.0.check()?;
        let mut state = self.0.wire.lock();
        let id = 2 * state.streams_opened + self.0.side as u64;
        state.streams_opened += 1;
        state.streams.insert(id, Default::default());
        Ok(Side::stream(&self.0, id))
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        let wire = &self.0.wire;
        let side = self.0.side;
        loop {
            self.0.check()?;
            let mut due = None;
            if !wire.is_blocked_towards(side) {
                let mut state = wire.lock();
                // Streams can overtake each other, so accept the stream whose first frame arrives
                // earliest.
                let waiting = state.ends[side].unaccepted.iter().enumerate();
                let arrivals = waiting.filter_map(|(index, id)| {
                    let (arrival, _) = state.streams.get(id)?[side].frames.front()?;
                    Some((*arrival, index, *id))
                });
                match arrivals.min() {
                    Some((arrival, index, id)) if arrival <= time::now() => {
                        state.ends[side].unaccepted.remove(index);
                        return Ok(Side::stream(&self.0, id));
                    }
                    first => due = first.map(|(arrival, ..)| arrival),
                }
            }
            self.0.wait(&wire.changed[side], due).await;
        }
    }

    fn round_trip(&self) -> Duration {
        let directions = self.0.wire.towards.iter();
        directions.map(|direction| direction.lock().delay).sum()
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.0.wire.close(self.0.side, code, reason);
    }

    async fn closed(&self) -> LinkError {
        loop {
            if let Err(error) = self.0.check() {
                return error;
            }
            self.0.wait(&self.0.wire.changed[self.0.side], None).await;
        }
    }
}

struct Sender {
    handle: Arc<Side>,
    id: u64,
    is_announced: bool,
    priority: Priority,
}

impl Sender {
    fn on_sliced(&self, bytes: usize) {
        if let Some(pipes) = self.handle.wire.lock().streams.get_mut(&self.id) {
            pipes[1 - self.handle.side].sliced_bytes = Some(bytes);
        }
    }

    /// Waits until the stream's flow control window has capacity for `bytes`.
    async fn wait_for_capacity(&self, bytes: usize) -> Result<(), LinkError> {
        let wire = &self.handle.wire;
        let side = self.handle.side;
        loop {
            self.handle.check()?;
            let changed = {
                let state = wire.lock();
                let Some(pipes) = state.streams.get(&self.id) else {
                    return Err(LinkError::Failed("the stream is closed".to_owned()));
                };
                let pipe = &pipes[1 - side];
                if pipe.is_stopped {
                    return Err(LinkError::Failed(
                        "the peer stopped reading the stream".to_owned(),
                    ));
                }
                if pipe.bytes == 0 || pipe.bytes + bytes <= WINDOW_BYTES {
                    return Ok(());
                }
                Arc::clone(&pipe.changed)
            };
            self.handle.wait(&changed, None).await;
        }
    }
}

#[async_trait]
impl FrameSender for Sender {
    fn set_priority(&mut self, priority: Priority) {
        self.priority = priority;
    }

    async fn send(&mut self, frame: Bytes) -> Result<(), LinkError> {
        let cap = &self.handle.wire.caps[self.handle.side];
        let mut unsent = frame.len();
        while unsent > 0 {
            self.handle.check()?;
            let admitted = cap.admit(self.priority, unsent).await;
            cap.record_sent(admitted as u64);
            unsent -= admitted;
            if unsent > 0 {
                self.on_sliced(frame.len() - unsent);
            }
        }
        self.wait_for_capacity(frame.len()).await?;
        let is_first = !std::mem::replace(&mut self.is_announced, true);
        let wire = &self.handle.wire;
        let side = self.handle.side;
        let other = 1 - side;
        let is_remote = wire.sites[side].region != wire.sites[other].region;
        if is_first && is_remote && matches!(Message::decode(&frame), Ok(Message::Proxy(_))) {
            wire.lock().proxied.insert(self.id);
        }
        let opens_lane = wire.record(side, self.id, &frame);
        let (transit_time, is_duplicated) = wire.fabric.sample_transit(&wire.towards[other], frame.len());
        let mut state = wire.lock();
        let pipes = state.streams.get_mut(&self.id);
        let pipe = &mut pipes.expect("the stream was just checked")[other];
        pipe.is_lane |= is_first && opens_lane;
        pipe.last_due = pipe.last_due.max(time::now() + transit_time);
        let copies = if is_duplicated && pipe.is_lane && !is_first {
            wire.fabric.recorder.reached("batch delivered twice");
            2
        } else {
            1
        };
        let arriving = (pipe.last_due, frame);
        let bytes = copies * arriving.1.len();
        pipe.bytes += bytes;
        pipe.sliced_bytes = pipe.sliced_bytes.and(Some(0));
        pipe.frames.extend(std::iter::repeat_n(arriving, copies));
        let changed = Arc::clone(&pipe.changed);
        state.bytes += bytes;
        // The peer only needs to accept streams that this side opened.
        let is_new = is_first && self.id % 2 == side as u64;
        if is_new {
            state.ends[other].unaccepted.push_back(self.id);
        }
        drop(state);
        changed.notify_waiters();
        if is_new {
            wire.changed[other].notify_waiters();
        }
        Ok(())
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let towards = 1 - self.handle.side;
        self.handle
            .release(self.id, towards, |pipe| pipe.is_finished = true);
    }
}

struct Receiver {
    handle: Arc<Side>,
    id: u64,
}

#[async_trait]
impl FrameReceiver for Receiver {
    fn partial_bytes(&self) -> usize {
        let state = self.handle.wire.lock();
        let pipe = state.streams.get(&self.id).map(|pipes| &pipes[self.handle.side]);
        pipe.and_then(|pipe| Some(pipe.sliced_bytes? + pipe.bytes))
            .unwrap_or(0)
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError> {
        let wire = &self.handle.wire;
        let side = self.handle.side;
        loop {
            self.handle.check()?;
            let is_blocked = wire.is_blocked_towards(side);
            let (changed, due) = {
                let mut state = wire.lock();
                let Some(pipes) = state.streams.get_mut(&self.id) else {
                    return Ok(None);
                };
                let pipe = &mut pipes[side];
                let first = pipe.frames.front().filter(|_| !is_blocked);
                let due = first.map(|(arrival, _)| *arrival);
                if due.is_some_and(|due| due <= time::now())
                    && let Some((_, frame)) = pipe.frames.pop_front()
                {
                    pipe.bytes -= frame.len();
                    pipe.changed.notify_waiters();
                    state.bytes -= frame.len();
                    return Ok(Some(frame));
                }
                if pipe.is_finished && pipe.frames.is_empty() && !is_blocked {
                    return Ok(None);
                }
                (Arc::clone(&pipe.changed), due)
            };
            self.handle.wait(&changed, due).await;
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.handle
            .release(self.id, self.handle.side, |pipe| pipe.is_stopped = true);
    }
}
