//! An endpoint's certificate and trusted CAs. Both are reloaded from disk and apply to the next
//! handshake, so renewal needs no restart and drops no connections.
//!
//! A connection survives the expiry of its certificates, but is closed when its CA is removed.
//! Otherwise, an attacker with the CA's key would stay connected.

use std::sync::{Arc, Weak};
use std::time::SystemTime;

use atoll_core::model::ids::RegionId;
use atoll_runtime::env::{CloseCode, PeerIdentity, TlsCredentialStatus, TrustedCa, error_chain};
use atoll_runtime::supervision::Supervisor;
use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Endpoint, ServerConfig, TransportConfig};
use rustls::pki_types::CertificateDer;

use super::certificates::{
    CertificateError, NodeCertificates, NodeName, ReloadErrors, RevocationList, anchor, ca_summary,
    reload_periodically,
};
use super::config::limit_incoming;
use super::link::QuicLink;
use super::tls::tls_configs;
use super::{BindError, QuicConfig};

/// Close reason for a connection whose CA was removed.
const NOT_TRUSTED: &str = "the CA of the peer's certificate is no longer trusted: issue a new certificate with `atoll \
     certs issue --force` and install it on the peer";

/// Close reason for a connection whose certificate was revoked.
pub const REVOKED: &str = "the peer's certificate was revoked: issue a new certificate with `atoll certs issue \
     --force` and install it on the peer";

/// The certificates in use and the connections that depend on them.
pub(super) struct Trust {
    config: QuicConfig,
    dialing_in_region: Arc<TransportConfig>,
    state: Mutex<State>,
}

struct State {
    certificates: NodeCertificates,
    client: ClientConfig,
    reload_errors: ReloadErrors,
    connections: Vec<TrackedConnection>,
    /// All revocations seen since startup. Entries are never removed, so replacing the files cannot
    /// briefly readmit a revoked certificate.
    revoked: RevocationList,
    /// Number of connections rejected or closed because of a revocation.
    revoked_connections: u64,
}

/// A connection, with the certificate chain and CA that authenticated it.
struct TrackedConnection {
    link: Weak<QuicLink>,
    chain: Vec<CertificateDer<'static>>,
    established_at: SystemTime,
    ca: CertificateDer<'static>,
}

impl Trust {
    /// Loads the certificate files. Also returns the initial server configuration.
    pub(super) fn load(config: &QuicConfig) -> Result<(Self, ServerConfig), BindError> {
        let certificates = NodeCertificates::load(&config.certificates, config.now())?;
        let revoked = config.certificates.revoked()?;
        if revoked.covers(&certificates.chain) {
            return Err(config.certificates.revoked_error(&certificates.identity).into());
        }
        let (client, server) = quic_configs(config, &certificates)?;
        let state = State {
            certificates,
            client,
            reload_errors: ReloadErrors::default(),
            connections: Vec::new(),
            revoked,
            revoked_connections: 0,
        };
        let trust = Self {
            config: config.clone(),
            dialing_in_region: config.transports()?.dialing_in_region,
            state: Mutex::new(state),
        };
        Ok((trust, server))
    }

    /// Returns the current configuration for outgoing connections to `region`.
    pub(super) fn client(&self, region: RegionId) -> ClientConfig {
        let state = self.state.lock();
        let mut client = state.client.clone();
        if region == state.certificates.identity.region {
            client.transport_config(Arc::clone(&self.dialing_in_region));
        }
        client
    }

    /// Reads the certificates in use.
    pub(super) fn with_certificates<T>(&self, read: impl FnOnce(&NodeCertificates) -> T) -> T {
        read(&self.state.lock().certificates)
    }

    /// Returns this node's identity.
    pub(super) fn identity(&self) -> PeerIdentity {
        self.state.lock().certificates.identity.clone()
    }

    /// Summarizes the certificates in use, for status output.
    pub(super) fn credentials(&self) -> TlsCredentialStatus {
        let state = self.state.lock();
        let issuer = anchor(
            &state.certificates.cas,
            &state.certificates.chain,
            self.config.now(),
        );
        let authorities = state.certificates.cas.iter().map(|ca| {
            let (fingerprint, expires) = ca_summary(ca);
            let uses_ca = |connection: &&TrackedConnection| connection.ca == *ca && connection.is_open();
            TrustedCa {
                fingerprint,
                expires,
                issued_local_certificate: issuer == Some(ca),
                connections: state.connections.iter().filter(uses_ca).count(),
            }
        });
        TlsCredentialStatus {
            expires: state.certificates.identity.certificate_expires,
            authorities: authorities.collect(),
            error: state.reload_errors.error.clone(),
            revoked_connections: state.revoked_connections,
        }
    }

