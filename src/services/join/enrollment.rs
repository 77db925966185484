//! Creates and revokes invites, and exchanges a token for certificates and the configuration.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_auth::audit::{AuditCall, AuditLog, ThrottleClient, ThrottleKey};
use atoll_core::config::ClusterConfig;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::time::WallTime;
use atoll_net::certificates::{CaKey, Enrollment, OnlineCa, PublicKeys};
use atoll_net::join::{JoinCalls, probe};
use atoll_runtime::env::{Clock as _, ClusterClock, format_wall_time};
use atoll_runtime::supervision::{Activity, Failure, Spec, Supervisor};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::join::document::{Applicant, Invite, InviteOptions, InviteState};
use crate::join::shared_config::{SharedConfig, to_json};
use crate::join::store::{SharedState, SharedStore};
use crate::join::token::{JoinToken, hash_of};
use crate::join::topology;

/// Number of addresses in a token. Tolerates the loss of some nodes and keeps the token short.
const TOKEN_ADDRESSES_MAX: usize = 4;
/// Maximum clock difference of a joining node. Includes the time that its request takes to arrive.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(30);
/// Time for one attempt to join. The node repeats its request afterward.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The request of a joining node, in JSON. It is safe to repeat.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    pub secret: String,
    /// A random secret that the node stores before its first request.
    pub nonce: String,
    pub region: Option<RegionId>,
    pub node: Option<NodeId>,
    /// Whether the node has a data directory, which only a replacement may keep.
    pub has_data: bool,
    /// The node's `[[region.node]]` entry in TOML.
    pub entry: String,
    /// The names for the HTTPS certificate.
    pub hosts: Vec<String>,
    pub node_key: String,
    pub https_key: String,
    /// The highest feature level that the node supports.
    pub feature_level: u16,
    pub sent_at: WallTime,
}

impl JoinRequest {
    /// Returns the prefix of the datagrams with which the cluster checks the node's address.
    pub fn probe_marker(&self) -> String {
        hash_of(&self.nonce)
    }
}

/// The response to a [`JoinRequest`].
#[derive(Serialize, Deserialize)]
pub enum JoinResponse {
    Granted(Box<JoinGrant>),
    /// The node should repeat its request.
    Wait(String),
    /// `is_claimed` is set if an earlier request with the same nonce has consumed the token.
    Rejected {
        reason: String,
        is_claimed: bool,
    },
}

/// The identity, secrets and configuration of a joining node.
#[derive(Serialize, Deserialize)]
pub struct JoinGrant {
    pub region: RegionId,
    pub node: NodeId,
    state: SharedState,
    auth_key: Option<String>,
    ca_bundle: String,
    ca_key: Option<String>,
    node_certificate: String,
    https_certificate: String,
}

impl JoinGrant {
    /// Writes the files of the joining node. Blocks on the disk.
    pub fn install(self, store: &SharedStore) -> std::io::Result<()> {
        store.merge(&self.state)?;
        if let Some(auth_key) = &self.auth_key {
            store.write_auth_key(auth_key)?;
        }
        let enrollment = Enrollment {
            ca_bundle: self.ca_bundle,
            ca_key: self.ca_key,
            node_certificate: self.node_certificate,
            https_certificate: self.https_certificate,
        };
        store
            .certificates
            .install(self.node, &enrollment)
            .map_err(std::io::Error::other)
    }
}

/// Handles `atoll invite` and the requests of `atoll serve --join`.
pub struct Enroller {
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub shared: Arc<SharedConfig>,
}

impl Enroller {
    /// Returns the invites, oldest first.
    pub fn list(&self) -> Vec<Invite> {
        self.shared.store.document().invites
    }

    /// Returns the region of a node in the cluster's configuration.
    pub fn region_of(&self, node: NodeId) -> Option<RegionId> {
        let config = self.config().ok()?;
        config.node(&node).ok().map(|(region, _)| region.id)
    }

