//! STS `AssumeRole` and `AssumeRoleWithWebIdentity`, which exchange an access key or a JWT for
//! temporary credentials. As in MinIO and Ceph, they are served on the S3 port.
//!
//! s3s verifies the signature, and no state is stored. `auth` validates temporary credentials and
//! `access` enforces their session policies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::audit::AuditCall as AuditedCall;
use atoll_auth::oidc::OidcError;
use atoll_auth::temporary::TemporaryKey;
use atoll_auth::{Parent, SessionOrigin};
use atoll_core::model::limits;
use atoll_core::model::security::Principal;
use atoll_core::model::security::policy::Policy;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::format_wall_time;
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures_util::future::BoxFuture;
use quick_xml::escape::escape;
use ring::digest::{SHA256, digest};
use s3s::route::S3Route;
use s3s::{Body, HttpRequest, S3ErrorCode, S3Request, S3Response};

use crate::audit::{AuditReason, AuditedAccess, AuditedRequest};
use crate::credentials::{self, CallerIdentity};
use crate::s3::protocol::errors::{self, S3Error, S3Result, error};
use crate::s3::protocol::{checksums, forms};
use crate::s3::request::call::Call;
use crate::s3::security::guard;
use crate::s3::security::signature::has_v4_header;
use crate::s3::service_builder;
use crate::{access, parsing, responses};

const XMLNS: &str = "https://sts.amazonaws.com/doc/2011-06-15/";
/// Parameters that clients always send but Atoll ignores. There are no roles to assume, because the
/// access key or token identifies the caller.
const IGNORED: [&str; 3] = ["Version", "RoleArn", "ExternalId"];
const ASSUME_ROLE: &str = "AssumeRole";
const WEB_IDENTITY: &str = "AssumeRoleWithWebIdentity";
/// Maximum number of parameters, which are parsed before authentication. Clients send about ten.
const PARAMETERS_MAX: usize = 128;

type Parameters = BTreeMap<String, String>;

/// Returns whether this is an STS request, recognized as a POST that names no bucket. No S3
/// operation has that form.
pub(in crate::s3) fn is_sts_request(call: &Call) -> bool {
    let head = &call.head;
    head.method == Method::POST
        && head.uri.path() == "/"
        && !forms::is_form(head)
        && call.bucket_in_host().is_none()
}

/// Handles an STS request.
pub(in crate::s3) async fn handle(call: &Arc<Call>) -> S3Result<Response<axum::body::Body>> {
    let body = read_body(call).await?;
    // The parameters are cloned for each signature check.
    call.charge_unidentified(2 * parsing::text_bytes(&body))?;
    let parameters = parameters(call.head.uri.query().unwrap_or_default(), &body)?;
    if parameters
        .get("Action")
        .is_some_and(|action| action == WEB_IDENTITY)
    {
        let mut identity = CallerIdentity::ANONYMOUS;
        let key = web_identity_key(call, parameters, &mut identity).await;
        audit(call, WEB_IDENTITY, &identity, key.as_ref().ok()).await?;
        let document = issue_credentials(call, WEB_IDENTITY, &key?);
        return Ok(responses::raw(
            StatusCode::OK,
            HeaderValue::from_static("text/xml"),
            document,
        ));
    }
    check_signed(call, &body)?;
    loop {
        let mut builder = service_builder(call);
        builder.set_route(AssumeRole(Arc::clone(call), parameters.clone()));
        let request = HttpRequest::from_parts(call.head.clone(), Body::from(body.clone()));
        let response = builder
            .build()
            .call(request)
            .await
            .map_err(|_| errors::internal())?;
        let has_next_secret = call.advance_secret(response.status());
        if !has_next_secret {
            return Ok(response.map(axum::body::Body::new));
        }
    }
}

/// Converts an S3 error document to the STS format.
pub(in crate::s3) fn as_error(document: &str, status: StatusCode, id: &str) -> String {
    let fault = if status.is_server_error() {
        "Receiver"
    } else {
        "Sender"
    };
    let start = format!("<ErrorResponse xmlns=\"{XMLNS}\"><Error><Type>{fault}</Type>");
    let end = format!("</Error><RequestId>{id}</RequestId></ErrorResponse>");
    document.replace("<Error>", &start).replace("</Error>", &end)
}

/// Verifies a web identity token and builds the requested credentials.
async fn web_identity_key(
    call: &Call,
    mut parameters: Parameters,
    identity: &mut CallerIdentity,
) -> S3Result<TemporaryKey> {
    let security = &call.api.security;
    let token = parameters.remove("WebIdentityToken").unwrap_or_default();
    // SDKs send the content of the token file, including any trailing newline.
    let session = security.providers().authenticate(token.trim(), call.now()).await;
    let session = session.map_err(|cause| {
        let (code, status) = match cause {
            OidcError::Invalid(_) | OidcError::Rejected(_) => {
                ("InvalidIdentityToken", StatusCode::UNAUTHORIZED)
            }
            OidcError::Expired => ("ExpiredTokenException", StatusCode::UNAUTHORIZED),
            OidcError::NoRule { .. } => ("AccessDenied", StatusCode::FORBIDDEN),
            OidcError::Unavailable(_) | OidcError::Busy(_) => {
                ("IDPCommunicationError", StatusCode::SERVICE_UNAVAILABLE)
            }
        };
        errors::custom_error(code, status, cause.to_string())
    })?;
    let verified = credentials::resume(security, session.clone()).await?;
    call.signer.lock().holder = Some(verified);
    call.caller(identity)?;
    requested_key(call, Some(session.parent), session.origin.exchanged(), parameters)
}

