//! TLS for peer links: TLS 1.3 only, with mutual authentication and the cluster's CAs as the only
//! roots.
//!
//! Session resumption is disabled because it skips certificate checks, which would admit a node
//! whose certificate has since expired. Links are long-lived, so faster handshakes would gain
//! nothing.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ServerConfig, version};

use super::certificates::{NodeCertificates, client_verifier, provider, roots};

/// The ALPN protocol name. Incompatible changes get a new number.
pub(crate) const ALPN: &[u8] = b"atoll/1";

/// A node's client and server TLS configurations.
pub struct TlsConfigs {
    pub client: ClientConfig,
    pub server: ServerConfig,
}

/// Builds a node's TLS configurations. `time` is the clock for certificate validity checks.
pub fn tls_configs(
    certificates: &NodeCertificates,
    time: &Arc<dyn TimeProvider>,
) -> Result<TlsConfigs, rustls::Error> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::clone(time));
    let mut client = builder
        .with_protocol_versions(&[&version::TLS13])?
        .with_root_certificates(roots(&certificates.cas)?)
        .with_client_auth_cert(certificates.chain.clone(), certificates.key.clone_key())?;
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();

    let builder = ServerConfig::builder_with_details(provider(), Arc::clone(time));
    let mut server = builder
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(client_verifier(&certificates.cas)?)
        .with_single_cert(certificates.chain.clone(), certificates.key.clone_key())?;
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(TlsConfigs { client, server })
}
