//! An HTTPS test certificate for 127.0.0.1, issued by a temporary CA.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::sync::Arc;
use std::time::SystemTime;

use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::{Connect, TlsConnector};

use super::ClientTls;
use crate::certificates::{CertificateDir, HttpsCertificate, Overwrite, Validity, create_ca};

pub struct TestCertificate {
    _guard: TempDir,
    pub dir: CertificateDir,
}

impl Default for TestCertificate {
    fn default() -> Self {
        Self::new()
    }
}

impl TestCertificate {
    pub fn new() -> Self {
        let guard = tempfile::tempdir().unwrap();
        let dir = CertificateDir::new(guard.path());
        let ca = create_ca("test".parse().unwrap(), valid(3650)).unwrap();
        dir.write_ca(&ca, Overwrite::Keep).unwrap();
        let test = Self { _guard: guard, dir };
        test.issue(valid(1));
        test
    }

    /// Replaces the certificate with a newly issued one.
    pub fn issue(&self, validity: Validity) {
        let ca = self.dir.load_ca().unwrap();
        let pair = ca.issue_https(&["127.0.0.1".to_owned()], validity);
        self.dir.write_https(&pair.unwrap(), Overwrite::Replace).unwrap();
    }

    /// Loads the certificate for use by a server.
    pub fn server_certificate(&self) -> Arc<HttpsCertificate> {
        let (certificate, key) = self.dir.https();
        HttpsCertificate::load(certificate, key).unwrap()
    }

    /// Performs the client's TLS handshake on `stream`.
    pub fn connect(&self, stream: TcpStream) -> Connect<TcpStream> {
        TlsConnector::from(self.client_tls().into_config()).connect("127.0.0.1".try_into().unwrap(), stream)
    }

    /// Returns a client configuration that trusts the certificate's CA.
    pub fn client_tls(&self) -> ClientTls {
        ClientTls::new("127.0.0.1", Some(&self.dir.ca_certificate())).unwrap()
    }
}

fn valid(days: u32) -> Validity {
    Validity::days(SystemTime::now(), days).unwrap()
}
