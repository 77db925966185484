//! The calls of `/v1/cluster`: status, digest, nodes, links and the ledger of losers; and the probes.

use std::collections::BTreeMap;

use hyper::Method;
use hyper::header::HeaderName;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::types::PageQuery;
use super::{Client, ClientError, Request, RequestPath, Said, insert_header};
use crate::cli::health::Probe;
use crate::cli::survey::KnowsRegions;
use crate::model::ids::{Namespace, NodeId, RegionId, Tenant};

const ATOLL_SESSION: &str = "atoll-session";

/// What a node says about itself, its region's nodes and the other regions.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct NodeStatus {
    pub(crate) region: String,
    pub(crate) node: String,
    /// Of its program.
    pub(crate) version: String,
    /// `healthy`, `degraded`, `unhealthy` or `recovering`.
    pub(crate) state: String,
    /// How many the cluster has.
    pub(crate) partitions: Option<u32>,
    /// Chunks of objects that it lacks, and their bytes.
    #[serde(default)]
    pub(crate) missing_chunks: u64,
    #[serde(default)]
    pub(crate) missing_bytes: u64,
    #[serde(default)]
    pub(crate) nodes: Vec<RegionNodeStatus>,
    #[serde(default)]
    pub(crate) leaderless: Vec<LeaderlessStatus>,
    #[serde(default)]
    pub(crate) peers: Vec<PeerStatus>,
}

/// A node of the region in a [`NodeStatus`].
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RegionNodeStatus {
    pub(crate) node: String,
    /// `up`, `suspected` or `unknown`.
    pub(crate) state: String,
    pub(crate) silent_ms: Option<f64>,
    pub(crate) partitions_led: Option<u64>,
    pub(crate) rtt_ms: Option<f64>,
    /// Why it is not connected.
    pub(crate) last_error: Option<String>,
}

/// Partitions that nobody leads, in a [`NodeStatus`].
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct LeaderlessStatus {
    pub(crate) reason: String,
    pub(crate) partitions: Vec<usize>,
}

/// A peer region in a [`NodeStatus`]. What is not known yet is absent.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct PeerStatus {
    pub(crate) region: String,
    /// The peer's state as this region sees it.
    pub(crate) state: Option<String>,
    /// `up`, `down`, `paused` or `quarantined`.
    pub(crate) link: String,
    pub(crate) rtt_ms: Option<f64>,
    /// How far this region's view of the peer is behind; 0 when idle and caught up.
    pub(crate) lag_ms: Option<f64>,
    /// Changes of the peer that the region lacks, and how long until it has them.
    pub(crate) behind_changes: Option<u64>,
    pub(crate) catch_up_ms: Option<f64>,
    /// Changes that wait to be sent to the peer.
    pub(crate) backlog_changes: Option<u64>,
    /// Why the link is not up, or was not lately.
    pub(crate) last_error: Option<String>,
}

/// How far a node is with reading all its rows again.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct NodeScrub {
    pub(crate) region: String,
    pub(crate) node: String,
    /// When all rows had been read last.
    pub(crate) ended: Option<String>,
    /// It does so now, without pauses.
    pub(crate) is_hurried: bool,
    /// Places that were repaired.
    pub(crate) repaired: u64,
    pub(crate) damaged: Vec<DamagedPartition>,
    pub(crate) unread: Vec<UnreadPartition>,
    /// Rows differ between regions, and nobody knows who is right.
    pub(crate) undecided: Vec<DamagedPartition>,
    /// Partitions of which the node has other rows than their leader.
    pub(crate) differing_from_leader: Vec<usize>,
    /// Partitions by the node whose copy could not be asked.
    pub(crate) nodes_not_compared: BTreeMap<String, Vec<usize>>,
    pub(crate) regions_not_compared: BTreeMap<String, Vec<usize>>,
}

/// In a [`NodeScrub`].
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct DamagedPartition {
    pub(crate) partition: usize,
}

/// In a [`NodeScrub`].
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct UnreadPartition {
    pub(crate) partition: usize,
    pub(crate) error: String,
}

/// What a probe answers.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Health {
    /// The state of the region, or `live`.
    pub(crate) state: String,
    /// Why it is not healthy.
    pub(crate) reasons: Vec<String>,
}

