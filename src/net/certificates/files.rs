//! The files in a certificate directory: `ca.pem`, `ca.key`, and `NODE.pem` and `NODE.key` for each
//! node.
//!
//! `ca.pem` contains all trusted CAs. `ca.key` is the private key of the issuing CA.
//!
//! Files are written atomically, and keys are created with mode 0600. A key is written before its
//! certificate, so a certificate never exists without a key.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_runtime::env::PeerIdentity;
use pem::{EncodeConfig, LineEnding, Pem};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::identity::{ca_cluster, fingerprint_of, has_online_issuer};
use super::verify::{self, index_matching_key};
use super::{CertificateAuthority, CertificateError, PemPair, RevocationList, revoked};

/// Only the owner may read a private key.
pub(super) const KEY_MODE: u32 = 0o600;
pub(super) const CERTIFICATE_MODE: u32 = 0o644;

/// Whether existing files may be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overwrite {
    /// Fail if a file exists.
    Keep,
    /// Overwrite existing files.
    Replace,
}

/// Paths of a node's TLS files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The bundle of trusted CA certificates.
    pub ca: PathBuf,
    /// The node certificate and any intermediate certificates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Reads the revocation list from the CA bundle.
    pub(crate) fn revoked(&self) -> Result<RevocationList, CertificateError> {
        let text = read_pem(&self.ca, &self.dir().init_command(None))?;
        RevocationList::parse(&text).map_err(|line| CertificateError::InvalidRevocationLine {
            path: self.ca.clone(),
            line: line.to_owned(),
        })
    }

    /// Returns the directory containing the node certificate. Used to build the commands that error
    /// messages suggest.
    pub(super) fn dir(&self) -> CertificateDir {
        CertificateDir::new(self.certificate.parent().unwrap_or(Path::new(".")))
    }

    /// Returns the error reporting that this node's certificate was revoked.
    pub(crate) fn revoked_error(&self, identity: &PeerIdentity) -> CertificateError {
        let command = self.dir().issue_command(Some((identity.region, identity.node)));
        CertificateError::Revoked {
            path: self.certificate.clone(),
            authority: self.ca.clone(),
            command: format!("{command} --force"),
        }
    }
}

/// A directory containing one cluster's certificates.
#[derive(Debug, Clone)]
pub struct CertificateDir {
    dir: PathBuf,
}