    /// Creates an invite and returns it with its token.
    pub async fn invite(
        &self,
        options: InviteOptions,
        lifetime: Duration,
        deadline: Instant,
    ) -> Result<(Invite, String), RequestError> {
        self.check_options(options)?;
        let fingerprint = self.load_ca().await?.fingerprint();
        let token = JoinToken::generate(fingerprint, self.token_addresses()?);
        let now = self.clock.now();
        let invite = Invite {
            options,
            expires: now.plus(lifetime),
            secret_hash: hash_of(&token.secret),
            is_replacement: options.node.is_some_and(|node| self.region_of(node).is_some()),
            is_revoked: false,
            claim: None,
        };
        self.shared
            .change(deadline, &|document, _| document.add_invite(&invite, now))
            .await?;
        Ok((invite, token.encode()))
    }

    pub async fn revoke(&self, id: &str, deadline: Instant) -> Result<(), RequestError> {
        self.shared
            .change(deadline, &|document, list| document.revoke(id, list))
            .await
    }

    /// Starts the task that handles the requests of joining nodes.
    pub fn serve(self: Arc<Self>, calls: JoinCalls, supervisor: &Supervisor) {
        supervisor.spawn_task(Spec::new("enrollment"), (self, calls), Self::run);
    }

    async fn run((enroller, calls): (Arc<Self>, JoinCalls), activity: Activity) -> Result<(), Failure> {
        let mut calls = calls.lock().await;
        while let Some(call) = calls.recv().await {
            let enroller = Arc::clone(&enroller);
            activity.spawn(async move {
                let response = Box::pin(enroller.respond(call.from, &call.request)).await;
                let _ = call.response.send(to_json(&response).to_vec());
            });
        }
        Ok(())
    }

    async fn respond(&self, from: IpAddr, request: &[u8]) -> JoinResponse {
        let Some((request, applicant)) = parse_request(request) else {
            let reason = "the request is not valid: run the same version of Atoll as the cluster".to_owned();
            return JoinResponse::Rejected {
                reason,
                is_claimed: false,
            };
        };
        let mut call = AuditCall {
            who: "anonymous".to_owned(),
            action: "node.join".to_owned(),
            address: Some(from),
            ..AuditCall::default()
        };
        let reason = match Box::pin(self.enroll(&request, &applicant, &mut call)).await {
            Ok(grant) => return JoinResponse::Granted(Box::new(grant)),
            Err(
                RequestError::Invalid(reason)
                | RequestError::NotFound(reason)
                | RequestError::Conflict(reason),
            ) => reason,
            Err(error) => return JoinResponse::Wait(error.to_string()),
        };
        if let Some(audit) = &self.audit {
            let client = ThrottleClient::Anonymous(Some(from));
            call.parameters.insert("reason".to_owned(), reason.clone());
            audit.record_rejection(
                self.clock.now(),
                call,
                ThrottleKey {
                    client,
                    is_administrative: true,
                    status: 403,
                },
            );
        }
        let is_claimed = self.list().iter().any(|invite| invite.is_claimed_by(&applicant));
        JoinResponse::Rejected { reason, is_claimed }
    }

    async fn enroll(
        &self,
        request: &JoinRequest,
        applicant: &Applicant,
        call: &mut AuditCall,
    ) -> Result<JoinGrant, RequestError> {
        let now = self.clock.now();
        let mut trial = self.shared.store.document();
        let invite = trial.invite(&applicant.secret_hash)?.clone();
        call.who = format!("invite:{}", invite.id());
        call.resource = invite.options.region.to_string();
        invite.check(applicant, now)?;
        self.check_applicant(&invite, request, now)?;
        // A local trial keeps nodes that wait for their turn out of the audit log.
        trial.claim(applicant, self.shared.peers.list(), now)?;
        if invite.is_replacement && invite.state(now) == InviteState::Open {
            // If the quorum depends on the old node, a pending claim would take effect exactly when
            // that node returns, and would disconnect it.
            let confirmed = self
                .shared
                .wait_for_quorum(Instant::now() + ATTEMPT_TIMEOUT)
                .await;
            confirmed.map_err(|error| {
                RequestError::unavailable(format!(
                    "a node can be replaced only while the cluster has a quorum without it: start the \
                     stopped nodes, or see `atoll status` if they are lost ({error})"
                ))
            })?;
        }
        check_address(&invite, applicant).await?;
        let ca = self
            .load_ca()
            .await
            .map_err(|error| RequestError::unavailable(error.to_string()))?;
        if let Some(audit) = &self.audit {
            let recorded = audit.record_intent(now, call).await;
            recorded.map_err(|error| RequestError::unavailable(error.to_string()))?;
        }
        let granted = Box::pin(self.grant(&ca, request, applicant)).await;
        if let Ok(grant) = &granted {
            call.resource = format!("{}/{}", grant.region, grant.node);
            tracing::info!(region = %grant.region, joining = %grant.node, invite = invite.id(), "admitted a node");
        }
        if let Some(audit) = &self.audit {
            let status = if granted.is_ok() { 200 } else { 503 };
            audit.record_outcome(self.clock.now(), call.clone(), status).await;
        }
        granted
    }