    /// Starts tracking a new connection. Fails if `chain` is revoked or no longer trusted.
    pub(super) fn track(
        &self,
        link: &Arc<QuicLink>,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<(), String> {
        let established_at = self.config.now();
        let mut state = self.state.lock();
        if state.revoked.covers(&chain) {
            state.revoked_connections += 1;
            return Err(REVOKED.to_owned());
        }
        let ca = anchor(&state.certificates.cas, &chain, established_at)
            .ok_or(NOT_TRUSTED)?
            .clone();
        state.connections.retain(TrackedConnection::is_open);
        state.connections.push(TrackedConnection {
            link: Arc::downgrade(link),
            chain,
            established_at,
            ca,
        });
        Ok(())
    }

    /// Starts a worker that periodically reloads the certificate files.
    pub(super) fn watch_files(self: Arc<Self>, endpoints: Vec<Endpoint>, supervisor: &Supervisor) {
        reload_periodically(supervisor, self.config.certificates_read_interval, move || {
            if let Some(server) = self.reload() {
                for endpoint in &endpoints {
                    endpoint.set_server_config(Some(server.clone()));
                }
            }
        });
    }

    /// Reloads the files. Returns a new server configuration if they have changed and are valid.
    fn reload(&self) -> Option<ServerConfig> {
        let files = &self.config.certificates;
        // Apply revocations first, even if the files are otherwise invalid.
        let revoked = self.reload_revocations();
        let loaded = revoked.and_then(|()| NodeCertificates::load(files, self.config.now()));
        let loaded = loaded.and_then(|loaded| {
            // A reload must not change the node's identity.
            NodeName::from_identity(&self.identity()).check(&loaded.identity, &files.certificate)?;
            Ok(loaded)
        });
        let changed = match loaded {
            Ok(loaded) => {
                let mut state = self.state.lock();
                if loaded == state.certificates {
                    state.reload_errors = ReloadErrors::default();
                    return None;
                }
                drop(state);
                self.replace_certificates(loaded)
            }
            Err(error) => Err(error.into()),
        };
        changed
            .inspect_err(|error| self.record_error(&error_chain(error)))
            .ok()
    }

    /// Adds the revocations in the CA bundle, and closes the affected connections.
    pub(super) fn reload_revocations(&self) -> Result<(), CertificateError> {
        let revoked = self.config.certificates.revoked()?;
        let mut state = self.state.lock();
        if !state.revoked.extend(revoked) {
            return Ok(());
        }
        let State {
            connections, revoked, ..
        } = &mut *state;
        let closed: Vec<Arc<QuicLink>> = connections
            .extract_if(.., |connection| revoked.covers(&connection.chain))
            .filter_map(|connection| connection.link.upgrade())
            .collect();
        state.revoked_connections += closed.len() as u64;
        let node = state.certificates.identity.node;
        drop(state);
        tracing::warn!(%node, connections = closed.len(), "certificates were revoked; closing their connections and rejecting new ones");
        for link in closed {
            link.close(CloseCode::Rejected, REVOKED);
        }
        Ok(())
    }

    /// Switches to `certificates` and closes connections that are no longer trusted. Returns the
    /// new server configuration.
    pub(super) fn replace_certificates(
        &self,
        certificates: NodeCertificates,
    ) -> Result<ServerConfig, BindError> {
        let (client, server) = quic_configs(&self.config, &certificates)?;
        let mut state = self.state.lock();
        let expires = humantime::format_rfc3339_seconds(certificates.identity.certificate_expires);
        let authorities = certificates.cas.len();
        tracing::info!(node = %certificates.identity.node, %expires, authorities, "reloaded the node certificates");
        let authorities = [&certificates.cas[..], &certificates.expired_cas[..]].concat();
        let mut trusted = Vec::new();
        let mut closed = Vec::new();
        for mut connection in std::mem::take(&mut state.connections) {
            // Verify as of the handshake time, so that later expiry does not close the connection.
            match anchor(&authorities, &connection.chain, connection.established_at) {
                Some(ca) => {
                    connection.ca = ca.clone();
                    trusted.push(connection);
                }
                None => closed.push(connection.link),
            }
        }
        state.certificates = certificates;
        state.client = client;
        state.connections = trusted;
        state.reload_errors = ReloadErrors::default();
        drop(state);
        for link in closed.iter().filter_map(Weak::upgrade) {
            link.close(CloseCode::Rejected, NOT_TRUSTED);
        }
        Ok(server)
    }

    fn record_error(&self, error: &str) {
        let mut state = self.state.lock();
        if state.reload_errors.should_report(error) {
            let node = state.certificates.identity.node;
            tracing::warn!(%node, %error, "cannot reload the certificate files; still using the previous certificates");
        }
    }
}

impl TrackedConnection {
    fn is_open(&self) -> bool {
        self.link.upgrade().is_some_and(|link| !link.is_closed())
    }
}

fn quic_configs(
    config: &QuicConfig,
    certificates: &NodeCertificates,
) -> Result<(ClientConfig, ServerConfig), BindError> {
    let tls = tls_configs(certificates, &config.time)?;
    let transports = config.transports()?;
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls.client)?));
    client.transport_config(transports.dialing);
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls.server)?));
    server.transport_config(transports.accepting);
    limit_incoming(&mut server);
    Ok((client, server))
}
