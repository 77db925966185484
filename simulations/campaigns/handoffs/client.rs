//! An S3 client that synchronizes only through conditional writes, and checks the data it reads.
//!
//! Each data object has one writer, which overwrites it with increasing numbers. A reader that has
//! synchronized with the writer must find at least the number that the writer had stored by then.
//! Overwrites are essential, because read-after-create would hide a missing barrier for new objects.
//! A data object or lock is abandoned after a write with an unknown outcome, which could still be
//! applied later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::{BUCKET, CREATED, FOLLOWED, LISTED, LOCKED, READ, REJECTED, UNDER_FAULTS};
use crate::evidence::Moment;
use crate::feature_workloads::uploads::request;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::world::recorder::Recorder;
use crate::world::{CallResult, Gateway, World, time};

/// Approximate interval between one client's operations.
const PAUSE: Duration = Duration::from_millis(80);
/// Delay after a failure, so that a partitioned client does not abandon every lock.
const BACKOFF: Duration = Duration::from_secs(1);
/// Request timeout, which exceeds the server's timeout.
const TIMEOUT: Duration = Duration::from_secs(12);
/// Number of data objects per client. Their keys usually belong to different partitions.
const DATA_OBJECTS: usize = 2;
/// Percentage of plain writes that are too large to be stored inline.
const CHUNKED_PERCENT: u64 = 10;
const POINTER: &str = "pointer";
const RELEASE: &str = "release_consistency";

/// The writing region and the lowest acceptable number of each data object.
type Writes = BTreeMap<String, (RegionId, u64)>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Packets are lost and delayed, but all nodes and links work.
    Healthy,
    Faulty,
}

#[derive(Default)]
struct Lock {
    is_held: bool,
    /// The writes of all previous holders.
    guarded: Writes,
}

/// The history that all clients share.
#[derive(Default)]
pub struct Observed {
    pub requests: usize,
    last_number: u64,
    /// The writes that preceded each commit file or pointer value, by its number.
    published: BTreeMap<u64, Writes>,
    /// The latest commit file that was sent, and which may still be in flight.
    last_sent: Option<u64>,
    last_committed: Option<u64>,
    locks: BTreeMap<u64, Lock>,
    current_lock: u64,
}

impl Observed {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

fn object_request(method: Method, key: &str, body: String) -> Request<Body> {
    request(method, &format!("{BUCKET}/{key}"), body.into())
}

fn commit_key(number: u64) -> String {
    format!("commit-{number:06}")
}

fn number_in(response: &Response<Bytes>) -> Option<u64> {
    std::str::from_utf8(response.body()).ok()?.trim_end().parse().ok()
}

/// A client in one region. Its operations return `None` if a request has failed.
pub struct Client {
    gateway: Gateway,
    region: RegionId,
    other_regions: Vec<RegionId>,
    phase: Phase,
    tick: Duration,
    rng: Rng,
    recorder: Recorder,
    observed: Arc<Mutex<Observed>>,
    /// The number in the keys of the client's current data objects.
    data_id: Option<u64>,
}

impl Client {
    pub fn new(
        params: &RunParams,
        world: &World,
        region: RegionId,
        phase: Phase,
        observed: Arc<Mutex<Observed>>,
    ) -> Self {
        let id = observed.lock().next_number();
        Self {
            gateway: world.gateway(),
            region,
            other_regions: world
                .regions()
                .into_iter()
                .filter(|other| *other != region)
                .collect(),
            phase,
            tick: params.tick,
            rng: Rng::new(params.seed, &format!("handoff client {id}")),
            recorder: world.recorder().clone(),
            observed,
            data_id: None,
        }
    }

    pub async fn run(mut self, until: Moment) {
        while time::now() < until {
            let completed = match self.rng.below(12) {
                0..=2 => self.use_lock().await,
                3..=4 => self.commit().await,
                5..=6 => self.repeat_commit().await,
                7..=8 => self.observe_commit().await,
                9 if self.phase == Phase::Healthy => self.read_after_create().await,
                _ => self.use_pointer().await,
            };
            let pause = if completed.is_some() { PAUSE } else { BACKOFF };
            tokio::time::sleep(self.rng.around(pause)).await;
        }
    }

