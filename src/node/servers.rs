//! The ports of a node for its clients: that of HTTP, and that of S3 where it serves it. Both lead to the same parts of the node, which tell the
//! protocols apart by a mark.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::api::s3::OverS3;
use crate::api::server::{ConnectionLimits, Server};
use crate::config::{ClusterConfig, HostPort, NodeConfig};
use crate::model::ids::NodeId;
use crate::node::open_files::connection_limits;
use crate::node::reloadable_server::ReloadableServer;
use crate::node::start_error::{StartError, part};

/// Ports that nobody serves yet.
pub(super) struct Listeners {
    http: TcpListener,
    s3: Option<TcpListener>,
}

impl Listeners {
    pub(super) async fn bind(node: &NodeConfig) -> Result<Self, StartError> {
        let http = listen(&node.http_listen, node.id).await?;
        let s3 = match &node.s3_listen {
            Some(address) => Some(listen(address, node.id).await?),
            None => None,
        };
        Ok(Self { http, s3 })
    }

    /// Where HTTP is served.
    pub(super) fn http_address(&self) -> Result<SocketAddr, StartError> {
        part("the HTTP listener", self.http.local_addr())
    }

    /// How many connections each may have, where so many nodes share the files of this process.
    pub(super) fn limits(&self, cluster: &ClusterConfig, nodes: usize) -> ConnectionLimits {
        let count = 1 + usize::from(self.s3.is_some());
        connection_limits(cluster, nodes * count)
    }
}

/// What serves them.
pub(super) struct Servers(Vec<Server>);

impl Servers {
    pub(super) fn start(
        listeners: Listeners,
        limits: ConnectionLimits,
        tls: Option<Arc<ServerConfig>>,
        inside: &Arc<ReloadableServer>,
    ) -> Self {
        let serving = Arc::clone(inside);
        let http = Server::start(listeners.http, limits.clone(), tls.clone(), move |request| {
            ReloadableServer::pass(Arc::clone(&serving), request)
        });
        let s3 = listeners.s3.map(|listener| {
            let serving = Arc::clone(inside);
            Server::start(listener, limits, tls, move |mut request| {
                request.extensions_mut().insert(OverS3);
                ReloadableServer::pass(Arc::clone(&serving), request)
            })
        });
        Self(std::iter::once(http).chain(s3).collect())
    }

    /// Other limits from now on, as [`Listeners::limits`].
    pub(super) fn set_limits(&self, cluster: &ClusterConfig, nodes: usize) {
        let limits = connection_limits(cluster, nodes * self.0.len());
        for server in &self.0 {
            server.set_limits(limits.clone());
        }
    }

    /// See [`Server::leave`].
    pub(super) fn leave(&self) {
        self.0.iter().for_each(Server::leave);
    }

    /// See [`Server::stop`].
    pub(super) fn stop(&self) {
        self.0.iter().for_each(Server::stop);
    }

    /// See [`Server::finish`].
    pub(super) async fn finish(self, deadline: Instant) {
        for server in self.0 {
            server.finish(deadline).await;
        }
    }
}

/// The first address of a name.
pub(super) async fn resolve(address: &HostPort) -> Result<SocketAddr, StartError> {
    let text = address.to_string();
    let not_found = |source| StartError::Resolve {
        address: text.clone(),
        source,
    };
    let mut found = tokio::net::lookup_host(&text).await.map_err(not_found)?;
    found.next().ok_or_else(|| {
        let source = std::io::Error::new(
            std::io::ErrorKind::NotFound,
            "the host name resolved to no addresses",
        );
        StartError::Resolve {
            address: text.clone(),
            source,
        }
    })
}

async fn listen(address: &HostPort, node: NodeId) -> Result<TcpListener, StartError> {
    let address = resolve(address).await?;
    TcpListener::bind(address)
        .await
        .map_err(|source| match source.kind() {
            std::io::ErrorKind::AddrInUse => StartError::HttpInUse { address, node },
            _ => StartError::HttpListen { address, source },
        })
}
