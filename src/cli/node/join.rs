//! `atoll serve DIR --join TOKEN`: obtains a node's files from its cluster (decision 0139).

use std::error::Error;
use std::fs;
use std::net::ToSocketAddrs as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use atoll_core::config::{ClusterConfig, Setting};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_net::certificates::{CertificateDir, fingerprint_of};
use atoll_net::join::{JoinCallError, call, echo_probes};
use atoll_runtime::env::{Clock as _, SystemClock};
use atoll_services::join::{JoinGrant, JoinRequest, JoinResponse, JoinToken};
use data_encoding::HEXLOWER;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;

use super::addresses::{AddressArgs, Addresses, source_address};
use super::directory::{NodeDirectory, NodeIdentity, NodeState, write_private};
use super::shared::{node_keys, open_store};
use crate::error::CliError;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time without any response after which a join fails. Outlasts a restart of the inviting node.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which an existing node starts without a response. The cluster may need that node.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The name of the private key until the cluster has named the node.
const PENDING_NAME: &str = "pending-join";

/// The contents of `join.toml`.
#[derive(Serialize, Deserialize)]
struct JoinRecord {
    /// Proves to the cluster that a repeated request comes from the same directory.
    nonce: String,
    /// Hash of the token with which the node has received its files.
    used_token: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot join the cluster: {reason}")]
struct JoinError {
    reason: String,
    /// Whether the token may have been consumed by this directory.
    may_be_claimed: bool,
}

/// The inputs of a join.
pub(super) struct Joiner<'a> {
    pub(super) token: JoinToken,
    pub(super) dir: &'a NodeDirectory,
    pub(super) region: Option<RegionId>,
    pub(super) node: Option<NodeId>,
    pub(super) addresses: &'a AddressArgs,
    pub(super) overrides: &'a [Setting],
    pub(super) clock: SystemClock,
}

