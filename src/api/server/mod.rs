//! The HTTP server. Accepts client connections, enforces connection limits and timeouts, and passes
//! requests to a handler.
//!
//! Only HTTP/1.1 is supported; HTTP/2 multiplexing is left to load balancers. TLS and plaintext
//! connections share one code path. Per-request limits and all data handling belong to the handler.

mod connections;
mod progress;
mod proxy;
mod socket;

#[cfg(test)]
mod server_test;

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_runtime::supervision::{Activity, Failure, Spec, Supervisor};
use axum::body::{Body, HttpBody as _};
use axum::http::{Extensions, HeaderValue, Request, Response, header};
use axum::response::IntoResponse as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use crate::problem::{Code, Problem};
use connections::{ClientSpan, Connections};
use progress::ConnectionTimeout;
use proxy::OriginatingClient;
use socket::{HttpStream, Socket};

pub use connections::ConnectionLimits;
pub(crate) use connections::{ConnectionOwner, HttpConnection};

/// The server of one port. Dropping it closes the port and all connections.
#[derive(Debug)]
#[must_use = "dropping a server stops it"]
pub struct Server {
    connections: Arc<Connections>,
    supervisor: Supervisor,
}

impl Server {
    /// Starts serving `sockets`: HTTPS if `tls` is set, and plain HTTP otherwise. The accept loop
    /// runs under `supervisor` as `listener/PROTOCOL`.
    pub fn start<A, F>(
        sockets: Vec<TcpListener>,
        limits: ConnectionLimits,
        tls: Option<Arc<ServerConfig>>,
        supervisor: Supervisor,
        protocol: &str,
        handler: A,
    ) -> Self
    where
        A: Fn(Request<Body>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let connections = Arc::new(Connections::new(limits));
        let listener = Arc::new(Listener {
            sockets,
            connections: Arc::clone(&connections),
            tls,
            handler,
        });
        let spec = Spec::new("listener").key(protocol).critical();
        supervisor.spawn_task(spec, listener, listen::<A, F>);
        Self {
            connections,
            supervisor,
        }
    }

    /// Replaces the connection limits.
    pub fn set_limits(&self, limits: ConnectionLimits) {
        self.connections.set_limits(limits);
    }

    /// Starts draining before shutdown. The next response on each connection has
    /// `Connection: close`, so clients move to another node before this one stops.
    pub fn drain(&self) {
        self.connections.drain();
    }

    /// Stops accepting connections. Each open connection closes after its next response, or as soon
    /// as the server has no requests in flight.
    pub fn stop(&self) {
        self.drain();
        self.supervisor.cancel();
        let connections = Arc::clone(&self.connections);
        tokio::spawn(async move {
            connections.wait_until_idle().await;
            connections.close_all();
        });
    }

    /// Stops the server and closes all connections once in-flight responses are written, or at
    /// `deadline`.
    pub async fn finish(self, deadline: Instant) {
        self.drain();
        self.supervisor.stop().await;
        let _ = timeout_at(deadline, self.connections.wait_until_idle()).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.connections.close_all();
    }
}

/// The state of the accept loop, which survives a restart.
struct Listener<A> {
    /// One socket per local address. Never empty.
    sockets: Vec<TcpListener>,
    connections: Arc<Connections>,
    tls: Option<Arc<ServerConfig>>,
    handler: A,
}

/// Accepts connections. Each connection runs as an independent task, so that a panic in one
/// connection or in this loop closes no other connection.
async fn listen<A, F>(listener: Arc<Listener<A>>, _: Activity) -> Result<(), Failure>
where
    A: Fn(Request<Body>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let mut has_failed = false;
    let mut sockets: Vec<&TcpListener> = listener.sockets.iter().collect();
    loop {
        // Rotating prevents a busy address from starving the other addresses.
        sockets.rotate_left(1);
        let accepting = poll_fn(|cx| {
            let mut polled = sockets.iter().map(|socket| socket.poll_accept(cx));
            polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        match accepting.await {
            Ok((stream, address)) => {
                has_failed = false;
                let tls = listener.tls.clone();
                let handler = listener.handler.clone();
                let conn = listener.connections.accept(address.ip().to_canonical());
                let serving = connection(stream, address, Arc::clone(&conn), tls, handler);
                conn.set_task(tokio::spawn(serving).abort_handle());
                if conn.progress.is_overflow() {
                    // Yield so that overflow connections can send a request before newer
                    // connections evict them.
                    tokio::task::yield_now().await;
                }
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                // Log only the first of consecutive failures.
                if !has_failed {
                    tracing::error!(%error, "cannot accept HTTP connections: raise the open file limit (ulimit -n)");
                }
                has_failed = true;
                tokio::time::sleep(Duration::from_millis(limits::ACCEPT_PAUSE_MS)).await;
            }
        }
    }
}

/// Returns whether an accept error only means that the client already disconnected.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused
    )
}

