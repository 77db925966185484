//! In-memory storage for placement engines, and helpers that create and inspect placements.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use atoll_cluster::rpc::EngineReadiness as _;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::NodeId;
use atoll_node::internals::PlacementEngine;
use atoll_node::{EngineStorage, NodeHooks, PlacementStorage, StartError};
use atoll_runtime::env::Clock;
use atoll_runtime::env::store::{Family, Store as _};
use atoll_storage::{ExpectedIdentity, check_or_create};
use serde_json::json;

use super::{ClusterNode, Disk, TestCluster, check, wait_until};

pub(crate) struct MemoryStorage {
    pub(crate) node: NodeId,
    pub(crate) disk: Disk,
    pub(crate) clock: Arc<dyn Clock>,
}

#[async_trait]
impl PlacementStorage for MemoryStorage {
    async fn open(
        &self,
        copy: CopyId,
        config: &ClusterConfig,
        _: &mut NodeHooks,
    ) -> Result<EngineStorage, StartError> {
        let disk = self.disk.copies.lock().entry(copy).or_default().clone();
        let ports = disk.ports(Some(Arc::clone(&self.clock)));
        let expected = ExpectedIdentity {
            cluster: config.cluster,
            region: config.node(&self.node)?.0.id,
            node: self.node,
            partitions: config.partitions,
            now: self.clock.now(),
        };
        Ok(EngineStorage {
            identity: check_or_create(&*disk.store, Path::new("memory"), &expected)?,
            supervisor: ports.supervisor,
            store: ports.store,
            committer: ports.committer,
            chunks: ports.chunks,
            shards: ports.shards,
            scratch: ports.scratch,
            continuity: ports.continuity,
            is_replica_id_confirmed: Arc::default(),
            new_incarnation: false,
        })
    }

    async fn list(&self) -> io::Result<Vec<CopyId>> {
        Ok(self.disk.copies.lock().keys().copied().collect())
    }

    async fn delete(&self, copy: CopyId) -> io::Result<()> {
        self.disk.copies.lock().remove(&copy);
        Ok(())
    }
}

impl Disk {
    /// Returns the latest copy of a placement.
    pub(crate) fn placement(&self, name: &str) -> Option<Self> {
        let copies = self.copies.lock();
        let found = copies.iter().rfind(|(copy, _)| copy.name.as_str() == name);
        found.map(|(_, disk)| disk.clone())
    }

    /// Returns whether `needle` occurs in any key, value, chunk or shard of any engine.
    pub(crate) fn contains(&self, needle: &[u8]) -> bool {
        let matches = |bytes: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
        let view = self.store.view().unwrap();
        let entries = |family| view.page(family, &[], &[0xff; 64], usize::MAX).unwrap().entries;
        let mut entries = Family::ALL.into_iter().flat_map(entries);
        entries.any(|(key, value)| matches(&key) || matches(&value))
            || self.chunks.contents().iter().any(|chunk| matches(chunk))
            || self.shards.contents().iter().any(|shard| matches(shard))
            || self.copies.lock().values().any(|copy| copy.contains(needle))
    }
}

impl ClusterNode {
    /// Returns the engine of a placement if it is running on this node.
    pub(crate) fn engine(&self, name: &str) -> Option<Arc<PlacementEngine>> {
        self.placement_engines()
            .running()
            .into_iter()
            .find(|engine| engine.id.name.as_str() == name)
    }
}

impl TestCluster {
    /// Creates a placement and calls [`Self::wait_for_placement`].
    pub(crate) async fn create_placement(&self, name: &str, regions: &[&str]) {
        let target = format!("PUT /v1/cluster/placements/{name}");
        let body = json!({"regions": regions});
        self[0].api(&target, &[], &body.to_string()).await.expect(200);
        self.wait_for_placement(name, regions).await;
    }

    /// Waits until exactly `regions` serve the placement, and no other running node has a copy.
    pub(crate) async fn wait_for_placement(&self, name: &str, regions: &[&str]) {
        for node in self.nodes() {
            let handles = node.handles();
            wait_until(&format!("{} has {name} in {regions:?}", node.id), async || {
                let placement = handles.peers.list().placement(&name.parse().unwrap());
                let is_defined = placement.map_or(0, |found| found.members.len()) == regions.len()
                    && regions
                        .iter()
                        .all(|id| placement.unwrap().is_serving(&id.parse().unwrap()));
                let engine = node.engine(name);
                let is_applied = if regions.contains(&handles.identity.region.as_str()) {
                    engine.as_ref().is_some_and(|engine| engine.is_ready())
                } else {
                    node.disk.placement(name).is_none()
                };
                let list = engine.map(|engine| engine.handles.peers.list().to_string());
                check(
                    is_defined && is_applied,
                    format!(
                        "{placement:?}, {list:?}, {:?}",
                        node.placement_engines().pending()
                    ),
                )
            })
            .await;
        }
    }
}
