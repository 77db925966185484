//! Sends the tasks of a job to the region's other nodes (decision 0154).
//!
//! Delegation is best effort. The job's coordinator performs every task that no other node has
//! completed, so a task must be idempotent. Dropping a call cancels its task.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, RpcResult};
use atoll_cluster::state::PeerRegions;
use atoll_core::format::codec::{self, DecodeError};
use atoll_core::format::{PeerRequest, encode_response};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::NodeId;
use atoll_replication::multiraft::{CallKind, Router};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Number of concurrent tasks of one kind on a node. Each buffers a few chunks or one pack.
pub const TASKS_PER_NODE: usize = 8;
/// Maximum number of concurrent tasks of a job, which bounds the memory of its coordinator.
const TASKS_MAX: usize = 256;
/// Size below which transferring the data costs little more than delegating the transfer.
pub(crate) const TASK_BYTES_MIN: u64 = 128 << 10;
/// Time allowed for a task, in addition to the time for its data.
const BASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Transfer rate below which a task times out.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Time for which a node receives no tasks of a kind after its first failure, often a restart.
const EXCLUSION_MIN: Duration = Duration::from_secs(30);
/// Limit for the exclusion of a node that keeps failing. Each attempt can cost a timeout.
const EXCLUSION_MAX: Duration = Duration::from_secs(3600);
const EXCLUSION_GROWTH: u32 = 4;

/// Selects the handler of a task. The variant order is part of the wire format, so only append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskKind {
    WriteBackup,
    VerifyBatch,
    RestoreObject,
    ReadObject,
    ImportVersion,
    CheckVersions,
}

impl TaskKind {
    /// Splits a request into its kind and the encoded task.
    pub fn split(request: &[u8]) -> Result<(Self, &[u8]), DecodeError> {
        let (kind, used) = codec::decode_prefix("a task", request)?;
        Ok((kind, &request[used..]))
    }
}

/// A part of a job that any node of the region can perform.
pub trait Task: Serialize + DeserializeOwned + Send + 'static {
    const KIND: TaskKind;
    /// The component that executes the task.
    type Context: Sync;
    type Output: Serialize + DeserializeOwned + Send;

    /// Performs the task. An error temporarily excludes this node, so an expected problem with a
    /// single item belongs in the output.
    fn execute(self, context: &Self::Context) -> BoxFuture<'_, RpcResult<Self::Output>>;

    /// Executes an encoded task, and returns the encoded response.
    fn serve<'a>(context: &'a Self::Context, encoded: &'a [u8]) -> BoxFuture<'a, Result<Bytes, DecodeError>> {
        Box::pin(async move {
            let task: Self = codec::decode("a task", encoded)?;
            Ok(encode_response(&task.execute(context).await))
        })
    }
}

struct TaskCall<T>(T);

impl<T: Task> Rpc for TaskCall<T> {
    type Message = PeerRequest;
    type Response = RpcResult<T::Output>;

    fn into_message(self) -> PeerRequest {
        PeerRequest::Backup(codec::encode(&(T::KIND, self.0)).into())
    }
}

struct Exclusion {
    until: Instant,
    duration: Duration,
}

/// Assigns tasks to the region's other nodes, from feature level 3.
pub struct Delegator {
    /// `None` in a single-node region.
    router: Option<Arc<Router>>,
    peers: Arc<PeerRegions>,
    permits: Mutex<BTreeMap<(NodeId, TaskKind), Arc<Semaphore>>>,
    exclusions: Mutex<BTreeMap<(NodeId, TaskKind), Exclusion>>,
}

impl Delegator {
    pub fn new(router: Option<Arc<Router>>, peers: Arc<PeerRegions>) -> Self {
        Self {
            router,
            peers,
            permits: Mutex::default(),
            exclusions: Mutex::default(),
        }
    }

    /// Returns the nodes that can receive a task.
    pub fn available(&self, kind: TaskKind) -> Vec<NodeId> {
        let mut nodes = match &self.router {
            Some(router) if self.peers.levels.active() >= FeatureLevel::V3 => router.reachable_peers(),
            _ => Vec::new(),
        };
        let now = Instant::now();
        let mut exclusions = self.exclusions.lock();
        exclusions.retain(|_, last| now < last.until + EXCLUSION_MAX);
        nodes.retain(|node| {
            exclusions
                .get(&(*node, kind))
                .is_none_or(|last| last.until <= now)
        });
        nodes
    }

    /// Returns the number of concurrent tasks that keeps this node and the available nodes busy.
    pub fn concurrency(&self, kind: TaskKind) -> usize {
        TASKS_MAX.min(TASKS_PER_NODE * (self.available(kind).len() + 1))
    }

    /// Reserves the least busy node for a task that transfers `bytes`. Returns `None` if the caller
    /// must perform the task, because it is small or no other node is free.
    pub fn assign(&self, kind: TaskKind, bytes: u64) -> Option<Assignment<'_>> {
        if bytes < TASK_BYTES_MIN {
            return None;
        }
        let nodes = self.available(kind);
        let mut permits = self.permits.lock();
        let candidates = nodes.into_iter().map(|node| {
            let free = permits
                .entry((node, kind))
                .or_insert_with(|| Arc::new(Semaphore::new(TASKS_PER_NODE)));
            (node, Arc::clone(free))
        });
        let (node, free) = candidates.max_by_key(|(_, free)| free.available_permits())?;
        Some(Assignment {
            delegator: self,
            node,
            timeout: BASE_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN),
            _permit: free.try_acquire_owned().ok()?,
        })
    }

    /// Executes a task on a node from [`Self::available`]. Fails once the node is unreachable.
    pub fn send<T: Task>(
        &self,
        node: NodeId,
        task: T,
        timeout: Duration,
    ) -> BoxFuture<'_, RpcResult<T::Output>> {
        let router = self
            .router
            .as_ref()
            .expect("only a router reports available nodes");
        let call = TaskCall(task).encode();
        Box::pin(async move { router.call(node, CallKind::AnyReplica, call, timeout).await? })
    }

    /// Excludes a node whose task has failed, with exponential backoff.
    pub fn on_failure(&self, node: NodeId, kind: TaskKind, error: &dyn Display) {
        tracing::warn!(?kind, %node, %error, "a delegated task failed; continuing without its node");
        let now = Instant::now();
        let mut exclusions = self.exclusions.lock();
        let duration = match exclusions.get(&(node, kind)) {
            Some(last) if now < last.until => last.duration,
            Some(last) => EXCLUSION_MAX.min(last.duration * EXCLUSION_GROWTH),
            None => EXCLUSION_MIN,
        };
        let until = now + duration;
        exclusions.insert((node, kind), Exclusion { until, duration });
    }
}

/// A node that is reserved for one task.
pub struct Assignment<'a> {
    delegator: &'a Delegator,
    node: NodeId,
    timeout: Duration,
    _permit: OwnedSemaphorePermit,
}

impl Assignment<'_> {
    /// Returns `None` if the task failed, in which case it may still have taken effect.
    pub async fn run<T: Task>(self, task: T) -> Option<T::Output> {
        let result = self.delegator.send(self.node, task, self.timeout).await;
        result
            .inspect_err(|error| self.delegator.on_failure(self.node, T::KIND, error))
            .ok()
    }
}
