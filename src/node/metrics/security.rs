//! Metrics of access keys, the audit log and certificates.

use std::time::SystemTime;

use atoll_auth::audit::AuditLog;
use atoll_cluster::metadata::{AccessRules, Authorizer};
use atoll_net::certificates::HttpsCertificate;
use atoll_runtime::env::TlsCredentialStatus;

use crate::metrics::page::{MetricsPage, label};

/// Renders the time until access keys are rejected as stale. Without `auth.key`, the node has no
/// access keys and reports NaN.
pub(super) fn render_keys(page: &mut MetricsPage, rules: &AccessRules, authorizer: &Authorizer) {
    let auth_key = rules.auth_key.as_ref();
    let valid_for = auth_key
        .and_then(|_| authorizer.keys_valid_for())
        .map_or(f64::NAN, |left| left.as_secs_f64());
    page.help(
        "Time until access keys are rejected if all other regions become unreachable; NaN if unlimited",
    )
    .gauge("iam_validity_remaining_seconds", valid_for);
    page.help("Identity providers whose signing keys could not be fetched in the last attempt")
        .gauge("oidc_unavailable_providers", rules.providers.unavailable());
    page.help("Rejected bearer and web identity tokens from identity providers")
        .counter("oidc_rejected_tokens", rules.providers.rejected_tokens());
}

pub(super) fn render_audit(page: &mut MetricsPage, log: Option<&AuditLog>) {
    let dropped = log.map_or(0, AuditLog::dropped);
    let failures = log.map_or(0, AuditLog::failures);
    page.help("Audit log lines dropped, excluding lines for rejected requests")
        .counter("audit_dropped_lines", dropped);
    page.help("Times that the audit log could not be written or was found to have lost lines")
        .counter("audit_failures", failures);
}

fn timestamp(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_secs()
}

/// Renders HTTPS certificate metrics. The expiry is NaN for plain HTTP.
pub(super) fn render_https(page: &mut MetricsPage, https: Option<&HttpsCertificate>) {
    let expires = https.map_or(f64::NAN, |certificate| timestamp(certificate.expires()) as f64);
    page.help("Expiry of the HTTPS certificate as a Unix timestamp; NaN if HTTPS is disabled")
        .gauge("https_certificate_expiry_timestamp_seconds", expires);
    let is_outdated = https.is_some_and(HttpsCertificate::is_outdated);
    page.help("1 if the HTTPS certificate files cannot be reloaded")
        .gauge("https_certificate_outdated", u8::from(is_outdated));
}

pub(super) fn render_credentials(page: &mut MetricsPage, credentials: &TlsCredentialStatus) {
    page.help("Expiry of this node's certificate as a Unix timestamp")
        .gauge(
            "certificate_expiry_timestamp_seconds",
            timestamp(credentials.expires),
        );
    let cas = credentials
        .authorities
        .iter()
        .map(|ca| (label("authority", &ca.fingerprint), ca));
    let expiries = cas.clone().map(|(labels, ca)| (labels, timestamp(ca.expires)));
    page.help("Expiry of each trusted CA certificate as a Unix timestamp")
        .gauges("ca_expiry_timestamp_seconds", expiries);
    let connections = cas.map(|(labels, ca)| (labels, ca.connections));
    page.help("Connections whose peer certificate was issued by the CA")
        .gauges("ca_connections", connections);
    page.help("Connections rejected or closed because the peer certificate was revoked")
        .counter("revoked_connections", credentials.revoked_connections);
}
