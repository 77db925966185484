//! Tests for creating, writing and loading certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::model::ids::{ClusterName, NodeId, RegionId};
use crate::transport::https::test_certificate::TestCertificate;

use super::{
    Authority, CertificateError, CertificateFolder, NodeCertificates, Overwrite, PemPair, Validity,
    create_authority, ensure_dev_certificates, identity_of,
};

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

struct Folder {
    _guard: tempfile::TempDir,
    folder: CertificateFolder,
}

fn empty_folder() -> Folder {
    let guard = tempfile::tempdir().unwrap();
    let folder = CertificateFolder::new(guard.path().join("certs"));
    Folder {
        _guard: guard,
        folder,
    }
}

fn dev_folder() -> Folder {
    let folder = empty_folder();
    ensure_dev_certificates(&folder.folder, cluster("dev"), [name()], now()).unwrap();
    folder
}

fn valid(days: u32) -> Validity {
    Validity::days(now(), days).unwrap()
}

fn certificate(pair: &PemPair) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()
}

fn authority(name: &str) -> Authority {
    let pair = create_authority(cluster(name), valid(3650)).unwrap();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    Authority::new("ca.pem", &certificate(&pair), &key).unwrap()
}

#[test]
fn a_certificate_says_who_its_node_is_and_never_outlives_its_authority() {
    let longest = "n".repeat(crate::model::limits::LABEL_BYTES_MAX);
    for (cluster, region, node) in [("dev", "us-east", "us-east-1"), (&longest, &longest, &longest)] {
        let authority = authority(cluster);
        let pair = authority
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
        assert_eq!(pair.expires, authority.expires());
        let left = identity.certificate_expires.duration_since(now()).unwrap();
        assert!(left > DAY * 3649 && left <= DAY * 3650, "{left:?}");
    }
}

