//! An HTTPS test certificate for 127.0.0.1, issued by a temporary CA.

use std::sync::Arc;
use std::time::SystemTime;

use tempfile::TempDir;

use super::ClientTls;
use crate::transport::certificates::{
    CertificateFolder, HttpsCertificate, Overwrite, Validity, create_authority,
};

pub(crate) struct TestCertificate {
    _guard: TempDir,
    pub(crate) folder: CertificateFolder,
}

impl TestCertificate {
    pub(crate) fn new() -> Self {
        let guard = tempfile::tempdir().unwrap();
        let folder = CertificateFolder::new(guard.path());
        let authority = create_authority("test".parse().unwrap(), valid(3650)).unwrap();
        folder.write_authority(&authority, Overwrite::Keep).unwrap();
        let test = Self {
            _guard: guard,
            folder,
        };
        test.issue(valid(1));
        test
    }

    /// Replaces the certificate with a newly issued one.
    pub(crate) fn issue(&self, validity: Validity) {
        let authority = self.folder.load_authority().unwrap();
        let pair = authority.issue_https(&["127.0.0.1".to_owned()], validity);
        self.folder
            .write_https(&pair.unwrap(), Overwrite::Replace)
            .unwrap();
    }

    /// Loads the certificate for use by a server.
    pub(crate) fn served(&self) -> Arc<HttpsCertificate> {
        let (certificate, key) = self.folder.https();
        HttpsCertificate::load(certificate, key).unwrap()
    }

    /// Returns a client configuration that trusts the certificate's CA.
    pub(crate) fn trusted(&self) -> ClientTls {
        ClientTls::new("127.0.0.1", Some(&self.folder.authority_certificate())).unwrap()
    }
}

fn valid(days: u32) -> Validity {
    Validity::days(SystemTime::now(), days).unwrap()
}
