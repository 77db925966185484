//! A test cluster with a CA in a temporary directory and nodes on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::model::ids::NodeId;
use crate::ports::link::{DialTarget, Network};
use crate::ports::link_conformance::{Harness, TestNode, within};

use super::certificates::{CertificateDir, Overwrite, Validity, create_ca};
use super::{QuicConfig, QuicNetwork};

pub(super) const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// An isolated cluster with its own CA.
pub(crate) struct Cluster {
    _dir: tempfile::TempDir,
    pub(super) certificates: CertificateDir,
    /// Longer than in production, so that valid dials succeed even on a busy machine.
    dial_timeout: Duration,
}

impl Cluster {
    pub(crate) fn new(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let certificates = CertificateDir::new(dir.path());
        let validity = Validity::days(SystemTime::now(), 3650).unwrap();
        let pair = create_ca(name.parse().unwrap(), validity).unwrap();
        certificates.write_ca(&pair, Overwrite::Keep).unwrap();
        Self {
            _dir: dir,
            certificates,
            dial_timeout: Duration::from_secs(30),
        }
    }

    /// Shortens the dial timeout, for tests that wait for a handshake to time out.
    pub(super) fn with_short_dial_timeout(self) -> Self {
        Self {
            dial_timeout: Duration::from_secs(1),
            ..self
        }
    }

    pub(super) fn issue(&self, region: &str, node: &str, days: u32) {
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

    pub(super) fn config(&self, node: &str) -> QuicConfig {
        let mut config = QuicConfig::new(LOOPBACK, self.certificates.node(node.parse().unwrap()));
        config.dial_timeout = self.dial_timeout;
        config
    }

    pub(crate) fn bind(&self, region: &str, node: &str) -> Arc<QuicNetwork> {
        self.issue(region, node, 365);
        Arc::new(QuicNetwork::bind(&self.config(node)).unwrap())
    }
}

impl Harness for Cluster {
    async fn node(&self, region: &str, node: &str) -> TestNode {
        test_node(&self.bind(region, node))
    }

    fn unused_address(&self) -> String {
        // Port 1 is outside the ephemeral range, so no other test can be assigned it.
        "127.0.0.1:1".to_owned()
    }
}

pub(super) fn test_node(network: &Arc<QuicNetwork>) -> TestNode {
    TestNode {
        target: dial_target(network),
        network: Arc::clone(network) as Arc<dyn Network>,
    }
}

pub(super) fn dial_target(network: &QuicNetwork) -> DialTarget {
    let identity = network.identity();
    DialTarget {
        region: identity.region,
        node: identity.node,
        address: network.local_address().to_string(),
    }
}

pub(super) fn cluster() -> Cluster {
    Cluster::new("dev")
}

/// Waits until `acceptor` has rejected a handshake and returns the latest reason.
pub(super) async fn last_rejection_reason(acceptor: &QuicNetwork) -> String {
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
