//! Fixtures for object storage tests: a single node, and two regions over QUIC, one of which has
//! three nodes.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};

use crate::api::s3::client_test::send;
use crate::api::test_client::{Headers, TestResponse};
use crate::config::ClusterConfig;
use crate::model::access::Principal;
use crate::model::bucket::{Bucket, BucketChange, ObjectQuery};
use crate::model::errors::RegionError;
use crate::model::ids::{Key, Namespace};
use crate::model::namespace::NamespaceChange;
use crate::model::object::ObjectVersion;
use crate::model::request::{Action, Operation, Precondition, Query, Request, Transaction, WriteRequest};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::node::assemble::{Assembly, NodePorts};
use crate::node::kit::{ports_on, start, surface};
use crate::node::partial_test::quic_ports;
use crate::objects::{Destination, Objects, Stored, UploadKind};
use crate::peers::kit_test::Addresses;
use crate::storage::{ChunkMemory, MemoryChunks};
use crate::transport::test_cluster::Cluster;

const SINGLE_NODE: &str = "
cluster = 'test'
partitions = 4
region = [{ id = 'us', node = [{ id = 'us-1', http = 'a:1', quic = 'a:2' }] }]
[objects]
garbage_grace_ms = 600000
";
/// The `garbage_grace_ms` setting of the single-node fixture.
pub(super) const GRACE: Duration = Duration::from_secs(600);

const REGIONS: &str = "
cluster = 'dev'
partitions = 4
region = [
    { id = 'eu', node = [
        { id = 'eu-1', http = 'a:1', quic = 'a:2' },
        { id = 'eu-2', http = 'b:1', quic = 'b:2' },
        { id = 'eu-3', http = 'c:1', quic = 'c:2' },
    ] },
    { id = 'us', node = [{ id = 'us-1', http = 'd:1', quic = 'd:2' }] },
]
";
/// Generous enough for a heavily loaded machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn photos() -> Namespace {
    Namespace::bucket(None, "photos").unwrap()
}

pub(super) fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