impl CertificateDir {
    /// Creates a handle for the certificate directory `dir`. The directory itself is created when
    /// the first file is written.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the CA bundle, which every node needs.
    pub fn ca_certificate(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the path of the CA key, which is needed only to issue certificates.
    pub fn ca_key(&self) -> PathBuf {
        self.dir.join("ca.key")
    }

    /// Returns the paths of the files that a node needs.
    pub fn node(&self, node: NodeId) -> CertificateFiles {
        CertificateFiles {
            ca: self.ca_certificate(),
            certificate: self.dir.join(format!("{node}.pem")),
            key: self.dir.join(format!("{node}.key")),
        }
    }

    /// Returns the paths of the HTTPS certificate and its key.
    pub fn https(&self) -> (PathBuf, PathBuf) {
        (self.dir.join("https.pem"), self.dir.join("https.key"))
    }

    pub fn write_ca(&self, pair: &PemPair, overwrite: Overwrite) -> Result<(), CertificateError> {
        self.write_pair(&self.ca_certificate(), &self.ca_key(), pair, overwrite)
    }

    pub fn write_node(
        &self,
        node: NodeId,
        pair: &PemPair,
        overwrite: Overwrite,
    ) -> Result<(), CertificateError> {
        let files = self.node(node);
        self.write_pair(&files.certificate, &files.key, pair, overwrite)
    }

    pub fn write_https(&self, pair: &PemPair, overwrite: Overwrite) -> Result<(), CertificateError> {
        let (certificate, key) = self.https();
        self.write_pair(&certificate, &key, pair, overwrite)
    }

    /// Adds a CA to the bundle and makes it the issuing CA.
    pub fn add_ca(&self, pair: &PemPair) -> Result<(), CertificateError> {
        let path = self.ca_certificate();
        let before = read_certificates(&path, &self.init_command(None))?;
        let mut text = self.revoked_lines()?;
        text.extend(before.iter().map(certificate_pem));
        text.push_str(&pair.certificate);
        // In this order, the key matches a CA in the bundle even after a crash.
        write_file(&path, &text, CERTIFICATE_MODE, Overwrite::Replace)?;
        write_file(&self.ca_key(), &pair.key, KEY_MODE, Overwrite::Replace)
    }

    /// Removes all CAs except the issuing CA from the bundle. Returns the number removed.
    pub fn retire_cas(&self, now: SystemTime) -> Result<usize, CertificateError> {
        let (mut cas, issuer_index, _) = self.read_ca()?;
        let ca = [cas.swap_remove(issuer_index)];
        let mut dependents = Vec::new();
        for path in self.node_certificates()? {
            let chain = read_certificates(&path, "atoll certs issue")?;
            // The HTTPS certificate may come from an unrelated CA.
            let is_trusted_by = |cas: &[CertificateDer<'static>]| verify::is_trusted_server(cas, &chain, now);
            if !is_trusted_by(&ca) && is_trusted_by(&cas) {
                dependents.push(path);
            }
        }
        if let Some(first) = dependents.first() {
            let (https_certificate, _) = self.https();
            let command = if *first == https_certificate {
                self.https_command()
            } else {
                format!("{} --force", self.issue_command(None))
            };
            let names: Vec<_> = dependents.iter().map(|path| path.display().to_string()).collect();
            let names = names.join(", ");
            return Err(CertificateError::CaInUse { names, command });
        }
        let [ca] = ca;
        let text = self.revoked_lines()? + &certificate_pem(&ca);
        write_file(
            &self.ca_certificate(),
            &text,
            CERTIFICATE_MODE,
            Overwrite::Replace,
        )?;
        Ok(cas.len())
    }

    /// Adds a revocation to `ca.pem`. A node name revokes all certificates issued to that node so
    /// far. A fingerprint revokes a single certificate.
    pub fn revoke(&self, name: &str, now: SystemTime) -> Result<(), CertificateError> {
        let line = revoked::line_for(name, now).ok_or_else(|| CertificateError::InvalidRevocationTarget {
            name: name.to_owned(),
        })?;
        if revoked::parse_fingerprint(name).is_some() && self.has_online_ca()? {
            return Err(CertificateError::FingerprintChanges);
        }
        let path = self.ca_certificate();
        let text = read_pem(&path, &self.init_command(None))? + "\n";
        if text.contains(&line) {
            return Ok(());
        }
        write_file(&path, &(line + &text), CERTIFICATE_MODE, Overwrite::Replace)
    }

    /// Returns whether the bundle contains an online CA.
    pub fn has_online_ca(&self) -> Result<bool, CertificateError> {
        let cas = read_certificates(&self.ca_certificate(), &self.init_command(None))?;
        Ok(cas.iter().any(|ca| has_online_issuer(ca)))
    }

    /// Returns the SHA-256 fingerprints of the trusted CAs.
    pub fn ca_fingerprints(&self) -> Result<Vec<String>, CertificateError> {
        let cas = read_certificates(&self.ca_certificate(), &self.init_command(None))?;
        Ok(cas.iter().map(|ca| fingerprint_of(ca)).collect())
    }

    /// Returns a node's certificate chain in PEM format, without any other section of its file.
    pub fn read_node_certificate(&self, node: NodeId) -> Result<String, CertificateError> {
        let chain = read_certificates(&self.node(node).certificate, &self.issue_command(None))?;
        Ok(chain.iter().map(certificate_pem).collect())
    }

    fn revoked_lines(&self) -> Result<String, CertificateError> {
        let text = read_pem(&self.ca_certificate(), &self.init_command(None))?;
        Ok(revoked::lines_in(&text))
    }

    /// Returns the sorted paths of all `.pem` files except the CA bundle.
    fn node_certificates(&self) -> Result<Vec<PathBuf>, CertificateError> {
        let read_error = |source| CertificateError::Read {
            path: self.dir.clone(),
            source,
        };
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(read_error)? {
            let path = entry.map_err(read_error)?.path();
            if path.extension().is_some_and(|extension| extension == "pem") && path != self.ca_certificate() {
                found.push(path);
            }
        }
        found.sort();
        Ok(found)
    }

    /// Loads the issuing CA and its key.
    pub fn load_ca(&self) -> Result<CertificateAuthority, CertificateError> {
        let (cas, issuer_index, key) = self.read_ca()?;
        let path = self.ca_certificate().display().to_string();
        CertificateAuthority::new(&path, &cas[issuer_index], &key).map_err(|error| match error {
            CertificateError::Create { .. } => CertificateError::KeyFormat { path: self.ca_key() },
            other => other,
        })
    }

    /// Reads the CA bundle and the CA key. Returns all CA certificates, the index of the issuing CA
    /// among them, and the private key.
    pub(super) fn read_ca(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, usize, PrivateKeyDer<'static>), CertificateError> {
        let command = self.init_command(None);
        let cas = read_certificates(&self.ca_certificate(), &command)?;
        let key = read_key(&self.ca_key(), &command)?;
        match index_matching_key(&cas, &key) {
            Some(issuer_index) => Ok((cas, issuer_index, key)),
            None => Err(CertificateError::KeyMismatch {
                path: self.ca_certificate(),
                key: self.ca_key(),
                command,
            }),
        }
    }

    /// Fails if the directory belongs to a different cluster.
    pub fn check_cluster(&self, expected: ClusterName) -> Result<(), CertificateError> {
        let path = self.ca_certificate();
        let cas = read_certificates(&path, &self.init_command(None))?;
        let found = ca_cluster(&path.display().to_string(), &cas[0])?;
        if found == expected {
            return Ok(());
        }
        Err(CertificateError::ClusterMismatch {
            path,
            found,
            expected,
        })
    }

    /// Returns the command that creates the CA.
    pub fn init_command(&self, cluster: Option<ClusterName>) -> String {
        let cluster = cluster.map_or_else(|| "NAME".to_owned(), |name| name.to_string());
        format!(
            "atoll certs init --cluster {cluster} --dir {}",
            self.dir.display()
        )
    }

    /// Returns the command that issues a node certificate.
    pub fn issue_command(&self, node: Option<(RegionId, NodeId)>) -> String {
        let (region, node) = match node {
            Some((region, node)) => (region.to_string(), node.to_string()),
            None => ("REGION".to_owned(), "NODE".to_owned()),
        };
        format!(
            "atoll certs issue --region {region} --node {node} --dir {}",
            self.dir.display()
        )
    }

    /// Returns the command that issues the HTTPS certificate.
    pub(crate) fn https_command(&self) -> String {
        format!(
            "atoll certs https --host HOST --dir {} --force",
            self.dir.display()
        )
    }

    fn write_pair(
        &self,
        certificate: &Path,
        key: &Path,
        pair: &PemPair,
        overwrite: Overwrite,
    ) -> Result<(), CertificateError> {
        if overwrite == Overwrite::Keep {
            for path in [certificate, key] {
                if path.exists() {
                    return Err(CertificateError::Exists {
                        path: path.to_owned(),
                    });
                }
            }
        }
        self.create()?;
        write_file(key, &pair.key, KEY_MODE, overwrite)?;
        write_file(certificate, &pair.certificate, CERTIFICATE_MODE, overwrite)
    }

    /// Creates the directory, accessible only to its owner, if it is missing.
    pub(super) fn create(&self) -> Result<(), CertificateError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .map_err(|source| CertificateError::Write {
                path: self.dir.clone(),
                source,
            })
    }
}

pub(super) fn write_file(
    path: &Path,
    text: &str,
    mode: u32,
    overwrite: Overwrite,
) -> Result<(), CertificateError> {
    write_atomic(path, text, mode, overwrite).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => CertificateError::Exists {
            path: path.to_owned(),
        },
        _ => CertificateError::Write {
            path: path.to_owned(),
            source,
        },
    })
}

