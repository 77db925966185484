//! A node's client-facing listeners for HTTP and, optionally, S3. Both forward to the same service,
//! which distinguishes the protocols by a request extension.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use atoll_api::s3::S3Port;
use atoll_api::{ConnectionLimits, Server};
use atoll_core::config::{ClusterConfig, HostPort, NodeConfig};
use atoll_core::model::ids::NodeId;
use atoll_net::certificates::HttpsCertificate;
use atoll_runtime::supervision::Supervisor;
use axum::extract::Request;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::open_files::connection_limits;
use crate::reloadable_server::ReloadableServer;
use crate::start_error::{StartError, with_component};

/// The protocol of a listener.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListenerKind {
    Http,
    S3,
}

/// Listeners that are bound but not yet serving.
pub(super) struct Listeners {
    http: Vec<TcpListener>,
    s3: Option<Vec<TcpListener>>,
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

    /// Returns a bound HTTP address. It is a loopback address only if all of them are.
    pub(super) fn http_address(&self) -> Result<SocketAddr, StartError> {
        with_component("the HTTP listener", self.http[0].local_addr())
    }

    /// Returns the connection limits for each listener, when `nodes` nodes share the process's open
    /// file limit.
    pub(super) fn limits(&self, cluster: &ClusterConfig, nodes: usize) -> ConnectionLimits {
        let count = 1 + usize::from(self.s3.is_some());
        connection_limits(cluster, nodes * count)
    }
}

/// The running HTTP and S3 servers.
pub(super) struct Servers(Vec<Server>);

impl Servers {
    pub(super) fn start(
        listeners: Listeners,
        limits: &ConnectionLimits,
        https: Option<&Arc<HttpsCertificate>>,
        inner: &Arc<ReloadableServer>,
        root: &Supervisor,
    ) -> Self {
        let tls = https.map(HttpsCertificate::server_config);
        let start = |listener, kind: ListenerKind| {
            let inner = Arc::clone(inner);
            let handler = move |mut request: Request| {
                if kind == ListenerKind::S3 {
                    request.extensions_mut().insert(S3Port);
                }
                ReloadableServer::forward(Arc::clone(&inner), request)
            };
            let api = root.subtree("api");
            let protocol = match kind {
                ListenerKind::Http => "http",
                ListenerKind::S3 => "s3",
            };
            Server::start(listener, limits.clone(), tls.clone(), api, protocol, handler)
        };
        let http = start(listeners.http, ListenerKind::Http);
        let s3 = listeners.s3.map(|listener| start(listener, ListenerKind::S3));
        Self(std::iter::once(http).chain(s3).collect())
    }

    /// Recomputes the connection limits as [`Listeners::limits`] does, and applies them.
    pub(super) fn set_limits(&self, cluster: &ClusterConfig, nodes: usize) {
        let limits = connection_limits(cluster, nodes * self.0.len());
        for server in &self.0 {
            server.set_limits(limits.clone());
        }
    }

    /// Calls [`Server::drain`] on every server.
    pub(super) fn leave(&self) {
        self.0.iter().for_each(Server::drain);
    }

    /// Calls [`Server::stop`] on every server.
    pub(super) fn stop(&self) {
        self.0.iter().for_each(Server::stop);
    }

    /// Calls [`Server::finish`] on every server.
    pub(super) async fn finish(self, deadline: Instant) {
        for server in self.0 {
            server.finish(deadline).await;
        }
    }
}

/// Returns the addresses of a name that belong to this machine, with loopback addresses last.
///
/// Never returns an empty list. If no address is local, the caller reports the failure to bind it.
pub(super) async fn resolve(address: &HostPort) -> Result<Vec<SocketAddr>, StartError> {
    let text = address.to_string();
    let not_found = |source| StartError::Resolve {
        address: text.clone(),
        source,
    };
    let mut found: Vec<SocketAddr> = tokio::net::lookup_host(&text).await.map_err(not_found)?.collect();
    if found.is_empty() {
        let reason = "the host name resolved to no addresses";
        return Err(not_found(std::io::Error::new(
            std::io::ErrorKind::NotFound,
            reason,
        )));
    }
    found.sort_by_key(|address| (address.ip().is_loopback(), *address));
    found.dedup();
    // `localhost` also resolves to `::1` on machines without IPv6.
    let is_local = |address: &SocketAddr| UdpSocket::bind((address.ip(), 0)).is_ok();
    if found.len() > 1 && found.iter().any(is_local) {
        found.retain(is_local);
    }
    Ok(found)
}

async fn listen(address: &HostPort, node: NodeId) -> Result<Vec<TcpListener>, StartError> {
    let mut sockets = Vec::new();
    for address in resolve(address).await? {
        sockets.push(bind_socket(address, node).await?);
    }
    Ok(sockets)
}

async fn bind_socket(address: SocketAddr, node: NodeId) -> Result<TcpListener, StartError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| match source.kind() {
            std::io::ErrorKind::AddrInUse => StartError::HttpInUse { address, node },
            _ => StartError::HttpListen { address, source },
        })
}