/// Which configuration a node has.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct NodeConfiguration {
    /// Names what is in the file that is in force.
    pub(crate) version: String,
    pub(crate) since: String,
    /// The version that is being put into force.
    pub(crate) next: Option<String>,
    /// Why what was read last is not in force.
    pub(crate) error: Option<String>,
}

/// The nodes of a region.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RegionNodes {
    pub(crate) region: String,
    /// How many nodes are to vote for each partition.
    pub(crate) replication_factor: usize,
    pub(crate) partitions: u16,
    /// Partitions whose members are as they should be.
    pub(crate) settled: u16,
    pub(crate) nodes: Vec<RegionNode>,
}

/// A node of [`RegionNodes`].
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RegionNode {
    pub(crate) node: String,
    /// `active`, `drained`, `leaving` or `not_added`.
    pub(crate) state: String,
    /// Whether the node that was asked hears it.
    pub(crate) reached: bool,
    /// Partitions that it has, or is getting.
    pub(crate) copies: u16,
    /// Partitions in which it votes.
    pub(crate) votes: u16,
    /// Partitions that it leads.
    pub(crate) leads: u16,
}

/// A region's proof of its data. Equal roots mean equal data.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RegionDigest {
    /// Over all partitions.
    pub(crate) root: String,
    /// One for each partition.
    pub(crate) partitions: Vec<String>,
    /// For each partition, what it has applied of each replica.
    #[serde(default)]
    pub(crate) vector: Vec<BTreeMap<String, u64>>,
    /// All regions of the cluster.
    #[serde(default)]
    pub(crate) regions: Vec<String>,
}

/// The keys of clients.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct AccessKeys {
    pub(crate) keys: Vec<AccessKey>,
}

/// A key of a client.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct AccessKey {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) role: String,
    /// None for the cluster itself, and for whoever asks with a key of the same tenant.
    pub(crate) tenant: Option<String>,
    /// None for all.
    pub(crate) namespaces: Option<Vec<String>>,
    /// Requests a second and at once; none for as many as it likes.
    pub(crate) rate: Option<u32>,
    pub(crate) burst: Option<u32>,
    /// Empty where it has none.
    #[serde(default)]
    pub(crate) policies: Vec<IgnoredAny>,
    pub(crate) revoked: bool,
    /// How long the secret before the last one is good.
    pub(crate) rotated_until: Option<String>,
    pub(crate) unconfirmed: Vec<UnconfirmedRegion>,
}

/// How often a key may be used: without a rate as often as its holder likes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KeyLimit {
    pub(crate) rate: Option<u32>,
    pub(crate) burst: Option<u32>,
}

impl KeyLimit {
    fn apply(self, path: RequestPath) -> RequestPath {
        let [rate, burst] = [self.rate, self.burst].map(|number| number.map(|number| number.to_string()));
        path.query_optional("rate", rate.as_deref())
            .query_optional("burst", burst.as_deref())
    }
}

/// What a request says of a key in its body.
#[derive(Serialize)]
struct KeyPolicy<'a> {
    /// None for all that its role allows.
    policy: Option<&'a RawValue>,
}

/// A region that may not go by a key as it is now.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct UnconfirmedRegion {
    pub(crate) region: String,
    /// Whether the node that was asked hears it.
    pub(crate) reached: bool,
    /// It may never know the key.
    pub(crate) other_auth_key: bool,
}

/// A key that was made or changed.
#[derive(Deserialize)]
pub(crate) struct ChangedKey {
    pub(crate) id: String,
    /// None where it has no new one.
    pub(crate) secret: Option<String>,
    /// Has seen the change: see [`Client::access_keys`].
    #[serde(skip)]
    pub(crate) session: Option<String>,
}

/// How the audit logs of all nodes end.
#[derive(Deserialize)]
struct AuditHeads {
    heads: Vec<String>,
}

/// A page of the ledger, with the entries as the node wrote them.
#[derive(Debug, Deserialize)]
pub(crate) struct ConflictsPage {
    pub(crate) conflicts: Vec<serde_json::Value>,
    /// Where the next page starts.
    pub(crate) next: Option<String>,
}

impl KnowsRegions for Said<NodeStatus> {
    fn region(&self) -> Option<&str> {
        Some(&self.1.region)
    }

    fn regions(&self) -> impl Iterator<Item = &str> {
        self.1.peers.iter().map(|peer| peer.region.as_str())
    }
}

