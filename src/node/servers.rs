//! A node's client-facing listeners for HTTP and, optionally, S3. Both forward to the same service,
//! which distinguishes the protocols by a request extension.

use std::net::SocketAddr;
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

    /// Returns the bound address of the HTTP listener.
    pub(super) fn http_address(&self) -> Result<SocketAddr, StartError> {
        with_component("the HTTP listener", self.http.local_addr())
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

/// Resolves `address` and returns the first result.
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
        not_found(source)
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