#[test]
fn what_cannot_be_a_certificate_of_a_node_is_refused() {
    let issued = authority("dev").issue("us-east".parse().unwrap(), "node-".parse().unwrap(), valid(1));
    assert!(matches!(issued, Err(CertificateError::NotAHostName { .. })));
    let pair = create_authority(cluster("dev"), valid(1)).unwrap();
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
fn keys_are_for_their_owner_only_and_nothing_is_left_beside_them() {
    let Folder { _guard, folder } = dev_folder();
    let mut names = Vec::new();
    for entry in fs::read_dir(folder.path()).unwrap() {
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
fn dev_renews_what_expires_within_a_week_or_is_damaged_and_nothing_else() {
    let Folder { _guard, folder } = dev_folder();
    let files = folder.node(name().1);
    let (authority, first) = (
        fs::read(&files.authority).unwrap(),
        fs::read(&files.certificate).unwrap(),
    );
    ensure_dev_certificates(&folder, cluster("dev"), [name()], now() + DAY * 357).unwrap();
    assert_eq!(fs::read(&files.certificate).unwrap(), first);

    let later = now() + DAY * 359;
    let renews = || {
        ensure_dev_certificates(&folder, cluster("dev"), [name()], later).unwrap();
        let renewed = NodeCertificates::load(&files, later).unwrap();
        assert!(renewed.identity.certificate_expires > later + DAY * 300);
    };
    renews();
    fs::write(&files.key, "").unwrap();
    renews();
    fs::remove_file(&files.certificate).unwrap();
    renews();
    assert_eq!(fs::read(&files.authority).unwrap(), authority);
}

#[test]
fn dev_issues_anew_when_the_authority_is_new() {
    let Folder { _guard, folder } = dev_folder();
    let files = folder.node(name().1);
    fs::remove_file(&files.authority).unwrap();
    ensure_dev_certificates(&folder, cluster("dev"), [name()], now()).unwrap();
    NodeCertificates::load(&files, now()).unwrap();
}

#[test]
fn dev_refuses_a_folder_of_another_cluster() {
    let Folder { _guard, folder } = dev_folder();
    let error = ensure_dev_certificates(&folder, cluster("other"), [name()], now()).unwrap_err();
    assert!(matches!(error, CertificateError::OtherCluster { .. }), "{error}");
}

#[test]
fn dev_says_when_the_authority_has_expired() {
    let Folder { _guard, folder } = dev_folder();
    let error = ensure_dev_certificates(&folder, cluster("dev"), [name()], now() + DAY * 3651).unwrap_err();
    assert!(error.to_string().contains("ca.pem expired at"), "{error}");
}

#[test]
fn loading_names_the_file_and_the_command() {
    let Folder { _guard, folder } = dev_folder();
    let files = folder.node("us-east-2".parse().unwrap());
    let error = NodeCertificates::load(&files, now()).unwrap_err().to_string();
    assert!(
        error.contains("us-east-2.pem") && error.contains("atoll certs issue"),
        "{error}"
    );

    let files = folder.node(name().1);
    let error = NodeCertificates::load(&files, now() - DAY).unwrap_err();
    assert!(matches!(error, CertificateError::NotYetValid { .. }), "{error}");

    let other = dev_folder();
    let foreign = super::CertificateFiles {
        authority: other.folder.authority_certificate(),
        ..files.clone()
    };
    let error = NodeCertificates::load(&foreign, now()).unwrap_err();
    assert!(
        matches!(error, CertificateError::NotOfAuthority { .. }),
        "{error}"
    );

    let mixed = super::CertificateFiles {
        key: other.folder.node(name().1).key,
        ..files.clone()
    };
    let error = NodeCertificates::load(&mixed, now()).unwrap_err();
    assert!(matches!(error, CertificateError::KeyMismatch { .. }), "{error}");

    fs::write(&files.certificate, "not PEM").unwrap();
    let error = NodeCertificates::load(&files, now()).unwrap_err();
    assert!(matches!(error, CertificateError::NotPem { .. }), "{error}");
}

#[test]
fn an_authority_with_the_key_of_another_issues_nothing() {
    let (Folder { _guard, folder }, other) = (dev_folder(), dev_folder());
    fs::copy(other.folder.authority_key(), folder.authority_key()).unwrap();
    let error = folder.load_authority().err().unwrap();
    assert!(matches!(error, CertificateError::KeyMismatch { .. }), "{error}");
}

#[test]
fn keeping_means_that_nothing_is_written() {
    let Folder { _guard, folder } = dev_folder();
    let (region, node) = name();
    let files = folder.node(node);
    fs::remove_file(&files.certificate).unwrap();
    let key = fs::read(&files.key).unwrap();
    let pair = folder
        .load_authority()
        .unwrap()
        .issue(region, node, valid(1))
        .unwrap();
    let error = folder.write_node(node, &pair, Overwrite::Keep).unwrap_err();
    assert!(
        matches!(&error, CertificateError::Exists { path } if *path == files.key),
        "{error}"
    );
    assert!(!files.certificate.exists());
    assert_eq!(fs::read(&files.key).unwrap(), key);
}

/// Loads the test node's certificates from disk.
fn load(folder: &CertificateFolder) -> Result<NodeCertificates, CertificateError> {
    NodeCertificates::load(&folder.node(name().1), now())
}

#[test]
fn files_are_understood_as_other_tools_and_people_write_them() {
    let Folder { _guard, folder } = dev_folder();
    let files = folder.node(name().1);
    let own = load(&folder).unwrap();
    let (other, expired) = (dev_folder(), empty_folder());
    let past = Validity::days(now() - DAY * 30, 10).unwrap();
    let pair = create_authority(cluster("dev"), past).unwrap();
    expired.folder.write_authority(&pair, Overwrite::Keep).unwrap();
    let read = |path| fs::read_to_string(path).unwrap();
    let authorities =
        [&expired.folder, &other.folder, &folder].map(|folder| read(folder.authority_certificate()));
    let [_, _, good] = authorities.clone();
    for text in [
        // Concatenated without separating newlines.
        authorities
            .clone()
            .map(|text| text.trim_end().to_owned())
            .concat(),
        authorities.concat().replace('\n', "\r\n"),
        format!("\u{feff}{}", authorities.concat()),
        format!("Certificate:\n    Issuer: O=Caf\u{e9}\n{good}"),
        good.lines().map(|line| format!("    {line}\n")).collect(),
        format!("{good}{good}"),
    ] {
        fs::write(&files.authority, &text).unwrap();
        let loaded = load(&folder).unwrap();
        assert!(loaded.authorities.contains(&own.authorities[0]), "{text}");
        let expected = if text.matches("BEGIN").count() == 3 { 2 } else { 1 };
        assert_eq!(
            loaded.authorities.len(),
            expected,
            "each unexpired CA should be loaded once: {text}"
        );
    }
    // Some tools write certificate names in Latin-1.
    fs::write(&files.authority, [b"Issuer: Caf\xe9\n", good.as_bytes()].concat()).unwrap();
    load(&folder).unwrap();

    // A corrupt certificate is reported, never skipped.
    let damaged = authorities.concat().replacen("MII", "M!!", 2);
    fs::write(&files.authority, damaged).unwrap();
    let error = load(&folder).unwrap_err().to_string();
    assert!(
        error.contains("certificate 1 in") && error.contains("ca.pem"),
        "{error}"
    );
    fs::write(
        &files.authority,
        format!("{good}{}", read(files.certificate.clone())),
    )
    .unwrap();
    let error = load(&folder).unwrap_err().to_string();
    assert!(
        error.contains("certificate 2 in") && error.contains("not a CA certificate"),
        "{error}"
    );
}

#[test]
fn keys_are_taken_in_the_form_of_older_tools() {
    use base64::Engine as _;
    let Folder { _guard, folder } = dev_folder();
    let files = folder.node(name().1);
    let PrivateKeyDer::Pkcs8(key) = load(&folder).unwrap().key else {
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
    assert!(matches!(load(&folder).unwrap().key, PrivateKeyDer::Sec1(_)));
}

#[test]
fn intermediate_authorities_may_stand_in_any_order() {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
    let Folder { _guard, folder } = empty_folder();
    let files = folder.node(name().1);
    let authority = |name: &str| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params, KeyPair::generate().unwrap())
    };
    let ((root, root_key), (between, between_key)) =
        (authority("Example Root"), authority("Example Issuing"));
    let root_certificate = root.self_signed(&root_key).unwrap();
    let root = Issuer::new(root, root_key);
    let between_certificate = between.signed_by(&between_key, &root).unwrap();
    let between = Issuer::new(between, between_key);
    let issue = |names: Vec<SanType>| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names = names;
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &between).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        certificate.pem()
    };
    fs::create_dir(folder.path()).unwrap();
    fs::write(&files.authority, root_certificate.pem()).unwrap();
    let uri = SanType::URI("atoll://dev/us-east/us-east-1".try_into().unwrap());
    let dns = SanType::DnsName("us-east-1.us-east.dev.atoll".try_into().unwrap());
    let own = issue(vec![uri.clone(), dns]);
    for text in [
        format!("{own}{}", between_certificate.pem()),
        format!("{}{own}", between_certificate.pem()),
    ] {
        fs::write(&files.certificate, text).unwrap();
        let loaded = load(&folder).unwrap();
        assert_eq!(loaded.chain.len(), 2);
        assert_eq!(loaded.identity.node, name().1);
    }
    fs::write(&files.certificate, &own).unwrap();
    assert!(matches!(
        load(&folder).unwrap_err(),
        CertificateError::NotOfAuthority { .. }
    ));
    // Dialing peers verify the DNS name, so the URI alone is not enough.
    let nameless = issue(vec![uri]);
    fs::write(
        &files.certificate,
        format!("{nameless}{}", between_certificate.pem()),
    )
    .unwrap();
    assert!(matches!(
        load(&folder).unwrap_err(),
        CertificateError::Refused { .. }
    ));
}

