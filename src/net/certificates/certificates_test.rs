//! Tests for creating, writing and loading certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{
    CertificateAuthority, CertificateDir, CertificateError, NodeCertificates, Overwrite, PemPair, Validity,
    create_ca, ensure_dev_certificates, identity_of,
};
use crate::https::test_certificate::TestCertificate;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn now() -> SystemTime {
    SystemTime::now()
}

fn name() -> (RegionId, NodeId) {
    ("us-east".parse().unwrap(), "us-east-1".parse().unwrap())
}

fn cluster(name: &str) -> ClusterName {
    name.parse().unwrap()
}

struct TempCertificateDir {
    _guard: tempfile::TempDir,
    dir: CertificateDir,
}

fn empty_dir() -> TempCertificateDir {
    let guard = tempfile::tempdir().unwrap();
    let dir = CertificateDir::new(guard.path().join("certs"));
    TempCertificateDir { _guard: guard, dir }
}

fn dev_dir() -> TempCertificateDir {
    let dir = empty_dir();
    ensure_dev_certificates(&dir.dir, cluster("dev"), [name()], now()).unwrap();
    dir
}

fn valid(days: u32) -> Validity {
    Validity::days(now(), days).unwrap()
}

fn certificate(pair: &PemPair) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()
}

fn new_ca(name: &str) -> CertificateAuthority {
    let pair = create_ca(cluster(name), valid(3650)).unwrap();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    CertificateAuthority::new("ca.pem", &certificate(&pair), &key).unwrap()
}

#[test]
fn certificate_identifies_node_and_never_outlives_ca() {
    let longest = "n".repeat(atoll_core::model::limits::LABEL_BYTES_MAX);
    for (cluster, region, node) in [("dev", "us-east", "us-east-1"), (&longest, &longest, &longest)] {
        let ca = new_ca(cluster);
        let pair = ca
            .issue(region.parse().unwrap(), node.parse().unwrap(), valid(36_500))
            .unwrap();
        let identity = identity_of(&certificate(&pair)).unwrap();
        assert_eq!(
            (
                identity.cluster.as_str(),
                identity.region.as_str(),
                identity.node.as_str()
            ),
            (cluster, region, node)
        );
        assert_eq!(pair.expires, ca.expires());
        let left = identity.certificate_expires.duration_since(now()).unwrap();
        assert!(left > DAY * 3649 && left <= DAY * 3650, "{left:?}");
    }
}

#[test]
fn invalid_node_certificates_are_rejected() {
    let issued = new_ca("dev").issue("us-east".parse().unwrap(), "node-".parse().unwrap(), valid(1));
    assert!(matches!(issued, Err(CertificateError::NotAHostName { .. })));
    let pair = create_ca(cluster("dev"), valid(1)).unwrap();
    for der in [b"garbage".as_slice(), &certificate(&pair)] {
        assert!(matches!(
            identity_of(der),
            Err(CertificateError::Malformed { .. })
        ));
    }
    for days in [0, 36_501] {
        let validity = Validity::days(now(), days);
        assert!(matches!(validity, Err(CertificateError::ValidDays { .. })));
    }
}

#[test]
fn keys_are_owner_only_and_no_temp_files_remain() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let mut names = Vec::new();
    for entry in fs::read_dir(dir.path()).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if name.ends_with(".key") {
            assert_eq!(
                entry.metadata().unwrap().permissions().mode() & 0o777,
                0o600,
                "{name}"
            );
        }
        names.push(name);
    }
    names.sort();
    assert_eq!(names, ["ca.key", "ca.pem", "us-east-1.key", "us-east-1.pem"]);
}

#[test]
fn dev_renews_only_expiring_or_corrupt_certificates() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let files = dir.node(name().1);
    let ca = fs::read(&files.ca).unwrap();
    let first = fs::read(&files.certificate).unwrap();
    ensure_dev_certificates(&dir, cluster("dev"), [name()], now() + DAY * 357).unwrap();
    assert_eq!(fs::read(&files.certificate).unwrap(), first);

    let later = now() + DAY * 359;
    let assert_renews = || {
        ensure_dev_certificates(&dir, cluster("dev"), [name()], later).unwrap();
        let renewed = NodeCertificates::load(&files, later).unwrap();
        assert!(renewed.identity.certificate_expires > later + DAY * 300);
    };
    assert_renews();
    fs::write(&files.key, "").unwrap();
    assert_renews();
    fs::remove_file(&files.certificate).unwrap();
    assert_renews();
    assert_eq!(fs::read(&files.ca).unwrap(), ca);
}