/// Serves one connection until it closes.
async fn connection<A, F>(
    mut stream: TcpStream,
    address: SocketAddr,
    conn: Arc<HttpConnection>,
    tls: Option<Arc<ServerConfig>>,
    handler: A,
) where
    A: Fn(Request<Body>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    // Disable Nagle's algorithm, which would delay small responses.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "TCP_NODELAY could not be set");
    }
    let mut peer = Peer {
        client: OriginatingClient {
            address: address.ip().to_canonical(),
            is_encrypted: false,
        },
        forwards_requests: false,
    };
    if conn.trusted_proxies.is_some() {
        match Box::pin(identify_proxy(&mut stream, peer.client, &conn)).await {
            Ok(identified) => peer = identified,
            Err(error) => return tracing::debug!(%address, %error, "reading a PROXY protocol header failed"),
        }
    }
    if tls.is_some() && conn.allows_plain_http(peer.client.address) {
        // A plain connection may be idle before its first request, unlike a TLS handshake.
        if timeout(conn.idle_max(), stream.peek(&mut [0])).await.is_err() {
            return;
        }
    }
    let accepted = match tls {
        // Boxed so that plaintext connections do not allocate handshake state.
        Some(tls) => Box::pin(accept_tls(stream, tls)).await,
        None => Ok(AcceptedStream {
            stream: Either::Left(stream),
            is_misdirected: false,
        }),
    };
    match accepted {
        Ok(mut accepted) => {
            peer.client.is_encrypted |= matches!(accepted.stream, Either::Right(_));
            accepted.is_misdirected = accepted.is_misdirected && !conn.allows_plain_http(peer.client.address);
            serve_requests(accepted, peer, &conn, handler).await;
        }
        Err(error) => tracing::debug!(%address, %error, "TLS handshake failed"),
    }
}

/// The other end of a connection.
#[derive(Clone, Copy)]
struct Peer {
    client: OriginatingClient,
    /// Whether the peer is a trusted HTTP proxy, which reports the client of each request in
    /// headers.
    forwards_requests: bool,
}

/// Reads the optional PROXY protocol header of a connection from a trusted proxy.
async fn identify_proxy(
    stream: &mut TcpStream,
    proxy: OriginatingClient,
    conn: &HttpConnection,
) -> io::Result<Peer> {
    timeout(conn.idle_max(), stream.peek(&mut [0])).await??;
    let limit = Duration::from_millis(limits::HEAD_READ_MS_MAX);
    let reported = timeout(limit, proxy::read_header(stream, proxy)).await??;
    if let Some(client) = reported {
        conn.set_client(Some(client.address), ClientSpan::Connection);
    }
    Ok(Peer {
        client: reported.unwrap_or(proxy),
        // A proxy that uses the PROXY protocol forwards the client's HTTP headers unchanged, so
        // they cannot be trusted.
        forwards_requests: reported.is_none(),
    })
}

/// Request extension that marks a request as received over TLS.
#[derive(Debug, Clone, Copy)]
pub struct Encrypted;

/// Returns whether the response to `request` needs `Strict-Transport-Security` (RFC 6797).
///
/// Browsers apply the header to all ports of a host. `localhost` is exempt, because a forwarded
/// port would otherwise make every local HTTP server unreachable.
fn needs_hsts(request: &Request<Body>) -> bool {
    if request.extensions().get::<Encrypted>().is_none() {
        return false;
    }
    let host = request.headers().get(header::HOST);
    let name = host.and_then(|host| host.to_str().ok()?.split(':').next());
    !name.is_some_and(|name| name.eq_ignore_ascii_case("localhost"))
}

/// Restricts browsers to HTTPS for one year. Excludes subdomains, which can be other services.
fn add_hsts(response: &mut Response<Body>) {
    let policy = HeaderValue::from_static("max-age=31536000");
    response
        .headers_mut()
        .insert(header::STRICT_TRANSPORT_SECURITY, policy);
}

/// Adds the client and the connection to the extensions of a request.
fn add_extensions(
    request: &mut Request<Body>,
    peer: Peer,
    conn: &Arc<HttpConnection>,
) -> Result<(), Problem> {
    let mut client = peer.client;
    if let Some(trusted) = conn.trusted_proxies.as_ref().filter(|_| peer.forwards_requests) {
        client = proxy::forwarded_client(trusted, client, request.headers()).ok_or_else(|| {
            Problem::invalid("the proxy sent an X-Forwarded-For entry that is not an IP address")
        })?;
        conn.set_client(Some(client.address), ClientSpan::Request);
    }
    let extensions = request.extensions_mut();
    extensions.insert(client.address);
    extensions.insert(Arc::clone(conn));
    if client.is_encrypted {
        extensions.insert(Encrypted);
    }
    Ok(())
}

/// Attributes an authenticated request's connection to `owner` and enforces the connection limit.
/// Health checks and metrics skip this step, so they are exempt from the limit.
///
/// # Errors
/// 503 if the connection is above the limit and no other owner holds more connections.
pub(crate) fn claim_connection(extensions: &Extensions, owner: ConnectionOwner) -> Result<(), Problem> {
    match extensions.get::<Arc<HttpConnection>>() {
        Some(connection) if !connection.claim(owner) => Err(connection_limit_reached()),
        _ => Ok(()),
    }
}

