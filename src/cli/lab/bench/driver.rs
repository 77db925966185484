//! Connections, and when each gets its next request. One thread, non-blocking sockets and one `epoll` for all of them: for a
//! request two system calls and a share of a third, so that what is measured is the other side.
//!
//! - Closed loop: each connection sends when it has its answer.
//! - Open loop: requests are due at a fixed rate, whatever the answers do, and their latency counts from when they were due.
//!   A node that pauses is so charged for all that would have come meanwhile (no coordinated omission).

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice, Read as _, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::fd::OwnedFd;

use super::answer::Receiver;
use super::request::{Pool, Request};
use super::stream::{Stream, Target};
use super::tally::Tally;
use super::workload::Workload;
use crate::cli::error::CliError;

/// How long answers are waited for when nothing more is sent.
const GRACE: Duration = Duration::from_secs(10);

/// How much is sent, and when.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    /// Where to; connections are spread over them.
    pub(super) endpoints: Vec<Target>,
    pub(super) connections: u16,
    /// Requests for each second; none for a closed loop.
    pub(super) rate: Option<f64>,
    /// What begins earlier is not counted.
    pub(super) warm_up: Duration,
    /// How long requests are begun after that.
    pub(super) duration: Duration,
    /// After so many none is begun any more.
    pub(super) requests_max: u64,
}

struct Connection {
    stream: Stream,
    receiver: Receiver,
    request: Request,
    /// When the request was due.
    due: Instant,
}

/// Sends a workload.
pub(super) struct Driver<'a> {
    plan: Plan,
    workload: Workload,
    events: OwnedFd,
    connections: Vec<Connection>,
    idle: VecDeque<usize>,
    begun: u64,
    tally: Tally,
    /// Answers so far, for whoever shows the progress.
    answered: &'a AtomicU64,
}

fn failed(action: &str) -> impl FnOnce(std::io::Error) -> CliError {
    let action = action.to_owned();
    move |source| CliError::Io { action, source }
}

impl<'a> Driver<'a> {
    /// Opens the connections.
    pub(super) fn connect(plan: Plan, workload: Workload, answered: &'a AtomicU64) -> Result<Self, CliError> {
        let created = epoll::create(epoll::CreateFlags::CLOEXEC);
        let events = created.map_err(|error| failed("create the epoll instance")(error.into()))?;
        let mut connections = Vec::new();
        let endpoints = plan.endpoints.iter().cycle();
        for (number, endpoint) in (0..u64::from(plan.connections)).zip(endpoints) {
            let open = || -> std::io::Result<Stream> {
                let stream = Stream::connect(endpoint)?;
                stream.socket().set_nonblocking(true)?;
                // Edges: a socket says once that it has something, and is then read until it has nothing.
                let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
                epoll::add(&events, stream.socket(), epoll::EventData::new_u64(number), flags)?;
                Ok(stream)
            };
            connections.push(Connection {
                stream: open().map_err(failed(&format!("connect to {}", endpoint.address)))?,
                receiver: Receiver::new(),
                request: Request::default(),
                due: Instant::now(),
            });
        }
        Ok(Self {
            idle: (0..connections.len()).collect(),
            tally: Tally::new(workload.may_miss()),
            plan,
            workload,
            events,
            connections,
            begun: 0,
            answered,
        })
    }

    /// Sends and receives until the plan is done.
    pub(super) fn run(mut self) -> Result<Tally, CliError> {
        let start = Instant::now();
        let counted_from = start + self.plan.warm_up;
        let end = counted_from + self.plan.duration;
        let mut pace = Pace::new(start, self.plan.rate);
        self.tally.begin(counted_from);
        let mut events = Vec::with_capacity(self.connections.len());
        loop {
            let now = Instant::now();
            self.send_due(&mut pace, now, end)?;
            let is_over = now >= end || self.begun >= self.plan.requests_max;
            if is_over && (self.idle.len() == self.connections.len() || now >= end + GRACE) {
                break;
            }
            // What is due while all connections are busy is sent when one has its answer.
            let next = match pace.next_due() {
                Some(due) if !self.idle.is_empty() && !is_over => due.min(end),
                _ if is_over => end + GRACE,
                _ => end,
            };
            self.wait(&mut events, next.saturating_duration_since(now))?;
            for event in events.drain(..) {
                let number = usize::try_from(event.data.u64()).expect("the event data is a connection index");
                if self.handle(number)? {
                    // At once: nobody else may be ready for a while.
                    self.send_due(&mut pace, Instant::now(), end)?;
                }
            }
            self.answered.store(self.tally.answered(), Ordering::Relaxed);
        }
        let unanswered = self.connections.len() - self.idle.len();
        self.tally.end(unanswered as u64);
        // Of an open loop: what was due and never sent has waited for that long at least.
        while let Some(due) = pace.take_overdue(end, self.begun, self.plan.requests_max) {
            self.begun += 1;
            self.tally.record_unsent(due, end);
        }
        Ok(self.tally)
    }