#[test]
fn dev_reissues_certificates_for_new_ca() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let files = dir.node(name().1);
    fs::remove_file(&files.ca).unwrap();
    ensure_dev_certificates(&dir, cluster("dev"), [name()], now()).unwrap();
    NodeCertificates::load(&files, now()).unwrap();
}

#[test]
fn dev_rejects_another_clusters_dir() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let error = ensure_dev_certificates(&dir, cluster("other"), [name()], now()).unwrap_err();
    assert!(
        matches!(error, CertificateError::ClusterMismatch { .. }),
        "{error}"
    );
}

#[test]
fn dev_reports_expired_ca() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let error = ensure_dev_certificates(&dir, cluster("dev"), [name()], now() + DAY * 3651).unwrap_err();
    assert!(error.to_string().contains("ca.pem expired at"), "{error}");
}

#[test]
fn load_errors_include_file_and_command() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let files = dir.node("us-east-2".parse().unwrap());
    let error = NodeCertificates::load(&files, now()).unwrap_err().to_string();
    assert!(
        error.contains("us-east-2.pem") && error.contains("atoll certs issue"),
        "{error}"
    );

    let files = dir.node(name().1);
    let error = NodeCertificates::load(&files, now() - DAY).unwrap_err();
    assert!(matches!(error, CertificateError::NotYetValid { .. }), "{error}");

    let other = dev_dir();
    let foreign = super::CertificateFiles {
        ca: other.dir.ca_certificate(),
        ..files.clone()
    };
    let error = NodeCertificates::load(&foreign, now()).unwrap_err();
    assert!(matches!(error, CertificateError::UnknownIssuer { .. }), "{error}");

    let mixed = super::CertificateFiles {
        key: other.dir.node(name().1).key,
        ..files.clone()
    };
    let error = NodeCertificates::load(&mixed, now()).unwrap_err();
    assert!(matches!(error, CertificateError::KeyMismatch { .. }), "{error}");

    fs::write(&files.certificate, "not PEM").unwrap();
    let error = NodeCertificates::load(&files, now()).unwrap_err();
    assert!(matches!(error, CertificateError::NotPem { .. }), "{error}");
}

#[test]
fn ca_with_mismatched_key_fails_to_load() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let other = dev_dir();
    fs::copy(other.dir.ca_key(), dir.ca_key()).unwrap();
    let error = dir.load_ca().err().unwrap();
    assert!(matches!(error, CertificateError::KeyMismatch { .. }), "{error}");
}

#[test]
fn keep_mode_writes_nothing_if_a_file_exists() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let (region, node) = name();
    let files = dir.node(node);
    fs::remove_file(&files.certificate).unwrap();
    let key = fs::read(&files.key).unwrap();
    let pair = dir.load_ca().unwrap().issue(region, node, valid(1)).unwrap();
    let error = dir.write_node(node, &pair, Overwrite::Keep).unwrap_err();
    assert!(
        matches!(&error, CertificateError::Exists { path } if *path == files.key),
        "{error}"
    );
    assert!(!files.certificate.exists());
    assert_eq!(fs::read(&files.key).unwrap(), key);
}

/// Loads the test node's certificates from disk.
fn load(dir: &CertificateDir) -> Result<NodeCertificates, CertificateError> {
    NodeCertificates::load(&dir.node(name().1), now())
}

