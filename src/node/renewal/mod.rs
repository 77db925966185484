//! Renews the certificates that an online CA has issued to this node (decision 0140).
//!
//! A node with the CA key signs its own renewals. Any other node sends them to its peers. Both only
//! replace files, which the `certificates` workers load.

mod issuer;
mod messages;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_cluster::EngineState;
use atoll_core::config::{Api, ClusterConfig};
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_net::certificates::{
    CertificateDir, CertificateError, DueCertificate, NodeName, OnlineCa, certificate_lifetime,
};
use atoll_net::join::{self, JoinCallError};
use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::{Activity, Backoff, Failure, Schedule, Spec, Supervisor, external};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::task::spawn_blocking;

use crate::options::NodeOptions;
use crate::start_error::StartError;
pub(crate) use issuer::Issuer;
use messages::{RenewalRequest, RenewalResponse};

/// Key of the health condition that reports a failing renewal.
pub(crate) const CONDITION: &str = "certificates/renewal";

/// Interval between checks, which read two small files. Also the shortest delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// A certificate that expires sooner than this could not be renewed and reloaded in the background.
const STARTUP_MARGIN: Duration = Duration::from_secs(20);
/// Number of peers that are contacted at once, so that lost nodes cause little delay.
const CONCURRENT_REQUESTS: usize = 8;

/// The reason why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    AuthKey(#[from] atoll_auth::AuthKeyError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("{0}")]
    Rejected(String),
    #[error("no reachable node has the key of the certificate's CA: start a node that has ca.key{0}")]
    NoIssuer(String),
    #[error(
        "the renewed certificate expires too soon: check the clocks, and use the same \
         ATOLL_CERTIFICATE_LIFETIME on all nodes"
    )]
    StillDue,
}

/// Renews the node certificate and the HTTPS certificate.
pub(crate) struct Renewer {
    pub(crate) dir: CertificateDir,
    name: NodeName,
    lifetime: Duration,
    https: Option<PathBuf>,
    /// The names that the HTTPS certificate must have.
    hosts: Vec<String>,
    /// The QUIC addresses of all other nodes.
    peers: Vec<String>,
}

impl Renewer {
    pub(crate) fn new(cluster: &ClusterConfig, options: &NodeOptions) -> Result<Arc<Self>, StartError> {
        let mut peers = Vec::new();
        for (region, node) in cluster.nodes() {
            if region.id != options.region {
                peers.push(node.quic.to_string());
            } else if node.id != options.node {
                peers.insert(0, node.quic_inside.to_string());
            }
        }
        Ok(Arc::new(Self {
            dir: CertificateDir::new(&options.certificates),
            name: NodeName {
                cluster: cluster.cluster,
                region: options.region,
                node: options.node,
            },
            lifetime: certificate_lifetime()?,
            https: cluster
                .https
                .as_ref()
                .map(|https| options.certificates.join(&https.certificate)),
            hosts: client_hosts(cluster, options)?,
            peers,
        }))
    }