impl KnowsRegions for Said<NodeScrub> {
    fn region(&self) -> Option<&str> {
        Some(&self.1.region)
    }

    /// Each node answers for its own disk.
    fn regions(&self) -> impl Iterator<Item = &str> {
        std::iter::empty()
    }
}

impl KnowsRegions for (Option<String>, RegionDigest) {
    fn region(&self) -> Option<&str> {
        self.0.as_deref()
    }

    fn regions(&self) -> impl Iterator<Item = &str> {
        self.1.regions.iter().map(String::as_str)
    }
}

impl Client {
    /// Asks a probe: whether it passes, and what it says.
    pub(crate) async fn health(&self, probe: Probe) -> Result<(bool, Said<Health>), ClientError> {
        let what = || format!("check whether the node is {}", probe.name());
        let path = RequestPath::new("/health").segment(probe.name())?;
        let answer = self.exchange(Request::new(Method::GET, path), &what).await?;
        Ok((answer.status.is_success(), self.parse_said(&answer.body, &what)?))
    }

    pub(crate) async fn configuration(&self) -> Result<Said<NodeConfiguration>, ClientError> {
        let path = RequestPath::new("/v1/cluster/config");
        self.ask(Method::GET, path, "get the configuration").await
    }

    /// Lets the node read it again.
    pub(crate) async fn reload_configuration(&self) -> Result<Said<NodeConfiguration>, ClientError> {
        let path = RequestPath::new("/v1/cluster/config/reload");
        self.ask(Method::POST, path, "reload the configuration").await
    }

    pub(crate) async fn nodes(&self) -> Result<Said<RegionNodes>, ClientError> {
        let path = RequestPath::new("/v1/cluster/nodes");
        self.ask(Method::GET, path, "list the nodes of the region").await
    }

    /// Changes what a node is to its region: `add`, `drain` or `remove`.
    pub(crate) async fn change_node(
        &self,
        node: NodeId,
        action: &str,
        fewer_copies: bool,
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/nodes")
            .segment(node.as_str())?
            .segment(action)?
            .query_optional("fewer_copies", fewer_copies.then_some("true"));
        let what = || format!("{action} node {node}");
        self.send(Request::new(Method::POST, path), &what).await?;
        Ok(())
    }

    /// The status of the node, or of one in another region.
    pub(crate) async fn status(&self, region: Option<&str>) -> Result<Said<NodeStatus>, ClientError> {
        let path = RequestPath::new("/v1/cluster/status").query_optional("region", region);
        self.ask(Method::GET, path, "get the status").await
    }

    /// How far the node is with reading all its rows again.
    pub(crate) async fn scrub(&self) -> Result<Said<NodeScrub>, ClientError> {
        let path = RequestPath::new("/v1/cluster/scrub");
        self.ask(Method::GET, path, "get the scrub progress").await
    }

    /// Begins it at once; `trusted` is the region whose rows are right where regions differ.
    pub(crate) async fn begin_scrub(&self, trusted: Option<&str>) -> Result<Said<NodeScrub>, ClientError> {
        let path = RequestPath::new("/v1/cluster/scrub").query_optional("trust", trusted);
        self.ask(Method::POST, path, "start a scrub").await
    }

    /// The digest of the node's region, or of another one; with the region that answered when it is named.
    pub(crate) async fn digest(
        &self,
        region: Option<&str>,
    ) -> Result<(Option<String>, RegionDigest), ClientError> {
        let what = || "get the digest".to_owned();
        let path = RequestPath::new("/v1/cluster/digest").query_optional("region", region);
        let answer = self.send(Request::new(Method::GET, path), &what).await?;
        Ok((answer.header("atoll-region"), self.parse(&answer.body, &what)?))
    }

    /// Changes the link between the node's region and another: `pause` or `resume`.
    pub(crate) async fn link(&self, region: RegionId, action: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/links")
            .segment(region.as_str())?
            .segment(action)?;
        let what = || format!("{action} the link to {region}");
        self.send(Request::new(Method::POST, path), &what).await?;
        Ok(())
    }

    /// The keys. A region that has not heard of what a session has seen is among those that may not go by them.
    pub(crate) async fn access_keys(&self, session: Option<&str>) -> Result<Said<AccessKeys>, ClientError> {
        let mut request = Request::new(Method::GET, RequestPath::new("/v1/cluster/keys"));
        insert_header(
            &mut request.headers,
            HeaderName::from_static(ATOLL_SESSION),
            session,
        )?;
        let what = || "list the keys".to_owned();
        let answer = self.send(request, &what).await?;
        self.parse_said(&answer.body, &what)
    }

