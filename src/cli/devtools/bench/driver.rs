//! Schedules benchmark requests across connections.
//!
//! A single thread drives non-blocking sockets with one `epoll` instance. Each request costs one
//! write and one read system call, and several requests share each `epoll` wait. This keeps client
//! overhead out of the results.
//!
//! In a closed loop, each connection sends its next request as soon as it receives a response. In
//! an open loop, requests are scheduled at a fixed rate and latency is measured from the scheduled
//! time. A server pause therefore adds to the latency of every request scheduled during the pause,
//! which avoids coordinated omission.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice, Read as _, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::fd::OwnedFd;

use super::request::{BenchRequest, Pool};
use super::response::Receiver;
use super::stats::BenchStats;
use super::stream::{BenchStream, BenchTarget};
use super::workload::Workload;
use crate::error::CliError;

/// Time to wait for outstanding responses at the end of a run.
const GRACE: Duration = Duration::from_secs(10);

/// The load and timing of a benchmark run.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    /// Target nodes. Connections are distributed round-robin.
    pub(super) endpoints: Vec<BenchTarget>,
    pub(super) connections: u16,
    /// Target rate in requests per second. If `None`, each connection sends its next request as
    /// soon as it receives a response (closed loop).
    pub(super) rate: Option<f64>,
    /// Initial period whose requests are excluded from the results.
    pub(super) warm_up: Duration,
    /// Length of the measured period after the warm-up.
    pub(super) duration: Duration,
    /// Maximum number of requests to start.
    pub(super) requests_max: u64,
}

struct Connection {
    stream: BenchStream,
    receiver: Receiver,
    request: BenchRequest,
    /// Scheduled send time of the current request.
    due: Instant,
}

/// Sends benchmark requests over a set of connections and records the responses.
pub(super) struct Driver<'a> {
    plan: Plan,
    workload: Workload,
    events: OwnedFd,
    connections: Vec<Connection>,
    idle: VecDeque<usize>,
    started: u64,
    tally: BenchStats,
    /// Number of responses so far, shared with the progress display.
    completed: &'a AtomicU64,
}

impl<'a> Driver<'a> {
    /// Opens the connections.
    pub(super) fn connect(
        plan: Plan,
        workload: Workload,
        completed: &'a AtomicU64,
    ) -> Result<Self, CliError> {
        let created = epoll::create(epoll::CreateFlags::CLOEXEC);
        let events = created.map_err(|error| CliError::io("create the epoll instance", error.into()))?;
        let mut connections = Vec::new();
        let endpoints = plan.endpoints.iter().cycle();
        for (number, endpoint) in (0..u64::from(plan.connections)).zip(endpoints) {
            let open = || -> std::io::Result<BenchStream> {
                let stream = BenchStream::connect(endpoint)?;
                stream.socket().set_nonblocking(true)?;
                // Edge-triggered: readiness is reported once, so the socket must then be drained.
                let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
                epoll::add(&events, stream.socket(), epoll::EventData::new_u64(number), flags)?;
                Ok(stream)
            };
            connections.push(Connection {
                stream: open()
                    .map_err(|error| CliError::io(format!("connect to {}", endpoint.address), error))?,
                receiver: Receiver::new(),
                request: BenchRequest::default(),
                due: Instant::now(),
            });
        }
        Ok(Self {
            idle: (0..connections.len()).collect(),
            tally: BenchStats::new(workload.may_miss()),
            plan,
            workload,
            events,
            connections,
            started: 0,
            completed,
        })
    }

    /// Runs the benchmark until its duration or request limit is reached, and returns the
    /// statistics.
    pub(super) fn run(mut self) -> Result<BenchStats, CliError> {
        let start = Instant::now();
        let counted_from = start + self.plan.warm_up;
        let end = counted_from + self.plan.duration;
        let mut pace = Pace::new(start, self.plan.rate);
        self.tally.start(counted_from);
        let mut events = Vec::with_capacity(self.connections.len());
        loop {
            let now = Instant::now();
            self.send_due(&mut pace, now, end)?;
            let is_over = now >= end || self.started >= self.plan.requests_max;
            if is_over && (self.idle.len() == self.connections.len() || now >= end + GRACE) {
                break;
            }
            // If all connections are busy, due requests are sent when a response frees one.
            let next = match pace.next_due() {
                Some(due) if !self.idle.is_empty() && !is_over => due.min(end),
                _ if is_over => end + GRACE,
                _ => end,
            };
            self.wait(&mut events, next.saturating_duration_since(now))?;
            for event in events.drain(..) {
                let number = usize::try_from(event.data.u64()).expect("the event data is a connection index");
                if self.handle(number)? {
                    // Send immediately, since the next event may not arrive for a while.
                    self.send_due(&mut pace, Instant::now(), end)?;
                }
            }
            self.completed.store(self.tally.responses(), Ordering::Relaxed);
        }
        let outstanding = self.connections.len() - self.idle.len();
        self.tally.finish(outstanding as u64);
        // In an open loop, record the requests that were scheduled but never sent. Their latency is
        // at least the time until the end of the run.
        while let Some(due) = pace.take_overdue(end, self.started, self.plan.requests_max) {
            self.started += 1;
            self.tally.record_unsent(due, end);
        }
        Ok(self.tally)
    }

