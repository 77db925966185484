//! What an endpoint shows to others and whose certificates it takes. Both follow the files: what is renewed there is used for
//! the next handshake, with no restart and no connection lost.
//!
//! A connection outlives the certificates that it began with, but not the trust in them: when an authority goes, so do the
//! connections that rest on it. Else whoever had its key would stay connected.

use std::sync::{Arc, Weak};
use std::time::SystemTime;

use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Endpoint, ServerConfig};
use rustls::pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use crate::ports::error_chain;
use crate::ports::link::{CloseCode, Credentials, PeerIdentity, TrustedAuthority};

use super::certificates::{NodeCertificates, NodeName, Revoked, Trouble, anchor, authority_of, follow};
use super::config::bound_incoming;
use super::connection::Link;
use super::tls::tls_configs;
use super::{BindError, QuicConfig};

/// What closes a connection whose authority has gone.
const NOT_TRUSTED: &str = "the CA of the peer's certificate is no longer trusted: issue a new certificate with `atoll \
     certs issue --force` and install it on the peer";

/// What closes a connection whose certificate was revoked.
const REVOKED: &str = "the peer's certificate was revoked: issue a new certificate with `atoll certs issue \
     --force` and install it on the peer";

/// The certificates in use, and the connections that rest on them.
pub(super) struct Trust {
    config: QuicConfig,
    state: Mutex<State>,
}

struct State {
    certificates: NodeCertificates,
    client: ClientConfig,
    /// What is wrong with the files now.
    trouble: Trouble,
    connections: Vec<Known>,
    /// What is refused though its authority is trusted. What was ever in the files stays until the node starts again, so that copying them
    /// opens no door for a moment.
    revoked: Revoked,
    /// Connections that were refused or closed for that.
    revoked_connections: u64,
}

/// A connection, and on what it rests.
struct Known {
    link: Weak<Link>,
    chain: Vec<CertificateDer<'static>>,
    since: SystemTime,
    authority: CertificateDer<'static>,
}

impl Trust {
    /// Loads the files; with what to accept by.
    pub(super) fn load(config: &QuicConfig) -> Result<(Self, ServerConfig), BindError> {
        let certificates = NodeCertificates::load(&config.certificates, config.now())?;
        let revoked = config.certificates.revoked()?;
        if revoked.covers(&certificates.chain) {
            return Err(config.certificates.own_is_revoked(&certificates.identity).into());
        }
        let (client, server) = quic_configs(config, &certificates)?;
        let state = State {
            certificates,
            client,
            trouble: Trouble::default(),
            connections: Vec::new(),
            revoked,
            revoked_connections: 0,
        };
        let trust = Self {
            config: config.clone(),
            state: Mutex::new(state),
        };
        Ok((trust, server))
    }

    /// What to dial with.
    pub(super) fn client(&self) -> ClientConfig {
        self.state.lock().client.clone()
    }

    /// Who this node is.
    pub(super) fn identity(&self) -> PeerIdentity {
        self.state.lock().certificates.identity.clone()
    }

    /// What is in use, for people.
    pub(super) fn credentials(&self) -> Credentials {
        let state = self.state.lock();
        let own = anchor(
            &state.certificates.authorities,
            &state.certificates.chain,
            self.config.now(),
        );
        let authorities = state.certificates.authorities.iter().map(|authority| {
            let (fingerprint, expires) = authority_of(authority);
            let rests = |known: &&Known| known.authority == *authority && known.is_open();
            TrustedAuthority {
                fingerprint,
                expires,
                issued_own: own == Some(authority),
                connections: state.connections.iter().filter(rests).count(),
            }
        });
        Credentials {
            expires: state.certificates.identity.certificate_expires,
            authorities: authorities.collect(),
            error: state.trouble.error.clone(),
            revoked_connections: state.revoked_connections,
        }
    }

    /// Takes note of a connection that was just made with these certificates.
    pub(super) fn watch(&self, link: &Arc<Link>, chain: Vec<CertificateDer<'static>>) -> Result<(), String> {
        let since = self.config.now();
        let mut state = self.state.lock();
        if state.revoked.covers(&chain) {
            state.revoked_connections += 1;
            return Err(REVOKED.to_owned());
        }
        let authority = anchor(&state.certificates.authorities, &chain, since);
        let authority = authority.ok_or(NOT_TRUSTED)?.clone();
        state.connections.retain(Known::is_open);
        state.connections.push(Known {
            link: Arc::downgrade(link),
            chain,
            since,
            authority,
        });
        Ok(())
    }

