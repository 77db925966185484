//! Tests that no request loop grows a node's storage past the bounds that follow from a quota, and
//! that deduplication does not cross tenants.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::objects::Chunk;
use atoll_core::model::security::Principal;
use atoll_node::test_kit::ports_on;
use atoll_runtime::env::store::Family;
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::api::access::{AuthServer, id_of};
use crate::harness::api_client::{Headers, TestResponse};
use crate::harness::objects::content;
use crate::harness::s3_client::{UNSIGNED, assert_s3_error, send, send_signed, texts};

const CLUSTER: &str = "
cluster = 'test'
partitions = 2
objects = { global_names = true }
region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2' }] }]
";
const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const QUOTA: usize = 256 * KIB;
/// Upper bound for the chunks of a tenant with [`QUOTA`].
const CHUNK_BYTES_MAX: u64 = 6 * MIB as u64;
/// Size of an object that fits into [`QUOTA`] and is too large to be stored inline.
const OBJECT: usize = 200 * KIB;

/// A single node with the tenant `acme`, which owns the bucket `photos`.
struct Lab {
    node: AuthServer,
    key: String,
}

impl Lab {
    /// Starts a node on which `holder` (a tenant or a namespace, URL-encoded) has [`QUOTA`].
    async fn start(holder: &str) -> Self {
        // The history for change feeds has a separate limit, which these small tests do not reach.
        let cluster = format!("{CLUSTER}\n[replication]\nfeed_retention_ms = 0");
        let node = AuthServer::start_in(&cluster, None, ports_on(&Arc::default())).await;
        let key = node.key("role=admin&tenant=acme").await;
        let lab = Self { node, key };
        lab.s3("PUT /photos", &[], "").await.expect(200);
        let target = format!("PUT /v1/data/{holder}");
        let quota = json!({"quota_bytes": QUOTA});
        let quota = quota.to_string();
        let set = lab.node.send_body(&lab.node.login, &target, &[], &quota);
        set.await.expect(200);
        lab
    }

    async fn s3_as(
        &self,
        key: &str,
        target: &str,
        headers: Headers<'_>,
        body: impl Into<Body>,
    ) -> TestResponse {
        let key = key.split_once('.').unwrap();
        let node = &self.node.server.node;
        Box::pin(send_signed(node, key, target, headers, (UNSIGNED, body))).await
    }

    async fn s3(&self, target: &str, headers: Headers<'_>, body: impl Into<Body>) -> TestResponse {
        self.s3_as(&self.key, target, headers, body).await
    }

    /// Sends a request to the record API, for the namespace `photos`.
    async fn record(&self, target: &str, headers: Headers<'_>, body: &str) -> TestResponse {
        let target = target.replacen(' ', " /v1/data/photos/", 1);
        Box::pin(self.node.send_body(&self.key, &target, headers, body)).await
    }

    /// Sends one batch with the operations that `operations` returns for 50 new, long keys.
    async fn batch(&self, round: usize, operations: impl Fn(String) -> [Value; 2]) -> TestResponse {
        let keys = (0..50).map(|number| format!("{{t}}{}", long_key(round * 50 + number)));
        let body = json!({"operations": keys.flat_map(operations).collect::<Vec<_>>()});
        self.record("POST batch", &[], &body.to_string()).await
    }

    /// Starts a multipart upload and returns its ID.
    async fn create_upload(&self, key: &str) -> String {
        let created = self.s3(&format!("POST /photos/{key}?uploads="), &[], "").await;
        texts(&created.expect(200), "UploadId")[0].to_owned()
    }

    fn chunk_bytes(&self) -> u64 {
        self.node.server.node.handles().chunks.stored().usage().bytes
    }

    /// Returns the size of all column families after background maintenance has run.
    async fn database_bytes(&self) -> usize {
        sleep(Duration::from_secs(35)).await;
        let store = &self.node.server.node.handles().database.store;
        let mut bytes = 0;
        for family in Family::ALL {
            let mut add = |key: &[u8], value: &[u8]| {
                bytes += key.len() + value.len();
                ControlFlow::Continue(())
            };
            store.scan(family, &[], &[u8::MAX; 128], &mut add).unwrap();
        }
        bytes
    }
}

fn long_key(number: usize) -> String {
    format!("{number:01000}")
}

fn unique(round: usize, len: usize) -> Bytes {
    content(&round.to_string(), len)
}