#[test]
fn an_authority_that_is_added_issues_and_the_old_one_goes_when_nobody_needs_it() {
    let Folder { _guard, folder } = dev_folder();
    let old = load(&folder).unwrap();
    let pair = create_authority(cluster("dev"), valid(3650)).unwrap();
    folder.add_authority(&pair).unwrap();
    let both = load(&folder).unwrap();
    assert_eq!((both.authorities.len(), &both.chain), (2, &old.chain));
    let error = folder.retire_authorities(now()).unwrap_err().to_string();
    assert!(
        error.contains("us-east-1.pem") && error.contains("--force"),
        "{error}"
    );
    let issued = folder.load_authority().unwrap();
    let pair = issued.issue(name().0, name().1, valid(1)).unwrap();
    folder.write_node(name().1, &pair, Overwrite::Replace).unwrap();
    assert_eq!(folder.retire_authorities(now()).unwrap(), 1);
    let new = load(&folder).unwrap();
    assert_eq!(new.authorities, both.authorities[1..]);
    // Retiring again is a no-op.
    assert_eq!(folder.retire_authorities(now()).unwrap(), 0);
}

#[test]
fn the_certificate_that_clients_see_makes_nobody_a_node() {
    let Folder { _guard, folder } = dev_folder();
    let authorities = load(&folder).unwrap().authorities;
    // This holds even if the certificate has a node's DNS name.
    let hosts = ["us-east-1.us-east.dev.atoll".to_owned()];
    let pair = folder.load_authority().unwrap().issue_https(&hosts, valid(1));
    let chain = [certificate(&pair.unwrap())];
    assert!(super::verify::is_server(&authorities, &chain, now()));
    assert!(super::anchor(&authorities, &chain, now()).is_none());
    assert!(matches!(
        identity_of(&chain[0]),
        Err(CertificateError::Malformed { .. })
    ));
}