async fn read_body(call: &Call) -> S3Result<Bytes> {
    guard::check(&call.head)?;
    parsing::hold_unidentified_body(&call.head);
    let admission = Admissions::default().admit(0, None)?;
    let body = call.body.read(&admission, limits::TOKEN_BODY_BYTES_MAX).await;
    body.map_err(|err| match err.code() {
        S3ErrorCode::EntityTooLarge if call.head.headers.contains_key(header::AUTHORIZATION) => {
            policy_too_large()
        }
        _ => err,
    })
}

/// Requires the signature to cover the body. Otherwise an attacker could strip the session policy.
fn check_signed(call: &Call, body: &[u8]) -> S3Result<()> {
    if body.len() > limits::STS_BODY_BYTES_MAX {
        return Err(policy_too_large());
    }
    let headers = &call.head.headers;
    let hash = HEXLOWER.encode(digest(&SHA256, body).as_ref());
    // Without this header, s3s hashes the body itself to verify the signature.
    let is_covered = headers
        .get(checksums::HASH_HEADER)
        .is_none_or(|declared| declared.as_bytes() == hash.as_bytes());
    if !is_covered || !has_v4_header(headers) {
        return Err(not_signed());
    }
    Ok(())
}

/// An s3s route that handles `AssumeRole` after signature verification.
struct AssumeRole(Arc<Call>, Parameters);

impl AssumeRole {
    fn assume(&self, request: S3Request<Body>) -> BoxFuture<'_, s3s::S3Result<S3Response<Body>>> {
        Box::pin(async move {
            let Self(call, parameters) = self;
            let mut identity = CallerIdentity::ANONYMOUS;
            let key = call.caller(&mut identity).and_then(|caller| {
                let signed = request
                    .credentials
                    .as_ref()
                    .filter(|_| request.service.as_deref() == Some("sts"));
                let secret = signed.ok_or_else(not_signed)?.secret_key.expose();
                let parent = match caller.principal {
                    Principal::Key(id) => Some(Parent::key(id, secret)),
                    _ => None,
                };
                requested_key(call, parent, SessionOrigin::new(call.now()), parameters.clone())
            });
            audit(call, ASSUME_ROLE, &identity, key.as_ref().ok()).await?;
            let mut response = S3Response::new(Body::from(issue_credentials(call, ASSUME_ROLE, &key?)));
            response
                .headers
                .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/xml"));
            Ok(response)
        })
    }
}

// Avoids `#[async_trait]`, which is slow to compile here. See "Build time" in CONTRIBUTING.md.
impl S3Route for AssumeRole {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    fn call<'a: 'f, 'f>(
        &'a self,
        request: S3Request<Body>,
    ) -> BoxFuture<'f, s3s::S3Result<S3Response<Body>>> {
        self.assume(request)
    }
}

/// Validates the request parameters and builds the requested temporary credentials.
fn requested_key(
    call: &Call,
    parent: Option<Parent>,
    origin: SessionOrigin,
    mut parameters: Parameters,
) -> S3Result<TemporaryKey> {
    if call.temporary.get().is_some() {
        let detail = "temporary credentials cannot call AssumeRole, which could extend their lifetime or \
             permissions: sign with the parent access key";
        return Err(error(S3ErrorCode::AccessDenied, detail));
    }
    if !matches!(
        parameters.remove("Action").as_deref(),
        Some(ASSUME_ROLE | WEB_IDENTITY)
    ) {
        return Err(bad_request(
            "InvalidAction",
            "the STS action is not supported: use AssumeRole or AssumeRoleWithWebIdentity",
        ));
    }
    let min = limits::TEMPORARY_CREDENTIALS_SECONDS_MIN;
    let max = limits::TEMPORARY_CREDENTIALS_SECONDS_MAX;
    let seconds = parameters
        .remove("DurationSeconds")
        .map_or(Some(limits::TEMPORARY_CREDENTIALS_SECONDS_DEFAULT), |text| {
            text.parse().ok()
        });
    let seconds = seconds
        .filter(|seconds| (min..=max).contains(seconds))
        .ok_or_else(|| invalid(format!("DurationSeconds must be a number from {min} to {max}")))?;
    // MinIO clients omit the session name.
    let session = parameters
        .remove("RoleSessionName")
        .unwrap_or_else(|| "unnamed".to_owned());
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
    let max = limits::ACCESS_KEY_NAME_BYTES_MAX;
    if !(1..=max).contains(&session.len()) || !session.bytes().all(is_allowed) {
        return Err(invalid(format!(
            "RoleSessionName must have 1 to {max} letters, digits or _+=,.@-"
        )));
    }
    let policy = parameters.remove("Policy").as_deref().map(policy).transpose()?;
    access::check_policy_level(&call.api.security, policy.as_ref())?;
    // Reject unknown parameters, which may be intended to restrict permissions. Empty values are
    // allowed because SDKs encode empty lists that way.
    parameters.retain(|name, value| !value.is_empty() && !IGNORED.contains(&name.as_str()));
    if let Some(name) = parameters.keys().next() {
        return Err(invalid(format!(
            "the parameter {name:?} is not supported: remove it, and use Policy to restrict the \
             credentials"
        )));
    }
    Ok(TemporaryKey {
        parent,
        session,
        until: call.now().plus(Duration::from_secs(seconds)),
        policy,
        origin: credentials::issuable(&call.api.security, origin),
    })
}

