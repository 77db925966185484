//! Client methods for `/v1/cluster` and the health probes.

use atoll_api::v1::cluster::configuration::Configuration;
use atoll_api::v1::cluster::digest::Digest;
use atoll_api::v1::cluster::durability::{RegionDurability, SafetyVerdict};
use atoll_api::v1::cluster::encryption::NodeEncryption;
use atoll_api::v1::cluster::exposure::Exposure;
use atoll_api::v1::cluster::missing_objects::MissingObjectPage;
use atoll_api::v1::cluster::nodes::Nodes;
use atoll_api::v1::cluster::quarantine::Quarantine;
use atoll_api::v1::cluster::recovery::Recovery;
use atoll_api::v1::cluster::regions::Regions;
use atoll_api::v1::cluster::scrub::Scrub;
use atoll_api::v1::cluster::storage::RegionStorage;
use atoll_api::v1::cluster::upgrade::Upgrade;
use atoll_api::v1::cluster::workers::Workers;
use atoll_cluster::health::status::PlacementStatus;
use atoll_core::model::ids::{Namespace, NodeId, RegionId};
use atoll_objects::ScanDepth;
use clap::ValueEnum;
use hyper::Method;
use serde::Deserialize;

use super::types::PageQuery;
use super::{Client, ClientError, Request, RequestPath, WithRawJson};

const ATOLL_TARGET: &str = "atoll-target";

