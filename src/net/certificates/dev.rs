//! Certificates for `atoll dev`, created automatically and reused while they remain valid.

use std::time::{Duration, SystemTime};

use atoll_core::model::ids::{ClusterName, NodeId, RegionId};

use super::ca::create_ca;
use super::{CertificateDir, CertificateError, NodeCertificates, Overwrite, Validity};

/// CA validity in days, long enough that the CA of a development cluster never needs renewal.
const CA_VALID_DAYS: u32 = 3650;

const NODE_VALID_DAYS: u32 = 365;

/// Node certificates that expire within this period are renewed. This lets an `atoll dev` cluster
/// run for days without an expired certificate breaking its links.
const RENEWAL_WINDOW: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Creates the CA in `dir` if it is missing, and issues any node certificates that are missing,
/// unusable or expire within 7 days of `now`. Other files are unchanged.
pub fn ensure_dev_certificates(
    dir: &CertificateDir,
    cluster: ClusterName,
    nodes: impl IntoIterator<Item = (RegionId, NodeId)>,
    now: SystemTime,
) -> Result<(), CertificateError> {
    if !dir.ca_certificate().exists() {
        let pair = create_ca(cluster, Validity::days(now, CA_VALID_DAYS)?)?;
        // A key without a certificate is left over from an interrupted start and can be replaced.
        dir.write_ca(&pair, Overwrite::Replace)?;
    }
    dir.check_cluster(cluster)?;
    for (region, node) in nodes {
        if is_usable(dir, region, node, now)? {
            continue;
        }
        let ca = dir.load_ca()?;
        let pair = ca.issue(region, node, Validity::days(now, NODE_VALID_DAYS)?)?;
        dir.write_node(node, &pair, Overwrite::Replace)?;
    }
    Ok(())
}

/// Returns whether a node's certificate is valid and not yet due for renewal.
fn is_usable(
    dir: &CertificateDir,
    region: RegionId,
    node: NodeId,
    now: SystemTime,
) -> Result<bool, CertificateError> {
    let files = dir.node(node);
    let is_invalid_ca = |error: &CertificateError| match error {
        CertificateError::Expired { path, .. } | CertificateError::NotYetValid { path, .. } => {
            *path == files.ca
        }
        CertificateError::InvalidRevocationLine { .. } => true,
        _ => false,
    };
    match NodeCertificates::load(&files, now) {
        Ok(loaded) => Ok(loaded.identity.region == region
            && loaded.identity.node == node
            && loaded.identity.certificate_expires >= now + RENEWAL_WINDOW),
        // The CA is invalid, so a new node certificate would not help.
        Err(error) if is_invalid_ca(&error) => Err(error),
        // An unreadable file may still be valid, and the operator may want it back. Do not
        // overwrite it.
        Err(error @ CertificateError::Read { .. }) => Err(error),
        Err(_) => Ok(false),
    }
}
