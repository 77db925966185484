//! Finds the object versions whose data is on no node of any region, for `atoll verify`.
//!
//! The scan lists the versions of each bucket in this region, and looks up their chunks in the
//! index of this node, then of this region, then of each other region. Unless it reads the data,
//! a corrupt chunk counts as present until a scrub has found it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{RpcResult, broadcast};
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace, NodeId, SubKey};
use atoll_core::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery};
use atoll_core::model::objects::object::{ChunkId, ObjectBytes, ObjectVersion};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::{ListedObject, ObjectEntry, ObjectPage, QueryResult};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use futures_util::future::{BoxFuture, join, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::chunks::{ChunkReplicator, ChunkSource};
use crate::delegation::{Delegator, TASK_BYTES_MIN, Task, TaskKind};
use crate::service::Objects;

/// Number of versions that each node checks concurrently, which hides the latency of other nodes.
const CONCURRENT_VERSIONS_MAX: usize = 16;
/// Time after which a page ends early, so that large objects or slow nodes cause no client timeout.
const PAGE_DURATION: Duration = Duration::from_secs(2);

/// The position after which a scan continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPosition {
    bucket: Namespace,
    /// The last checked entry, or `None` if the whole bucket has been checked.
    entry: Option<ObjectPosition>,
}

/// The extent to which a scan checks each version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanDepth {
    Locate,
    /// Also reads every chunk, and checks it against its hash.
    Read,
}

/// An object version with at least one chunk that no responding node can supply.
#[derive(Debug)]
pub struct MissingObject {
    pub bucket: Namespace,
    pub key: Key,
    pub version: SubKey,
    pub size: u64,
    pub is_current: bool,
    /// Nodes that did not respond and may have the data. If there are none, the data is lost.
    pub unreachable: BTreeSet<NodeId>,
    /// Whether all chunks seem to exist, although a read has failed.
    pub is_located: bool,
}

/// The result of checking one page of versions.
#[derive(Debug, Default)]
pub struct ScannedPage {
    pub missing: Vec<MissingObject>,
    /// Number of checked versions, including delete markers.
    pub checked: usize,
    /// `None` once all buckets have been checked.
    pub next: Option<ScanPosition>,
}

/// A request to read all data of a version, and to check it against its hashes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadObject {
    bucket: Namespace,
    key: Key,
    version: Arc<ObjectVersion>,
}

impl ReadObject {
    /// Returns whether another node has read the version. Otherwise, the caller must read it.
    pub async fn delegate(
        delegator: &Delegator,
        bucket: &Namespace,
        key: &Key,
        version: &Arc<ObjectVersion>,
    ) -> bool {
        let Some(node) = delegator.assign(Self::KIND, version.size) else {
            return false;
        };
        let task = Self {
            bucket: bucket.clone(),
            key: key.clone(),
            version: Arc::clone(version),
        };
        node.run(task).await == Some(true)
    }
}

impl Task for ReadObject {
    const KIND: TaskKind = TaskKind::ReadObject;
    type Context = Objects;
    /// Whether the version is readable.
    type Output = bool;

    fn execute(self, objects: &Objects) -> BoxFuture<'_, RpcResult<bool>> {
        Box::pin(async move {
            let read = objects.read_back(&self.bucket, &self.key, &self.version).await;
            Ok(read.is_ok())
        })
    }
}

/// A request to check a share of a scan's page.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckVersions {
    bucket: Namespace,
    entries: Vec<ObjectEntry>,
    depth: ScanDepth,
}

impl Task for CheckVersions {
    const KIND: TaskKind = TaskKind::CheckVersions;
    type Context = MissingObjects;
    /// Whether no data is missing.
    type Output = bool;

    fn execute(self, scanner: &MissingObjects) -> BoxFuture<'_, RpcResult<bool>> {
        Box::pin(async move {
            let admission = scanner.objects.records.executor.admitter.admit(0, None)?;
            scanner.catch_up(&admission).await?;
            let missing = scanner
                .check_all(&self.bucket, &self.entries, self.depth, &admission)
                .await?;
            Ok(missing.is_empty())
        })
    }
}

/// Scans the region's objects for missing data.
pub struct MissingObjects {
    objects: Objects,
    replicator: Arc<ChunkReplicator>,
    delegator: Arc<Delegator>,
}

impl MissingObjects {
    pub fn new(objects: Objects, delegator: Arc<Delegator>) -> Self {
        Self {
            replicator: Arc::clone(&objects.records.replicator),
            objects,
            delegator,
        }
    }