#[test]
fn what_clients_see_follows_its_files_unless_they_are_broken() {
    let test = TestCertificate::new();
    let (served, (path, _)) = (test.served(), test.folder.https());
    let days_left = || (served.expires().duration_since(now()).unwrap() + DAY / 2).as_secs() / DAY.as_secs();
    assert_eq!(days_left(), 1);
    test.issue(valid(20));
    served.read_files();
    assert_eq!(days_left(), 20);

    let good = fs::read(&path).unwrap();
    fs::write(&path, &good[..good.len() / 2]).unwrap();
    // The first failure is tolerated because the file may be partially written.
    served.read_files();
    assert!(!served.is_outdated());
    served.read_files();
    assert!(served.is_outdated());
    assert_eq!(days_left(), 20);
    test.issue(Validity::days(now() - DAY * 30, 10).unwrap());
    served.read_files();
    served.read_files();
    assert!(served.is_outdated(), "the new certificate has expired");
    assert_eq!(days_left(), 20);
    test.issue(valid(30));
    served.read_files();
    assert!(!served.is_outdated());
    assert_eq!(days_left(), 30);
}

#[test]
fn an_authority_stays_while_clients_need_it() {
    let test = TestCertificate::new();
    let other = create_authority(cluster("test"), valid(3650)).unwrap();
    test.folder.add_authority(&other).unwrap();
    let error = test.folder.retire_authorities(now()).unwrap_err().to_string();
    assert!(
        error.contains("https.pem") && error.contains("atoll certs https"),
        "{error}"
    );
    test.issue(valid(1));
    assert_eq!(test.folder.retire_authorities(now()).unwrap(), 1);
    // An HTTPS certificate from an unrelated CA does not block retirement.
    let foreign = TestCertificate::new();
    fs::copy(foreign.folder.https().0, test.folder.https().0).unwrap();
    assert_eq!(test.folder.retire_authorities(now()).unwrap(), 0);
}
