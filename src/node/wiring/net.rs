//! Wiring of the QUIC endpoint, the HTTPS certificate, the writer threads and the disk checks.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::audit::AuditLog;
use atoll_cluster::EngineState;
use atoll_core::config::ClusterConfig;
use atoll_net::certificates::{CertificateDir, HttpsCertificate, NodeName};
use atoll_net::{BindError, QuicConfig, QuicNetwork};
use atoll_runtime::env::Network;
use atoll_runtime::supervision::{Schedule, Spec, Supervisor};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::{CommitterThread, Disks, FileChunks};

use crate::options::NodeOptions;
use crate::servers::resolve;
use crate::start_error::StartError;

/// Time that a reload waits for the node's QUIC port to be released.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A check reads one small file per disk.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes received from one region after which socket buffers count as relevant to a node.
const BULK_TRAFFIC_BYTES: u64 = 64 * 1024 * 1024;

/// Adds the writer threads to the tree. The audit writer is not critical, because data requests
/// succeed without it.
pub(crate) fn watch_threads(
    committer: &CommitterThread,
    chunks: &FileChunks,
    audit: &AuditLog,
    storage: &Supervisor,
) {
    storage.watch_thread(Spec::new("committer").critical(), committer.thread_exit());
    storage.watch_thread(Spec::new("chunk-writer").critical(), chunks.thread_exit());
    storage.watch_thread(Spec::new("audit-writer"), audit.thread_exit());
}

/// Checks the markers and the free space of the node's disks periodically.
pub(crate) fn watch_disks(disks: &Disks, storage: &Supervisor) {
    let check = |disks: Disks, _| async move {
        disks.check().await;
        Ok(())
    };
    storage.spawn_periodic(
        Spec::new("disk-check"),
        Schedule::every(DISK_CHECK_INTERVAL),
        disks.clone(),
        check,
    );
}

/// Loads the HTTPS certificate, if configured, and watches its files for changes.
pub(crate) fn https_certificate(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    api: &Supervisor,
) -> Result<Option<Arc<HttpsCertificate>>, StartError> {
    let Some(files) = &cluster.https else {
        return Ok(None);
    };
    let path_to = |file| options.certificates.join(file);
    let loaded = HttpsCertificate::load(path_to(&files.certificate), path_to(&files.key))?;
    loaded.watch_files(api);
    Ok(Some(loaded))
}

/// Binds the QUIC port. The endpoint owns the `transport` subtree.
pub(crate) async fn bind(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    root: &Supervisor,
) -> Result<Arc<QuicNetwork>, StartError> {
    let (_, node) = cluster.node(&options.node)?;
    let certificates = CertificateDir::new(options.certificates.clone()).node(node.id);
    let mut addresses = resolve(&node.quic_listen).await?;
    let mut quic = QuicConfig::new(addresses.remove(0), certificates);
    quic.also_listen = addresses;
    let network = QuicNetwork::bind(&quic, root.subtree("transport"))?;
    let expected = NodeName {
        cluster: cluster.cluster,
        region: options.region,
        node: options.node,
    };
    // TLS verifies only that the CA issued the certificate, not that it identifies this node.
    expected
        .check(&network.identity(), &quic.certificates.certificate)
        .map_err(BindError::from)?;
    Ok(Arc::new(network))
}

/// Lists a host setting that limits throughput as a problem, once the node receives bulk data.
pub(crate) fn report_host_limit(node: &EngineState, network: &dyn Network) {
    let Some(condition) = network.host_limit() else {
        return;
    };
    let peers = Arc::clone(&node.peers);
    node.conditions.add_probe(move || {
        let is_relevant = peers
            .iter()
            .any(|peer| peer.traffic().received_bytes > BULK_TRAFFIC_BYTES);
        is_relevant.then(|| condition.clone())
    });
}

/// Binds the QUIC port after a reload, retrying until the old components have released it.
pub(crate) async fn rebind(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    root: &Supervisor,
) -> Result<Arc<QuicNetwork>, StartError> {
    let deadline = tokio::time::Instant::now() + PORT_TIMEOUT;
    // Client requests are queued until the port is bound.
    let mut retrier = RetryPolicy::REQUEST.start();
    loop {
        match bind(cluster, options, root).await {
            Err(StartError::Quic(BindError::AddressInUse { .. }))
                if tokio::time::Instant::now() < deadline =>
            {
                retrier.pause().await;
            }
            bound => return bound,
        }
    }
}
