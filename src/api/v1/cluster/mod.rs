//! Cluster administration endpoints (`/v1/cluster`).
//!
//! Operators can inspect node status and data digests, and pause or resume replication links.
//! Tenant admins can manage their tenant's access keys and read the tenant's conflict log.

pub mod audit;
pub mod backups;
pub mod configuration;
mod conflict_restore;
mod conflicts;
pub mod consumers;
pub mod departures;
pub mod digest;
pub mod dns;
pub mod durability;
pub mod encryption;
pub mod erasures;
pub mod exposure;
pub mod keys;
pub mod kms;
pub mod link_caps;
pub mod merge_handlers;
pub mod missing_objects;
pub mod nodes;
pub mod placements;
pub mod quarantine;
pub mod recovery;
pub mod regions;
mod remote_region;
pub mod roles;
pub mod scrub;
pub mod sinks;
pub mod status;
pub mod storage;
mod tenants;
pub mod unshipped;
pub mod upgrade;
pub mod workers;

use atoll_client::admin::audit::{AuditEntries, AuditHeads};
use atoll_client::admin::configuration::Configuration;
use atoll_client::admin::conflicts::Conflicts;
use atoll_client::admin::digest::Digest;
use atoll_client::admin::durability::{RegionDurability, SafetyVerdict};
use atoll_client::admin::encryption::NodeEncryption;
use atoll_client::admin::erasures::{Erasure, Erasures};
use atoll_client::admin::keys::{AccessKeys, ChangedKey, KeyPolicy};
use atoll_client::admin::missing_objects::MissingObjectPage;
use atoll_client::admin::nodes::Nodes;
use atoll_client::admin::quarantine::Quarantine;
use atoll_client::admin::recovery::Recovery;
use atoll_client::admin::regions::Regions;
use atoll_client::admin::scrub::Scrub;
use atoll_client::admin::status::NodeStatus;
use atoll_client::admin::storage::RegionStorage;
use atoll_client::admin::tenants::Tenants;
use atoll_client::admin::upgrade::Upgrade;
use atoll_client::admin::workers::Workers;
use atoll_core::model::consensus::NodeChange;
use atoll_core::model::limits;

use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, PROBLEM_MEDIA_TYPE};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

const FORCE: Parameter = Text("force", "If `true`, proceeds even if that endangers data");