    /// Returns the response if it is a success, a missing key or a failed precondition.
    async fn send(&self, region: RegionId, request: Request<Body>) -> Option<Response<Bytes>> {
        let target = format!(
            "{} {} in {region}, sent at {}",
            request.method(),
            request.uri(),
            time::now()
        );
        self.observed.lock().requests += 1;
        self.gateway.rotate(region);
        match self.gateway.call(region, request, self.tick, TIMEOUT).await {
            CallResult::Responded(response)
                if matches!(response.status().as_u16(), 200 | 204 | 404 | 412) =>
            {
                self.recorder.event(format_args!(
                    "{target}: {} {:?}",
                    response.status(),
                    number_in(&response)
                ));
                return Some(response);
            }
            other if self.phase == Phase::Healthy => {
                self.recorder
                    .report_violation("handoffs", format!("{target}, failed without a fault: {other:?}"));
            }
            CallResult::Responded(response) => self
                .recorder
                .event(format_args!("{target}: {:?}", response.body())),
            _ => self.recorder.event(format_args!("{target}: no response")),
        }
        None
    }

    async fn get(&self, region: RegionId, key: &str) -> Option<Response<Bytes>> {
        self.send(region, object_request(Method::GET, key, String::new()))
            .await
    }

    async fn put(&self, key: &str, number: u64) -> Option<()> {
        let mut body = number.to_string();
        if self.rng.percent(CHUNKED_PERCENT) {
            body.push_str(&" ".repeat(OBJECT_INLINE_BYTES_MAX));
        }
        let response = self
            .send(self.region, object_request(Method::PUT, key, body))
            .await?;
        response.status().is_success().then_some(())
    }

    /// Writes an object if it has `etag`, or if it is absent and `etag` is `None`.
    async fn put_if(&self, key: &str, number: u64, etag: Option<HeaderValue>) -> Option<StatusCode> {
        let mut put = object_request(Method::PUT, key, number.to_string());
        let name = if etag.is_some() {
            header::IF_MATCH
        } else {
            header::IF_NONE_MATCH
        };
        put.headers_mut()
            .insert(name, etag.unwrap_or(HeaderValue::from_static("*")));
        Some(self.send(self.region, put).await?.status())
    }

    /// Overwrites the client's data objects with plain writes, and returns their new number.
    async fn write_data(&mut self) -> Option<u64> {
        let number = self.observed.lock().next_number();
        let id = self.data_id.take().unwrap_or(number);
        let mut writes = Writes::new();
        for index in 0..DATA_OBJECTS {
            let key = format!("data-{id}-{index}");
            self.put(&key, number).await?;
            writes.insert(key, (self.region, number));
        }
        self.data_id = Some(id);
        self.observed.lock().published.insert(number, writes);
        Some(number)
    }

    fn published(&self, number: u64) -> Writes {
        self.observed.lock().published[&number].clone()
    }

    /// Checks that plain reads in the client's region reflect `writes`.
    async fn check(&self, writes: Writes, situation: &'static str) {
        let mut reads = Vec::new();
        for key in writes.keys() {
            reads.push(self.get(self.region, key));
        }
        let responses = join_all(reads).await;
        for ((key, (writer, number)), response) in writes.into_iter().zip(responses) {
            let Some(response) = response else { continue };
            let found = number_in(&response);
            if found < Some(number) {
                let detail = format!(
                    "{situation}: {} returned {found:?} for {key} at {}, but {writer} had written {number}",
                    self.region,
                    time::now()
                );
                self.recorder.report_violation(RELEASE, detail);
            } else if writer != self.region {
                self.recorder.reached(situation);
                if self.phase == Phase::Faulty {
                    self.recorder.reached(UNDER_FAULTS);
                }
            }
        }
    }

    async fn use_lock(&mut self) -> Option<()> {
        let id = self.observed.lock().current_lock;
        let completed = self.write_under_lock(id).await;
        let mut observed = self.observed.lock();
        if completed.is_none() && observed.current_lock == id {
            observed.current_lock += 1;
        }
        completed
    }