    async fn change_access_key(&self, request: Request, what: &str) -> Result<Said<ChangedKey>, ClientError> {
        let what = || what.to_owned();
        let answer = self.send(request, &what).await?;
        let (raw, changed): Said<ChangedKey> = self.parse_said(&answer.body, &what)?;
        let session = answer.header(ATOLL_SESSION);
        Ok((raw, ChangedKey { session, ..changed }))
    }

    /// Makes a key; without namespaces it is for all. It is one of the same tenant as that of whoever makes it, if none is given.
    pub(crate) async fn create_access_key(
        &self,
        name: &str,
        role: &str,
        tenant: Option<Tenant>,
        namespaces: &[Namespace],
        limit: KeyLimit,
        policy: Option<&RawValue>,
    ) -> Result<Said<ChangedKey>, ClientError> {
        let namespaces: Vec<&str> = namespaces.iter().map(Namespace::as_str).collect();
        let namespaces = Some(namespaces.join(",")).filter(|names| !names.is_empty());
        let path = RequestPath::new("/v1/cluster/keys")
            .query("name", name)
            .query("role", role)
            .query_optional("tenant", tenant.as_ref().map(Tenant::as_str))
            .query_optional("namespaces", namespaces.as_deref());
        self.give_policy(limit.apply(path), policy, "create an access key")
            .await
    }

    /// Changes what a key may do of what its role allows.
    pub(crate) async fn set_access_key_policy(
        &self,
        id: &str,
        policy: Option<&RawValue>,
    ) -> Result<Said<ChangedKey>, ClientError> {
        let path = RequestPath::new("/v1/cluster/keys")
            .segment(id)?
            .segment("policy")?;
        self.give_policy(path, policy, "change the policy of the key")
            .await
    }

    async fn give_policy(
        &self,
        path: RequestPath,
        policy: Option<&RawValue>,
        what: &str,
    ) -> Result<Said<ChangedKey>, ClientError> {
        let request = Request::json(Method::POST, path, &KeyPolicy { policy });
        self.change_access_key(request, what).await
    }

    /// Changes how often a key may be used.
    pub(crate) async fn limit_access_key(
        &self,
        id: &str,
        limit: KeyLimit,
    ) -> Result<Said<ChangedKey>, ClientError> {
        let path = RequestPath::new("/v1/cluster/keys")
            .segment(id)?
            .segment("limit")?;
        let request = Request::new(Method::POST, limit.apply(path));
        self.change_access_key(request, "change the limit of the key")
            .await
    }

    /// Gives a key another secret.
    pub(crate) async fn rotate_access_key(
        &self,
        id: &str,
        overlap_seconds: u64,
    ) -> Result<Said<ChangedKey>, ClientError> {
        let path = RequestPath::new("/v1/cluster/keys")
            .segment(id)?
            .segment("rotate")?
            .query("overlap_seconds", &overlap_seconds.to_string());
        let request = Request::new(Method::POST, path);
        self.change_access_key(request, "rotate the key").await
    }

    pub(crate) async fn revoke_access_key(&self, id: &str) -> Result<Said<ChangedKey>, ClientError> {
        let path = RequestPath::new("/v1/cluster/keys")
            .segment(id)?
            .segment("revoke")?;
        let request = Request::new(Method::POST, path);
        self.change_access_key(request, "revoke the key").await
    }

    /// The last lines of the audit logs of all nodes.
    pub(crate) async fn audit_heads(&self) -> Result<Vec<String>, ClientError> {
        let path = RequestPath::new("/v1/cluster/audit");
        let (_, told): Said<AuditHeads> = self.ask(Method::GET, path, "get the audit log heads").await?;
        Ok(told.heads)
    }

    pub(crate) async fn conflicts_page(
        &self,
        namespace: Option<&Namespace>,
        query: &PageQuery<'_>,
    ) -> Result<ConflictsPage, ClientError> {
        let path = RequestPath::new("/v1/cluster/conflicts")
            .query_optional("namespace", namespace.map(Namespace::as_str));
        self.send_json(Request::new(Method::GET, query.apply(path)), &|| {
            "list the conflicts".to_owned()
        })
        .await
    }
}