pub const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/status",
        "Returns the status of this node and its links, or of a node in another region.",
        Handler::Operators("cluster.status", |api, http| Box::pin(status::get(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(REGION)
    .responses(200, "The node status", json::<NodeStatus>()),
    Endpoint::new(
        Get,
        "/v1/cluster/digest",
        "Returns the digest and version vector of every partition in this region or another region.",
        Handler::Operators("cluster.digest", |api, http| Box::pin(digest::get(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(REGION)
    .responses(200, "The digest", json::<Digest>()),
    Endpoint::new(
        Get,
        "/v1/cluster/scrub",
        "Returns the progress of this node's scrub.",
        Handler::Operators("scrub.get", |api, _| Box::pin(scrub::get(api))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(200, "The scrub progress", json::<Scrub>()),
    Endpoint::new(
        Post,
        "/v1/cluster/scrub",
        "Starts an unthrottled scrub that reads all of this node's rows and compares them with \
         other regions. The scrub is complete when `is_hurried` is false again.",
        Handler::Operators("scrub.begin", |api, http| Box::pin(scrub::start(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[Text(
        "trust",
        "The region to treat as authoritative if regions disagree",
    )])
    .responses(202, "The scrub has started", json::<Scrub>()),
    Endpoint::new(
        Get,
        "/v1/cluster/missing-objects",
        "Checks a page of this region's object versions, and lists the versions whose data is on \
         no reachable node of any region. A page can be empty even if more pages follow.",
        Handler::Operators("object.verify", |api, http| {
            Box::pin(missing_objects::list(api, http))
        }),
        Reveals::Names,
        EngineChoice::Header,
    )
    .query(&[
        Text(
            "after",
            "Pagination cursor: the `next` value of the previous page",
        ),
        Number(
            "limit",
            "Maximum number of versions to check. Defaults to 1000, which is also the cap",
        ),
        Choice("read", "Whether to read and verify all data", &["true", "false"]),
    ])
    .responses(200, "The affected versions", json::<MissingObjectPage>()),
    Endpoint::new(
        Get,
        "/v1/cluster/workers",
        "Lists this node's background workers with their state, progress and last error.",
        Handler::Operators("worker.list", |api, http| Box::pin(workers::list(api, http))),
        Reveals::Names,
        EngineChoice::Monitoring,
    )
    .responses(200, "The workers", json::<Workers>()),
    Endpoint::new(
        Get,
        "/v1/cluster/storage",
        "Returns this region's object storage: usage by tier, the redundancy of stripes, and disks.",
        Handler::Operators("storage.get", |api, _| Box::pin(storage::get(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The storage", json::<RegionStorage>()),
    Endpoint::new(
        Post,
        "/v1/cluster/storage/rebuild",
        "Scans this region's disks and cold store, and adds the packs that objects need to the pack \
         catalog. The scan is complete when `quarantine.is_scanning` of the storage is false again.",
        Handler::Operators("storage.rebuild", |api, _| Box::pin(quarantine::rebuild(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(202, "The scan has started", json::<Quarantine>()),
    Endpoint::new(
        Post,
        "/v1/cluster/storage/purge",
        "Ends the quarantine of this region's unknown data. Data that no object needs is then deleted.",
        Handler::Operators("storage.purge", |api, http| {
            Box::pin(quarantine::purge(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[Text(
        "force",
        "Must be `true`, because the data cannot be recovered",
    )])
    .responses(202, "The deletion has started", json::<Quarantine>()),
    Endpoint::new(
        Get,
        "/v1/cluster/upgrade",
        "Returns the cluster's feature level and the version of every node.",
        Handler::Operators("upgrade.get", |api, _| Box::pin(upgrade::get(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The state of the upgrade", json::<Upgrade>()),
    Endpoint::new(
        Post,
        "/v1/cluster/upgrade/finalize",
        "Enables the formats of the new version, after which no node can be downgraded. All nodes \
         must be upgraded and reachable. Safe to repeat.",
        Handler::Operators("upgrade.finalize", |api, http| {
            Box::pin(upgrade::finalize(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The upgrade is finalized", json::<Upgrade>()),
    Endpoint::new(
        Get,
        "/v1/cluster/encryption",
        "Returns the state of this node's encryption at rest.",
        Handler::Operators("encryption.get", |api, _| Box::pin(encryption::get(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The state", json::<NodeEncryption>()),
    Endpoint::new(
        Post,
        "/v1/cluster/encryption/rewrap",
        "Checks this node's root key, and wraps the data key with the current version of the root \
         key. A failure is reported in `error`.",
        Handler::Operators("encryption.rewrap", |api, http| {
            Box::pin(encryption::rewrap(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[Text(
        "force",
        "If `true`, proceeds even if the previous root key is no longer available",
    )])
    .responses(200, "The state after the attempt", json::<NodeEncryption>()),
    Endpoint::new(
        Get,
        "/v1/cluster/config",
        "Returns this node's active configuration.",
        Handler::Operators("config.get", |api, _| Box::pin(configuration::get(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The configuration", json::<Configuration>()),
    Endpoint::new(
        Post,
        "/v1/cluster/config/reload",
        "Reloads regions.toml. The file is validated immediately and applied within seconds. \
         Requests wait while it is being applied.",
        Handler::Operators("config.reload", |api, http| {
            Box::pin(configuration::reload(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "new_incarnation",
        "If `true`, also starts a new incarnation, after the node has lost acknowledged writes",
    )])
    .responses(202, "Any changes are being applied", json::<Configuration>()),
    Endpoint::new(
        Get,
        "/v1/cluster/regions",
        "Lists the cluster's regions with their state, epoch, incarnation and progress.",
        Handler::Operators("region.list", |api, _| Box::pin(regions::list(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The regions", json::<Regions>()),
    Endpoint::new(
        Post,
        "/v1/cluster/regions",
        "Adds a region. It joins as a learner, resyncs, and becomes active once it has caught up.",
        Handler::Operators("region.add", |api, http| Box::pin(regions::add(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[
        Text("region", "Name of the new region"),
        NODES,
        roles::ROLE,
        roles::PRIMARY,
        roles::TAKEOVER,
    ])
    .responses(202, "The region is joining", json::<Regions>()),
    Endpoint::new(
        Get,
        "/v1/cluster/nodes",
        "Lists the nodes of this region.",
        Handler::Operators("node.list", |api, _| Box::pin(nodes::list(api))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(200, "The nodes", json::<Nodes>()),
    Endpoint::new(
        Get,
        "/v1/cluster/durability",
        "Returns the number of further failures that this region's data can survive, and the \
         objects that cannot be read.",
        Handler::Operators("durability.get", |api, http| Box::pin(durability::get(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .query(&[Text(
        "fresh",
        "If `true`, waits for a new survey, however long it takes",
    )])
    .responses(200, "The redundancy", json::<RegionDurability>()),
    Endpoint::new(
        Get,
        "/v1/cluster/durability/check",
        "Surveys this region, and reports whether nodes or disks can be stopped or destroyed safely.",
        Handler::Operators("durability.check", |api, http| {
            Box::pin(durability::check(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[
        Text("action", "`stop` or `destroy`"),
        Text("targets", "Comma-separated nodes, or object disks as `NODE:PATH`"),
    ])
    .responses(200, "The verdict", json::<SafetyVerdict>()),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/add",
        "Adds a node listed in regions.toml to this region, or reactivates a drained node. The \
         node first receives replicas of its partitions.",
        Handler::Operators("node.add", |api, http| {
            Box::pin(nodes::change(api, http, NodeChange::Add))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/drain",
        "Drains a node for maintenance. The node keeps its replicas, but leads no partitions and \
         votes only if there are too few other voters.",
        Handler::Operators("node.drain", |api, http| {
            Box::pin(nodes::change(api, http, NodeChange::Drain))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[FORCE])
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/remove",
        "Removes a node from this region, whether or not it is running.",
        Handler::Operators("node.remove", |api, http| Box::pin(nodes::remove(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[
        FORCE,
        Text(
            "fewer_replicas",
            "If `true`, removes the node even if that leaves partitions under-replicated",
        ),
    ])
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/recover",
        "Rebuilds the Raft groups of this region that have permanently lost their quorum, and \
         fences and removes the lost nodes. Acknowledged writes can be lost. Safe to repeat.",
        Handler::Operators("node.recover", |api, http| Box::pin(recovery::recover(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[
        FORCE,
        Text("lost", "Comma-separated names of all lost nodes"),
        Text(
            "confirm",
            "If `true`, executes the recovery. Otherwise, only returns the plan",
        ),
    ])
    .responses(200, "The plan", json::<Recovery>()),
    Endpoint::new(
        Post,
        "/v1/cluster/links/{region}/pause",
        "Pauses the link to a region. The pause persists across restarts. No data is \
         lost: changes travel through a third region, or wait until the link is resumed.",
        Handler::Operators("link.pause", |api, http| {
            Box::pin(change_link(api, http, PauseChange::Pause))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(204, "Paused, or was already paused", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/links/{region}/resume",
        "Resumes replication to and from a region.",
        Handler::Operators("link.resume", |api, http| {
            Box::pin(change_link(api, http, PauseChange::Resume))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(204, "Resumed, or was not paused", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/homes/resume",
        "Serves strong requests after a restart without waiting for unreachable nodes and regions. \
         If a disk has lost writes, a lock can be granted twice.",
        Handler::Operators("homes.resume", |api, _| Box::pin(resume_homes(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(204, "Resumed, or was not waiting", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/cluster/keys",
        "Lists access keys, including revoked keys. Secrets are not returned.",
        Handler::Admins("key.list", |api, http| Box::pin(keys::list(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .headers(&[Text(
        "Atoll-Session",
        "The session token returned by a key change. A region that has not received the change \
         lists itself in `unconfirmed`",
    )])
    .responses(200, "The access keys", json::<AccessKeys>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys",
        "Creates an access key. The body may contain a policy.",
        Handler::Admins("key.create", |api, http| Box::pin(keys::create(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .request_body("the body", KEY_BODY_BYTES_MAX, json::<KeyPolicy<'_>>())
    .query(&[
        Text("name", "Human-readable name"),
        Text("role", "`reader`, `writer` or `admin`"),
        Text(
            "tenant",
            "The tenant that owns the key. Tenant admins must omit this; their keys belong to \
             their own tenant",
        ),
        Text(
            "namespaces",
            "Comma-separated namespaces to restrict the key to, relative to the key's tenant. \
             Defaults to all namespaces",
        ),
        RATE,
        BURST,
    ])
    .responses(
        201,
        "The access key and its secret, which cannot be retrieved again",
        json::<ChangedKey>(),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/limit",
        "Sets the per-region rate limit of an access key. Omit `rate` to remove the limit.",
        Handler::Admins("key.limit", |api, http| Box::pin(keys::limit(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[RATE, BURST])
    .responses(200, "Changed", json::<ChangedKey>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/policy",
        "Sets the policy that restricts an access key's role.",
        Handler::Admins("key.policy", |api, http| Box::pin(keys::set_policy(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .request_body("the body", KEY_BODY_BYTES_MAX, json::<KeyPolicy<'_>>())
    .responses(200, "Changed", json::<ChangedKey>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/rotate",
        "Rotates the secret of an access key. The previous secret remains valid for the overlap \
         period, and older secrets expire immediately.",
        Handler::Admins("key.rotate", |api, http| Box::pin(keys::rotate(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "overlap_seconds",
        "Number of seconds the previous secret remains valid, from 0 to 7776000. Defaults to 86400",
    )])
    .responses(
        200,
        "The new secret, which cannot be retrieved again",
        json::<ChangedKey>(),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/revoke",
        "Permanently revokes an access key. Takes effect immediately in this region, and in \
         other regions once the change is replicated.",
        Handler::Admins("key.revoke", |api, http| Box::pin(keys::revoke(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .responses(200, "Revoked, or was already revoked", json::<ChangedKey>()),
    Endpoint::new(
        Get,
        "/v1/cluster/audit",
        "Returns the last published head of each node's audit log. `atoll audit verify` checks a \
         log against its head.",
        Handler::Operators("audit.heads", |api, _| Box::pin(audit::heads(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The audit log heads", json::<AuditHeads>()),
    Endpoint::new(
        Get,
        "/v1/cluster/audit/entries",
        "Lists this node's audit log, newest first. Tenant admins see only the requests of their \
         tenant. A page can be empty even if more pages follow.",
        Handler::Admins("audit.list", |api, http| Box::pin(audit::entries(api, http))),
        Reveals::Names,
        EngineChoice::ClusterWide,
    )
    .query(&[
        Text(
            "before",
            "Pagination cursor: the `next` value of the previous page from the same node",
        ),
        Number(
            "limit",
            "Maximum number of results. Defaults to 100 and is capped at 1000",
        ),
        Text(
            "reads",
            "If `false`, omits the reads of this API unless they were denied",
        ),
    ])
    .responses(200, "A page of the audit log", json::<AuditEntries>()),
    Endpoint::new(
        Get,
        "/v1/cluster/conflicts",
        "Lists this region's conflict log.",
        Handler::Admins("conflict.list", |api, http| Box::pin(conflicts::get(api, http))),
        Reveals::Values,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[
        Choice(
            "order",
            "The entries to list first. Defaults to `oldest`",
            &["oldest", "newest"],
        ),
        Text(
            "namespace",
            "Filters by namespace. `acme/` selects all namespaces of the tenant `acme`. \
             `_system` selects system records, such as namespace settings, whose keys start with \
             the namespace name. Tenants see only their own conflicts",
        ),
        Text(
            "after",
            "Pagination cursor: the `next` value of the previous page",
        ),
        Number(
            "limit",
            "Maximum number of results. Defaults to 100 and is capped at 1000",
        ),
    ])
    .responses(200, "A page of the conflict log", json::<Conflicts>()),
    Endpoint::new(
        Post,
        "/v1/cluster/conflicts/restore",
        "Writes a losing version again, so that it replaces the current version in all regions.",
        Handler::Admins("conflict.restore", |api, http| {
            Box::pin(conflict_restore::restore(api, http))
        }),
        Reveals::Values,
        EngineChoice::IdInQuery,
    )
    .query(&[Text("id", "The ID of an entry in this region's conflict log")])
    .responses(204, "The version was written", BodyContentType::Empty)
    .responses(
        404,
        "`not_found`: this region has no such entry",
        BodyContentType::Other(PROBLEM_MEDIA_TYPE),
    )
    .responses(
        409,
        "`conflict`: the version cannot be restored",
        BodyContentType::Other(PROBLEM_MEDIA_TYPE),
    ),
    Endpoint::new(
        Get,
        "/v1/cluster/tenants",
        "Lists the tenants that have data, settings, a valid access key or a sign-on rule. Tenant \
         admins see only their tenant.",
        Handler::Admins("tenant.list", |api, http| Box::pin(tenants::list(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The tenants", json::<Tenants>()),
    Endpoint::new(
        Post,
        "/v1/cluster/erasures",
        "Starts to erase a key, a prefix, a namespace or a tenant from every file of every node.\n\n\
         Covers records of all types and objects, with their earlier versions. The erasure is \
         durable, continues in the background and cannot be canceled.",
        Handler::Admins("erasure.create", |api, http| {
            Box::pin(erasures::create(api, http))
        }),
        Reveals::Names,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[
        Text(
            "namespace",
            "The namespace or bucket. `acme/` selects all namespaces of the tenant `acme`, and `/` \
             selects the caller's own tenant",
        ),
        Text("key", "Erases this key"),
        Text("prefix", "Erases all keys with this prefix"),
        Text("all", "If `true`, erases all keys"),
    ])
    .responses(202, "The erasure has started", json::<Erasure>()),
    Endpoint::new(
        Get,
        "/v1/cluster/erasures",
        "Lists pending and completed erasures, oldest first. Tenants see only their own erasures.",
        Handler::Admins("erasure.list", |api, http| Box::pin(erasures::list(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .query(&[
        Text(
            "after",
            "Pagination cursor: the `next` value of the previous page",
        ),
        Number(
            "limit",
            "Maximum number of results. Defaults to and is capped at 1000",
        ),
    ])
    .responses(200, "A page of erasures", json::<Erasures>()),
    Endpoint::new(
        Get,
        "/v1/cluster/erasures/{erasure}",
        "Returns the progress of an erasure in each region.",
        Handler::Admins("erasure.get", |api, http| Box::pin(erasures::get(api, http))),
        Reveals::Names,
        EngineChoice::IdInPath,
    )
    .responses(200, "The erasure", json::<Erasure>()),
];

const REGION: &[Parameter] = &[Text(
    "region",
    "The region to query. Defaults to this node's region",
)];

const NODES: Parameter = Text(
    "nodes",
    "The region's nodes and their QUIC addresses, as comma-separated `NAME=HOST:PORT`. Defaults to \
     the nodes in this node's regions.toml",
);

/// Maximum body size of an access key request: a policy plus the enclosing JSON.
const KEY_BODY_BYTES_MAX: usize = limits::POLICY_BYTES_MAX + 1024;

const RATE: Parameter = Number(
    "rate",
    "Maximum number of requests per second in each region, up to 1000000. Unlimited if omitted",
);
const BURST: Parameter = Number(
    "burst",
    "Maximum number of requests in a burst. Defaults to `rate`",
);

#[derive(Clone, Copy, PartialEq, Eq)]
enum PauseChange { Pause, Resume }

/// Pauses or resumes replication with the region named in the request path.
async fn change_link(api: &ClusterApi, http: &HttpRequest<'_>, change: PauseChange) -> HttpResult {
let is_paused = change == PauseChange::Pause;
    let peer = path::region(http.params[0])?;
    api.replication_admin.set_paused(&peer, is_paused).await?;
    Ok(responses::no_content())
}

async fn resume_homes(api: &ClusterApi) -> HttpResult {
    api.node_admin.resume_homes();
    Ok(responses::no_content())
}
