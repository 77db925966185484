//! Multipart uploads and copies, with each request sent to a random region. An upload must end
//! exactly once, and its object must outlive the parts and the sources of copies.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::format::keys::RowKey;
use atoll_core::model::limits::OBJECT_CHUNKS_MAX;
use atoll_core::model::records::RecordType;
use atoll_runtime::env::store::Family;
use axum::http::Method;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;

use super::{CHUNKED_BYTES, member_disks, random_body, scatter, set_versioning, with_query};
use crate::swarm::expectations::{Expected, Operation, expect};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Outcome, Property, Target};
use crate::world::canaries::Canary;

pub const MULTIPART: Definition = Definition {
    // The lifecycle scan removes leftover parts.
    settings: |_, settings| settings.set("objects", "lifecycle_interval_ms", 5000),
    activity: Some(|_| Arc::new(Multipart::default())),
    ..Definition::DEFAULT
};

const BUCKET: &str = "multipart";
/// Percentage of uploads that have enough parts to need a manifest.
const MANIFEST_PERCENT: u64 = 8;
/// Percentage of the requests that use each optional variation.
const VARIATION_PERCENT: u64 = 30;
/// Upper limits for the delay of a racing request: about one commit, and several round trips.
const RACE_WINDOWS: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(300)];

/// The request that races with the completion of an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rival {
    None,
    Abort,
    Completion,
    Part,
}

const RIVALS: [Rival; 6] = [
    Rival::None,
    Rival::None,
    Rival::Abort,
    Rival::Abort,
    Rival::Completion,
    Rival::Part,
];

struct Part {
    etag: String,
    body: Bytes,
}

struct Upload {
    key: Key,
    /// The successful requests.
    operations: Mutex<Vec<Operation>>,
}

impl Upload {
    /// Sends a request that must not be rejected. Returns `None` unless it succeeds.
    async fn send(&self, context: &Context, call: Call) -> Option<Operation> {
        let operation = Operation::send(context, context.random_region(), &self.key, &call).await;
        // A region that cannot reach the source's region reports the source as missing.
        if !is_copy(&call) {
            self.check_rejection(context, &operation, None);
        }
        self.record(&operation).then_some(operation)
    }

    /// Records a successful operation, and returns whether it succeeded.
    fn record(&self, operation: &Operation) -> bool {
        if operation.is_durable() {
            self.operations.lock().push(operation.clone());
        }
        operation.is_durable()
    }

    fn check_rejection(&self, context: &Context, operation: &Operation, allowed_code: Option<&str>) {
        let reply = &operation.reply;
        if matches!(reply.status(), Some(400 | 404 | 412))
            && reply.xml("Code").pop().as_deref() != allowed_code
        {
            self.expect(
                context,
                Expected::Impossible(format!("unexpected rejection: {reply}")),
            );
        }
    }

    fn expect(&self, context: &Context, expected: Expected) {
        expect(context, &self.operations.lock(), expected);
    }

    /// Stores `body` through `call` by copying it from an object, which is then deleted.
    async fn copy(&self, context: &Context, call: Call, body: Bytes) -> Option<Operation> {
        let source = Key::object(BUCKET, &format!("source-{:08x}", context.rng().below(1 << 32)));
        let put = self.send(context, source.call(Method::PUT).body(body)).await?;
        let copied = self
            .send(context, call.header("x-amz-copy-source", &source))
            .await?;
        let version = put.reply.header("x-amz-version-id").unwrap_or("null");
        self.send(
            context,
            with_query(&source, Method::DELETE, &format!("versionId={version}")),
        )
        .await?;
        context.reached("source of a copy deleted");
        Some(copied)
    }

    fn put_part(&self, id: &str, number: usize) -> Call {
        with_query(
            &self.key,
            Method::PUT,
            &format!("partNumber={number}&uploadId={id}"),
        )
    }

    async fn store_part(&self, context: &Context, call: Call, body: Bytes) -> Option<Part> {
        let rng = context.rng();
        if rng.percent(VARIATION_PERCENT) {
            let replaced = if rng.percent(50) {
                body.clone()
            } else {
                random_body(context)
            };
            self.send(context, call.clone().body(replaced)).await?;
            context.reached("part uploaded again");
        }
        let etag = if rng.percent(VARIATION_PERCENT) {
            self.copy(context, call, body.clone())
                .await?
                .reply
                .xml("ETag")
                .pop()?
        } else {
            self.send(context, call.body(body.clone()))
                .await?
                .reply
                .header("etag")?
                .to_owned()
        };
        Some(Part { etag, body })
    }

    async fn store_parts(&self, context: &Context, id: &str) -> Option<Vec<Part>> {
        let rng = context.rng();
        let count = if rng.percent(MANIFEST_PERCENT) {
            OBJECT_CHUNKS_MAX + 1
        } else {
            1 + rng.index(3)
        };
        let mut parts = Vec::new();
        for number in 1..=count {
            let body = if number == count {
                random_body(context)
            } else {
                Canary::new(rng).value(CHUNKED_BYTES)
            };
            parts.push(self.store_part(context, self.put_part(id, number), body));
        }
        join_all(parts).await.into_iter().collect()
    }

    async fn race(&self, context: &Context, call: &Call, window: Duration) -> Operation {
        context.sleep(context.rng().up_to(window)).await;
        Operation::send(context, context.random_region(), &self.key, call).await
    }