#[test]
fn common_pem_variations_are_accepted() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let files = dir.node(name().1);
    let local = load(&dir).unwrap();
    let other = dev_dir();
    let expired = empty_dir();
    let past = Validity::days(now() - DAY * 30, 10).unwrap();
    let pair = create_ca(cluster("dev"), past).unwrap();
    expired.dir.write_ca(&pair, Overwrite::Keep).unwrap();
    let read = |path| fs::read_to_string(path).unwrap();
    let cas = [&expired.dir, &other.dir, &dir].map(|dir| read(dir.ca_certificate()));
    let [_, _, good] = cas.clone();
    for text in [
        // Concatenated without separating newlines.
        cas.clone().map(|text| text.trim_end().to_owned()).concat(),
        cas.concat().replace('\n', "\r\n"),
        format!("\u{feff}{}", cas.concat()),
        format!("Certificate:\n    Issuer: O=Caf\u{e9}\n{good}"),
        good.lines().map(|line| format!("    {line}\n")).collect(),
        format!("{good}{good}"),
    ] {
        fs::write(&files.ca, &text).unwrap();
        let loaded = load(&dir).unwrap();
        assert!(loaded.cas.contains(&local.cas[0]), "{text}");
        let expected = if text.matches("BEGIN").count() == 3 { 2 } else { 1 };
        assert_eq!(
            loaded.cas.len(),
            expected,
            "each unexpired CA should be loaded once: {text}"
        );
    }
    // Some tools write certificate names in Latin-1.
    fs::write(&files.ca, [b"Issuer: Caf\xe9\n", good.as_bytes()].concat()).unwrap();
    load(&dir).unwrap();

    // A corrupt certificate is reported, never skipped.
    let corrupt = cas.concat().replacen("MII", "M!!", 2);
    fs::write(&files.ca, corrupt).unwrap();
    let error = load(&dir).unwrap_err().to_string();
    assert!(
        error.contains("certificate 1 in") && error.contains("ca.pem"),
        "{error}"
    );
    fs::write(&files.ca, format!("{good}{}", read(files.certificate.clone()))).unwrap();
    let error = load(&dir).unwrap_err().to_string();
    assert!(
        error.contains("certificate 2 in") && error.contains("not a CA certificate"),
        "{error}"
    );
}

#[test]
fn sec1_keys_are_accepted() {
    use base64::Engine as _;
    let TempCertificateDir { _guard, dir } = dev_dir();
    let files = dir.node(name().1);
    let PrivateKeyDer::Pkcs8(key) = load(&dir).unwrap().key else {
        panic!("`atoll certs` writes PKCS #8")
    };
    // Extract the SEC 1 key that the PKCS #8 structure wraps.
    let key = key.secret_pkcs8_der();
    let inner = key
        .windows(5)
        .position(|bytes| bytes == [0x30, 0x6b, 2, 1, 1])
        .unwrap();
    let text = base64::prelude::BASE64_STANDARD.encode(&key[inner..]);
    let parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";
    let text = format!("{parameters}-----BEGIN EC PRIVATE KEY-----\n{text}\n-----END EC PRIVATE KEY-----\n");
    fs::write(&files.key, text).unwrap();
    assert!(matches!(load(&dir).unwrap().key, PrivateKeyDer::Sec1(_)));
}

#[test]
fn intermediate_cas_may_appear_in_any_order() {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
    let TempCertificateDir { _guard, dir } = empty_dir();
    let files = dir.node(name().1);
    let ca = |name: &str| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params, KeyPair::generate().unwrap())
    };
    let (root, root_key) = ca("Example Root");
    let (intermediate, intermediate_key) = ca("Example Issuing");
    let root_certificate = root.self_signed(&root_key).unwrap();
    let root = Issuer::new(root, root_key);
    let intermediate_certificate = intermediate.signed_by(&intermediate_key, &root).unwrap();
    let intermediate = Issuer::new(intermediate, intermediate_key);
    let issue = |names: Vec<SanType>| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names = names;
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &intermediate).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        certificate.pem()
    };
    fs::create_dir(dir.path()).unwrap();
    fs::write(&files.ca, root_certificate.pem()).unwrap();
    let uri = SanType::URI("atoll://dev/us-east/us-east-1".try_into().unwrap());
    let dns = SanType::DnsName("us-east-1.us-east.dev.atoll".try_into().unwrap());
    let local = issue(vec![uri.clone(), dns]);
    for text in [
        format!("{local}{}", intermediate_certificate.pem()),
        format!("{}{local}", intermediate_certificate.pem()),
    ] {
        fs::write(&files.certificate, text).unwrap();
        let loaded = load(&dir).unwrap();
        assert_eq!(loaded.chain.len(), 2);
        assert_eq!(loaded.identity.node, name().1);
    }
    fs::write(&files.certificate, &local).unwrap();
    assert!(matches!(
        load(&dir).unwrap_err(),
        CertificateError::UnknownIssuer { .. }
    ));
    // Dialing peers verify the DNS name, so the URI alone is not enough.
    let without_dns_name = issue(vec![uri]);
    fs::write(
        &files.certificate,
        format!("{without_dns_name}{}", intermediate_certificate.pem()),
    )
    .unwrap();
    assert!(matches!(
        load(&dir).unwrap_err(),
        CertificateError::Rejected { .. }
    ));
}

