//! The listeners and background tasks of the name server.
//!
//! `hickory_server::Server` is not used, because it has no connection limit and responds to
//! malformed responses (decision 0084).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::supervision::{Activity, Failure, Spec, Supervisor};
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::ResponseCode;
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::dns_server::probes::DownOnDrop;
use crate::dns_server::{DnsError, Zone, monitoring};

/// A query has one name of up to 255 bytes, and options such as padding.
const QUERY_BYTES_MAX: usize = 4096;
/// Limit per listener. Leaves file descriptors for probes under the common limit of 1,024.
const CONNECTIONS_MAX: usize = 256;
/// Time in which a TCP client must send its next query and accept the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Prevents a busy loop while the process has no free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

pub(super) struct Shared {
    zone: RwLock<Arc<Zone>>,
    /// Number of received messages by transport and result.
    pub(super) queries: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
}

/// A running name server. Dropping the value stops the server.
pub(crate) struct DnsServer {
    pub(super) shared: Arc<Shared>,
    pub(super) supervisor: Supervisor,
    /// The probes of the current zone.
    monitors: Supervisor,
}

impl DnsServer {
    /// Probes all regions once, and then serves DNS on `listen` and monitoring on `status`.
    pub(crate) async fn start(
        zone: Zone,
        listen: &[SocketAddr],
        status: SocketAddr,
    ) -> Result<Self, DnsError> {
        let zone = Arc::new(zone);
        let supervisor = Supervisor::root("dns");
        let monitors = monitor(&supervisor, &zone).await;
        let shared = Arc::new(Shared {
            zone: RwLock::new(zone),
            queries: Mutex::default(),
        });
        let cannot_listen = |address| move |source| DnsError::Listen { address, source };
        // The sockets outlive their tasks, so queries queue up while a task restarts.
        for &address in listen {
            let udp = UdpSocket::bind(address).await.map_err(cannot_listen(address))?;
            let tcp = TcpListener::bind(address).await.map_err(cannot_listen(address))?;
            let udp = (Arc::clone(&shared), Arc::new(udp));
            supervisor.spawn_task(Spec::new("udp").key(address), udp, |(shared, socket), _| {
                shared.serve_udp(socket)
            });
            let tcp = (Arc::clone(&shared), Arc::new(tcp));
            supervisor.spawn_task(Spec::new("tcp").key(address), tcp, |(shared, listener), _| {
                shared.serve_tcp(listener)
            });
        }
        let http = TcpListener::bind(status).await.map_err(cannot_listen(status))?;
        let http = Arc::new(http.into_std().map_err(cannot_listen(status))?);
        supervisor.spawn_task(
            Spec::new("status"),
            (http, Arc::clone(&shared)),
            |(listener, shared), _| monitoring::serve(listener, shared),
        );
        Ok(Self {
            shared,
            supervisor,
            monitors,
        })
    }

    /// Replaces the zone without interrupting queries.
    pub(crate) async fn reload(&mut self, zone: Zone) {
        let zone = Arc::new(zone);
        zone.router.inherit(&self.shared.zone().router);
        let monitors = monitor(&self.supervisor, &zone).await;
        *self.shared.zone.write() = zone;
        // Stopping the previous probes marks their addresses as down, so it must come last.
        std::mem::replace(&mut self.monitors, monitors).stop().await;
    }
}

async fn monitor(supervisor: &Supervisor, zone: &Arc<Zone>) -> Supervisor {
    zone.router.warm_up().await;
    let monitors = supervisor.unnamed_subtree();
    for (index, endpoint) in zone.router.endpoints.iter().enumerate() {
        let spec = Spec::new("probe").key(&endpoint.address);
        monitors.spawn_task(spec, (Arc::clone(zone), index), monitor_endpoint);
    }
    monitors
}

async fn monitor_endpoint((zone, index): (Arc<Zone>, usize), _: Activity) -> Result<(), Failure> {
    let _guard = DownOnDrop(&zone.router.endpoints[index]);
    zone.router.monitor(index).await;
    Ok(())
}

impl Shared {
    pub(super) fn zone(&self) -> Arc<Zone> {
        Arc::clone(&self.zone.read())
    }

    fn respond(&self, message: &[u8], source: SocketAddr, protocol: Protocol) -> Option<Vec<u8>> {
        // Unwind safety: a query modifies only counters.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            self.zone().respond(message, source, protocol)
        }));
        let result = match &outcome {
            Ok(Some((ResponseCode::NoError, _))) => "noerror",
            Ok(Some((ResponseCode::NXDomain, _))) => "nxdomain",
            Ok(Some((ResponseCode::FormErr, _))) => "malformed",
            Ok(Some((ResponseCode::ServFail, _))) | Err(_) => "failed",
            Ok(Some(_)) => "rejected",
            Ok(None) => "ignored",
        };
        let transport = if protocol == Protocol::Udp { "udp" } else { "tcp" };
        *self.queries.lock().entry((transport, result)).or_default() += 1;
        outcome.ok()?.map(|(_, response)| response)
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) -> Result<(), Failure> {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            // An error affects one datagram, whose source may be forged. Resolvers retry.
            if let Ok((length, source)) = socket.recv_from(&mut buffer).await
                && let Some(response) = self.respond(&buffer[..length], source, Protocol::Udp)
            {
                let _ = socket.send_to(&response, source).await;
            }
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: Arc<TcpListener>) -> Result<(), Failure> {
        let mut connections: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
        loop {
            let Ok((mut stream, source)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            connections.retain(|connection| !connection.is_finished());
            // Closing the oldest connection prevents idle clients from locking out new clients.
            if connections.len() >= CONNECTIONS_MAX {
                connections.pop_front();
            }
            let shared = Arc::clone(&self);
            connections.push_back(AbortOnDropHandle::new(tokio::spawn(async move {
                while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, shared.exchange(&mut stream, source)).await {
                }
            })));
        }
    }

    async fn exchange(&self, stream: &mut TcpStream, source: SocketAddr) -> io::Result<()> {
        let length = usize::from(stream.read_u16().await?);
        if length > QUERY_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut query = vec![0; length];
        stream.read_exact(&mut query).await?;
        let response = self
            .respond(&query, source, Protocol::Tcp)
            .ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        stream
            .write_all(&[&length.to_be_bytes()[..], &response[..]].concat())
            .await
    }
}