    /// Reads the files from time to time, until `stopped`.
    pub(super) async fn follow_files(self: Arc<Self>, endpoint: Endpoint, stopped: CancellationToken) {
        let interval = self.config.certificates_read_interval;
        let read = move || {
            if let Some(server) = self.read_files() {
                endpoint.set_server_config(Some(server));
            }
            true
        };
        tokio::select! {
            () = stopped.cancelled() => {}
            () = follow(interval, read) => {}
        }
    }

    /// Reads the files; what to accept by from now on, if they have changed.
    fn read_files(&self) -> Option<ServerConfig> {
        let files = &self.config.certificates;
        // First, and whatever else is wrong with the files.
        let revoked = files.revoked().map(|revoked| self.revoke(revoked));
        let read = revoked.and_then(|()| NodeCertificates::load(files, self.config.now()));
        let read = read.and_then(|read| {
            // The node stays who it is.
            NodeName::of(&self.identity()).check(&read.identity, files)?;
            Ok(read)
        });
        let changed = match read {
            Ok(read) => {
                let mut state = self.state.lock();
                if read == state.certificates {
                    state.trouble = Trouble::default();
                    return None;
                }
                drop(state);
                self.change(read)
            }
            Err(error) => Err(error.into()),
        };
        match changed {
            Ok(server) => Some(server),
            Err(error) => {
                self.note_error(&error_chain(&error));
                None
            }
        }
    }

    /// Refuses these from now on.
    fn revoke(&self, revoked: Revoked) {
        let mut state = self.state.lock();
        if !state.revoked.extend(revoked) {
            return;
        }
        let State {
            connections, revoked, ..
        } = &mut *state;
        let closed = connections.extract_if(.., |known| revoked.covers(&known.chain));
        let closed: Vec<Arc<Link>> = closed.filter_map(|known| known.link.upgrade()).collect();
        state.revoked_connections += closed.len() as u64;
        let node = state.certificates.identity.node;
        drop(state);
        tracing::warn!(%node, connections = closed.len(), "certificates were revoked; closing their connections and rejecting new ones");
        for link in closed {
            link.close(CloseCode::Refused, REVOKED);
        }
    }

    /// Uses other certificates from now on; what to accept by.
    pub(super) fn change(&self, certificates: NodeCertificates) -> Result<ServerConfig, BindError> {
        let (client, server) = quic_configs(&self.config, &certificates)?;
        let mut state = self.state.lock();
        let expires = humantime::format_rfc3339_seconds(certificates.identity.certificate_expires);
        let authorities = certificates.authorities.len();
        tracing::info!(node = %certificates.identity.node, %expires, authorities, "reloaded the node certificates");
        let authorities = [
            &certificates.authorities[..],
            &certificates.expired_authorities[..],
        ]
        .concat();
        let (mut kept, mut closed) = (Vec::new(), Vec::new());
        for mut known in std::mem::take(&mut state.connections) {
            // As of the handshake: what has only expired since is no reason to close it.
            match anchor(&authorities, &known.chain, known.since) {
                Some(authority) => {
                    known.authority = authority.clone();
                    kept.push(known);
                }
                None => closed.push(known.link),
            }
        }
        (state.certificates, state.client, state.connections) = (certificates, client, kept);
        state.trouble = Trouble::default();
        drop(state);
        for link in closed.iter().filter_map(Weak::upgrade) {
            link.close(CloseCode::Refused, NOT_TRUSTED);
        }
        Ok(server)
    }

    fn note_error(&self, error: &str) {
        let mut state = self.state.lock();
        if state.trouble.is_new(error) {
            let node = state.certificates.identity.node;
            tracing::warn!(%node, %error, "cannot reload the certificate files; still using the previous certificates");
        }
    }
}

impl Known {
    fn is_open(&self) -> bool {
        self.link.upgrade().is_some_and(|link| !link.is_closed())
    }
}

fn quic_configs(
    config: &QuicConfig,
    certificates: &NodeCertificates,
) -> Result<(ClientConfig, ServerConfig), BindError> {
    let (tls, transports) = (tls_configs(certificates, &config.time)?, config.transports()?);
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls.client)?));
    client.transport_config(transports.dialling);
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls.server)?));
    server.transport_config(transports.accepting);
    bound_incoming(&mut server);
    Ok((client, server))
}
