//! Renews the certificates of nodes that do not have the CA key.

use std::sync::Arc;
use std::time::SystemTime;

use atoll_cluster::EngineState;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::ClusterName;
use atoll_core::model::limits;
use atoll_net::certificates::{CertificateDir, CertificateError, NodeName, OnlineCa};
use atoll_net::join::{JoinCall, JoinCalls};
use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::{Activity, Failure, Spec, Supervisor};
use tokio::sync::{Mutex, mpsc};

use super::is_removed;
use super::messages::{PREFIX, RenewalRequest, RenewalResponse};

pub(crate) struct Issuer {
    dir: CertificateDir,
    engine: Arc<EngineState>,
    cluster: ClusterName,
    configured: Vec<PeerNode>,
    /// Receives the calls that are not renewals.
    joins: mpsc::Sender<JoinCall>,
}

impl Issuer {
    /// Starts the task that handles the renewals among `calls`. Returns the remaining calls.
    pub(crate) fn start(
        cluster: &ClusterConfig,
        dir: CertificateDir,
        engine: Arc<EngineState>,
        calls: JoinCalls,
        supervisor: &Supervisor,
    ) -> JoinCalls {
        let (joins, remaining) = mpsc::channel(limits::HANDSHAKES_MAX);
        let configured = cluster.nodes().map(|(region, node)| PeerNode {
            region: region.id,
            node: node.id,
        });
        let issuer = Arc::new(Self {
            dir,
            engine,
            cluster: cluster.cluster,
            configured: configured.collect(),
            joins,
        });
        supervisor.spawn_task(Spec::new("issuer"), (issuer, calls), Self::run);
        Arc::new(Mutex::new(remaining))
    }

    async fn run((issuer, calls): (Arc<Self>, JoinCalls), _: Activity) -> Result<(), Failure> {
        let mut calls = calls.lock().await;
        while let Some(call) = calls.recv().await {
            if !call.request.starts_with(PREFIX) {
                // A dropped call closes its connection.
                let _ = issuer.joins.try_send(call);
                continue;
            }
            let issuer = Arc::clone(&issuer);
            let request = call.request;
            let response = match tokio::task::spawn_blocking(move || issuer.respond(&request)).await? {
                Ok(response) => response,
                Err(error @ CertificateError::RenewalRevoked { .. }) => {
                    RenewalResponse::Rejected(error.to_string())
                }
                Err(error) => RenewalResponse::Unavailable(error_chain(&error)),
            };
            let _ = call.response.send(response.encode());
        }
        Ok(())
    }

    fn respond(&self, message: &[u8]) -> Result<RenewalResponse, CertificateError> {
        let auth_key = self.engine.access.rules.auth_key.as_deref();
        let Some(request) = auth_key.and_then(|auth_key| RenewalRequest::decode(message, auth_key)) else {
            return Ok(RenewalResponse::Unavailable(
                "the nodes do not have the same auth.key".to_owned(),
            ));
        };
        if is_removed(&self.engine) {
            return Ok(RenewalResponse::Unavailable(
                "it was removed from the cluster".to_owned(),
            ));
        }
        let Some(ca) = OnlineCa::load(&self.dir)? else {
            return Ok(RenewalResponse::Unavailable("it has no ca.key".to_owned()));
        };
        let now = SystemTime::now();
        let owner = ca.identify(&request.node_certificate, now)?;
        if let Some(reason) = self.exclusion(owner) {
            return Ok(RenewalResponse::Rejected(reason));
        }
        let renewed = ca.renew(owner, &request.certificate, &request.hosts, now)?;
        tracing::info!(peer = %owner.node, hosts = ?request.hosts, "renewed a certificate of another node");
        Ok(RenewalResponse::Renewed(renewed))
    }

    /// Returns the reason why `owner` is not a member of the cluster.
    fn exclusion(&self, owner: NodeName) -> Option<String> {
        let peers = &self.engine.peers;
        let peer = PeerNode {
            region: owner.region,
            node: owner.node,
        };
        let is_known = self.configured.contains(&peer) || peers.link(&peer).is_some();
        if owner.cluster != self.cluster || !is_known {
            return Some(format!(
                "{owner} is not a member: to add the machine again, use `atoll invite` and an empty directory"
            ));
        }
        peers.list().exclusion(&owner.region)
    }
}