#[test]
fn new_ca_issues_and_old_ca_retires_once_unused() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let old = load(&dir).unwrap();
    let pair = create_ca(cluster("dev"), valid(3650)).unwrap();
    dir.add_ca(&pair).unwrap();
    let both = load(&dir).unwrap();
    assert_eq!((both.cas.len(), &both.chain), (2, &old.chain));
    let error = dir.retire_cas(now()).unwrap_err().to_string();
    assert!(
        error.contains("us-east-1.pem") && error.contains("--force"),
        "{error}"
    );
    let issued = dir.load_ca().unwrap();
    let pair = issued.issue(name().0, name().1, valid(1)).unwrap();
    dir.write_node(name().1, &pair, Overwrite::Replace).unwrap();
    assert_eq!(dir.retire_cas(now()).unwrap(), 1);
    let new = load(&dir).unwrap();
    assert_eq!(new.cas, both.cas[1..]);
    // Retiring again is a no-op.
    assert_eq!(dir.retire_cas(now()).unwrap(), 0);
}

#[test]
fn https_certificate_cannot_authenticate_a_node() {
    let TempCertificateDir { _guard, dir } = dev_dir();
    let cas = load(&dir).unwrap().cas;
    // This holds even if the certificate has a node's DNS name.
    let hosts = ["us-east-1.us-east.dev.atoll".to_owned()];
    let pair = dir.load_ca().unwrap().issue_https(&hosts, valid(1));
    let chain = [certificate(&pair.unwrap())];
    assert!(super::verify::is_trusted_server(&cas, &chain, now()));
    assert!(super::anchor(&cas, &chain, now()).is_none());
    assert!(matches!(
        identity_of(&chain[0]),
        Err(CertificateError::Malformed { .. })
    ));
}

#[test]
fn https_certificate_reloads_unless_files_are_invalid() {
    let test = TestCertificate::new();
    let served = test.server_certificate();
    let (path, _) = test.dir.https();
    let days_left = || (served.expires().duration_since(now()).unwrap() + DAY / 2).as_secs() / DAY.as_secs();
    assert_eq!(days_left(), 1);
    test.issue(valid(20));
    served.reload();
    assert_eq!(days_left(), 20);

    let good = fs::read(&path).unwrap();
    fs::write(&path, &good[..good.len() / 2]).unwrap();
    // The first failure is tolerated because the file may be partially written.
    served.reload();
    assert!(!served.is_outdated());
    served.reload();
    assert!(served.is_outdated());
    assert_eq!(days_left(), 20);
    test.issue(Validity::days(now() - DAY * 30, 10).unwrap());
    served.reload();
    served.reload();
    assert!(served.is_outdated(), "the new certificate has expired");
    assert_eq!(days_left(), 20);
    test.issue(valid(30));
    served.reload();
    assert!(!served.is_outdated());
    assert_eq!(days_left(), 30);
}

#[test]
fn ca_cannot_retire_while_https_certificate_uses_it() {
    let test = TestCertificate::new();
    let other = create_ca(cluster("test"), valid(3650)).unwrap();
    test.dir.add_ca(&other).unwrap();
    let error = test.dir.retire_cas(now()).unwrap_err().to_string();
    assert!(
        error.contains("https.pem") && error.contains("atoll certs https"),
        "{error}"
    );
    test.issue(valid(1));
    assert_eq!(test.dir.retire_cas(now()).unwrap(), 1);
    // An HTTPS certificate from an unrelated CA does not block retirement.
    let foreign = TestCertificate::new();
    fs::copy(foreign.dir.https().0, test.dir.https().0).unwrap();
    assert_eq!(test.dir.retire_cas(now()).unwrap(), 0);
}
