//! The network of a test cluster: a CA in a temporary directory and QUIC endpoints on the loopback
//! interface.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_runtime::env::link_conformance::{Harness, TestNode, within};
use atoll_runtime::env::{BandwidthCaps, Connection, DialTarget, LinkError, Network};
use atoll_runtime::supervision::Supervisor;

use super::certificates::{CertificateDir, Overwrite, Validity, create_ca};
use super::{BindError, QuicConfig, QuicNetwork};

pub const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Current address of each test node. A restarted node listens on a different port.
type Addresses = Arc<Mutex<BTreeMap<NodeId, String>>>;

/// A QUIC network that resolves node addresses at dial time.
struct ResolvingNetwork {
    quic: Arc<QuicNetwork>,
    addresses: Addresses,
}

#[async_trait]
impl Network for ResolvingNetwork {
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        let address = self.addresses.lock().unwrap().get(&target.node).cloned();
        let address = address.ok_or_else(|| LinkError::Unreachable {
            address: target.node.to_string(),
            detail: "no address is registered for the node".to_owned(),
        })?;
        let target = DialTarget {
            address,
            ..target.clone()
        };
        self.quic.dial(&target).await
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        self.quic.accept().await
    }

    fn sent_bytes(&self, region: RegionId) -> u64 {
        self.quic.sent_bytes(region)
    }

    fn set_bandwidth_caps(&self, caps: &BandwidthCaps) {
        self.quic.set_bandwidth_caps(caps);
    }

    async fn shutdown(&self) {
        self.quic.shutdown().await;
    }
}

/// Creates QUIC endpoints whose certificates share a private CA.
pub struct TestNetwork {
    _dir: tempfile::TempDir,
    pub certificates: CertificateDir,
    addresses: Addresses,
    /// Longer than in production, so that valid dials succeed even on a busy machine.
    dial_timeout: Duration,
}

impl TestNetwork {
    pub fn new(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let certificates = CertificateDir::new(dir.path());
        let validity = Validity::days(SystemTime::now(), 3650).unwrap();
        let pair = create_ca(name.parse().unwrap(), validity).unwrap();
        certificates.write_ca(&pair, Overwrite::Keep).unwrap();
        Self {
            _dir: dir,
            certificates,
            addresses: Addresses::default(),
            dial_timeout: Duration::from_secs(30),
        }
    }

    /// Shortens the dial timeout, for tests that wait for a handshake to time out.
    pub fn with_short_dial_timeout(self) -> Self {
        Self {
            dial_timeout: Duration::from_secs(1),
            ..self
        }
    }

    pub fn issue(&self, region: &str, node: &str, days: u32) {
        let validity = Validity::days(SystemTime::now(), days).unwrap();
        let node: NodeId = node.parse().unwrap();
        let pair = self
            .certificates
            .load_ca()
            .unwrap()
            .issue(region.parse().unwrap(), node, validity)
            .unwrap();
        self.certificates
            .write_node(node, &pair, Overwrite::Replace)
            .unwrap();
    }

    pub fn config(&self, node: &str) -> QuicConfig {
        let mut config = QuicConfig::new(LOOPBACK, self.certificates.node(node.parse().unwrap()));
        config.dial_timeout = self.dial_timeout;
        config
    }

    /// Issues a certificate and binds an endpoint, without registering its address.
    pub fn bind(&self, region: &str, node: &str) -> Arc<QuicNetwork> {
        self.issue(region, node, 365);
        Arc::new(bind_with(&self.config(node)).unwrap())
    }

    /// Binds an endpoint and registers its address, so that peers can dial it.
    pub fn listen(&self, region: &str, node: &str) -> Arc<QuicNetwork> {
        let quic = self.bind(region, node);
        self.set_address(node, quic.local_address().to_string());
        quic
    }

    /// Like [`Self::listen`], but the endpoint dials registered addresses instead of configured
    /// addresses.
    pub fn join(&self, region: &str, node: &str) -> Arc<dyn Network> {
        Arc::new(ResolvingNetwork {
            quic: self.listen(region, node),
            addresses: Arc::clone(&self.addresses),
        })
    }

    /// Registers the address at which peers dial `node`.
    pub fn set_address(&self, node: &str, address: String) {
        self.addresses
            .lock()
            .unwrap()
            .insert(node.parse().unwrap(), address);
    }

    /// Returns the dial target of a registered node.
    pub fn target(&self, region: &str, node: &str) -> DialTarget {
        let node: NodeId = node.parse().unwrap();
        DialTarget {
            region: region.parse().unwrap(),
            node,
            address: self.addresses.lock().unwrap()[&node].clone(),
        }
    }
}

impl Harness for TestNetwork {
    async fn node(&self, region: &str, node: &str) -> TestNode {
        test_node(&self.bind(region, node))
    }

    fn unused_address(&self) -> String {
        // Port 1 is outside the ephemeral range, so no other test can be assigned it.
        "127.0.0.1:1".to_owned()
    }
}

/// Binds an endpoint that has its own supervision tree.
pub fn bind_with(config: &QuicConfig) -> Result<QuicNetwork, BindError> {
    QuicNetwork::bind(config, Supervisor::root("test"))
}

pub fn test_node(network: &Arc<QuicNetwork>) -> TestNode {
    TestNode {
        target: dial_target(network),
        network: Arc::clone(network) as Arc<dyn Network>,
    }
}

pub fn dial_target(network: &QuicNetwork) -> DialTarget {
    let identity = network.identity();
    DialTarget {
        region: identity.region,
        node: identity.node,
        address: network.local_address().to_string(),
    }
}

pub fn cluster() -> TestNetwork {
    TestNetwork::new("dev")
}

/// Waits until `acceptor` has rejected a handshake and returns the latest reason.
pub async fn last_rejection_reason(acceptor: &QuicNetwork) -> String {
    within(async {
        loop {
            if let Some(rejection) = acceptor.recent_rejections().pop() {
                assert!(rejection.address.ip().is_loopback());
                return rejection.reason;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}
