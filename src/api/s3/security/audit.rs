//! Records S3 requests in the audit log. Logging is based on the final response, so it covers
//! requests that are rejected at any stage, including signature verification in s3s.

use atoll_auth::audit::AuditCall as AuditedCall;
use axum::http::{StatusCode, header};

use crate::audit::{AuditReason, AuditedAccess, AuditedRequest};
use crate::credentials::CallerIdentity;
use crate::endpoints::Verb;
use crate::peer_http::RelayedBy;
use crate::s3::objects::lock::BYPASS_HEADER;
use crate::s3::protocol::headers::header_text;
use crate::s3::request::call::Call;
use crate::s3::security::permissions::{RequestedOperation, base_permission};
use crate::s3::security::{guard, sts};

/// The audit state of one S3 request.
#[derive(Default)]
pub(in crate::s3) struct Trail {
    /// The pending audit log entry, which is completed when the response is ready.
    pub(in crate::s3) audited: Option<Box<AuditedRequest>>,
    /// The operation and its caller, known once the signature has been verified.
    pub(in crate::s3) identified: Option<(RequestedOperation, CallerIdentity)>,
    /// The access key ID whose secret was looked up to verify the signature.
    pub(in crate::s3) claimed_key: Option<String>,
    /// Whether any authorization check denied access.
    pub(in crate::s3) has_denial: bool,
}

/// Joins a bucket name and a key with a slash, and escapes the slashes within them.
fn resource<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let escape = |name: &str| name.replace('%', "%25").replace('/', "%2F");
    names.into_iter().map(escape).collect::<Vec<_>>().join("/")
}

impl Call {
    /// Returns the audit log fields common to all S3 requests.
    pub(in crate::s3) fn audited_call(&self, action: String) -> AuditedCall {
        AuditedCall {
            action,
            session: self.temporary.get().map(|key| key.session.clone()),
            request: self.id.clone(),
            via: self.head.extensions.get::<RelayedBy>().map(|by| by.0.to_string()),
            ..AuditedCall::default()
        }
    }

    /// Starts the audit log entry for an authenticated request. Returns `None` if the request is
    /// not logged.
    pub(in crate::s3) fn audited(
        &self,
        requested: &RequestedOperation,
        identity: &CallerIdentity,
        reason: AuditReason,
    ) -> Option<Box<AuditedRequest>> {
        let operation = requested.operation.as_str();
        let writes = Verb::from_method(&self.head.method).is_none_or(Verb::writes);
        let needed = AuditedAccess {
            role: base_permission(operation).role(),
            writes,
        };
        let describe = || {
            let form = self.form.get().filter(|_| operation == "PostObject");
            let key = requested.key.as_deref().or_else(|| form?.get("key"));
            AuditedCall {
                resource: resource(requested.bucket.as_deref().into_iter().chain(key)),
                ..self.audited_call(format!("s3.{operation}"))
            }
        };
        let is_security_event = operation == "PutObjectAcl" || self.head.headers.contains_key(BYPASS_HEADER);
        let reason = if is_security_event {
            AuditReason::SecurityEvent
        } else {
            reason
        };
        let security = &self.api.security;
        let mut audited = AuditedRequest::new(security, &self.head, identity, needed, reason, describe)?;
        if let Some(name) = &requested.bucket {
            let own = audited.naming().namespace(name).ok();
            audited.confine(security, own.map(|own| self.resolve_bucket(own, name)).as_ref());
        }
        Some(audited)
    }

    /// Logs access to an object that is not in the request path, such as the source of a copy. Does
    /// nothing unless `audit.data` is on.
    pub(in crate::s3) fn audit_object(
        &self,
        action: &str,
        (bucket, key, version): (&str, &str, Option<&str>),
        status: StatusCode,
    ) {
        if let Some(audited) = &self.trail.lock().audited {
            let version = version.map(|id| ("versionId".to_owned(), id.to_owned()));
            let step = (action, resource([bucket, key]));
            audited.log_step(&self.api.security, step, version.into_iter().collect(), status);
        }
    }