impl Joiner<'_> {
    /// Writes the files of a new node, or leaves the directory empty if the token is rejected.
    pub(super) async fn join(&self, detected: &str) -> Result<NodeState, Box<dyn Error>> {
        let dir = self.dir;
        let routed = self.routed_host();
        let addresses = self.addresses.for_new_node(routed.as_deref().unwrap_or(detected));
        addresses.check_available()?;
        let is_resumed = record_path(dir).exists();
        dir.begin_first_start()?;
        // An interrupted first start may have left the files of another cluster.
        dir.remove_generated_files()?;
        match self.enroll(&addresses, None).await {
            Ok(identity) => {
                let mut state = NodeState::from(identity);
                state.detected_host = Some(routed.as_deref().unwrap_or(detected).to_owned());
                dir.save(&state)?;
                Ok(state)
            }
            Err(error) => {
                if !is_resumed
                    && error
                        .downcast_ref::<JoinError>()
                        .is_some_and(|error| !error.may_be_claimed)
                {
                    fs::remove_file(record_path(dir))?;
                    dir.cancel_first_start()?;
                }
                Err(error)
            }
        }
    }

    /// Handles a token on an existing node. Continues an unfinished join, or obtains new certificates
    /// if the token replaces this node. Other tokens of the same cluster are ignored.
    pub(super) async fn rejoin(&self, state: &NodeState, detected: &str) -> Result<(), Box<dyn Error>> {
        let store = open_store(self.dir, state.node)?;
        let is_same_token = self.read_record()?.used_token == Some(self.token_hash());
        if is_same_token && !store.is_joining() {
            return Ok(());
        }
        let certs = CertificateDir::new(self.dir.certs());
        let is_pinned = CertificateDer::pem_file_iter(certs.ca_certificate()).is_ok_and(|cas| {
            cas.flatten()
                .any(|ca| fingerprint_of(&ca) == self.token.fingerprint)
        });
        let config = ClusterConfig::load(&self.dir.config())?;
        if !is_pinned {
            return Err(format!(
                "the token is for another cluster, and {} already holds node {} of cluster {}: omit \
                 --join and ATOLL_JOIN to start that node, or use an empty directory to join",
                self.dir.path().display(),
                state.node,
                config.cluster
            )
            .into());
        }
        let current = Addresses::of(config.node(&state.node)?.1);
        let addresses = self.addresses.apply(current, None, detected);
        addresses.check_available()?;
        let enrolled = tokio::time::timeout(REJOIN_TIMEOUT, self.enroll(&addresses, Some(state))).await;
        if let Err(error) =
            enrolled.unwrap_or_else(|_| Err("the cluster did not admit the node in time".into()))
        {
            let _ = fs::remove_file(certs.node(PENDING_NAME.parse()?).key);
            tracing::warn!(node = %state.node, %error, "ignoring --join and starting the node with its existing files");
        }
        Ok(())
    }

    async fn enroll(
        &self,
        addresses: &Addresses,
        existing: Option<&NodeState>,
    ) -> Result<NodeIdentity, Box<dyn Error>> {
        let mut record = self.read_record()?;
        write_private(&record_path(self.dir), &toml::to_string(&record)?)?;
        let certs = CertificateDir::new(self.dir.certs());
        let pending: NodeId = PENDING_NAME.parse()?;
        let keys = certs.prepare_keys(pending)?;
        let mut entry = addresses.node_table(pending);
        entry.extend(node_keys(self.overrides)?);
        let listen = entry
            .get("quic_listen")
            .and_then(toml::Value::as_str)
            .unwrap_or_default();
        let socket = UdpSocket::bind(listen)
            .await
            .map_err(|error| format!("cannot listen on UDP {listen}: {error}"))?;
        let request = JoinRequest {
            secret: self.token.secret.clone(),
            nonce: record.nonce.clone(),
            region: existing.map(|state| state.region).or(self.region),
            node: existing.map(|state| state.node).or(self.node),
            has_data: existing.is_some(),
            entry: entry.to_string(),
            hosts: addresses.hosts(),
            node_key: keys.node,
            https_key: keys.https,
            feature_level: FeatureLevel::LATEST.0,
            sent_at: self.clock.now(),
        };
        let marker = request.probe_marker();
        let grant = tokio::select! {
            granted = Box::pin(self.request(request)) => granted?,
            never = echo_probes(socket, marker.as_bytes()) => match never {},
        };
        let region = grant.region;
        let node = grant.node;
        grant.install(&open_store(self.dir, node)?)?;
        fs::rename(certs.node(pending).key, certs.node(node).key)?;
        fs::File::open(certs.path())?.sync_all()?;
        record.used_token = Some(self.token_hash());
        write_private(&record_path(self.dir), &toml::to_string(&record)?)?;
        tracing::info!(%region, %node, "the cluster has admitted this node, which serves requests once it has caught up");
        Ok(NodeIdentity { region, node })
    }

    /// Sends the request to the token's nodes until one node grants it or every node that responds
    /// rejects it. A single node can have missed the invite, or have no route to this machine.
    async fn request(&self, mut request: JoinRequest) -> Result<Box<JoinGrant>, JoinError> {
        let mut may_be_claimed = false;
        let mut last_response = Instant::now();
        let mut logged = Vec::new();
        loop {
            let mut rejection = None;
            let mut waiting = None;
            let mut failures = Vec::new();
            let mut foreign = 0;
            for address in &self.token.addresses {
                request.sent_at = self.clock.now();
                match self.send(address, &request).await {
                    Ok(JoinResponse::Granted(grant)) => return Ok(grant),
                    Ok(JoinResponse::Wait(reason)) => waiting = waiting.or(Some(reason)),
                    Ok(JoinResponse::Rejected { reason, is_claimed }) => {
                        rejection = rejection.or(Some(JoinError {
                            reason,
                            may_be_claimed: is_claimed,
                        }));
                    }
                    Err(error) => {
                        may_be_claimed |= matches!(error, JoinCallError::Interrupted(_));
                        foreign += usize::from(matches!(error, JoinCallError::OtherCluster));
                        failures.push(format!("{address}: {error}"));
                    }
                }
            }
            let failures = failures.join("; ");
            if waiting.is_some() {
                may_be_claimed = true;
                last_response = Instant::now();
            } else if let Some(rejection) = rejection {
                return Err(rejection);
            } else if foreign == self.token.addresses.len() {
                let reason = format!(
                    "the token is for another cluster ({failures}): create a new token with `atoll invite`"
                );
                return Err(JoinError {
                    reason,
                    may_be_claimed,
                });
            } else if last_response.elapsed() >= UNREACHABLE_TIMEOUT {
                let reason = format!(
                    "none of its nodes is reachable ({failures}): check that they are running, that these \
                     are their addresses, and that firewalls allow these UDP ports"
                );
                return Err(JoinError {
                    reason,
                    may_be_claimed,
                });
            }
            let reason = waiting.unwrap_or(failures);
            if !logged.contains(&reason) {
                tracing::info!("waiting to join: {reason}");
                logged.push(reason);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send(&self, address: &str, request: &JoinRequest) -> Result<JoinResponse, JoinCallError> {
        let request = serde_json::to_vec(request).expect("the request has no maps");
        let response = call(address, &self.token.fingerprint, &request).await?;
        serde_json::from_slice(&response).map_err(|error| JoinCallError::Interrupted(error.to_string()))
    }

    /// Returns the local address of the route to the cluster, which need not be the default route.
    fn routed_host(&self) -> Option<String> {
        let mut targets = self
            .token
            .addresses
            .iter()
            .flat_map(|address| address.to_socket_addrs().unwrap_or_default());
        targets
            .find_map(|target| source_address(target).ok())
            .map(|ip| ip.to_string())
    }

    fn token_hash(&self) -> String {
        blake3::hash(self.token.secret.as_bytes()).to_hex().to_string()
    }

    /// Reads `join.toml`, or returns a new record.
    fn read_record(&self) -> Result<JoinRecord, Box<dyn Error>> {
        let path = record_path(self.dir);
        if !path.exists() {
            let nonce = HEXLOWER.encode(&atoll_crypto::random::<32>());
            return Ok(JoinRecord {
                nonce,
                used_token: None,
            });
        }
        let text = fs::read_to_string(&path).map_err(|error| CliError::file("read", &path, error))?;
        toml::from_str(&text).map_err(|_| format!("{} is invalid: delete this file", path.display()).into())
    }
}

/// Prevents an interrupted join from turning into a new cluster.
pub(super) fn check_no_interrupted_join(dir: &NodeDirectory) -> Result<(), CliError> {
    if record_path(dir).exists() {
        return Err(CliError::Usage(format!(
            "{} holds an interrupted join: pass the same --join token to continue, or use an empty \
             directory for a new cluster",
            dir.path().display()
        )));
    }
    Ok(())
}

fn record_path(dir: &NodeDirectory) -> PathBuf {
    dir.path().join("join.toml")
}