    /// Returns `None` unless the upload was completed or aborted.
    async fn run(&self, context: &Context, rival: Rival) -> Option<()> {
        let created = self
            .send(context, with_query(&self.key, Method::POST, "uploads"))
            .await?;
        let id = created.reply.xml("UploadId").pop()?;
        let parts = self.store_parts(context, &id).await?;
        let query = format!("uploadId={id}");
        let complete = with_query(&self.key, Method::POST, &query).body(part_list(&parts));
        let mut first = complete.clone();
        if context.rng().percent(VARIATION_PERCENT) {
            first = first.header("if-none-match", "*");
        }
        let second = match rival {
            Rival::None => with_query(&self.key, Method::GET, &query),
            Rival::Abort => with_query(&self.key, Method::DELETE, &query),
            Rival::Completion => complete.clone(),
            Rival::Part => self.put_part(&id, 1).body(random_body(context)),
        };
        let window = *context.rng().pick(&RACE_WINDOWS);
        let (completion, other) = join(
            self.race(context, &first, window),
            self.race(context, &second, window),
        )
        .await;
        let allowed_code = match rival {
            Rival::None => None,
            Rival::Abort => Some("NoSuchUpload"),
            Rival::Completion => Some("PreconditionFailed"),
            Rival::Part => Some("InvalidPart"),
        };
        self.check_rejection(context, &completion, allowed_code);
        self.check_rejection(
            context,
            &other,
            (rival != Rival::Completion).then_some("NoSuchUpload"),
        );

        let get = self.key.call(Method::GET);
        let is_completed = self.record(&completion);
        if rival == Rival::Abort && self.record(&other) {
            context.reached("abort won against a completion");
            self.expect(context, Expected::Absent(get.clone()));
        } else if !is_completed {
            if completion.outcome() == Outcome::Rejected && rival != Rival::Completion {
                self.expect(context, Expected::Absent(get));
            }
            return None;
        }
        if is_completed {
            if rival == Rival::Abort {
                context.reached("completion won against an abort");
            }
            let bodies: Vec<Bytes> = parts.into_iter().map(|part| part.body).collect();
            self.expect(context, Expected::Body(get, bodies.concat().into()));
            if self.send(context, complete).await.is_some() {
                context.reached("completion repeated");
            }
        }
        Some(())
    }
}

fn is_copy(call: &Call) -> bool {
    call.headers.iter().any(|(name, _)| name == "x-amz-copy-source")
}

fn part_list(parts: &[Part]) -> String {
    let mut list = String::new();
    for (index, Part { etag, .. }) in parts.iter().enumerate() {
        let _ = write!(
            list,
            "<Part><PartNumber>{}</PartNumber><ETag>{etag}</ETag></Part>",
            index + 1
        );
    }
    format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>")
}

#[derive(Default)]
struct Multipart {
    ended: Mutex<Vec<Upload>>,
}

impl Multipart {
    /// Runs an upload for each rival, and `CopyObject` for any higher number.
    async fn run_scenario(&self, context: &Context, number: usize) -> Result<(), String> {
        let upload = Upload {
            key: Key::object(BUCKET, &format!("upload-{number}")),
            operations: Mutex::default(),
        };
        if let Some(&rival) = RIVALS.get(number) {
            if Box::pin(upload.run(context, rival)).await.is_some() {
                self.ended.lock().push(upload);
            }
            return Ok(());
        }
        let body = Canary::new(context.rng()).value(CHUNKED_BYTES);
        if upload
            .copy(context, upload.key.call(Method::PUT), body.clone())
            .await
            .is_some()
        {
            upload.expect(context, Expected::Body(upload.key.call(Method::GET), body));
        }
        Ok(())
    }
}

/// Checks that no row keeps the parts of the uploads `ids` from being garbage-collected.
async fn check_parts_removed(context: &Context, ids: &BTreeSet<String>) -> Result<(), String> {
    for disk in member_disks(context).await {
        for (key, _) in disk.all(Family::Rows) {
            if let Ok(RowKey { row, .. }) = RowKey::decode(&key)
                && row.record.record_type == RecordType::Upload
                && let Some(part) = &row.sub_key
                && ids.iter().any(|id| part.as_str().contains(id.as_str()))
            {
                return Err(format!(
                    "{} still has {row:?} of an upload that has ended",
                    disk.site
                ));
            }
        }
    }
    Ok(())
}

#[async_trait]
impl Activity for Multipart {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::bucket(BUCKET)).await?;
        if context.rng().percent(50) {
            context
                .send_until_ok(Target::Any, &set_versioning(BUCKET, "Enabled"))
                .await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        scatter(context, RIVALS.len() + 1, |number| {
            self.run_scenario(context, number)
        })
        .await
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let list = Call::get(format!("/{BUCKET}?versions&prefix=upload")).s3();
        let listed = context.send_until_ok(Target::Any, &list).await?.xml("Key");
        let mut ids = BTreeSet::new();
        for Upload { key, operations } in self.ended.lock().iter() {
            let operations = operations.lock();
            if operations.iter().all(Operation::is_durable) {
                ids.extend(operations[0].reply.xml("UploadId"));
                if listed.iter().filter(|name| **name == key.name).count() > 1 {
                    context.violation(
                        Property::Safety,
                        format!("{key} was completed twice, after {operations:?}"),
                    );
                }
            }
        }
        context.eventually(|| check_parts_removed(context, &ids)).await
    }
}