pub(super) fn destination<'a>(bucket: &'a Namespace, key: &'a Key) -> Destination<'a> {
    Destination {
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

pub(super) fn version_of(stored: &Stored) -> ObjectVersion {
    ObjectVersion {
        size: stored.size,
        bytes: stored.bytes.clone(),
        ..ObjectVersion::default()
    }
}

/// Polls until the condition holds. Panics after `TIMEOUT`.
pub(super) async fn until(condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
        sleep(Duration::from_millis(20)).await;
    }
}

/// A node and its in-memory chunk storage.
pub(super) struct ObjectNode {
    pub(super) node: Assembly,
    pub(super) objects: Objects,
    pub(super) disk: Arc<ChunkMemory>,
}

impl ObjectNode {
    async fn start(cluster: &ClusterConfig, name: &str, ports: NodePorts) -> Self {
        let disk = Arc::<ChunkMemory>::default();
        let chunks = MemoryChunks::open(Arc::clone(&disk), Arc::clone(&ports.clock));
        let ports = NodePorts {
            chunks: Arc::new(chunks),
            ..ports
        };
        let node = start(cluster, name, ports, surface()).await;
        Self {
            objects: Objects::new(Arc::clone(node.region()), &cluster.objects),
            node,
            disk,
        }
    }

    pub(super) async fn single_node() -> Self {
        let cluster = ClusterConfig::parse("regions.toml", SINGLE_NODE).unwrap();
        Self::start(&cluster, "us-1", ports_on(&Arc::default())).await
    }

    /// Stores `bytes`, streamed in pieces like a request body.
    pub(super) async fn store(&self, name: &str, bytes: &Bytes) -> Stored {
        let pieces = bytes.chunks(300_000);
        let body = stream::iter(pieces.map(|piece| Ok::<_, Infallible>(bytes.slice_ref(piece))));
        let (admission, mut seen) = (self.node.region().admit(0, None).unwrap(), Vec::new());
        let observe = |part: &[u8]| seen.extend_from_slice(part);
        let (bucket, key) = (photos(), key(name));
        let to = destination(&bucket, &key);
        let storing = self.objects.store(&to, None, body, observe, &admission);
        let stored = Box::pin(storing).await.unwrap();
        assert!(seen == *bytes && stored.size == bytes.len() as u64);
        stored
    }

    pub(super) async fn execute(
        &self,
        level: Consistency,
        action: Action,
    ) -> Result<QueryResult, RegionError> {
        let request = Request {
            consistency: Some(level),
            timeout: TIMEOUT,
            principal: Principal::Anonymous,
            ..Request::new(photos(), action)
        };
        let admission = self.node.region().admit(0, None)?;
        Box::pin(self.objects.execute(request, &admission)).await
    }

    /// Writes the object's record. Returns whether the precondition held.
    pub(super) async fn put(
        &self,
        name: &str,
        stored: &Stored,
        level: Consistency,
        precondition: Precondition,
    ) -> Result<bool, RegionError> {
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
    pub(super) async fn find(&self, name: &str) -> Option<Arc<ObjectVersion>> {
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

    pub(super) async fn read(
        &self,
        name: &str,
        version: &ObjectVersion,
        range: Range<usize>,
    ) -> Result<Vec<u8>, RegionError> {
        let range = range.start as u64..range.end as u64;
        let (bucket, key) = (photos(), key(name));
        let admission = self.node.region().admit(0, None)?;
        let opening = self.objects.open(&bucket, &key, version, range, &admission);
        let (mut reader, mut read) = (Box::pin(opening).await?, Vec::new());
        while let Some(bytes) = reader.next().await {
            read.extend_from_slice(&bytes?);
        }
        Ok(read)
    }

    /// Returns whether this node stores every chunk that `version` directly references.
    pub(super) async fn has_chunks(&self, version: &ObjectVersion) -> bool {
        let chunks = self.node.context().chunks.stored();
        let has = chunks.has(&version.chunks()).await.unwrap();
        has.into_iter().all(|has| has)
    }

    pub(super) fn missing(&self) -> usize {
        self.node.context().chunks.backlog().tracked_count()
    }
}

/// Starts two regions and creates the bucket. Returns the `eu` nodes, followed by the node of `us`,
/// the bucket's home region.
pub(super) async fn two_regions(certificates: &Cluster) -> Vec<ObjectNode> {
    start_two_of(REGIONS, certificates).await
}

/// Like `two_regions`, with a third region that is configured but never started.
pub(super) async fn two_of_three_regions(certificates: &Cluster) -> Vec<ObjectNode> {
    let third = "region = [{ id = 'za', node = [{ id = 'za-1', http = 'e:1', quic = 'e:2' }] },";
    start_two_of(&REGIONS.replace("region = [", third), certificates).await
}

/// Like [`two_regions`], but a busy link delays commits, so forwarded requests overtake them.
/// `eu` has a fourth node, which means that its nodes do not hold every partition.
pub(super) async fn two_lagging_regions(certificates: &Cluster) -> Vec<ObjectNode> {
    let fourth = "{ id = 'eu-4', http = 'f:1', quic = 'f:2' },\n    ] },";
    let regions = REGIONS.replace("    ] },", fourth) + "[replication]\nbatch_delay_ms = 150";
    start_two_of(&regions, certificates).await
}

async fn start_two_of(regions: &str, certificates: &Cluster) -> Vec<ObjectNode> {
    let cluster = ClusterConfig::parse("regions.toml", regions).unwrap();
    let addresses = Addresses::default();
    let names = ["eu-1", "eu-2", "eu-3", "eu-4", "us-1"].into_iter();
    let starting = names.filter(|node| regions.contains(node)).map(|node| {
        let quic = certificates.bind(&node[..2], node);
        let address = quic.local_address().to_string();
        addresses.lock().unwrap().insert(node.parse().unwrap(), address);
        ObjectNode::start(&cluster, node, quic_ports(&Arc::default(), &quic, &addresses))
    });
    let sites = timeout(TIMEOUT, join_all(starting)).await.unwrap();
    let create = || NamespaceChange {
        home_region: Some(Some("us".parse().unwrap())),
        bucket: Some(Box::new(BucketChange::Create(Bucket::default()))),
        ..NamespaceChange::default()
    };
    let has_bucket = |site: &ObjectNode| !site.node.region().buckets().is_empty();
    until(async || {
        if !has_bucket(&sites[0]) {
            // The regions may not be connected yet.
            let _ = sites[0]
                .execute(Consistency::LocalQuorum, Action::Configure(create(), None))
                .await;
        }
        sites.iter().all(has_bucket)
    })
    .await;
    sites
}

/// Sends an S3 request, retrying on 503 because the regions may not be connected yet.
pub(super) async fn send_with_retry(
    site: &ObjectNode,
    target: &str,
    headers: Headers<'_>,
    body: &Bytes,
) -> TestResponse {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = send(&site.node, target, headers, body.clone()).await;
        if response.status != 503 || Instant::now() > deadline {
            return response;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn stop(sites: Vec<ObjectNode>) {
    for site in sites {
        // The last nodes to stop have no quorum, so keep the deadline short.
        site.node.stop(Instant::now() + Duration::from_secs(2)).await;
    }
}