    /// Waits up to `time` for socket events. Open-loop runs wait in `poll`, because the millisecond
    /// resolution of `epoll` is too coarse for scheduling requests.
    fn wait(&self, events: &mut Vec<epoll::Event>, time: Duration) -> Result<(), CliError> {
        let is_timed = self.plan.rate.is_some();
        let waited = if is_timed {
            let timeout = Timespec::try_from(time).expect("the run duration is bounded");
            let mut readable = [PollFd::new(&self.events, PollFlags::IN)];
            poll(&mut readable, Some(&timeout)).and_then(|ready| {
                let no_wait = Timespec::default();
                match ready {
                    0 => Ok(0),
                    _ => epoll::wait(&self.events, spare_capacity(events), Some(&no_wait)),
                }
            })
        } else {
            let millis = time.as_millis().saturating_add(1);
            let timeout = Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
            let timeout = Timespec::try_from(timeout).expect("the run duration is bounded");
            epoll::wait(&self.events, spare_capacity(events), Some(&timeout))
        };
        match waited {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(CliError::io("wait for responses", error.into())),
        }
    }

    /// Sends the requests whose scheduled time has arrived, as long as idle connections are
    /// available.
    fn send_due(&mut self, pace: &mut Pace, now: Instant, end: Instant) -> Result<(), CliError> {
        while !self.idle.is_empty() && now < end && self.started < self.plan.requests_max {
            let Some(due) = pace.take(now) else { break };
            let number = self.idle.pop_front().expect("the idle queue is not empty");
            self.started += 1;
            let connection = &mut self.connections[number];
            self.workload.write_next(&mut connection.request);
            connection.due = due;
            connection
                .send(&self.workload.pool)
                .map_err(|error| CliError::io("send a request", error))?;
        }
        Ok(())
    }

    /// Handles a socket readiness event. Returns whether the connection received a complete
    /// response.
    fn handle(&mut self, number: usize) -> Result<bool, CliError> {
        let connection = &mut self.connections[number];
        connection
            .send(&self.workload.pool)
            .map_err(|error| CliError::io("send a request", error))?;
        let mut is_done = false;
        loop {
            let buffer = connection.receiver.read_buffer();
            let capacity = buffer.len();
            let bytes = match connection.stream.read(buffer) {
                Ok(0) => {
                    let closed =
                        std::io::Error::new(ErrorKind::UnexpectedEof, "the node closed the connection");
                    return Err(CliError::io("read a response", closed));
                }
                Ok(bytes) => bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(CliError::io("read a response", error)),
            };
            let received = connection.receiver.received(bytes);
            if let Some(status) = received.map_err(|error| CliError::Input(error.to_string()))? {
                if !connection.request.is_sent() {
                    let text = connection.receiver.text();
                    let early =
                        format!("the node responded before the request was fully sent: {status}: {text}");
                    return Err(CliError::Input(early));
                }
                self.tally
                    .record(status, connection.due, || connection.receiver.text());
                self.idle.push_back(number);
                is_done = true;
            }
            // The socket is drained. Reading until `WouldBlock` would cost an extra system call per
            // response.
            if bytes < capacity && connection.stream.is_drained() {
                break;
            }
        }
        Ok(is_done)
    }
}

impl Connection {
    /// Writes as much of the request as the socket accepts.
    fn send(&mut self, pool: &Pool) -> std::io::Result<()> {
        while !self.request.is_sent() {
            let rest = self.request.unsent(pool).map(IoSlice::new);
            let written = self.stream.write_vectored(&rest);
            match written {
                Ok(bytes) => self.request.sent += bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// The request schedule.
struct Pace {
    next: Instant,
    /// Time between scheduled requests. `None` in a closed-loop run, which sends a request whenever
    /// a connection is idle.
    interval: Option<Duration>,
}

impl Pace {
    fn new(start: Instant, rate: Option<f64>) -> Self {
        Self {
            next: start,
            interval: rate.map(|rate| Duration::from_secs_f64(1.0 / rate)),
        }
    }

    /// Returns the next scheduled time, or `None` in a closed loop.
    fn next_due(&self) -> Option<Instant> {
        self.interval.map(|_| self.next)
    }

    /// Takes the next request from the schedule and returns the start time for its latency
    /// measurement. Returns `None` if no request is due yet.
    fn take(&mut self, now: Instant) -> Option<Instant> {
        let Some(interval) = self.interval else {
            return Some(now);
        };
        // A request scheduled for exactly `now` is due.
        (self.next <= now).then(|| {
            let due = self.next;
            self.next += interval;
            due
        })
    }

    /// Returns the scheduled time of the next request that was due before `end` but never started.
    fn take_overdue(&mut self, end: Instant, started: u64, requests_max: u64) -> Option<Instant> {
        let is_open = self.interval.is_some() && started < requests_max && self.next < end;
        if is_open { self.take(end) } else { None }
    }
}

#[cfg(test)]
#[path = "driver_test.rs"]
mod tests;
