//! Authentication of S3 requests.
//!
//! s3s verifies signatures with the secrets that this module supplies. An Atoll key's ID and secret
//! serve as the S3 access key ID and secret access key. A request signed with temporary credentials
//! is attributed to their parent.

use std::borrow::Cow;
use std::sync::Arc;

use atoll_auth::temporary::{self, CredentialTokenError, TemporaryKey};
use atoll_auth::{ANONYMOUS_ID, ANONYMOUS_SECRET};
use atoll_core::model::security::AccessKeyId;
use atoll_runtime::env::Clock as _;
use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use s3s::S3ErrorCode;
use s3s::auth::{S3Auth, SecretKey};

use crate::credentials::{self, Verified, find_key};
use crate::problem::Code;
use crate::s3::protocol::errors::{self, S3Error, S3Result};
use crate::s3::protocol::headers::header_text;
use crate::s3::request::call::Call;
use crate::s3::security::guard;

/// The access key that a request claims to be signed with, and the state of signature verification.
#[derive(Default)]
pub(in crate::s3) struct Signer {
    /// The claimed identity. `None` for anonymous requests and for [`ANONYMOUS_ID`]. Consumed by
    /// the access check, which runs only if the signature is valid.
    pub(in crate::s3) holder: Option<Verified>,
    /// Index of the secret being tried, newest first. A rotated key has two secrets during its
    /// grace period.
    attempt: usize,
    has_next: bool,
    secrets: Freshness,
}

/// Whether a signature mismatch can be caused by a rotation that this node has not applied yet.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// No secrets were read, or the region has only one node.
    #[default]
    Current,
    Cached,
    /// No cached secret has matched, so the node catches up with its region and starts over.
    Refreshed,
}

impl Signer {
    /// Advances to the access key's next secret. Returns `true` if signature verification failed
    /// with the current secret and there is another secret to try.
    fn try_next(&mut self) -> bool {
        let is_mismatch = self.holder.take().is_some();
        if is_mismatch && !self.has_next && self.secrets == Freshness::Cached {
            self.secrets = Freshness::Refreshed;
            self.attempt = 0;
            return true;
        }
        self.attempt += 1;
        is_mismatch && std::mem::take(&mut self.has_next)
    }
}

impl Call {
    /// Selects the access key's next secret if `status` resulted from a signature mismatch. Returns
    /// whether the signature must be verified again.
    pub(in crate::s3) fn advance_secret(&self, status: StatusCode) -> bool {
        status == StatusCode::FORBIDDEN && self.signer.lock().try_next()
    }
}

/// Supplies s3s with the secrets for one request.
pub(in crate::s3) struct SecretProvider(pub(in crate::s3) Arc<Call>);

impl SecretProvider {
    fn find_secret<'a>(&'a self, access_key: &'a str) -> BoxFuture<'a, s3s::S3Result<SecretKey>> {
        Box::pin(async move {
            let Self(call) = self;
            call.trail.lock().claimed_key = Some(access_key.to_owned());
            if let Some(token) = token(call) {
                return Ok(temporary_secret(call, access_key, &token).await?);
            }
            if temporary::parse_id(access_key).is_some() {
                let detail = "temporary credentials require a session token: send it in x-amz-security-token";
                return Err(errors::error(S3ErrorCode::InvalidToken, detail).into());
            }
            let security = &call.api.security;
            let unknown = |detail: &str| errors::error(S3ErrorCode::InvalidAccessKeyId, detail);
            if security.access.auth_key().is_none() {
                // Without `auth.key` the node cannot verify access keys, so they grant no access.
                return if access_key == ANONYMOUS_ID {
                    Ok(SecretKey::from(ANONYMOUS_SECRET))
                } else {
                    Err(unknown(
                        "this node cannot verify access keys because it has no auth.key: use \
                         \"anonymous\" as both the access key ID and the secret, or send the request \
                         unsigned",
                    )
                    .into())
                };
            }
            let unknown_key = || {
                unknown(
                    "the access key is unknown or no longer valid: check the key, or request another \
                     from an admin (`atoll key create`)",
                )
            };
            let id = AccessKeyId::resolve(access_key).ok_or_else(unknown_key)?;
            let freshness = call.signer.lock().secrets;
            if freshness == Freshness::Refreshed {
                credentials::refresh_keys(security).await.map_err(S3Error::from)?;
            } else if !security.access_keys.groups.is_single_node() {
                call.signer.lock().secrets = Freshness::Cached;
            }
            let lookup = || {
                let now = security.clock.now();
                security.access.signer(id, now, |secret| SecretKey::from(secret))
            };
            let found = find_key(security, id, lookup).await.map_err(S3Error::from)?;
            let (holder, mut secrets) = found.ok_or_else(unknown_key)?;
            let mut signer = call.signer.lock();
            // A secret may have expired since the last attempt, but at least one remains.
            let attempt = signer.attempt.min(secrets.len() - 1);
            signer.has_next = attempt + 1 < secrets.len();
            signer.holder = Some(Verified::key(id, holder));
            Ok(secrets.swap_remove(attempt))
        })
    }
}

// Avoids `#[async_trait]`, which is slow to compile here. See "Build time" in CONTRIBUTING.md.
impl S3Auth for SecretProvider {
    fn get_secret_key<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        access_key: &'b str,
    ) -> BoxFuture<'f, s3s::S3Result<SecretKey>> {
        self.find_secret(access_key)
    }
}

/// Returns the session token of temporary credentials. The signature need not cover the token,
/// because the signing secret is derived from the token. Some clients send an empty token, which is
/// treated as absent.
fn token(call: &Call) -> Option<Cow<'_, str>> {
    let in_form = call.form.get().and_then(|form| form.get(guard::TOKEN_HEADER));
    let token = in_form
        .or_else(|| header_text(&call.head.headers, guard::TOKEN_HEADER))
        .map(Cow::Borrowed)
        .or_else(|| guard::parameter(&call.head, "X-Amz-Security-Token"));
    token.filter(|token| !token.is_empty())
}

/// Returns the signing secret of temporary credentials. Fails if the credentials were issued with
/// an access key secret that is no longer valid.
async fn temporary_secret(call: &Call, id: &str, token: &str) -> S3Result<SecretKey> {
    let security = &call.api.security;
    let auth_key = security.access.auth_key();
    let (key, secret) = TemporaryKey::read(auth_key, (id, token), security.clock.now()).map_err(|err| {
        let code = match err {
            CredentialTokenError::Expired => S3ErrorCode::ExpiredToken,
            CredentialTokenError::Unknown | CredentialTokenError::TooLong => S3ErrorCode::InvalidToken,
        };
        errors::error(code, err.to_string())
    })?;
    if let Some(session) = key.to_session() {
        let verified = credentials::resume(security, session).await;
        let detail = "the credentials were revoked, or their parent key or rule was revoked or rotated, or has \
             not been replicated to this node yet: get new credentials with AssumeRole";
        call.signer.lock().holder = Some(verified.map_err(|problem| match problem.code() {
            Code::Unauthenticated => errors::error(S3ErrorCode::InvalidToken, detail),
            _ => problem.into(),
        })?);
    }
    // If s3s processes the request twice, the token is the same both times.
    let _ = call.temporary.set(key);
    Ok(SecretKey::from(secret))
}
