//! Upload workload: S3 clients write, overwrite, delete and read chunked objects under faults and
//! garbage collection. Some contents are shared, to exercise deduplication. At the end, every
//! region must return each object byte for byte and hold no unreferenced chunks.
//!
//! Each object has a single writer, which always uses the same region and waits for each response.
//! The last write therefore determines the expected content.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll::api::s3::OverS3;
use atoll::context::NodeContext;
use atoll::model::ids::RegionId;
use atoll::model::limits::OBJECT_INLINE_BYTES_MAX;
use atoll::model::object::ChunkId;
use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::dice::Dice;
use crate::evidence::Moment;
use crate::mix::Mix;
use crate::run::{ANSWER_TIME, ask, configure_in, wait_until};
use crate::world::recorder::Recorder;
use crate::world::{Called, Gateway, World, time};

const BUCKET: &str = "uploads";
/// Approximate interval between one client's writes.
const PAUSE: Duration = Duration::from_millis(200);
/// Request timeout, short enough to expire before the cluster can count as settled.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of objects that a client works on at a time.
const OBJECTS: usize = 3;
/// Number of contents shared by all clients. Large enough that some are reused after being
/// unreferenced for a while.
const SHARED_CONTENTS: u64 = 8;
const SHARED_PERCENT: u64 = 60;
const DELETES_PERCENT: u64 = 25;
/// Time limit for a region to fetch an object's data during the final check.
const PATIENCE: Duration = Duration::from_secs(20);
/// Maximum time by which writes may delay garbage collection.
const REMOVAL_TIME: Duration = Duration::from_secs(10);

/// A quota with room for the objects of all clients. Their garbage exceeds its chunk budget within
/// seconds, so sweeps run while faults are injected.
const QUOTA: &str = r#"{"quota_bytes": 150000}"#;
const QUOTA_PERCENT: u64 = 50;

/// The expected state of an object.
#[derive(Debug, Clone)]
struct Uploaded {
    /// The region that receives all writes to the object.
    region: RegionId,
    path: String,
    /// The content number, or `None` if the object does not exist.
    content: Option<u64>,
    /// Whether the outcome of the last write is unknown. If the write was applied after the client
    /// disconnected, its chunks may have been collected.
    is_uncertain: bool,
}

/// Generates the content with the given number.
fn content(number: u64) -> Bytes {
    let text = format!("{number:08}");
    text.repeat(OBJECT_INLINE_BYTES_MAX / text.len() + 1).into()
}

/// Returns the content number of `bytes`, or `None` unless they match a complete content.
fn number_of(bytes: &[u8]) -> Option<u64> {
    let front = std::str::from_utf8(bytes.get(..8)?).ok()?;
    let number: u64 = front.parse().ok()?;
    (content(number) == bytes).then_some(number)
}

/// Builds an S3 request.
fn request(method: Method, path: &str, body: Bytes) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(path).extension(OverS3);
    request = request.header(header::HOST, "atoll");
    if !body.is_empty() {
        request = request.header(header::CONTENT_LENGTH, body.len());
    }
    request.body(Body::from(body)).expect("the path is valid")
}

/// Returns whether an error body reports that the object's data is unavailable.
fn is_without_bytes(answer: &[u8]) -> bool {
    String::from_utf8_lossy(answer).contains("the object data has not arrived")
}

struct Uploader {
    number: u64,
    gateway: Gateway,
    regions: Vec<RegionId>,
    tick: Duration,
    dice: Dice,
    recorder: Recorder,
    /// Whether each region has a single node, which must then have the data of every upload it
    /// accepted.
    is_alone: bool,
    /// Number of IDs allocated for objects and contents.
    names: u64,
}

impl Uploader {
    async fn run(mut self, until: Moment, uploads: Uploads) {
        let mut objects: Vec<Uploaded> = Vec::new();
        while time::now() < until {
            tokio::time::sleep(self.dice.around(PAUSE)).await;
            let place = self.dice.index(OBJECTS);
            let mut object = match place < objects.len() {
                true => objects.swap_remove(place),
                false => self.new_object(),
            };
            self.write(&mut object).await;
            if object.is_uncertain {
                uploads.0.lock().push(object);
                continue;
            }
            if time::now() < until {
                self.read(&object).await;
            }
            objects.push(object);
        }
        uploads.0.lock().extend(objects);
    }

