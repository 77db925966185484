//! What connects to HTTP servers: the authorities that it trusts, and connections that are used again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::Uri;
use hyper::body::Body;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::legacy::{Builder, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::pem::{Error as PemError, PemObject as _};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, Error, InvalidMessage, RootCertStore};
use tokio::net::TcpStream;
use tower::Service;

use super::HttpStream;
use crate::transport::certificates::provider;

/// Where systems keep the authorities that all their programs trust: Debian and Alpine, Fedora, openSUSE, macOS and the BSDs. The
/// variable is that of OpenSSL and of many others.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const AUTHORITIES_VARIABLE: &str = "SSL_CERT_FILE";

/// Sends requests, whose bodies are all there unless it says otherwise. Clones share their connections.
pub type HttpClient<B = Full<Bytes>> = Client<Connector, B>;

/// A client of one server. `connect_timeout` is for a connection with its handshake.
pub fn http_client<B>(tls: Option<ClientTls>, connect_timeout: Duration) -> HttpClient<B>
where
    B: Body + Send,
    B::Data: Send,
{
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let connector = Connector {
        tcp,
        tls,
        timeout: connect_timeout,
    };
    Builder::new(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(connector)
}

/// Why nobody can be trusted.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot read the CA certificates in {path}", path = .path.display())]
    Read { path: PathBuf, source: PemError },
    #[error("{path} contains no CA certificate in PEM format", path = .path.display())]
    Empty { path: PathBuf },
    #[error("no system CA bundle was found: set {AUTHORITIES_VARIABLE} to the path of a CA bundle")]
    NoSystem,
    #[error("{0} is not a valid TLS server name")]
    Name(String),
}

/// How a client makes sure that a server is the one that it means.
#[derive(Debug, Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl ClientTls {
    /// For a server whose certificate has this host name or IP address, and is of an authority in the file; without one, of an authority
    /// that this system trusts.
    pub fn new(host: &str, authorities: Option<&Path>) -> Result<Self, TrustError> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| TrustError::Name(host.to_owned()))?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites for both versions")
            .with_root_certificates(roots(authorities)?)
            .with_no_client_auth();
        Ok(Self {
            config: Arc::new(config),
            name,
        })
    }

    /// Does the handshake on a connection.
    pub async fn connect(self, stream: TcpStream) -> Result<HttpStream, ConnectError> {
        Ok(HttpStream::connect(stream, self.config, self.name).await?)
    }

    /// For a connection whose bytes are read and written elsewhere.
    pub fn session(&self) -> Result<ClientConnection, Error> {
        ClientConnection::new(Arc::clone(&self.config), self.name.clone())
    }
}

fn roots(authorities: Option<&Path>) -> Result<RootCertStore, TrustError> {
    let path = match authorities {
        Some(path) => path.to_owned(),
        None => system_authorities().ok_or(TrustError::NoSystem)?,
    };
    let failed = |source| TrustError::Read {
        path: path.clone(),
        source,
    };
    let found = CertificateDer::pem_file_iter(&path).map_err(failed)?;
    let found: Vec<_> = found.collect::<Result<_, _>>().map_err(failed)?;
    let mut roots = RootCertStore::empty();
    // Lists of systems have some that are too old to be understood.
    roots.add_parsable_certificates(found);
    if roots.is_empty() {
        return Err(TrustError::Empty { path });
    }
    Ok(roots)
}

fn system_authorities() -> Option<PathBuf> {
    let named = std::env::var_os(AUTHORITIES_VARIABLE).filter(|path| !path.is_empty());
    let usual = || {
        let mut paths = SYSTEM_AUTHORITIES.iter().map(PathBuf::from);
        paths.find(|path| path.is_file())
    };
    named.map(PathBuf::from).or_else(usual)
}

/// Why there is no connection. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("connection timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    /// Why has a type without a name.
    #[error("the server cannot be reached")]
    Unreachable(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the server does not use TLS: use an http:// address")]
    NoTls,
    #[error("the server's certificate was issued by an untrusted CA")]
    UnknownAuthority,
    /// As `openssl req -x509` makes them by itself. Some clients take them.
    #[error(
        "the server presented a CA certificate (CA:TRUE), which is not allowed: create a server \
         certificate with `atoll certs https`, or with basicConstraints=CA:FALSE"
    )]
    Authority,
    /// What else is wrong with its certificate, or came of the handshake.
    #[error("{0}")]
    Handshake(io::Error),
}

impl From<io::Error> for ConnectError {
    /// Of a handshake.
    fn from(error: io::Error) -> Self {
        use CertificateError::{BadSignature, Other, UnknownIssuer};
        let reason = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        match reason {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Self::NoTls,
            // A bad signature is what an authority of the same name with another key looks like.
            Some(Error::InvalidCertificate(UnknownIssuer | BadSignature)) => Self::UnknownAuthority,
            // The library has no other word for it.
            Some(Error::InvalidCertificate(Other(other))) if other.to_string() == "CaUsedAsEndEntity" => {
                Self::Authority
            }
            _ => Self::Handshake(error),
        }
    }
}

/// Opens connections to one server.
#[derive(Debug, Clone)]
pub struct Connector {
    tcp: HttpConnector,
    tls: Option<ClientTls>,
    timeout: Duration,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<HttpStream>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let (connecting, tls, timeout) = (self.tcp.call(url), self.tls.clone(), self.timeout);
        Box::pin(async move {
            let opening = async move {
                let connected = connecting.await;
                let connected = connected.map_err(|error| ConnectError::Unreachable(error.into()))?;
                let stream = connected.into_inner();
                match tls {
                    Some(tls) => tls.connect(stream).await,
                    None => Ok(HttpStream::Plain(stream)),
                }
            };
            let opened = tokio::time::timeout(timeout, opening).await;
            let stream = opened.map_err(|_| ConnectError::TimedOut(timeout))??;
            Ok(TokioIo::new(stream))
        })
    }
}

impl Connection for HttpStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