/// Response extension indicating that admission control already accounts for the body's memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CountedResponse;

/// Response extension for a body that can be idle indefinitely. The client's minimum read rate
/// applies only while the socket's buffer is full.
#[derive(Debug, Clone, Copy)]
pub struct OpenEndedResponse;

/// A stream that is ready for HTTP, after any TLS handshake.
struct AcceptedStream {
    stream: HttpStream,
    /// Whether the client sent plain HTTP to an HTTPS port. Such a client receives only an error
    /// response.
    is_misdirected: bool,
}

/// Performs the TLS handshake with a short timeout.
async fn accept_tls(stream: TcpStream, tls: Arc<ServerConfig>) -> io::Result<AcceptedStream> {
    let handshake = async {
        // A TLS handshake starts with byte 22, and an HTTP request starts with a letter.
        let mut first = [0];
        stream.peek(&mut first).await?;
        let is_misdirected = first[0].is_ascii_alphabetic();
        let stream = if is_misdirected {
            Either::Left(stream)
        } else {
            Either::Right(Box::new(TlsAcceptor::from(tls).accept(stream).await?))
        };
        Ok::<_, io::Error>(AcceptedStream {
            stream,
            is_misdirected,
        })
    };
    timeout(Duration::from_millis(limits::TLS_HANDSHAKE_MS_MAX), handshake).await?
}

async fn serve_requests<A, F>(accepted: AcceptedStream, peer: Peer, conn: &Arc<HttpConnection>, handler: A)
where
    A: Fn(Request<Body>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let is_misdirected = accepted.is_misdirected;
    let connection = Arc::clone(conn);
    let service = service_fn(move |request: Request<Incoming>| {
        let state = &connection.progress;
        let may_be_truncated = state.start_request();
        let mut request = request.map(Body::new);
        let prepared = if is_misdirected {
            Err(misdirected())
        } else if may_be_truncated {
            Err(fragment_in_target())
        } else {
            add_extensions(&mut request, peer, &connection)
        };
        if prepared.is_err() {
            // The body is not read, so the connection cannot be reused.
            state.close_after_response();
        }
        let sends_hsts = needs_hsts(&request);
        let pending = prepared.map(|()| handler(request));
        let progress = Arc::clone(state);
        async move {
            let mut response = match pending {
                Ok(pending) => pending.await,
                Err(problem) => problem.into_response(),
            };
            if sends_hsts {
                add_hsts(&mut response);
            }
            if progress.is_last() {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(header::CONNECTION, close);
            }
            let length = response.body().size_hint().lower();
            let is_large = length > limits::CONNECTION_FREE_BYTES as u64;
            let is_uncounted = is_large && response.extensions().get::<CountedResponse>().is_none();
            progress.set_uncounted_bytes(if is_uncounted { length as usize } else { 0 });
            progress.set_open_ended(response.extensions().get::<OpenEndedResponse>().is_some());
            Ok::<_, Infallible>(response.map(|body| progress.start_response(body)))
        }
    });
    let socket = TokioIo::new(Socket::new(accepted.stream, Arc::clone(conn)));
    // `ConnectionTimeout` enforces the header timeout with all other connection timeouts, which
    // avoids a timer per request.
    let http = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(limits::HEAD_BYTES_MAX)
        .serve_connection(socket, service);
    let http = pin!(http);
    if let Err(error) = drive_with_timeout(http, conn).await {
        tracing::debug!(address = %peer.client.address, %error, "HTTP connection failed");
    }
}

/// Drives a connection until it closes or times out.
async fn drive_with_timeout(
    mut http: Pin<&mut impl Future<Output = hyper::Result<()>>>,
    conn: &HttpConnection,
) -> hyper::Result<()> {
    let started = Instant::now();
    let period = Duration::from_millis(limits::CONNECTION_CHECK_INTERVAL_MS);
    let mut ticks = interval_at(started + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut timeout = ConnectionTimeout::new(started);
    loop {
        tokio::select! {
            biased;
            result = http.as_mut() => return result,
            now = ticks.tick() => {
                if timeout.is_expired(&conn.progress, now, conn.idle_max()) {
                    return Ok(());
                }
            }
        }
    }
}

fn misdirected() -> Problem {
    Problem::invalid(
        "this port accepts only HTTPS: use an https:// URL, or see the node's --plain-http option; \
         nothing was changed",
    )
}

fn fragment_in_target() -> Problem {
    Problem::invalid(
        "the request target contains a '#', which would truncate it, or could not be checked \
         because the request was pipelined: encode '#' as '%23', and wait for each response \
         before sending the next request; nothing was changed",
    )
}

fn connection_limit_reached() -> Problem {
    let detail = "this node has reached its total or per-address connection limit: nothing was changed; \
         retry in a second, or reuse connections";
    Problem::new(Code::Overloaded, detail).retry_after(1)
}