/// The status of a node, including its view of its own region and of peer regions.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeStatus {
    pub region: String,
    pub node: String,
    /// Software version.
    pub version: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`.
    pub state: String,
    /// Number of partitions in the cluster.
    pub partitions: Option<u32>,
    /// Number of object chunks the node has yet to fetch.
    #[serde(default)]
    pub missing_chunks: u64,
    #[serde(default)]
    pub missing_bytes: u64,
    pub exposure: Option<Exposure>,
    #[serde(default)]
    pub purge: PurgeStatus,
    #[serde(default)]
    pub nodes: Vec<RegionNodeStatus>,
    #[serde(default)]
    pub leaderless: Vec<LeaderlessStatus>,
    #[serde(default)]
    pub peers: Vec<PeerStatus>,
    #[serde(default)]
    pub placements: Vec<PlacementStatus>,
}

/// The tombstones that are waiting to be purged, as listed in a [`NodeStatus`].
#[derive(Debug, Clone, Default, Deserialize)]
pub struct PurgeStatus {
    pub waiting_rows: u64,
    pub waiting_bytes: u64,
    pub blocked_by: Vec<String>,
}

/// The status of one node in the responding node's region, as listed in a [`NodeStatus`].
#[derive(Debug, Clone, Deserialize)]
pub struct RegionNodeStatus {
    pub node: String,
    /// `up`, `suspected` or `unknown`.
    pub state: String,
    pub silent_ms: Option<f64>,
    pub partitions_led: Option<u64>,
    pub rtt_ms: Option<f64>,
    /// The reason the node is disconnected.
    pub last_error: Option<String>,
}

/// Partitions without a leader in a [`NodeStatus`].
#[derive(Debug, Clone, Deserialize)]
pub struct LeaderlessStatus {
    pub reason: String,
    pub partitions: Vec<usize>,
}

/// A peer region in a [`NodeStatus`]. Values that are not known yet are `None`.
#[derive(Debug, Clone, Deserialize)]
pub struct PeerStatus {
    pub region: String,
    /// The peer's state as this region sees it.
    pub state: Option<String>,
    /// `up`, `down`, `paused` or `quarantined`.
    pub link: String,
    /// The hubs on the route to the peer, nearest first.
    #[serde(default)]
    pub via: Vec<String>,
    /// The bandwidth cap of each direction, in Mbit/s.
    pub cap_mbit: Option<u32>,
    pub rtt_ms: Option<f64>,
    /// Replication lag behind the peer; 0 when idle and caught up.
    pub lag_ms: Option<f64>,
    /// Number of the peer's changes that this region has not applied.
    pub behind_changes: Option<u64>,
    pub catch_up_ms: Option<f64>,
    /// Number of changes waiting to be sent to the peer.
    pub backlog_changes: Option<u64>,
    /// The most recent error on the link.
    pub last_error: Option<String>,
}

/// A health probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Probe {
    /// Check that the node can serve requests
    Ready,
    /// Check that the process responds; use this to trigger restarts
    Live,
    /// Check that the node's region should receive traffic
    Region,
    /// Check that no data of the node's region is at risk or lost
    Durability,
}

/// The response to a health probe.
#[derive(Debug, Clone, Deserialize)]
pub struct Health {
    /// The health state of the region, or `live` in response to a liveness probe.
    pub state: String,
    /// Reasons why the state is not healthy.
    pub reasons: Vec<String>,
}

/// A page of the conflict log, with entries as untyped JSON.
#[derive(Debug, Deserialize)]
pub struct ConflictsPage {
    pub conflicts: Vec<serde_json::Value>,
    /// Cursor for the next page.
    pub next: Option<String>,
}

impl Client {
    pub async fn upgrade(&self) -> Result<WithRawJson<Upgrade>, ClientError> {
        let path = RequestPath::new("/v1/cluster/upgrade");
        self.request_json(Method::GET, path, "read the upgrade status")
            .await
    }

    pub async fn finalize_upgrade(&self) -> Result<WithRawJson<Upgrade>, ClientError> {
        let path = RequestPath::new("/v1/cluster/upgrade/finalize");
        self.request_json(Method::POST, path, "finalize the upgrade")
            .await
    }

    /// Queries a health probe. Returns whether it passed, along with the response.
    pub async fn health(&self, probe: Probe) -> Result<(bool, WithRawJson<Health>), ClientError> {
        let operation = || format!("check whether the node is {probe}");
        let path = RequestPath::new("/health").segment(&probe.to_string())?;
        let response = self.exchange(Request::get(path), &operation).await?;
        Ok((
            response.status.is_success(),
            self.parse_with_raw(&response.body, &operation)?,
        ))
    }

    pub async fn configuration(&self) -> Result<WithRawJson<Configuration>, ClientError> {
        let path = RequestPath::new("/v1/cluster/config");
        self.request_json(Method::GET, path, "get the configuration")
            .await
    }

    /// Makes the node reload its configuration file.
    pub async fn reload_configuration(
        &self,
        new_incarnation: bool,
    ) -> Result<WithRawJson<Configuration>, ClientError> {
        let path = RequestPath::new("/v1/cluster/config/reload");
        let path = path.query_optional("new_incarnation", new_incarnation.then_some("true"));
        self.request_json(Method::POST, path, "reload the configuration")
            .await
    }

    pub async fn nodes(&self) -> Result<WithRawJson<Nodes>, ClientError> {
        let path = RequestPath::new("/v1/cluster/nodes");
        self.request_json(Method::GET, path, "list the nodes of the region")
            .await
    }

    /// Returns a client whose requests the endpoint relays to `target`: `REGION` or `REGION/NODE`.
    pub fn via(&self, target: &str) -> Self {
        let mut client = self.clone();
        if let Ok(value) = target.parse() {
            client.headers.insert(ATOLL_TARGET, value);
        }
        client
    }

    /// Returns the region's redundancy. In a large region, the result is from an earlier survey.
    pub async fn durability(&self) -> Result<RegionDurability, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/durability"));
        self.send_json(request, "get the redundancy of the region").await
    }

    /// Returns the region's redundancy according to a new survey.
    pub async fn survey_durability(&self) -> Result<RegionDurability, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/durability").query("fresh", "true"));
        self.send_json(request, "survey the redundancy of the region")
            .await
    }

    /// Checks whether it is safe to `stop` or `destroy` nodes or disks.
    pub async fn check_safety(
        &self,
        action: &str,
        targets: &[String],
    ) -> Result<WithRawJson<SafetyVerdict>, ClientError> {
        let path = RequestPath::new("/v1/cluster/durability/check")
            .query("action", action)
            .query("targets", &targets.join(","));
        self.request_json(Method::GET, path, "check the redundancy of the region")
            .await
    }

    /// Changes a node's membership. `action` is `add`, `drain` or `remove`.
    /// `flags` names the query parameters to set.
    pub async fn change_node(
        &self,
        node: NodeId,
        action: &str,
        flags: &[&'static str],
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/nodes")
            .segment(node.as_str())?
            .segment(action)?;
        let path = flags.iter().fold(path, |path, flag| path.query(flag, "true"));
        let operation = || format!("{action} node {node}");
        self.send(Request::new(Method::POST, path), &operation).await?;
        Ok(())
    }

    /// Plans the recovery from the loss of nodes, and executes the plan if `flags` has `confirm`.
    pub async fn recover_nodes(
        &self,
        lost: &[NodeId],
        flags: &[&'static str],
    ) -> Result<WithRawJson<Recovery>, ClientError> {
        let lost: Vec<&str> = lost.iter().map(NodeId::as_str).collect();
        let path = RequestPath::new("/v1/cluster/nodes/recover").query("lost", &lost.join(","));
        let path = flags.iter().fold(path, |path, flag| path.query(flag, "true"));
        self.request_json(Method::POST, path, "recover the region").await
    }

    /// Checks the data of the next page of object versions.
    pub async fn missing_objects(
        &self,
        after: Option<&str>,
        depth: ScanDepth,
    ) -> Result<MissingObjectPage, ClientError> {
        let path = RequestPath::new("/v1/cluster/missing-objects")
            .query_optional("after", after)
            .query_optional("read", (depth == ScanDepth::Read).then_some("true"));
        let (_, page) = self
            .request_json(Method::GET, path, "check the data of objects")
            .await?;
        Ok(page)
    }

    /// Returns the status of the connected node, or of a node in `region`.
    pub async fn status(&self, region: Option<&str>) -> Result<WithRawJson<NodeStatus>, ClientError> {
        let path = RequestPath::new("/v1/cluster/status").query_optional("region", region);
        self.request_json(Method::GET, path, "get the status").await
    }

    pub async fn regions(&self) -> Result<WithRawJson<Regions>, ClientError> {
        let path = RequestPath::new("/v1/cluster/regions");
        self.request_json(Method::GET, path, "list the regions").await
    }

    /// Adds a region. `nodes` is a comma-separated list of `NAME=HOST:PORT`.
    pub async fn add_region(
        &self,
        region: RegionId,
        nodes: Option<&str>,
        role: &[(&'static str, String)],
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/regions")
            .query("region", region.as_str())
            .query_optional("nodes", nodes);
        let path = role
            .iter()
            .fold(path, |path, (name, value)| path.query(name, value));
        let operation = || format!("add region {region}");
        self.send(Request::new(Method::POST, path), &operation).await?;
        Ok(())
    }

    /// Changes a region's role. `action` is `promote` or `demote`.
    pub async fn set_role(
        &self,
        region: RegionId,
        action: &str,
        query: &[(&'static str, String)],
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/regions")
            .segment(region.as_str())?
            .segment(action)?;
        let path = query
            .iter()
            .fold(path, |path, (name, value)| path.query(name, value));
        let operation = || format!("{action} region {region}");
        self.send(Request::new(Method::POST, path), &operation)
            .await
            .map(drop)
    }

    pub async fn workers(&self) -> Result<WithRawJson<Workers>, ClientError> {
        let path = RequestPath::new("/v1/cluster/workers");
        self.request_json(Method::GET, path, "list the workers").await
    }

    pub async fn storage(&self) -> Result<WithRawJson<RegionStorage>, ClientError> {
        let path = RequestPath::new("/v1/cluster/storage");
        self.request_json(Method::GET, path, "get the storage status")
            .await
    }

    /// Starts a scan of the region's disks and cold store.
    pub async fn rebuild_catalog(&self) -> Result<WithRawJson<Quarantine>, ClientError> {
        let path = RequestPath::new("/v1/cluster/storage/rebuild");
        self.request_json(Method::POST, path, "rebuild the pack catalog")
            .await
    }

    pub async fn purge_quarantine(&self, force: bool) -> Result<WithRawJson<Quarantine>, ClientError> {
        let path = RequestPath::new("/v1/cluster/storage/purge");
        let path = path.query_optional("force", force.then_some("true"));
        self.request_json(Method::POST, path, "purge the quarantine")
            .await
    }

    /// Returns the state of the node's encryption at rest.
    pub async fn encryption(&self) -> Result<WithRawJson<NodeEncryption>, ClientError> {
        let path = RequestPath::new("/v1/cluster/encryption");
        self.request_json(Method::GET, path, "get the encryption state")
            .await
    }

    /// Wraps the node's data key with its current root key.
    pub async fn rewrap(&self, force: bool) -> Result<WithRawJson<NodeEncryption>, ClientError> {
        let path = RequestPath::new("/v1/cluster/encryption/rewrap");
        let path = path.query_optional("force", force.then_some("true"));
        self.request_json(Method::POST, path, "rewrap the data key").await
    }

    /// Returns the node's scrub progress.
    pub async fn scrub(&self) -> Result<WithRawJson<Scrub>, ClientError> {
        let path = RequestPath::new("/v1/cluster/scrub");
        self.request_json(Method::GET, path, "get the scrub progress")
            .await
    }

    /// Starts a scrub immediately. `trusted` is the authoritative region if regions disagree.
    pub async fn start_scrub(&self, trusted: Option<&str>) -> Result<WithRawJson<Scrub>, ClientError> {
        let path = RequestPath::new("/v1/cluster/scrub").query_optional("trust", trusted);
        self.request_json(Method::POST, path, "start a scrub").await
    }

    /// Fetches the digest of `region`, which defaults to the connected node's region. Also returns
    /// the name of the responding region, if the response includes it.
    pub async fn digest(&self, region: Option<&str>) -> Result<(Option<String>, Digest), ClientError> {
        let operation = || "get the digest".to_owned();
        let path = RequestPath::new("/v1/cluster/digest").query_optional("region", region);
        let response = self.send(Request::get(path), &operation).await?;
        Ok((
            response.header("atoll-region"),
            self.parse(&response.body, &operation)?,
        ))
    }

    /// Makes the region act as a home region without ruling out a rollback.
    pub async fn resume_homes(&self) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/homes/resume");
        let operation = || "resume strong requests".to_owned();
        self.send(Request::new(Method::POST, path), &operation).await?;
        Ok(())
    }

    /// Pauses or resumes the link to `region`. `action` is `pause` or `resume`.
    pub async fn link(&self, region: RegionId, action: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/links")
            .segment(region.as_str())?
            .segment(action)?;
        let operation = || format!("{action} the link to {region}");
        self.send(Request::new(Method::POST, path), &operation).await?;
        Ok(())
    }

    /// Sets or removes the bandwidth cap of the link to `region`.
    pub async fn cap_link(&self, region: RegionId, mbit: Option<u32>) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/links")
            .segment(region.as_str())?
            .segment("cap")?;
        let request = match mbit {
            Some(mbit) => Request::new(Method::POST, path.query("mbit", &mbit.to_string())),
            None => Request::new(Method::DELETE, path),
        };
        let operation = || format!("change the cap of the link to {region}");
        self.send(request, &operation).await?;
        Ok(())
    }

    pub async fn conflicts_page(
        &self,
        namespace: Option<&Namespace>,
        query: &PageQuery<'_>,
    ) -> Result<ConflictsPage, ClientError> {
        let path = RequestPath::new("/v1/cluster/conflicts")
            .query_optional("namespace", namespace.map(Namespace::as_str));
        let request = Request::get(query.apply(path));
        self.send_json(request, "list the conflicts").await
    }

    /// Writes the losing version of a conflict again.
    pub async fn restore_conflict(&self, id: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/conflicts/restore").query("id", id);
        let operation = || "restore the losing version".to_owned();
        self.send(Request::new(Method::POST, path), &operation).await?;
        Ok(())
    }
}
