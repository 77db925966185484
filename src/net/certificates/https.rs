//! Loads the HTTPS certificate and reloads it when its files change.
//!
//! Only clients verify this certificate, so it may come from any CA that they trust. It contains no
//! node identity and cannot authenticate a peer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::Supervisor;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files::{read_certificates, read_key};
use super::identity::validity_of;
use super::reload::{RELOAD_INTERVAL, ReloadErrors, reload_periodically};
use super::verify::index_matching_key;
use super::{CertificateDir, CertificateError, Validity, provider};

/// The ALPN protocol of the HTTP server.
const ALPN: &[u8] = b"http/1.1";

/// The reloadable certificate of a node's HTTP port.
#[derive(Debug)]
pub struct HttpsCertificate {
    /// Path of the certificate and any intermediate certificates.
    certificate: PathBuf,
    key: PathBuf,
    served: Mutex<ServedCertificate>,
    reload_errors: Mutex<ReloadErrors>,
}

/// The certificate chain and key used for client handshakes.
#[derive(Debug)]
struct ServedCertificate {
    key: Arc<CertifiedKey>,
    /// Start of the period in which every certificate in the chain is valid.
    from: SystemTime,
    until: SystemTime,
}

impl HttpsCertificate {
    /// Loads the certificate chain and its key.
    pub fn load(certificate: PathBuf, key: PathBuf) -> Result<Arc<Self>, CertificateError> {
        let served = ServedCertificate::read(&certificate, &key)?;
        if !served.is_valid() {
            // Start anyway, because other regions also depend on this node.
            let expires = humantime::format_rfc3339_seconds(served.until);
            tracing::error!(certificate = %certificate.display(), %expires, "the HTTPS certificate is expired or not yet valid, so clients will reject it; \
                 replace the certificate");
        }
        Ok(Arc::new(Self {
            certificate,
            key,
            served: Mutex::new(served),
            reload_errors: Mutex::default(),
        }))
    }

    /// Returns the earliest expiry time in the certificate chain.
    pub fn expires(&self) -> SystemTime {
        self.served.lock().until
    }

    /// Returns whether the files have changed but could not be reloaded.
    pub fn is_outdated(&self) -> bool {
        self.reload_errors.lock().error.is_some()
    }

    /// Returns a TLS server configuration that presents this certificate.
    ///
    /// Session resumption is enabled, unlike on peer connections. Resumption is safe here because
    /// HTTPS clients present no certificate that could expire between sessions.
    pub fn server_config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        config.alpn_protocols = vec![ALPN.to_vec()];
        Arc::new(config)
    }

    /// Starts a worker that periodically reloads the files.
    pub fn watch_files(self: &Arc<Self>, supervisor: &Supervisor) {
        let certificate = Arc::clone(self);
        reload_periodically(supervisor, RELOAD_INTERVAL, move || certificate.reload());
    }

    /// Reloads the files and switches to the new certificate if it is usable.
    pub(super) fn reload(&self) {
        let changed = self.try_reload();
        let mut reload_errors = self.reload_errors.lock();
        let Err(error) = changed else {
            *reload_errors = ReloadErrors::default();
            return;
        };
        if reload_errors.should_report(&error) {
            tracing::warn!(%error, "cannot reload the HTTPS certificate; still serving the previous certificate");
        }
    }

    fn try_reload(&self) -> Result<(), String> {
        let loaded =
            ServedCertificate::read(&self.certificate, &self.key).map_err(|error| error_chain(&error))?;
        let mut served = self.served.lock();
        if loaded.key.cert == served.key.cert {
            return Ok(());
        }
        let expires = humantime::format_rfc3339_seconds(loaded.until);
        if served.is_valid() && !loaded.is_valid() {
            let path = self.certificate.display();
            return Err(format!(
                "{path} is expired or not yet valid (expiry time: {expires})"
            ));
        }
        tracing::info!(%expires, "reloaded the HTTPS certificate");
        *served = loaded;
        Ok(())
    }
}

impl ResolvesServerCert for HttpsCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.served.lock().key))
    }
}

impl ServedCertificate {
    fn read(certificate: &Path, key_path: &Path) -> Result<Self, CertificateError> {
        let dir = CertificateDir::new(certificate.parent().unwrap_or(Path::new(".")));
        let command = dir.https_command();
        let mut chain = read_certificates(certificate, &command)?;
        let key = read_key(key_path, &command)?;
        let mismatch = || CertificateError::KeyMismatch {
            path: certificate.to_owned(),
            key: key_path.to_owned(),
            command: command.clone(),
        };
        // Some tools write the intermediates first, but TLS requires the leaf certificate first.
        let leaf_index = index_matching_key(&chain, &key).ok_or_else(mismatch)?;
        chain[..=leaf_index].rotate_right(1);
        let Validity { mut from, mut until } = validity_of(&certificate.display().to_string(), &chain[0])?;
        for issuer in &chain[1..] {
            let validity = validity_of(&certificate.display().to_string(), issuer)?;
            from = from.max(validity.from);
            until = until.min(validity.until);
        }
        let key = provider().key_provider.load_private_key(key);
        let key = CertifiedKey::new(chain, key.map_err(|_| mismatch())?);
        Ok(Self {
            key: Arc::new(key),
            from,
            until,
        })
    }

    fn is_valid(&self) -> bool {
        (self.from..=self.until).contains(&SystemTime::now())
    }
}