    /// Consumes the token, adds a new region to the region list, and issues the certificates.
    async fn grant(
        &self,
        ca: &OnlineCa,
        request: &JoinRequest,
        applicant: &Applicant,
    ) -> Result<JoinGrant, RequestError> {
        let shared = &self.shared;
        let _enrolling = shared.store.reload_gate.read().await;
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        shared
            .change(deadline, &|document, list| {
                self.check_stopped(document.invite(&applicant.secret_hash)?)?;
                document.claim(applicant, list, self.clock.now())
            })
            .await?;
        let state = shared.store.state();
        let invite = state.document.invite(&applicant.secret_hash)?;
        if invite.must_add_region(shared.peers.list()) {
            let config = self.config()?;
            let added = shared
                .membership
                .change(deadline, |list| invite.add_region(list, &config))
                .await;
            added.map_err(|error| RequestError::unavailable(error.to_string()))?;
        }
        let region = invite.options.region;
        let node = invite
            .node()
            .ok_or_else(|| RequestError::unavailable("the contacted node was removed from the cluster"))?;
        let auth_key = shared.on_disk(SharedStore::read_auth_key).await?;
        let keys = PublicKeys {
            node: request.node_key.clone(),
            https: request.https_key.clone(),
        };
        let ca_key = if state.document.keyless.contains(&node) {
            CaKey::Withhold
        } else {
            CaKey::Share
        };
        let now = SystemTime::now();
        let issued_at = state
            .document
            .revoked_before(node)
            .map_or(now, |cutoff| cutoff.max(now));
        let files = ca.enroll(region, node, &keys, &request.hosts, ca_key, issued_at);
        let files = files.map_err(|error| {
            RequestError::Invalid(format!("cannot issue the certificates of {node}: {error}"))
        })?;
        Ok(JoinGrant {
            region,
            node,
            state: state.for_node(node),
            auth_key,
            ca_bundle: files.ca_bundle,
            ca_key: files.ca_key,
            node_certificate: files.node_certificate,
            https_certificate: files.https_certificate,
        })
    }

    fn check_options(&self, options: InviteOptions) -> Result<(), RequestError> {
        let region = options.region;
        let list = self.shared.peers.list();
        if list.is_linked(&region) && options.secondary.is_some() && list.secondary(&region).is_none() {
            return Err(RequestError::Conflict(format!(
                "region {region} is already a primary: change its role with `atoll region demote`"
            )));
        }
        match options.node.map(|node| (node, self.region_of(node))) {
            Some((node, Some(found))) if found != region => Err(RequestError::Conflict(format!(
                "node {node} belongs to region {found}: choose another name"
            ))),
            _ => Ok(()),
        }
    }