    /// Logs the outcome of the request. `code` is the S3 error code of the response.
    pub(in crate::s3) async fn end_audit(&self, status: StatusCode, mut code: Option<String>) {
        let trail = std::mem::take(&mut *self.trail.lock());
        // A multi-object delete reports denied keys in a successful response.
        let is_bulk = |(requested, _): &(RequestedOperation, _)| requested.operation == "DeleteObjects";
        if trail.has_denial && trail.identified.as_ref().is_some_and(is_bulk) {
            code.get_or_insert_with(|| "AccessDenied".to_owned());
        }
        let is_denied = match code.as_deref() {
            Some("AccessDenied") => true,
            Some("QuotaExceeded") => false,
            _ => status == StatusCode::FORBIDDEN,
        };
        let audited = trail.audited.or_else(|| match trail.identified {
            Some((requested, identity)) if is_denied => {
                self.audited(&requested, &identity, AuditReason::SecurityEvent)
            }
            None if status.is_client_error() => {
                let claimed = trail.claimed_key.or_else(|| self.key_in_head());
                let has_credentials =
                    claimed.is_some() || self.head.headers.contains_key(header::AUTHORIZATION);
                (is_denied || has_credentials).then(|| self.unauthenticated(claimed))?
            }
            _ => None,
        });
        if let Some(mut audited) = audited {
            audited.set_error(code);
            Box::pin(audited.end(&self.api.security, status, None)).await;
        }
    }

    /// Starts the audit log entry for a request that was rejected before its S3 operation was
    /// determined.
    fn unauthenticated(&self, claimed_key: Option<String>) -> Option<Box<AuditedRequest>> {
        let describe = || {
            let bucket = self.bucket_in_host().unwrap_or_default();
            let path = format!("{bucket}{}", self.head.uri.path());
            let action = if sts::is_sts_request(self) {
                "sts.AssumeRole"
            } else {
                "s3.Authenticate"
            };
            AuditedCall {
                resource: path.trim_start_matches('/').to_owned(),
                parameters: [("method".to_owned(), self.head.method.to_string())].into(),
                ..self.audited_call(action.to_owned())
            }
        };
        let security = &self.api.security;
        let needed = AuditedAccess::AUTHENTICATION;
        let mut audited = AuditedRequest::new(
            security,
            &self.head,
            &CallerIdentity::ANONYMOUS,
            needed,
            AuditReason::SecurityEvent,
            describe,
        )?;
        audited.confine(security, None);
        if let Some(id) = claimed_key {
            audited.set_claimed_key(security, &id);
        }
        Some(audited)
    }

    /// Returns the query parameters for the audit log, without signatures and `x-amz-*` parameters.
    pub(super) fn parameters(&self) -> Vec<(String, String)> {
        let query = self.head.uri.query().unwrap_or_default();
        let pairs = query
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (guard::form_decode(name).into_owned(), value.to_owned()));
        pairs
            .filter(|(name, _)| name != "Signature" && !name.to_ascii_lowercase().contains("x-amz-"))
            .collect()
    }

    /// Returns the access key ID of a version 2 or version 4 signature in the headers or the query.
    pub(in crate::s3) fn key_in_head(&self) -> Option<String> {
        let in_header = header_text(&self.head.headers, header::AUTHORIZATION).and_then(|value| {
            let version_4 = value.split_once("Credential=").map(|(_, rest)| rest);
            version_4.or_else(|| value.strip_prefix("AWS "))
        });
        let mut names = ["X-Amz-Credential", "AWSAccessKeyId"].into_iter();
        let in_query = names.find_map(|name| guard::parameter(&self.head, name));
        let id = in_header.or(in_query.as_deref())?.split(['/', ':']).next()?;
        Some(id.to_owned())
    }
}

impl Drop for Call {
    /// Logs a request whose client disconnected before the response.
    fn drop(&mut self) {
        let trail = std::mem::take(self.trail.get_mut());
        if let Some(audited) = trail.audited {
            audited.disconnected(&self.api.security);
        } else if trail.claimed_key.is_some()
            && trail.identified.is_none()
            && let Some(audited) = self.unauthenticated(trail.claimed_key)
        {
            audited.disconnected(&self.api.security);
        }
    }
}