/// Writes a file atomically by syncing a temporary file and moving it into place.
pub fn write_atomic(path: &Path, text: &str, mode: u32, overwrite: Overwrite) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let dir = path.parent().unwrap_or(path);
    let mut temporary = tempfile::Builder::new().make_in(dir, |name| options.open(name))?;
    temporary.as_file_mut().write_all(text.as_bytes())?;
    temporary.as_file().sync_all()?;
    match overwrite {
        Overwrite::Replace => temporary.persist(path)?,
        Overwrite::Keep => match temporary.persist_noclobber(path) {
            // Some file systems support neither exclusive renames nor hard links. The caller has
            // already checked that the target does not exist.
            Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => {
                failed.file.persist(path)?
            }
            persisted => persisted?,
        },
    };
    // Keeps a key and its certificate in order across a power failure. Some file systems cannot
    // sync a directory.
    let _ = fs::File::open(dir).and_then(|dir| dir.sync_all());
    Ok(())
}

pub(super) fn certificate_pem(certificate: &CertificateDer<'_>) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new("CERTIFICATE", certificate.to_vec()), config)
}

/// Reads all certificates from a PEM file, and fails if the file contains none. `command` is the
/// shell command that error messages suggest for creating the file.
pub(super) fn read_certificates(
    path: &Path,
    command: &str,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let text = read_pem(path, command)?;
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
        // Fail on a malformed certificate, because skipping it would go unnoticed until it is
        // needed.
        certificates.push(certificate.map_err(|error| CertificateError::Malformed {
            subject: format!("certificate {} in {}", certificates.len() + 1, path.display()),
            detail: error.to_string(),
        })?);
    }
    if certificates.is_empty() {
        return Err(CertificateError::NotPem {
            path: path.to_owned(),
            expected: "certificate",
            command: command.to_owned(),
        });
    }
    Ok(certificates)
}

/// Reads the private key from a PEM file. `command` is the shell command that error messages
/// suggest for creating the file.
pub(super) fn read_key(path: &Path, command: &str) -> Result<PrivateKeyDer<'static>, CertificateError> {
    let text = read_pem(path, command)?;
    if text.contains("ENCRYPTED") {
        return Err(CertificateError::KeyEncrypted {
            path: path.to_owned(),
        });
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| CertificateError::NotPem {
        path: path.to_owned(),
        expected: "private key",
        command: command.to_owned(),
    })
}

/// Reads a PEM file and normalizes it so that each section starts on its own line, as the parser
/// requires.
///
/// Tolerates missing newlines between concatenated files, byte order marks, indentation, and
/// surrounding text in any encoding.
pub(super) fn read_pem(path: &Path, command: &str) -> Result<String, CertificateError> {
    let bytes = fs::read(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => CertificateError::Missing {
            path: path.to_owned(),
            command: command.to_owned(),
        },
        _ => CertificateError::Read {
            path: path.to_owned(),
            source,
        },
    })?;
    let text = String::from_utf8_lossy(&bytes).replace("-----BEGIN ", "\n-----BEGIN ");
    Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("\n"))
}
