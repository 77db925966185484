//! Helpers for tests of object storage, which all use the bucket `photos`.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

use atoll_core::config::ObjectsOptions;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::{Bucket, BucketChange, ObjectQuery};
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::request::{
    Action, Operation, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::time::WallTime;
use atoll_node::NodeCore;
use atoll_objects::{Stored, UploadDestination, UploadKind};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::{ClusterBuilder, ClusterNode, DEADLINE, TestCluster, until};

pub(crate) fn photos() -> Namespace {
    Namespace::bucket(None, "photos").unwrap()
}

pub(crate) fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

pub(crate) fn destination<'a>(bucket: &'a Namespace, key: &'a Key) -> UploadDestination<'a> {
    UploadDestination {
        bucket,
        key,
        writer: None,
        kind: UploadKind::Object {
            keeps_versions: false,
        },
    }
}

/// Returns `len` pseudorandom bytes derived from `name`, so that all chunks are distinct.
pub(crate) fn content(name: &str, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.as_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    bytes.into()
}

pub(crate) fn version_of(stored: &Stored) -> ObjectVersion {
    ObjectVersion {
        size: stored.size,
        bytes: stored.bytes.clone(),
        ..ObjectVersion::default()
    }
}

/// Runs the hourly lifecycle pass as if the time were `now`.
pub(crate) async fn expire_all(node: &NodeCore, now: WallTime) {
    let lifecycle = node.object_layer().lifecycle(ObjectsOptions::default());
    let buckets = node.handles().namespaces.configured();
    // A pass may fail during a network partition or an election. Callers check its effects.
    let _ = Box::pin(lifecycle.expire_at(buckets, now, |_, _| {})).await;
}

impl ClusterNode {
    /// Stores `bytes`, streamed in pieces like a request body.
    pub(crate) async fn store_object(&self, name: &str, bytes: &Bytes) -> Stored {
        let pieces = bytes.chunks(300_000);
        let body = stream::iter(pieces.map(|piece| Ok::<_, Infallible>(bytes.slice_ref(piece))));
        let admission = self.coordinator().admitter.admit(0, None).unwrap();
        let mut seen = Vec::new();
        let observe = |part: &[u8]| seen.extend_from_slice(part);
        let bucket = photos();
        let key = key(name);
        let to = destination(&bucket, &key);
        let storing = self.objects.store(&to, None, body, observe, &admission);
        let stored = Box::pin(storing).await.unwrap();
        assert!(seen == *bytes && stored.size == bytes.len() as u64);
        stored
    }

    /// Executes an anonymous request on the bucket.
    pub(crate) async fn execute(
        &self,
        level: Consistency,
        action: Action,
    ) -> Result<QueryResult, RequestError> {
        let request = Request {
            consistency: Some(level),
            timeout: DEADLINE,
            principal: Principal::Anonymous,
            ..Request::new(photos(), action)
        };
        let admission = self.coordinator().admitter.admit(0, None)?;
        Box::pin(self.objects.execute(request, &admission)).await
    }

    /// Writes the object's record. Returns whether the precondition held.
    pub(crate) async fn put_object(
        &self,
        name: &str,
        stored: &Stored,
        level: Consistency,
        precondition: Precondition,
    ) -> Result<bool, RequestError> {
        let operation = Operation::PutObject {
            version: Arc::new(version_of(stored)),
            keeps_versions: false,
        };
        let write = WriteRequest::new(photos(), key(name), precondition, operation);
        let action = Action::Write(Transaction::single(write));
        match self.execute(level, action).await? {
            QueryResult::Written(written) => Ok(written.outcome.is_ok()),
            other => panic!("{other:?}"),
        }
    }

    /// Reads the object's current version in this region.
    pub(crate) async fn find_object(&self, name: &str) -> Option<Arc<ObjectVersion>> {
        let query = ObjectQuery::Version {
            bucket: photos(),
            key: key(name),
            id: None,
        };
        let action = Action::Read(Query::Objects(query));
        match self.execute(Consistency::LocalQuorum, action).await.unwrap() {
            QueryResult::Object(found) => found.map(|found| found.version),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn read_object(
        &self,
        name: &str,
        version: &ObjectVersion,
        range: Range<usize>,
    ) -> Result<Vec<u8>, RequestError> {
        let range = range.start as u64..range.end as u64;
        let bucket = photos();
        let key = key(name);
        let admission = self.coordinator().admitter.admit(0, None)?;
        let opening = self.objects.open(&bucket, &key, version, None, range, &admission);
        let mut reader = Box::pin(opening).await?;
        let mut read = Vec::new();
        while let Some(bytes) = reader.next().await {
            read.extend_from_slice(&bytes?);
        }
        Ok(read)
    }

    /// Returns whether this node stores every chunk that `version` directly references.
    pub(crate) async fn has_chunks(&self, version: &ObjectVersion) -> bool {
        let chunks = self.chunks().stored();
        let has = chunks.has(&version.chunks()).await.unwrap();
        has.into_iter().all(|has| has)
    }

    pub(crate) fn missing_chunk_count(&self) -> usize {
        self.handles().chunks.backlog().tracked_count()
    }
}

impl ClusterBuilder {
    /// Starts all nodes and calls [`TestCluster::create_bucket`].
    pub(crate) async fn start_with_bucket(self) -> TestCluster {
        let cluster = Box::pin(self.start()).await;
        cluster.create_bucket().await;
        cluster
    }
}

impl TestCluster {
    /// Creates the bucket with `us` as its home region, and waits until every running node has it.
    pub(crate) async fn create_bucket(&self) {
        let create = || NamespaceChange {
            home_region: Some(Some("us".parse().unwrap())),
            bucket: Some(Box::new(BucketChange::Create(Bucket::default()))),
            ..NamespaceChange::default()
        };
        let has_bucket = |node: &ClusterNode| !node.handles().namespaces.buckets().is_empty();
        until(async || {
            if !has_bucket(&self[0]) {
                // The regions may not be connected yet.
                let _ = self[0]
                    .execute(Consistency::LocalQuorum, Action::Configure(create(), None))
                    .await;
            }
            self.nodes().iter().all(has_bucket)
        })
        .await;
    }
}