    fn check_applicant(
        &self,
        invite: &Invite,
        request: &JoinRequest,
        now: WallTime,
    ) -> Result<(), RequestError> {
        let local = self.shared.identity.node;
        if !(now.minus(CLOCK_DIFFERENCE_MAX)..now.plus(CLOCK_DIFFERENCE_MAX)).contains(&request.sent_at) {
            return Err(RequestError::Invalid(format!(
                "the clock of this machine shows {}, but the clock of {local} shows {}: synchronize \
                 both with NTP, and use the same token again",
                format_wall_time(request.sent_at),
                format_wall_time(now)
            )));
        }
        let required = self.shared.peers.levels.state().required;
        if request.feature_level < required.0 {
            return Err(RequestError::Invalid(format!(
                "the cluster requires feature level {required}: upgrade Atoll on this machine, and \
                 use the same token again"
            )));
        }
        if invite.state(now) != InviteState::Open {
            return Ok(());
        }
        let region = invite.options.region;
        let is_member = self.shared.peers.list().is_linked(&region);
        match invite.options.node.filter(|_| invite.is_replacement && is_member) {
            Some(_) => self.check_stopped(invite),
            None if request.has_data => Err(RequestError::Conflict(
                "the token is for a new node, which needs an empty directory".to_owned(),
            )),
            None if is_member && !self.shared.membership.is_reachable(&region) => {
                Err(RequestError::unavailable(format!(
                    "region {region} must be running to add a node, but {local} cannot reach it"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Checks that an unused invite does not replace a running node.
    fn check_stopped(&self, invite: &Invite) -> Result<(), RequestError> {
        let region = invite.options.region;
        match invite
            .options
            .node
            .filter(|_| invite.is_replacement && invite.claim.is_none())
        {
            Some(node) if self.is_running(PeerNode { region, node }) => Err(RequestError::unavailable(
                format!("the token replaces node {node}, which must be stopped first"),
            )),
            _ => Ok(()),
        }
    }

    fn is_running(&self, id: PeerNode) -> bool {
        let others = self.shared.membership.other_nodes();
        id == self.shared.local()
            || others
                .iter()
                .any(|(other, connection)| *other == id && connection.is_some())
    }

    /// Returns the addresses of this node and of other nodes with the CA key, running nodes first.
    fn token_addresses(&self) -> Result<Vec<String>, RequestError> {
        let keyless = self.shared.store.document().keyless;
        let config = self.config()?;
        let mut ranked = Vec::new();
        for (region, node) in config.nodes() {
            let id = PeerNode {
                region: region.id,
                node: node.id,
            };
            let is_remote = id != self.shared.local();
            if !is_remote || !keyless.contains(&node.id) {
                ranked.push((is_remote, !self.is_running(id), node.quic.to_string()));
            }
        }
        ranked.sort();
        Ok(ranked
            .into_iter()
            .take(TOKEN_ADDRESSES_MAX)
            .map(|(.., address)| address)
            .collect())
    }

    fn config(&self) -> Result<ClusterConfig, RequestError> {
        topology::parse(&self.shared.store.document().text)
    }

    async fn load_ca(&self) -> Result<OnlineCa, RequestError> {
        let ca = self
            .shared
            .on_disk(|store| OnlineCa::load(&store.certificates))
            .await?;
        ca.ok_or_else(|| {
            RequestError::Conflict(format!(
                "{} does not have the key of an online CA: run `atoll invite` on a node that has certs/ca.key",
                self.shared.identity.node
            ))
        })
    }
}

fn parse_request(json: &[u8]) -> Option<(JoinRequest, Applicant)> {
    let request: JoinRequest = serde_json::from_slice(json).ok()?;
    let applicant = Applicant {
        secret_hash: hash_of(&request.secret),
        nonce_hash: request.probe_marker(),
        region: request.region,
        node: request.node,
        entry: topology::parse_table(&request.entry).ok()?,
    };
    Some((request, applicant))
}

/// Checks that the advertised QUIC address leads to the applicant.
async fn check_address(invite: &Invite, applicant: &Applicant) -> Result<(), RequestError> {
    if invite.options.is_behind_nat {
        return Ok(());
    }
    let address = applicant
        .entry
        .get("quic")
        .and_then(toml::Value::as_str)
        .unwrap_or_default();
    probe(address, applicant.nonce_hash.as_bytes())
        .await
        .map_err(|error| {
            RequestError::Invalid(format!(
                "the cluster cannot reach this node at {address} over UDP ({error}): open that port or \
             pass the right --advertise, and use the same token again; a site that can only dial \
             out needs a token from `atoll invite --behind-nat`"
            ))
        })
}