/// Merges the query and body parameters. Both are signed, and a policy in either must be enforced.
fn parameters(query: &str, body: &[u8]) -> S3Result<Parameters> {
    let mut parameters = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()).chain(form_urlencoded::parse(body)) {
        if parameters.len() == PARAMETERS_MAX {
            return Err(invalid(format!(
                "the request has more than {PARAMETERS_MAX} parameters: send fewer"
            )));
        }
        if parameters.insert(name.to_string(), value.into_owned()).is_some() {
            return Err(invalid(format!(
                "the parameter {name:?} appears twice: send it once"
            )));
        }
    }
    Ok(parameters)
}

fn policy(text: &str) -> S3Result<Policy> {
    // The limit is inclusive.
    if text.len() > limits::SESSION_POLICY_BYTES_MAX {
        return Err(policy_too_large());
    }
    Policy::for_key(text).map_err(|err| {
        bad_request(
            "MalformedPolicyDocument",
            format!("invalid session policy: {err}"),
        )
    })
}

/// Records an STS request in the audit log. Any key with the reader role can request
/// credentials, so logging is rate-limited unless `audit.data` is on.
async fn audit(
    call: &Call,
    action: &str,
    identity: &CallerIdentity,
    key: Option<&TemporaryKey>,
) -> S3Result<()> {
    let describe = || AuditedCall {
        resource: key.map(|key| key.session.clone()).unwrap_or_default(),
        ..call.audited_call(format!("sts.{action}"))
    };
    let security = &call.api.security;
    let needed = AuditedAccess::AUTHENTICATION;
    let mut audited = AuditedRequest::new(
        security,
        &call.head,
        identity,
        needed,
        AuditReason::SecurityEvent,
        describe,
    );
    if let (Some(audited), Some(key)) = (&mut audited, key) {
        let until = format_wall_time(key.until);
        audited.begin(security, &[("until", until.as_str())]).await?;
    }
    call.trail.lock().audited = audited;
    Ok(())
}

/// Issues the credentials and builds the response document.
fn issue_credentials(call: &Call, action: &str, key: &TemporaryKey) -> String {
    let credentials = key.issue(call.api.access.auth_key());
    let user = match &key.parent {
        Some(Parent::User(user)) => format!(
            "<SubjectFromWebIdentityToken>{}</SubjectFromWebIdentityToken><AssumedRoleUser>\
             <Arn>arn:aws:sts:::assumed-role/{id}/{session}</Arn>\
             <AssumedRoleId>{id}:{session}</AssumedRoleId></AssumedRoleUser>",
            escape(user.subject.as_str()),
            id = user.principal.id,
            session = key.session,
        ),
        _ => String::new(),
    };
    format!(
        "<{action}Response xmlns=\"{XMLNS}\"><{action}Result><Credentials>\
         <AccessKeyId>{}</AccessKeyId><SecretAccessKey>{}</SecretAccessKey>\
         <SessionToken>{}</SessionToken><Expiration>{}</Expiration></Credentials>{user}</{action}Result>\
         <ResponseMetadata><RequestId>{}</RequestId></ResponseMetadata></{action}Response>",
        credentials.id,
        credentials.secret,
        credentials.token,
        format_wall_time(key.until),
        call.id
    )
}

fn bad_request(code: &str, detail: impl Into<String>) -> S3Error {
    errors::custom_error(code, StatusCode::BAD_REQUEST, detail)
}

fn invalid(detail: String) -> S3Error {
    bad_request("ValidationError", detail)
}

fn policy_too_large() -> S3Error {
    let max = limits::SESSION_POLICY_BYTES_MAX;
    let detail = format!(
        "the session policy is limited to {max} bytes because it is sent with every request: \
         remove whitespace or use wildcards"
    );
    bad_request("PackedPolicyTooLarge", detail)
}

fn not_signed() -> S3Error {
    let detail = "AssumeRole requires an access key: sign the request with Version 4 in \
         the Authorization header for the service sts, including the hash of the body";
    error(S3ErrorCode::AccessDenied, detail)
}
