//! Who has signed a request: the library checks signatures, and is given the secrets of our keys for that. The id of a key is its access key
//! id, and its secret the secret access key. Whoever signs with a temporary key counts as the holder of its parent.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3ErrorCode, S3Result};

use crate::api::access;
use crate::api::s3::call::Call;
use crate::api::s3::headers::header_text;
use crate::api::s3::{errors, guard};
use crate::auth::temporary::{self, Parent, TemporaryKey, TokenError};
use crate::auth::{STRANGER_ID, STRANGER_SECRET};
use crate::context::NodeContext;
use crate::context::access::Holder;
use crate::model::access::AccessKeyId;
use crate::ports::clock::Clock as _;

/// Whoever says to have signed a request.
#[derive(Default)]
pub(super) struct Signer {
    /// Their key; none of those who have shown none, or [`STRANGER_ID`]. The check of access takes it, which comes only when the signature is right.
    pub(super) holder: Option<(AccessKeyId, Holder)>,
    /// Which of its secrets is tried: the newest is the first. A key that was rotated has two for a while.
    attempt: usize,
    has_next: bool,
}

impl Signer {
    /// Goes on to the next secret where the last one did not fit; whether there is one.
    pub(super) fn try_next(&mut self) -> bool {
        let is_misfit = self.holder.take().is_some();
        self.attempt += 1;
        is_misfit && std::mem::take(&mut self.has_next)
    }
}

/// Gives the library the secrets of one request.
pub(super) struct Signatures(pub(super) Arc<Call>);

#[async_trait]
impl S3Auth for Signatures {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        self.0.trail.lock().claimed_key = Some(access_key.to_owned());
        if let Some(token) = token(&self.0) {
            return temporary_secret(&self.0, access_key, &token).await;
        }
        if access_key.starts_with(temporary::ID_PREFIX) {
            let detail = "temporary credentials require a session token: send it in x-amz-security-token";
            return Err(errors::error(S3ErrorCode::InvalidToken, detail));
        }
        let context = self.0.api.region.context();
        let unknown = |detail: &str| errors::error(S3ErrorCode::InvalidAccessKeyId, detail);
        if context.access.rules.auth_key.is_none() {
            // It knows no keys, and gives nothing for them.
            return match access_key == STRANGER_ID {
                true => Ok(SecretKey::from(STRANGER_SECRET)),
                false => Err(unknown(
                    "this node cannot verify access keys because it has no auth.key: use \
                     \"anonymous\" as both the access key ID and the secret, or send the request \
                     unsigned",
                )),
            };
        }
        let not_here = || {
            unknown(
                "the access key is unknown or no longer valid: check the key, or request another \
                 from an admin (`atoll key create`)",
            )
        };
        let id = AccessKeyId::parse(access_key).ok_or_else(not_here)?;
        let look = || {
            let now = context.clock.now();
            context.access.signer(id, now, |secret| SecretKey::from(secret))
        };
        let (holder, mut secrets) = find(context, id, look).await?.ok_or_else(not_here)?;
        let mut signer = self.0.signer.lock();
        // One may have ended since the last attempt; there is at least one.
        let attempt = signer.attempt.min(secrets.len() - 1);
        signer.has_next = attempt + 1 < secrets.len();
        signer.holder = Some((id, holder));
        Ok(secrets.swap_remove(attempt))
    }
}

/// What `look` finds of a key, be it one that is on its way here.
async fn find<T>(
    context: &NodeContext,
    id: AccessKeyId,
    look: impl Fn() -> Option<T>,
) -> S3Result<Option<T>> {
    if !context.knows_keys() {
        return Err(errors::error(
            S3ErrorCode::ServiceUnavailable,
            "this node cannot verify the access key because it is still syncing from other \
             regions, or has received nothing from them for too long: try another region",
        ));
    }
    Ok(match look() {
        None => access::wait_for_key(context, id, look).await,
        found => found,
    })
}

/// The token of a temporary key. It does not matter whether it is signed: the secret follows from it. Some clients send an empty one for none.
fn token(call: &Call) -> Option<Cow<'_, str>> {
    let in_form = call.form.get().and_then(|form| form.get(guard::TOKEN_HEADER));
    let token = in_form.or_else(|| header_text(&call.head.headers, guard::TOKEN_HEADER));
    let token = token
        .map(Cow::Borrowed)
        .or_else(|| guard::parameter(&call.head, "X-Amz-Security-Token"));
    token.filter(|token| !token.is_empty())
}

/// The secret of a temporary key, for as long as that is good with which it was made.
async fn temporary_secret(call: &Call, id: &str, token: &str) -> S3Result<SecretKey> {
    let context = call.api.region.context();
    let auth_key = context.access.rules.auth_key.as_deref();
    let (key, secret) = TemporaryKey::read(auth_key, (id, token), context.clock.now()).map_err(|wrong| {
        let code = match wrong {
            TokenError::Expired => S3ErrorCode::ExpiredToken,
            TokenError::Unknown | TokenError::TooLong => S3ErrorCode::InvalidToken,
        };
        errors::error(code, wrong.to_string())
    })?;
    if let Some(parent) = key.parent {
        let look = || {
            let is_it = |secret: &str| Parent::new(parent.id, secret) == parent;
            let (holder, secrets) = context.access.signer(parent.id, context.clock.now(), is_it)?;
            secrets.contains(&true).then_some(holder)
        };
        let holder = find(context, parent.id, look).await?.ok_or_else(|| {
            let detail = "the parent key of these temporary credentials was revoked or rotated, or has \
                 not been replicated to this node yet: get new credentials with AssumeRole";
            errors::error(S3ErrorCode::InvalidToken, detail)
        })?;
        call.signer.lock().holder = Some((parent.id, holder));
    }
    // A request that the library gets twice has the same token.
    let _ = call.temporary.set(key);
    Ok(SecretKey::from(secret))
}