    /// Checks up to `limit` versions of one bucket.
    pub async fn scan(
        &self,
        after: Option<ScanPosition>,
        limit: usize,
        depth: ScanDepth,
        admission: &Admission,
    ) -> Result<ScannedPage, RequestError> {
        let deadline = Instant::now() + PAGE_DURATION;
        let Some((bucket, after)) = self.resume(after, admission).await? else {
            return Ok(ScannedPage::default());
        };
        let listing = self.list(&bucket, after, limit, admission).await?;
        let mut page = ScannedPage::default();
        let mut entry = listing.next;
        let nodes = self.delegator.available(CheckVersions::KIND).len() + 1;
        for entries in listing.entries.chunks(nodes * CONCURRENT_VERSIONS_MAX) {
            let (local, rest) = entries.split_at(entries.len().min(CONCURRENT_VERSIONS_MAX));
            let shares = rest.chunks(CONCURRENT_VERSIONS_MAX);
            let tasks: Vec<_> = shares
                .clone()
                .map(|share| self.delegate(&bucket, share, depth))
                .collect();
            let (missing, confirmed) =
                join(self.check_all(&bucket, local, depth, admission), join_all(tasks)).await;
            page.missing.extend(missing?);
            for (share, is_complete) in shares.zip(confirmed) {
                if !is_complete {
                    page.missing
                        .extend(self.check_all(&bucket, share, depth, admission).await?);
                }
            }
            page.checked += entries.len();
            if Instant::now() >= deadline {
                entry = entries.last().map(|last| last.position.clone());
                break;
            }
        }
        page.next = Some(ScanPosition { bucket, entry });
        Ok(page)
    }

    /// Returns whether another node has found all data of the entries.
    async fn delegate(&self, bucket: &Namespace, entries: &[ObjectEntry], depth: ScanDepth) -> bool {
        // The lookups justify a task even if it reads no data.
        let mut bytes = TASK_BYTES_MIN;
        for entry in entries {
            if let ListedObject::Version { summary, .. } = &entry.item
                && depth == ScanDepth::Read
            {
                bytes += summary.size;
            }
        }
        let Some(node) = self.delegator.assign(CheckVersions::KIND, bytes) else {
            return false;
        };
        let task = CheckVersions {
            bucket: bucket.clone(),
            entries: entries.to_vec(),
            depth,
        };
        node.run(task).await == Some(true)
    }

    async fn check_all(
        &self,
        bucket: &Namespace,
        entries: &[ObjectEntry],
        depth: ScanDepth,
        admission: &Admission,
    ) -> Result<Vec<MissingObject>, RequestError> {
        let checks: Vec<_> = entries
            .iter()
            .map(|entry| self.check(bucket, entry, depth, admission))
            .collect();
        join_all(checks)
            .await
            .into_iter()
            .filter_map(Result::transpose)
            .collect()
    }

    async fn catch_up(&self, admission: &Admission) -> Result<(), RequestError> {
        // A node with outdated settings would skip buckets and report success.
        let barrier = Query::Barrier {
            namespace: Namespace::system(),
            key: None,
        };
        self.read(&Namespace::system(), barrier, admission).await?;
        Ok(())
    }

    /// Returns the bucket to scan and the position in it, or `None` after the last bucket.
    async fn resume(
        &self,
        after: Option<ScanPosition>,
        admission: &Admission,
    ) -> Result<Option<(Namespace, Option<ObjectPosition>)>, RequestError> {
        let finished = match after {
            Some(ScanPosition { bucket, entry: None }) => Some(bucket),
            Some(ScanPosition { bucket, entry }) => return Ok(Some((bucket, entry))),
            None => {
                self.catch_up(admission).await?;
                None
            }
        };
        let buckets = self
            .objects
            .namespaces
            .buckets()
            .into_iter()
            .map(|(bucket, _)| bucket);
        let next = buckets.filter(|bucket| Some(bucket) > finished.as_ref()).min();
        Ok(next.map(|bucket| (bucket, None)))
    }