    /// Allocates an ID that is unique across clients.
    fn name(&mut self) -> u64 {
        self.names += 1;
        self.number * 100_000 + self.names
    }

    fn new_object(&mut self) -> Uploaded {
        Uploaded {
            region: *self.dice.pick(&self.regions),
            path: format!("/{BUCKET}/o{}", self.name()),
            content: None,
            is_uncertain: false,
        }
    }

    async fn call(&self, region: RegionId, request: Request<Body>) -> Called {
        self.gateway.call(region, request, self.tick, TIMEOUT).await
    }

    async fn write(&mut self, object: &mut Uploaded) {
        let number = if self.dice.percent(DELETES_PERCENT) {
            None
        } else if self.dice.percent(SHARED_PERCENT) {
            Some(self.dice.below(SHARED_CONTENTS))
        } else {
            Some(self.name())
        };
        let request = match number {
            Some(number) => request(Method::PUT, &object.path, content(number)),
            None => request(Method::DELETE, &object.path, Bytes::new()),
        };
        match self.call(object.region, request).await {
            Called::Answered(response) if response.status().is_success() => object.content = number,
            // The quota is used up.
            Called::Answered(response) if response.status() == StatusCode::FORBIDDEN => {}
            Called::NotTaken => {}
            Called::Answered(_) | Called::Lost => object.is_uncertain = true,
        }
    }

    /// Reads an object back from the writing region or from another region, which may return an
    /// older version.
    async fn read(&self, object: &Uploaded) {
        let region = match self.dice.percent(50) {
            true => object.region,
            false => *self.dice.pick(&self.regions),
        };
        let asked = request(Method::GET, &object.path, Bytes::new());
        let Called::Answered(response) = self.call(region, asked).await else {
            return;
        };
        let (path, body) = (&object.path, response.body());
        if response.status().is_success() {
            if number_of(body).is_none() {
                let detail = format!("{region} returned data for {path} that was never written");
                self.recorder.violated("uploads", detail);
            }
        } else if self.is_alone && region == object.region && is_without_bytes(body) {
            let detail = format!("{region} accepted {path} but does not have its data");
            self.recorder.violated("uploads", detail);
        }
    }
}

/// The expected objects of a run. Complete once the clients have finished.
#[derive(Clone, Default)]
pub struct Uploads(Arc<Mutex<Vec<Uploaded>>>);

impl Uploads {
    /// Starts the uploading clients, which run until the end of the safety phase.
    pub fn begin(mix: &Mix, world: &mut World) -> Self {
        let uploads = Self::default();
        if mix.uploaders == 0 {
            return uploads;
        }
        let regions = world.regions();
        let bucket = format!("/{BUCKET}");
        configure_in(world, regions[0], || request(Method::PUT, &bucket, Bytes::new()));
        // Runs with a short grace period check the regular collector instead.
        if mix.garbage_grace.is_none() && Dice::new(mix.seed, "upload quota").percent(QUOTA_PERCENT) {
            let path = format!("/v1/data/{BUCKET}");
            let set_quota = || {
                Request::put(&path)
                    .body(Body::from(QUOTA))
                    .expect("the path is valid")
            };
            configure_in(world, regions[0], set_quota);
        }
        wait_until(world, |world| {
            let knows_it = |context: &NodeContext| context.namespaces.bucket_named(BUCKET).is_some();
            let members = world.members_serving();
            members.is_ok_and(|members| members.iter().all(|(_, context)| knows_it(context)))
        });
        let until = world.now() + mix.duration;
        for number in 1..=mix.uploaders {
            let uploader = Uploader {
                number,
                gateway: world.gateway(),
                regions: regions.clone(),
                tick: mix.tick,
                dice: Dice::new(mix.seed, &format!("uploader {number}")),
                recorder: world.recorder().clone(),
                is_alone: mix.nodes == 1,
                names: 0,
            };
            world.spawn_client(uploader.run(until, uploads.clone()));
        }
        uploads
    }