    /// Renews the certificates that the node needs to start. While the node certificate is invalid,
    /// waits for a node that has the CA key.
    pub(crate) async fn prepare(&self) -> Result<(), StartError> {
        // An isolated node with valid certificates must not wait for its peers.
        let is_urgent = |due: &DueCertificate| {
            self.dir.ca_key().exists() || !due.is_valid_for(SystemTime::now(), STARTUP_MARGIN)
        };
        let path = self.dir.node(self.name.node).certificate;
        while let Some(due) = DueCertificate::check(&path, &[], SystemTime::now())?
            && is_urgent(&due)
        {
            let Err(error) = self.renew(&path, &[]).await else {
                break;
            };
            if matches!(error, RenewalError::StillDue) || due.is_valid_for(SystemTime::now(), Duration::ZERO)
            {
                break;
            }
            let reason = error_chain(&error);
            if !matches!(error, RenewalError::NoIssuer(_)) || self.peers.is_empty() {
                return Err(StartError::Renewal { path, reason });
            }
            tracing::warn!(node = %self.name.node, error = reason, "the node certificate is expired or not yet valid; waiting to renew it");
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if let Some(path) = &self.https
            && let Some(due) = DueCertificate::check(path, &self.hosts, SystemTime::now())?
            && is_urgent(&due)
        {
            // The worker repeats a failed renewal and reports the error.
            let _ = self.renew(path, &self.hosts).await;
        }
        Ok(())
    }

    /// Starts the `renewal` worker.
    pub(crate) fn start(self: Arc<Self>, engine: Arc<EngineState>, supervisor: &Supervisor) {
        let backoff = Backoff::new(CHECK_INTERVAL, RETRY_DELAY_MAX.min(self.lifetime / 10));
        let schedule = Schedule::every(CHECK_INTERVAL)
            .first_after(Duration::ZERO)
            .retry(backoff);
        supervisor.spawn_periodic(Spec::new("renewal"), schedule, (self, engine), Self::run);
    }

    async fn run((renewer, engine): (Arc<Self>, Arc<EngineState>), _: Activity) -> Result<(), Failure> {
        // The health checks report the removal.
        if is_removed(&engine) {
            return Ok(());
        }
        let node = renewer.name.node;
        let mut result = renewer.renew(&renewer.dir.node(node).certificate, &[]).await;
        if let Some(path) = &renewer.https {
            let https = renewer.renew(path, &renewer.hosts).await;
            result = result.and(https);
        }
        let condition = result.is_err().then(|| Condition {
            subject: Subject::Network,
            severity: Severity::Notice,
            summary: format!("the certificates of {node} cannot be renewed"),
            remedy:
                "Run `atoll worker list --errors` to see the cause, and see docs/operations/certificates.md."
                    .to_owned(),
        });
        engine.conditions.set(CONDITION, condition);
        result.map_err(external)
    }

    /// Renews the certificate at `path` if it is due.
    async fn renew(&self, path: &Path, hosts: &[String]) -> Result<(), RenewalError> {
        let Some(due) = check(path, hosts).await? else {
            return Ok(());
        };
        let dir = self.dir.clone();
        let node = self.name.node;
        let request = RenewalRequest {
            node_certificate: spawn_blocking(move || dir.read_node_certificate(node)).await??,
            certificate: due.pem.clone(),
            hosts: hosts.to_vec(),
        };
        let renewed = match self.sign_locally(request.clone()).await? {
            Some(renewed) => renewed,
            None => Box::pin(self.request_from_peers(request)).await?,
        };
        let dir = self.dir.clone();
        spawn_blocking(move || due.replace(&dir, &renewed, SystemTime::now())).await??;
        if check(path, &[]).await?.is_some() {
            return Err(RenewalError::StillDue);
        }
        tracing::info!(%node, certificate = %path.display(), "renewed a certificate");
        Ok(())
    }

    /// Returns `None` if this node does not have the key of the certificate's CA.
    async fn sign_locally(&self, request: RenewalRequest) -> Result<Option<String>, RenewalError> {
        let dir = self.dir.clone();
        let sign = move || -> Result<Option<String>, CertificateError> {
            let Some(ca) = OnlineCa::load(&dir)? else {
                return Ok(None);
            };
            let now = SystemTime::now();
            let owner = ca.identify(&request.node_certificate, now)?;
            match ca.renew(owner, &request.certificate, &request.hosts, now) {
                Err(CertificateError::OtherIssuer) => Ok(None),
                renewed => renewed.map(Some),
            }
        };
        Ok(spawn_blocking(sign).await??)
    }

    async fn request_from_peers(&self, request: RenewalRequest) -> Result<String, RenewalError> {
        let dir = self.dir.clone();
        let encode = move || -> Result<_, RenewalError> {
            let auth_key = atoll_auth::AuthKey::load(&dir.path().join(atoll_auth::FILE_NAME))?;
            Ok((request.encode(auth_key.as_ref()), dir.ca_fingerprints()?))
        };
        let (message, fingerprints) = spawn_blocking(encode).await??;
        let mut rejection = None;
        let mut failures = Vec::new();
        for addresses in self.peers.chunks(CONCURRENT_REQUESTS) {
            let mut calls = FuturesUnordered::new();
            for address in addresses {
                calls.push(call(address, &fingerprints, &message));
            }
            while let Some((address, response)) = calls.next().await {
                match response {
                    RenewalResponse::Renewed(renewed) => return Ok(renewed),
                    RenewalResponse::Rejected(reason) => rejection = Some(reason),
                    RenewalResponse::Unavailable(reason) => failures.push(format!("; {address}: {reason}")),
                }
            }
        }
        failures.sort();
        failures.truncate(CONCURRENT_REQUESTS);
        Err(rejection.map_or_else(
            || RenewalError::NoIssuer(failures.concat()),
            RenewalError::Rejected,
        ))
    }
}

async fn check(path: &Path, hosts: &[String]) -> Result<Option<DueCertificate>, RenewalError> {
    let path = path.to_owned();
    let hosts = hosts.to_vec();
    Ok(spawn_blocking(move || DueCertificate::check(&path, &hosts, SystemTime::now())).await??)
}

/// Sends a request to a node whose certificate is from one of the CAs with `fingerprints`.
async fn call(address: &str, fingerprints: &[String], message: &[u8]) -> (String, RenewalResponse) {
    let mut response = RenewalResponse::Unavailable("its CA is not in ca.pem".to_owned());
    for fingerprint in fingerprints {
        response = match Box::pin(join::call(address, fingerprint, message)).await {
            Ok(bytes) => RenewalResponse::decode(&bytes),
            Err(JoinCallError::OtherCluster) => continue,
            Err(error) => RenewalResponse::Unavailable(error.to_string()),
        };
        break;
    }
    (address.to_owned(), response)
}

/// Returns whether this node or its region was removed from the cluster.
fn is_removed(engine: &EngineState) -> bool {
    let region = engine.peers.local_state();
    engine.groups.expelled().is_some() || region.is_some_and(|state| !state.is_linked())
}

/// Returns the configured names under which clients reach this node.
fn client_hosts(cluster: &ClusterConfig, options: &NodeOptions) -> Result<Vec<String>, StartError> {
    let (_, node) = cluster.node(&options.node)?;
    let addresses = node.s3.iter().chain([&node.http]);
    let mut hosts: Vec<String> = addresses.map(|address| address.host().to_owned()).collect();
    hosts.extend(
        cluster
            .all_public_urls(Api::Http)
            .map(|url| url.host().to_owned()),
    );
    let websites = cluster
        .all_public_urls(Api::Website)
        .map(|url| url.host().to_owned());
    for domain in websites.chain(cluster.s3_domains()) {
        if domain.parse::<IpAddr>().is_err() {
            hosts.push(format!("*.{domain}"));
        }
        hosts.push(domain);
    }
    hosts.extend(cluster.website_domains.keys().cloned());
    Ok(hosts)
}