    /// Creates a lock file, reads and writes data, and deletes the file, as Terraform does.
    async fn write_under_lock(&mut self, id: u64) -> Option<()> {
        let key = format!("lock-{id}");
        let token = self.observed.lock().next_number();
        if self.put_if(&key, token, None).await? != StatusCode::OK {
            return Some(());
        }
        let held = Lock {
            is_held: true,
            ..Lock::default()
        };
        let mut lock = self.observed.lock().locks.insert(id, held).unwrap_or_default();
        if lock.is_held {
            self.recorder.report_violation(
                RELEASE,
                format!("{} acquired {key} while it was held", self.region),
            );
        }
        self.check(lock.guarded.clone(), LOCKED).await;
        let number = self.write_data().await?;
        lock.guarded.extend(self.published(number));
        self.observed.lock().locks.insert(id, lock);
        self.send(self.region, object_request(Method::DELETE, &key, String::new()))
            .await
            .map(drop)
    }

    /// Writes data and then creates a commit file, as Delta Lake does.
    async fn commit(&mut self) -> Option<()> {
        let number = self.write_data().await?;
        let key = commit_key(number);
        self.observed.lock().last_sent = Some(number);
        let status = self.put_if(&key, number, None).await?;
        if status == StatusCode::OK {
            self.observed.lock().last_committed = Some(number);
        } else {
            self.recorder
                .report_violation(RELEASE, format!("the only write of {key} returned {status}"));
        }
        Some(())
    }

    /// Loses the race for a commit file, and reads the winner's data.
    async fn repeat_commit(&self) -> Option<()> {
        let Some(number) = self.observed.lock().last_committed else {
            return Some(());
        };
        let key = commit_key(number);
        let status = self.put_if(&key, 0, None).await?;
        if status == StatusCode::PRECONDITION_FAILED {
            self.check(self.published(number), REJECTED).await;
        } else {
            self.recorder
                .report_violation(RELEASE, format!("a second write of {key} returned {status}"));
        }
        Some(())
    }

    /// Reads a commit's data if a plain read or a listing shows the commit file.
    async fn observe_commit(&self) -> Option<()> {
        let Some(number) = self.observed.lock().last_sent else {
            return Some(());
        };
        let key = commit_key(number);
        if self.rng.percent(50) {
            let path = format!("{BUCKET}?list-type=2&prefix={key}");
            let listing = self
                .send(self.region, request(Method::GET, &path, Bytes::new()))
                .await?;
            if String::from_utf8_lossy(listing.body()).contains("<Key>") {
                self.check(self.published(number), LISTED).await;
            }
        } else if self.get(self.region, &key).await?.status() == StatusCode::OK {
            self.check(self.published(number), READ).await;
        }
        Some(())
    }

    /// Reads the pointer and its data, and sometimes replaces it by compare-and-swap.
    async fn use_pointer(&mut self) -> Option<()> {
        let pointer = self.get(self.region, POINTER).await?;
        if let Some(number) = number_in(&pointer) {
            self.check(self.published(number), FOLLOWED).await;
        }
        if self.rng.percent(50) {
            let etag = pointer.headers().get(header::ETAG).cloned();
            let number = self.write_data().await?;
            self.put_if(POINTER, number, etag).await?;
        }
        Some(())
    }

    /// Creates an object and reads it in another region, as Iceberg does with an external catalog.
    async fn read_after_create(&self) -> Option<()> {
        let number = self.observed.lock().next_number();
        let key = format!("new-{number}");
        let reader = *self.rng.pick(&self.other_regions);
        if self.rng.percent(30) {
            // An earlier miss must not be cached.
            self.get(reader, &key).await?;
        }
        self.put(&key, number).await?;
        let response = self.get(reader, &key).await?;
        if number_in(&response) == Some(number) {
            self.recorder.reached(CREATED);
        } else {
            let detail = format!(
                "{reader} returned {} for {key}, which {} had created",
                response.status(),
                self.region
            );
            self.recorder.report_violation("read_after_create", detail);
        }
        Some(())
    }
}