    /// Reads every object in every region and checks for leftover chunks.
    pub fn check(&self, mix: &Mix, world: &mut World) {
        let objects = self.0.lock().clone();
        if objects.is_empty() {
            return;
        }
        let (regions, tick) = (world.regions(), mix.tick);
        let read = ask(world, ANSWER_TIME * 4, move |gateway| async move {
            read_all(&gateway, &regions, &objects, tick).await
        });
        match read.unwrap_or_else(|| Err("the final object reads timed out".to_owned())) {
            Ok(needed) => {
                world.recorder().reached("uploaded objects read in all regions");
                if let Some(grace) = mix.garbage_grace {
                    check_garbage(world, &needed, grace);
                }
            }
            Err(detail) => world.recorder().violated("uploads", detail),
        }
    }
}

/// Verifies every object in every region and returns the referenced chunks.
async fn read_all(
    gateway: &Gateway,
    regions: &[RegionId],
    objects: &[Uploaded],
    tick: Duration,
) -> Result<BTreeSet<ChunkId>, String> {
    let mut needed = BTreeSet::new();
    for region in regions {
        for object in objects {
            let number = read_last(gateway, *region, object, tick).await?;
            needed.extend(number.map(|number| ChunkId::of(&content(number))));
        }
    }
    Ok(needed)
}

/// Polls an object until it has the expected state. Returns its content number, or `None` if it has
/// no content.
async fn read_last(
    gateway: &Gateway,
    region: RegionId,
    object: &Uploaded,
    tick: Duration,
) -> Result<Option<u64>, String> {
    let begun = time::now();
    loop {
        let asked = request(Method::GET, &object.path, Bytes::new());
        let called = gateway.call(region, asked, tick, ANSWER_TIME).await;
        let status = match &called {
            Called::Answered(response) => Some(response.status()),
            Called::NotTaken | Called::Lost => None,
        };
        let found = match &called {
            Called::Answered(response) if status == Some(StatusCode::OK) => {
                number_of(response.body()).map(Some)
            }
            Called::Answered(_) if status == Some(StatusCode::NOT_FOUND) => Some(None),
            Called::Answered(response) if object.is_uncertain && is_without_bytes(response.body()) => {
                Some(None)
            }
            _ => None,
        };
        if let Some(number) = found
            && (object.is_uncertain || number == object.content)
        {
            return Ok(number);
        }
        if time::now() > begun + PATIENCE {
            return Err(format!(
                "the final read in {region} returned {status:?} with content {found:?} for {object:?}"
            ));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Waits until all unreferenced chunks have been collected.
fn check_garbage(world: &mut World, needed: &BTreeSet<ChunkId>, grace: Duration) {
    // Allow for the collector's delay in detecting both the unreferenced chunk and the end of its
    // grace period.
    let deadline = world.now() + grace * 3 / 2 + REMOVAL_TIME;
    loop {
        let left = world.sites().into_iter().find_map(|site| {
            let mut chunks = world.machine(site).disk.chunks().ids().into_iter();
            let unneeded = chunks.find(|chunk| !needed.contains(chunk))?;
            Some((site, unneeded))
        });
        let Some((site, chunk)) = left else {
            return world.recorder().reached("no chunk left that nobody needs");
        };
        if world.now() > deadline {
            let detail = format!("{site} still has unreferenced chunk {chunk}");
            return world.recorder().violated("uploads", detail);
        }
        world.step();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_contents_are_recognized() {
        let bytes = content(17);
        assert!(bytes.len() > OBJECT_INLINE_BYTES_MAX);
        assert_eq!(number_of(&bytes), Some(17));
        assert_eq!(number_of(&bytes[8..]), None);
        assert_eq!(number_of(&[&bytes[8..], &content(18)[..8]].concat()), None);
        assert_eq!(number_of(b""), None);
    }
}
