//! The certificate that clients see: read from its files, and again when they change.
//!
//! It may be of any authority that clients trust, since they check it and nodes do not. It makes nobody a node: those have other names.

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

/// What the HTTP server of a node speaks (ALPN).
const ALPN: &[u8] = b"http/1.1";

/// The certificate of a node's HTTP port, as its files have it.
#[derive(Debug)]
pub struct HttpsCertificate {
    /// The certificate, and intermediate ones between it and an authority, if there are any.
    certificate: PathBuf,
    key: PathBuf,
    shown: Mutex<Shown>,
    trouble: Mutex<Trouble>,
}

/// What clients see.
#[derive(Debug)]
struct Shown {
    key: Arc<CertifiedKey>,
    /// Of it and of the intermediate ones: without one of them it is worth nothing.
    from: SystemTime,
    until: SystemTime,
}

impl HttpsCertificate {
    /// Loads the files.
    pub fn load(certificate: PathBuf, key: PathBuf) -> Result<Arc<Self>, CertificateError> {
        let shown = Shown::read(&certificate, &key)?;
        if !shown.is_valid() {
            // The node does not stay away for that: the other regions need it, too.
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

    /// When clients begin to refuse it.
    pub fn expires(&self) -> SystemTime {
        self.shown.lock().until
    }

    /// Whether its files hold something else that cannot be used.
    pub fn is_outdated(&self) -> bool {
        self.trouble.lock().error.is_some()
    }

    /// What a server needs to show it. Sessions are resumed, unlike those between nodes: the server asks for no certificate that
    /// could have expired since.
    pub fn server_config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        config.alpn_protocols = vec![ALPN.to_vec()];
        Arc::new(config)
    }

    /// Reads the files from time to time, for as long as somebody uses it.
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

    /// Reads the files, and shows what they hold now if that can be used.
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
        // Some tools write the intermediate ones first; in a handshake the server's own must be.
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