    /// Waits for answers, up to a time. The waiting of `epoll` counts in whole milliseconds, too coarse for when requests are
    /// due; that of `poll` does not.
    fn wait(&self, events: &mut Vec<epoll::Event>, time: Duration) -> Result<(), CliError> {
        let is_timed = self.plan.rate.is_some();
        let waited = if is_timed {
            let timeout = Timespec::try_from(time).expect("the run duration is bounded");
            let mut readable = [PollFd::new(&self.events, PollFlags::IN)];
            poll(&mut readable, Some(&timeout)).and_then(|ready| {
                let at_once = Timespec::default();
                match ready {
                    0 => Ok(0),
                    _ => epoll::wait(&self.events, spare_capacity(events), Some(&at_once)),
                }
            })
        } else {
            let whole = time.as_millis().saturating_add(1);
            let timeout = Duration::from_millis(u64::try_from(whole).unwrap_or(u64::MAX));
            let timeout = Timespec::try_from(timeout).expect("the run duration is bounded");
            epoll::wait(&self.events, spare_capacity(events), Some(&timeout))
        };
        match waited {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(failed("wait for responses")(error.into())),
        }
    }

    /// Begins what is due, as far as connections are free.
    fn send_due(&mut self, pace: &mut Pace, now: Instant, end: Instant) -> Result<(), CliError> {
        while !self.idle.is_empty() && now < end && self.begun < self.plan.requests_max {
            let Some(due) = pace.take(now) else { break };
            let number = self.idle.pop_front().expect("the idle queue is not empty");
            self.begun += 1;
            let connection = &mut self.connections[number];
            self.workload.write_next(&mut connection.request);
            connection.due = due;
            connection
                .send(&self.workload.pool)
                .map_err(failed("send a request"))?;
        }
        Ok(())
    }

    /// Goes on with a connection that can be read or written; whether it has its answer.
    fn handle(&mut self, number: usize) -> Result<bool, CliError> {
        let connection = &mut self.connections[number];
        connection
            .send(&self.workload.pool)
            .map_err(failed("send a request"))?;
        let mut is_done = false;
        loop {
            let room = connection.receiver.room();
            let room_bytes = room.len();
            let bytes = match connection.stream.read(room) {
                Ok(0) => {
                    let closed =
                        std::io::Error::new(ErrorKind::UnexpectedEof, "the node closed the connection");
                    return Err(failed("read a response")(closed));
                }
                Ok(bytes) => bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(failed("read a response")(error)),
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
            // There is no more now: to ask for it would be another system call for each answer.
            if bytes < room_bytes && connection.stream.is_drained() {
                break;
            }
        }
        Ok(is_done)
    }
}

impl Connection {
    /// Sends as much of the request as the socket takes.
    fn send(&mut self, pool: &Pool) -> std::io::Result<()> {
        while !self.request.is_sent() {
            let rest = self.request.rest(pool).map(IoSlice::new);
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

/// When requests are due.
struct Pace {
    next: Instant,
    /// None in a closed loop, where one is due whenever a connection is free.
    interval: Option<Duration>,
}

impl Pace {
    fn new(start: Instant, rate: Option<f64>) -> Self {
        Self {
            next: start,
            interval: rate.map(|rate| Duration::from_secs_f64(1.0 / rate)),
        }
    }

    /// When the next one is due, if that is known.
    fn next_due(&self) -> Option<Instant> {
        self.interval.map(|_| self.next)
    }

    /// The time from which the next request counts, if it is due.
    fn take(&mut self, now: Instant) -> Option<Instant> {
        let Some(interval) = self.interval else {
            return Some(now);
        };
        // `<=`: due is due.
        (self.next <= now).then(|| {
            let due = self.next;
            self.next += interval;
            due
        })
    }

    /// A request that was due before the end and never begun.
    fn take_overdue(&mut self, end: Instant, begun: u64, requests_max: u64) -> Option<Instant> {
        let is_open = self.interval.is_some() && begun < requests_max && self.next < end;
        if is_open { self.take(end) } else { None }
    }
}

#[cfg(test)]
#[path = "driver_test.rs"]
mod tests;