    async fn read(
        &self,
        bucket: &Namespace,
        query: Query,
        admission: &Admission,
    ) -> Result<QueryResult, RequestError> {
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            ..Request::new(bucket.clone(), Action::Read(query))
        };
        Box::pin(self.objects.records.execute(request, admission)).await
    }

    async fn list(
        &self,
        bucket: &Namespace,
        after: Option<ObjectPosition>,
        limit: usize,
        admission: &Admission,
    ) -> Result<ObjectPage, RequestError> {
        let listing = ObjectQuery::Listing(ObjectListing {
            bucket: bucket.clone(),
            kind: ObjectListingKind::Versions,
            prefix: String::new(),
            delimiter: String::new(),
            after,
            limit,
        });
        let result = self.read(bucket, Query::Objects(listing), admission).await?;
        result.into_objects()
    }

    /// Returns the listed version if some of its data is missing.
    async fn check(
        &self,
        bucket: &Namespace,
        entry: &ObjectEntry,
        depth: ScanDepth,
        admission: &Admission,
    ) -> Result<Option<MissingObject>, RequestError> {
        let ListedObject::Version { summary, is_current } = &entry.item else {
            return Ok(None);
        };
        if summary.size == 0 {
            return Ok(None);
        }
        let key = Key::new(&entry.position.name)
            .map_err(|_| RequestError::internal("a listed object has an invalid key"))?;
        let query = ObjectQuery::Version {
            bucket: bucket.clone(),
            key: key.clone(),
            id: Some(summary.id.clone()),
        };
        let result = self.read(bucket, Query::Objects(query), admission).await?;
        let Some(view) = result.into_object()? else {
            // The version was deleted after it was listed.
            return Ok(None);
        };
        // A failed read marks the corrupt copies, which the search below then excludes.
        if depth == ScanDepth::Read
            && Box::pin(self.objects.read_back(bucket, &key, &view.version))
                .await
                .is_ok()
        {
            return Ok(None);
        }
        let unreachable = self.locate(bucket, &key, &view.version).await?;
        if depth == ScanDepth::Locate && unreachable.is_none() {
            return Ok(None);
        }
        Ok(Some(MissingObject {
            bucket: bucket.clone(),
            key,
            version: view.id,
            size: view.version.size,
            is_current: *is_current,
            is_located: unreachable.is_none(),
            unreachable: unreachable.unwrap_or_default(),
        }))
    }

    /// Returns `None` if all data of a version exists, and otherwise the nodes that did not respond.
    pub async fn locate(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
    ) -> Result<Option<BTreeSet<NodeId>>, RequestError> {
        let mut unreachable = self.find_missing(&version.chunks()).await?;
        if let ObjectBytes::Manifests(manifests) = &version.bytes {
            let partition = partition_of(bucket, key, self.objects.identity.partitions);
            for manifest in manifests {
                if unreachable.is_some() {
                    break;
                }
                let listed = self
                    .objects
                    .replicas
                    .read_manifest(partition, manifest.id)
                    .await?;
                let listed: Vec<ChunkId> = listed.iter().map(|chunk| chunk.id).collect();
                unreachable = self.find_missing(&listed).await?;
            }
        }
        Ok(unreachable)
    }

    /// Returns `None` if each chunk is on some node or in a readable pack, and otherwise the nodes
    /// that did not respond. Fails if the result depends on an unavailable cold store or catalog.
    async fn find_missing(&self, chunks: &[ChunkId]) -> Result<Option<BTreeSet<NodeId>>, RequestError> {
        let local = self.objects.identity.node;
        for page in chunks.chunks(limits::CHUNK_PAGE_MAX) {
            let mut missing = BTreeSet::from_iter(page.iter().copied());
            let mut unreachable = BTreeSet::new();
            unreachable.extend(
                self.probe(&[(local, Some(ChunkSource::Node(local)))], &mut missing)
                    .await,
            );
            if missing.is_empty() {
                continue;
            }
            let ids: Vec<ChunkId> = missing.iter().copied().collect();
            let packed = self.objects.local_chunks.packs.confirm_available(&ids).await;
            let mut is_packed = packed.iter().flatten();
            missing.retain(|_| is_packed.next() != Some(&true));
            for region in self.replicator.all_sources() {
                unreachable.extend(self.probe(&region, &mut missing).await);
            }
            if !missing.is_empty() {
                return packed.map(|_| Some(unreachable));
            }
        }
        Ok(None)
    }

    /// Removes the chunks that any of `nodes` has from `missing`. If some chunks remain, returns the
    /// nodes that did not respond.
    async fn probe(
        &self,
        nodes: &[(NodeId, Option<ChunkSource>)],
        missing: &mut BTreeSet<ChunkId>,
    ) -> Vec<NodeId> {
        let ids: Vec<ChunkId> = missing.iter().copied().collect();
        let mut connected = Vec::new();
        let mut unreachable = Vec::new();
        for (node, source) in nodes {
            match source {
                Some(source) => connected.push((*node, source)),
                None => unreachable.push(*node),
            }
        }
        let replicator = &self.replicator;
        let mut responses = broadcast(connected, |(_, source)| replicator.probe_chunks(source, &ids));
        while !missing.is_empty()
            && let Some(((node, _), response)) = responses.next().await
        {
            match response {
                Ok(stored) if stored.len() == ids.len() => {
                    for (id, _) in ids.iter().zip(stored).filter(|(_, is_stored)| *is_stored) {
                        missing.remove(id);
                    }
                }
                _ => unreachable.push(node),
            }
        }
        unreachable
    }
}