/// Returns a body of unknown length that fails after `bytes` if `is_broken` is set.
fn streamed(bytes: Bytes, is_broken: bool) -> Body {
    let end = is_broken.then(|| Err(io::Error::other("connection reset")));
    Body::from_stream(stream::iter([Ok(bytes)].into_iter().chain(end)))
}

#[derive(Debug, Clone, Copy)]
enum UploadLoop {
    OverQuota,
    BadChecksum,
    FailedPrecondition,
    Abandoned,
    UndeclaredLength,
    Concurrent,
    Overwrite,
    PutAndDelete,
    ReplacePart,
    AbortUpload,
    CopyPart,
}

impl UploadLoop {
    const ALL: [Self; 11] = [
        Self::OverQuota,
        Self::BadChecksum,
        Self::FailedPrecondition,
        Self::Abandoned,
        Self::UndeclaredLength,
        Self::Concurrent,
        Self::Overwrite,
        Self::PutAndDelete,
        Self::ReplacePart,
        Self::AbortUpload,
        Self::CopyPart,
    ];

    /// Runs one round. `upload` is the ID of a multipart upload of the key `k`.
    async fn run(self, lab: &Lab, round: usize, upload: &str) {
        let put = "PUT /photos/k";
        let body = unique(round, OBJECT);
        let part = |upload: &str| format!("{put}?partNumber=1&uploadId={upload}");
        match self {
            Self::OverQuota => drop(lab.s3(&format!("{put}{round}"), &[], body).await),
            Self::BadChecksum => {
                let md5 = [("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==")];
                assert_s3_error(&lab.s3(put, &md5, body).await, 400, "BadDigest");
            }
            Self::FailedPrecondition => drop(lab.s3(put, &[("if-match", "\"0\"")], body).await),
            Self::Abandoned => {
                let length = (MIB + KIB).to_string();
                let body = streamed(unique(round, MIB), true);
                lab.s3(put, &[("content-length", &length)], body).await;
            }
            Self::UndeclaredLength => {
                let body = streamed(unique(round, 2 * MIB), false);
                // Only unsigned requests may omit the length.
                let policy = r#"{"Statement": {"Effect": "Allow", "Principal": "*",
                    "Action": "s3:PutObject", "Resource": "arn:aws:s3:::photos/*"}}"#;
                lab.s3("PUT /photos?policy=", &[], policy).await;
                let response = Box::pin(send(&lab.node.server.node, put, &[], body)).await;
                assert_s3_error(&response, 403, "QuotaExceeded");
            }
            Self::Concurrent => {
                let upload = async |number| lab.s3(put, &[], unique(round * 4 + number, OBJECT)).await;
                for response in join_all((0..4).map(upload)).await {
                    response.expect(200);
                }
            }
            Self::Overwrite => {
                lab.s3(put, &[], body.clone()).await.expect(200);
                assert!(lab.s3("GET /photos/k", &[], "").await.body == body);
            }
            Self::PutAndDelete => {
                lab.s3(&format!("{put}{round}"), &[], body).await.expect(200);
                let delete = format!("DELETE /photos/k{round}");
                lab.s3(&delete, &[], "").await.expect(204);
            }
            Self::ReplacePart => drop(lab.s3(&part(upload), &[], body).await.expect(200)),
            Self::AbortUpload => {
                let upload = lab.create_upload("k").await;
                lab.s3(&part(&upload), &[], body).await.expect(200);
                let abort = format!("DELETE /photos/k?uploadId={upload}");
                lab.s3(&abort, &[], "").await.expect(204);
            }
            Self::CopyPart => {
                if round == 0 {
                    lab.s3("PUT /photos/source", &[], body).await.expect(200);
                }
                // Each range has different bytes, so the copies are not deduplicated.
                let range = format!("bytes={round}-{}", OBJECT - 1);
                let source = ("x-amz-copy-source", "/photos/source");
                let headers = [source, ("x-amz-copy-source-range", range.as_str())];
                lab.s3(&part(upload), &headers, "").await.expect(200);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn upload_loops_keep_chunks_bounded() {
    let mut unbounded = Vec::new();
    let for_tenant = UploadLoop::ALL.map(|attack| ("acme%2F", attack));
    let for_bucket = ("acme%2Fphotos", UploadLoop::Overwrite);
    for (holder, attack) in for_tenant.into_iter().chain([for_bucket]) {
        let lab = Lab::start(holder).await;
        let upload = lab.create_upload("k").await;
        for round in 0..50 {
            Box::pin(attack.run(&lab, round, &upload)).await;
            if lab.chunk_bytes() > CHUNK_BYTES_MAX {
                unbounded.push((holder, attack));
                break;
            }
        }
    }
    assert!(unbounded.is_empty(), "{unbounded:?}");
}

#[tokio::test(start_paused = true)]
async fn quarantined_chunks_survive_sweeps_and_do_not_block_uploads() {
    let lab = Lab::start("acme%2F").await;
    lab.s3("PUT /photos/k", &[], unique(0, OBJECT)).await.expect(200);
    let chunks = &lab.node.server.node.handles().chunks;
    let scope = chunks.stored().list(None).await.unwrap().ids[0].scope();
    let mut unknown = Vec::new();
    for round in 1..=8 {
        unknown.push(chunks.put(Chunk::new(scope, unique(round, MIB))).await.unwrap().0);
    }
    lab.s3("PUT /photos/k", &[], unique(9, OBJECT)).await.expect(200);
    assert_eq!(chunks.stored().has(&unknown).await.unwrap(), [true; 8]);
}

#[derive(Debug, Clone, Copy)]
enum RecordLoop {
    Conflicts,
    RegisterTombstones,
    ResetCounters,
    RemovedMembers,
    EmptyValues,
    IdempotencyKeys,
    DeletedObjects,
    DeleteMarkers,
    ObjectHeaders,
    ObjectTags,
    EmptyUploads,
}

impl RecordLoop {
    /// Each loop, with the number of rounds that reaches its bound.
    const ALL: [(Self, usize); 11] = [
        (Self::Conflicts, 20),
        (Self::RegisterTombstones, 40),
        (Self::ResetCounters, 40),
        (Self::RemovedMembers, 5),
        (Self::EmptyValues, 10),
        (Self::IdempotencyKeys, 4000),
        (Self::DeletedObjects, 1600),
        (Self::DeleteMarkers, 1600),
        (Self::ObjectHeaders, 300),
        (Self::ObjectTags, 500),
        (Self::EmptyUploads, 300),
    ];

    async fn run(self, lab: &Lab, round: usize) -> TestResponse {
        let delete = |kind: &str, key: &str| json!({"op": "delete", "type": kind, "key": key});
        let put = |key: &str| json!({"op": "put", "type": "register", "key": key, "value": ""});
        let filler = "x".repeat(7 * KIB);
        let large_header = [("content-disposition", filler.as_str())];
        match self {
            Self::Conflicts => {
                // A write whose context does not name the current value overrules it.
                let stale = lab.record("PUT registers/other", &[], "").await;
                let stale = stale.header("atoll-version").to_owned();
                let value = format!("{round:08}").repeat(100 * KIB / 8);
                let context = [("atoll-context", stale.as_str())];
                lab.record("PUT registers/k", &context, &value).await.expect(204)
            }
            Self::RegisterTombstones => {
                lab.batch(round, |key| [put(&key), delete("register", &key)])
                    .await
            }
            Self::ResetCounters => {
                let add = |key: &str| json!({"op": "add", "type": "counter", "key": key, "add": 1});
                lab.batch(round, |key| [add(&key), delete("counter", &key)]).await
            }
            Self::RemovedMembers => {
                let update =
                    |key: &str, verb: &str| json!({"op": "update", "type": "set", "key": key, verb: ["m"]});
                let batch = lab.batch(round, |key| ["add", "remove"].map(|verb| update(&key, verb)));
                batch.await.expect(200)
            }
            Self::EmptyValues => lab.batch(round, |key| [put(&key), put(&key)]).await,
            Self::IdempotencyKeys => {
                let key = format!("{round:0128}");
                let headers = [("idempotency-key", key.as_str())];
                lab.record(&format!("DELETE registers/{round}"), &headers, "")
                    .await
            }
            Self::DeletedObjects => {
                let path = format!("/photos/{}", long_key(round));
                lab.s3(&format!("PUT {path}"), &[], "").await;
                lab.s3(&format!("DELETE {path}"), &[], "").await
            }
            Self::DeleteMarkers => {
                if round == 0 {
                    let on = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
                    lab.s3("PUT /photos?versioning=", &[], on).await.expect(200);
                }
                lab.s3(&format!("DELETE /photos/{}", long_key(0)), &[], "").await
            }
            Self::ObjectHeaders => lab.s3(&format!("PUT /photos/{round}"), &large_header, "").await,
            Self::ObjectTags => {
                let tag = |key| format!("<Tag><Key>{key:0120}</Key><Value>{key:0250}</Value></Tag>");
                let tags: String = (0..10).map(tag).collect();
                let body = format!("<Tagging><TagSet>{tags}</TagSet></Tagging>");
                lab.s3(&format!("PUT /photos/{round}"), &[], "").await;
                lab.s3(&format!("PUT /photos/{round}?tagging="), &[], body).await
            }
            Self::EmptyUploads => lab.s3("POST /photos/k?uploads=", &large_header, "").await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn record_loops_keep_the_database_bounded() {
    let mut unbounded = Vec::new();
    let for_tenant = RecordLoop::ALL.map(|attack| ("acme%2F", attack));
    let for_namespace = ("acme%2Fphotos", RecordLoop::ALL[0]);
    for (holder, (attack, rounds)) in for_tenant.into_iter().chain([for_namespace]) {
        let lab = Lab::start(holder).await;
        let mut sizes = Vec::new();
        for phase in [0..rounds, rounds..rounds + rounds / 4] {
            for round in phase {
                let response = Box::pin(attack.run(&lab, round)).await;
                assert!(
                    round > 0 || response.status.is_success(),
                    "{attack:?}: {response:?}"
                );
            }
            sizes.push(lab.database_bytes().await);
        }
        if sizes[1] > sizes[0] + 64 * KIB {
            unbounded.push((holder, attack, sizes));
        }
    }
    assert!(unbounded.is_empty(), "{unbounded:?}");
}

#[tokio::test(start_paused = true)]
async fn upload_over_quota_stores_no_chunks_and_deleting_makes_room() {
    let lab = Lab::start("acme%2F").await;
    let put = async |key: usize, len| {
        lab.s3(&format!("PUT /photos/{key}"), &[], unique(key + len, len))
            .await
    };
    assert_s3_error(&put(0, 3 * MIB).await, 403, "QuotaExceeded");
    assert_eq!(lab.chunk_bytes(), 0);
    put(0, QUOTA).await.expect(200);
    assert_s3_error(&put(1, OBJECT).await, 403, "QuotaExceeded");
    assert_eq!(lab.chunk_bytes(), QUOTA as u64);

    put(0, QUOTA - 1).await.expect(200);
    lab.s3("DELETE /photos/0", &[], "").await.expect(204);
    put(1, OBJECT).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn purging_frees_a_quota_that_tombstones_have_filled() {
    let lab = Lab::start("acme%2F").await;
    for round in 0..40 {
        RecordLoop::RegisterTombstones.run(&lab, round).await;
    }
    lab.record("PUT registers/new", &[], "x").await.expect(507);
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    lab.record("PUT registers/new", &[], "x").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn tenant_with_too_many_tombstones_can_still_delete_and_reuse_keys() {
    let lab = Lab::start("acme%2F").await;
    let value = "x".repeat(OBJECT);
    lab.record("PUT registers/k", &[], &value).await.expect(204);
    for round in 0..40 {
        RecordLoop::RegisterTombstones.run(&lab, round).await;
    }
    let rejected = lab.record("PUT registers/new", &[], "").await;
    rejected.problem_containing(507, "quota_exceeded", "tombstones");
    lab.record("PUT registers/k", &[], &value).await.expect(204);
    lab.record("DELETE registers/k", &[], "").await.expect(204);
    lab.record("PUT registers/new", &[], "x").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn conflicts_of_one_tenant_do_not_evict_those_of_another() {
    let lab = Lab::start("acme%2F").await;
    let other = Lab {
        key: lab.node.key("role=admin&tenant=other").await,
        node: lab.node,
    };
    for round in 0..2 {
        RecordLoop::Conflicts.run(&other, round).await;
    }
    let lab = Lab {
        key: lab.key,
        node: other.node,
    };
    for round in 0..30 {
        RecordLoop::Conflicts.run(&lab, round).await;
    }
    lab.database_bytes().await;
    let listed = lab.node.send(&lab.node.login, "GET /v1/cluster/conflicts").await;
    let listed = listed.expect(200).json();
    let count = |namespace: &str| {
        let conflicts = listed["conflicts"].as_array().unwrap().iter();
        conflicts
            .filter(|conflict| conflict["namespace"] == namespace)
            .count()
    };
    assert_eq!(count("other/photos"), 1);
    assert!((1..=13).contains(&count("acme/photos")));
}

#[tokio::test(start_paused = true)]
async fn deduplication_does_not_cross_tenants() {
    let lab = Lab::start("unused").await;
    let other = lab.node.key("role=admin&tenant=other").await;
    let policy = r#"{"Statement": {"Effect": "Allow", "Principal": {"AWS": "arn:aws:iam::other:root"},
        "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::photos/*"}}"#;
    assert!(
        lab.s3("PUT /photos?policy=", &[], policy)
            .await
            .status
            .is_success()
    );
    lab.s3("PUT /backup", &[], "").await.expect(200);
    lab.s3_as(&other, "PUT /mine", &[], "").await.expect(200);

    // The larger object has a manifest.
    for len in [OBJECT, 17 * MIB] {
        let body = unique(len, len);
        let added = async |key: &str, target: &str, headers: Headers<'_>, body: &Bytes| {
            let before = lab.chunk_bytes();
            lab.s3_as(key, target, headers, body.clone()).await.expect(200);
            lab.chunk_bytes() - before
        };
        let first = added(&lab.key, "PUT /photos/k", &[], &body).await;
        assert_eq!(added(&lab.key, "PUT /backup/k", &[], &body).await, 0);
        let copy = [("x-amz-copy-source", "/photos/k")];
        assert_eq!(added(&other, "PUT /mine/k", &copy, &Bytes::new()).await, first);
        assert_eq!(added(&other, "PUT /mine/again", &[], &body).await, 0);
        // Write access to a bucket must not reveal what its owner stores.
        assert_eq!(added(&other, "PUT /photos/guess", &[], &body).await, first);
        assert!(lab.s3("GET /photos/guess", &[], "").await.body == body);
    }
}

#[tokio::test(start_paused = true)]
async fn key_listings_and_large_bucket_documents_are_throttled() {
    let lab = Lab::start("unused").await;
    let rule =
        "<Rule><Prefix>a</Prefix><Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>";
    let rules = format!(
        "<LifecycleConfiguration>{}</LifecycleConfiguration>",
        rule.repeat(100)
    );
    lab.s3("PUT /photos?lifecycle=", &[], rules).await.expect(200);
    let node = &lab.node.server.node;
    let usage = node.handles().access.usage(Principal::Key(id_of(&lab.key)));
    let admission = node.coordinator().admitter.admit(0, usage.as_ref()).unwrap();
    // After one poll, this future holds the tenant's only permit.
    let mut blocker = Box::pin(admission.throttle());
    assert!(blocker.as_mut().now_or_never().is_none());

    let mut rules = Box::pin(lab.s3("GET /photos?lifecycle=", &[], ""));
    let mut keys = Box::pin(lab.node.send(&lab.key, "GET /v1/cluster/keys"));
    assert!(timeout(Duration::from_secs(1), &mut rules).await.is_err());
    assert!(timeout(Duration::from_secs(1), &mut keys).await.is_err());
    drop(blocker);
    rules.await.expect(200);
    keys.await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn concurrent_copies_of_a_version_stop_at_the_quota() {
    let lab = Lab::start("acme%2F").await;
    let on = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    lab.s3("PUT /photos?versioning=", &[], on).await.expect(200);
    let put = lab.s3("PUT /photos/k", &[], unique(0, OBJECT)).await.expect(200);
    let source = format!("/photos/k?versionId={}", put.header("x-amz-version-id"));
    let headers = [("x-amz-copy-source", source.as_str())];
    let copies = join_all((0..20).map(|_| lab.s3("PUT /photos/k", &headers, ""))).await;
    // The first copy starts below the quota and may exceed it.
    assert_eq!(copies.iter().filter(|copy| copy.status.is_success()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn uploads_of_a_deleted_bucket_release_their_quota_within_seconds() {
    for next_bucket in ["photos", "videos"] {
        let lab = Lab::start("acme%2F").await;
        let upload = lab.create_upload("k").await;
        let part = format!("PUT /photos/k?partNumber=1&uploadId={upload}");
        lab.s3(&part, &[], unique(0, QUOTA)).await.expect(200);
        lab.s3("DELETE /photos", &[], "").await.expect(204);
        lab.s3(&format!("PUT /{next_bucket}"), &[], "").await.expect(200);
        let put = format!("PUT /{next_bucket}/k");
        assert_s3_error(&lab.s3(&put, &[], "x").await, 403, "QuotaExceeded");
        sleep(Duration::from_secs(12)).await;
        lab.s3(&put, &[], "x").await.expect(200);
    }
}
