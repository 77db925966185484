//! Loads the HTTPS certificate and reloads it when its files change.
//!
//! Only clients verify this certificate, so it may come from any CA that they trust. It contains no
//! node identity and cannot authenticate a peer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files::{read_certificates, read_key};
use super::followed::{Trouble, follow};
use super::identity::validity_of;
use super::load::place_of_key;
use super::{CertificateError, CertificateFolder, provider};
use crate::ports::error_chain;
use crate::transport::config::CERTIFICATES_READ_INTERVAL_DEFAULT;

/// The ALPN protocol of the HTTP server.
const ALPN: &[u8] = b"http/1.1";

/// The reloadable certificate of a node's HTTP port.
#[derive(Debug)]
pub struct HttpsCertificate {
    /// Path of the certificate and any intermediate certificates.
    certificate: PathBuf,
    key: PathBuf,
    shown: Mutex<Shown>,
    trouble: Mutex<Trouble>,
}

/// The certificate chain and key used for client handshakes.
#[derive(Debug)]
struct Shown {
    key: Arc<CertifiedKey>,
    /// Start of the period in which every certificate in the chain is valid.
    from: SystemTime,
    until: SystemTime,
}

impl HttpsCertificate {
    /// Loads the certificate chain and its key.
    pub fn load(certificate: PathBuf, key: PathBuf) -> Result<Arc<Self>, CertificateError> {
        let shown = Shown::read(&certificate, &key)?;
        if !shown.is_valid() {
            // Start anyway, because other regions also depend on this node.
            let expires = humantime::format_rfc3339_seconds(shown.until);
            tracing::error!(certificate = %certificate.display(), %expires, "the HTTPS certificate is expired or not yet valid, so clients will reject it; \
                 replace the certificate");
        }
        Ok(Arc::new(Self {
            certificate,
            key,
            shown: Mutex::new(shown),
            trouble: Mutex::default(),
        }))
    }

    /// Returns the earliest expiry time in the certificate chain.
    pub fn expires(&self) -> SystemTime {
        self.shown.lock().until
    }

    /// Returns whether the files have changed but could not be reloaded.
    pub fn is_outdated(&self) -> bool {
        self.trouble.lock().error.is_some()
    }

    /// Returns a TLS server configuration that presents this certificate. Unlike on peer
    /// connections, session resumption is enabled, because no client certificate is involved that
    /// could expire.
    pub fn server_config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        config.alpn_protocols = vec![ALPN.to_vec()];
        Arc::new(config)
    }

    /// Spawns a task that periodically reloads the files until the certificate is dropped.
    pub fn follow_files(self: &Arc<Self>) {
        let followed = Arc::downgrade(self);
        let read = move || {
            let certificate = followed.upgrade();
            certificate
                .inspect(|certificate| certificate.read_files())
                .is_some()
        };
        tokio::spawn(follow(CERTIFICATES_READ_INTERVAL_DEFAULT, read));
    }

    /// Reloads the files and switches to the new certificate if it is usable.
    pub(super) fn read_files(&self) {
        let changed = self.change();
        let mut trouble = self.trouble.lock();
        let Err(error) = changed else {
            *trouble = Trouble::default();
            return;
        };
        if trouble.is_new(&error) {
            tracing::warn!(%error, "cannot reload the HTTPS certificate; still serving the previous certificate");
        }
    }

    fn change(&self) -> Result<(), String> {
        let read = Shown::read(&self.certificate, &self.key).map_err(|error| error_chain(&error))?;
        let mut shown = self.shown.lock();
        if read.key.cert == shown.key.cert {
            return Ok(());
        }
        let expires = humantime::format_rfc3339_seconds(read.until);
        if shown.is_valid() && !read.is_valid() {
            let path = self.certificate.display();
            return Err(format!(
                "{path} is expired or not yet valid (expiry time: {expires})"
            ));
        }
        tracing::info!(%expires, "reloaded the HTTPS certificate");
        *shown = read;
        Ok(())
    }
}

impl ResolvesServerCert for HttpsCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.shown.lock().key))
    }
}

impl Shown {
    fn read(certificate: &Path, key_path: &Path) -> Result<Self, CertificateError> {
        let folder = CertificateFolder::new(certificate.parent().unwrap_or(Path::new(".")));
        let command = folder.https_command();
        let mut chain = read_certificates(certificate, &command)?;
        let key = read_key(key_path, &command)?;
        let mismatch = || CertificateError::KeyMismatch {
            path: certificate.to_owned(),
            key: key_path.to_owned(),
            command: command.clone(),
        };
        // Some tools write the intermediates first, but TLS requires the leaf certificate first.
        let own = place_of_key(&chain, &key).ok_or_else(mismatch)?;
        chain[..=own].rotate_right(1);
        let (mut from, mut until) = validity_of(&certificate.display().to_string(), &chain[0])?;
        for issuer in &chain[1..] {
            let (begins, ends) = validity_of(&certificate.display().to_string(), issuer)?;
            (from, until) = (from.max(begins), until.min(ends));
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
