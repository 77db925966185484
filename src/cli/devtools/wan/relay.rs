//! Assembles the relay: a delay line for each direction between two regions, a listener for each
//! destination node, and the control API.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use atoll_core::config::{ClusterConfig, ConfigError, Direction, NodeConfig};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_runtime::env::{Entropy, SeededEntropy, SystemEntropy};
use clap::Args;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::DEFAULT_CONTROL;
use super::control::{self, RelayedLink, SimulatedLinks};
use super::document::{LinkDocument, PathDocument};
use super::line::DelayLine;
use super::listener::RelayListener;

/// Relay options that are not part of the cluster configuration.
#[derive(Debug, Args)]
pub(crate) struct RelayOptions {
    /// Address to listen on for UDP traffic from nodes
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    pub(crate) listen: IpAddr,
    /// First of the consecutive ports used, one per direction and node; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 7201)]
    pub(crate) first_port: u16,
    /// Address of the control API; it is unauthenticated, so use a loopback address
    #[arg(long, value_name = "IP:PORT", default_value = DEFAULT_CONTROL)]
    pub(crate) control: SocketAddr,
    /// Random seed; the same packets with the same timing get the same loss and delay
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
}

/// Errors from starting a relay. Each message suggests a fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(
        "the relay needs {needed} ports starting at {first_port}, but the highest port is 65535: \
         choose a lower --first-port"
    )]
    Ports { needed: usize, first_port: u16 },
    #[error(
        "cannot listen on UDP {address} for {direction}, node {node}: choose other ports with \
         --first-port (0 picks free ports)"
    )]
    Listen {
        address: SocketAddr,
        direction: Direction,
        node: NodeId,
        source: std::io::Error,
    },
    #[error(
        "cannot serve the relay's control API on TCP {address}: choose another address with \
         --control, or with --wan-control for `atoll dev` (port 0 picks a free port)"
    )]
    Control {
        address: SocketAddr,
        source: std::io::Error,
    },
}

/// A running relay. Dropping it stops the relay.
pub(crate) struct WanRelay {
    links: Arc<SimulatedLinks>,
    control: SocketAddr,
    _tasks: JoinSet<()>,
}

impl WanRelay {
    /// Binds all sockets and starts relaying.
    pub(crate) async fn start(cluster: &ClusterConfig, options: &RelayOptions) -> Result<Self, RelayError> {
        let directions: Vec<Direction> = cluster.directions().collect();
        let mut targets = Vec::new();
        for direction in &directions {
            targets.push((*direction, cluster.region(&direction.to)?.nodes()));
        }
        let needed = targets.iter().map(|(_, nodes)| nodes.len()).sum();
        let mut ports = ports(options.first_port, needed)?.into_iter();
        let lines = lines(cluster, &directions, options.seed);
        let mut links = Vec::new();
        let mut listeners = Vec::new();
        for (direction, nodes) in targets {
            let forward = &lines[&direction];
            let reverse = &lines[&direction.reversed()];
            let mut paths = Vec::new();
            for (node, port) in nodes.iter().zip(&mut ports) {
                let address = SocketAddr::new(options.listen, port);
                let (path, socket) = listen(address, direction, node).await?;
                listeners.push(RelayListener {
                    socket: Arc::new(socket),
                    target: node.quic.clone(),
                    forward: Arc::clone(forward),
                    reverse: Arc::clone(reverse),
                });
                paths.push(path);
            }
            links.push(RelayedLink {
                direction,
                paths,
                line: Arc::clone(forward),
            });
        }
        let failed = |source| RelayError::Control {
            address: options.control,
            source,
        };
        let control = TcpListener::bind(options.control).await.map_err(failed)?;
        let control_address = control.local_addr().map_err(failed)?;
        let links = Arc::new(SimulatedLinks(links));
        let mut tasks = JoinSet::new();
        tasks.spawn(control::serve(control, Arc::clone(&links)));
        for line in lines.into_values() {
            tasks.spawn(line.deliver());
        }
        for listener in listeners {
            tasks.spawn(listener.run());
        }
        Ok(Self {
            links,
            control: control_address,
            _tasks: tasks,
        })
    }

    /// Returns the address of the control API.
    pub(crate) fn control_address(&self) -> SocketAddr {
        self.control
    }

    /// Returns the simulated conditions and packet counters for each direction of every link.
    pub(crate) fn links(&self) -> Vec<LinkDocument> {
        self.links.documents(|_| true)
    }

    /// Returns a configuration in which the nodes of region `local_region` dial all other regions
    /// through this relay.
    pub(crate) fn configure(
        &self,
        cluster: &ClusterConfig,
        local_region: &RegionId,
    ) -> Result<ClusterConfig, ConfigError> {
        let mut cluster = cluster.clone();
        let outgoing = self
            .links
            .0
            .iter()
            .filter(|link| link.direction.from == *local_region);
        for path in outgoing.flat_map(|link| &link.paths) {
            cluster.override_node_address(local_region, &path.node, &path.listen.into())?;
        }
        Ok(cluster)
    }
}

/// Binds the relay's UDP socket for traffic to `node`. Nodes in the source region of `direction`
/// connect to this socket instead of to `node`.
async fn listen(
    address: SocketAddr,
    direction: Direction,
    node: &NodeConfig,
) -> Result<(PathDocument, UdpSocket), RelayError> {
    let failed = |source| RelayError::Listen {
        address,
        direction,
        node: node.id,
        source,
    };
    let socket = UdpSocket::bind(address).await.map_err(failed)?;
    let path = PathDocument {
        node: node.id,
        listen: socket.local_addr().map_err(failed)?,
        target: node.quic.to_string(),
    };
    Ok((path, socket))
}

/// Returns `needed` consecutive ports, one per link direction and destination node. If `first_port`
/// is 0, returns zeros so that the OS picks free ports.
fn ports(first_port: u16, needed: usize) -> Result<Vec<u16>, RelayError> {
    if first_port == 0 {
        return Ok(vec![0; needed]);
    }
    let ports: Vec<u16> = (first_port..=u16::MAX).take(needed).collect();
    if ports.len() < needed {
        return Err(RelayError::Ports { needed, first_port });
    }
    Ok(ports)
}

/// Creates a delay line for each link direction. Each has its own random number generator, so
/// traffic in one direction does not change the loss or jitter in another.
fn lines(
    cluster: &ClusterConfig,
    directions: &[Direction],
    seed: Option<u64>,
) -> BTreeMap<Direction, Arc<DelayLine>> {
    let seeds = seed.map(SeededEntropy::new);
    let line = |direction: &Direction| {
        let entropy: Box<dyn Entropy> = match &seeds {
            Some(seeds) => Box::new(SeededEntropy::new(seeds.next_u64())),
            None => Box::new(SystemEntropy),
        };
        let line = DelayLine::new(cluster.link(*direction), entropy);
        (*direction, Arc::new(line))
    };
    directions.iter().map(line).collect()
}
