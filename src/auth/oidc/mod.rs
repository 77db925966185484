//! OpenID Connect: verifies tokens from identity providers and maps their claims to permissions
//! (decision 0077).
//!
//! Tokens are verified against cached keys, so valid tokens keep working while a provider is down.

mod discovery;
mod jwt;
mod provider;
mod signatures;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::config::{ClaimRule, OidcConfig};
use atoll_core::model::ids::ProviderName;
use atoll_core::model::security::{Grant, Role, UserPrincipal};
use atoll_core::model::time::WallTime;
use atoll_runtime::supervision::{Activity, Backoff, Failure, Schedule, Spec, Supervisor, external};
use futures_util::future::join_all;

use crate::oidc::jwt::Jwt;
use crate::oidc::provider::{TokenSource, VerifiedToken};
use crate::session::{Parent, Session, SessionOrigin};

pub use provider::{CodeFlow, Provider, Refresh, SignedIn, code_challenge};

/// Interval between fetches of the signing keys. Bounds the time for which a withdrawn key is
/// accepted.
const KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const KEY_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// Maximum length of a token from a client. A token with 200 groups takes about 12 KiB.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

/// The reason a token or a sign-in was rejected. Messages never contain a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OidcError {
    #[error("the token {0}: request a new token, or check [[oidc]] in regions.toml")]
    Invalid(&'static str),
    #[error("the token has expired: request a new token from the identity provider")]
    Expired,
    #[error(
        "no [[oidc.rule]] of provider {provider} matches subject {subject:?}: request access from an admin"
    )]
    NoRule { provider: ProviderName, subject: String },
    /// Contains the OAuth error code.
    #[error("the identity provider rejected the request ({0}): sign in again")]
    Rejected(String),
    #[error(
        "identity provider {0} is unavailable or misconfigured: try again later, use an access \
         key, or check the node's log"
    )]
    Unavailable(ProviderName),
    #[error("too many requests are waiting for the keys of identity provider {0}: retry in a second")]
    Busy(ProviderName),
}

/// The identity providers that a node trusts.
#[derive(Debug, Default)]
pub struct Providers {
    providers: Vec<Provider>,
    rejected_tokens: AtomicU64,
}

impl Providers {
    /// Loads the keys cached in the data directory. Does not contact any provider.
    pub fn new(configs: &[OidcConfig], data: &Path) -> Self {
        Self {
            providers: configs.iter().map(|config| Provider::new(config, data)).collect(),
            rejected_tokens: AtomicU64::new(0),
        }
    }

    /// Starts the worker that keeps the signing keys up to date.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(KEY_REFRESH_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_periodic(
            Spec::new("oidc-keys"),
            schedule.retry(KEY_RETRY),
            self,
            Self::refresh_keys,
        );
    }

    async fn refresh_keys(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let mut fetches = Vec::new();
        for provider in &self.providers {
            fetches.push(provider.discovery.refresh());
        }
        let results = join_all(fetches).await;
        results
            .into_iter()
            .try_for_each(|result| result.map_err(external))
    }

    /// Returns the providers that offer interactive sign-in.
    pub fn interactive(&self) -> impl Iterator<Item = &Provider> {
        self.providers
            .iter()
            .filter(|provider| provider.config.client_id.is_some())
    }

    /// Returns the claim mapping rules of all providers.
    pub fn rules(&self) -> impl Iterator<Item = &ClaimRule> {
        self.providers.iter().flat_map(|provider| &provider.config.rules)
    }

    /// Returns a user's permissions, or `None` if this node's configuration does not have the rule.
    pub fn grant_of(&self, user: UserPrincipal) -> Option<Grant> {
        let mut grant = self.rules().find(|rule| rule.id == user.rule)?.grant.clone();
        if self.needs_mfa(user) {
            grant.role = Role::Writer;
        }
        Some(grant)
    }

    /// Returns whether the admin role is withheld because the user signed in without multi-factor
    /// authentication.
    pub fn needs_mfa(&self, user: UserPrincipal) -> bool {
        let requires_mfa = |Provider { config, .. }: &Provider| {
            let rule = config.rules.iter().find(|rule| rule.id == user.rule);
            !config.admin_mfa.is_empty() && rule.is_some_and(|rule| rule.grant.role == Role::Admin)
        };
        !user.has_mfa && self.providers.iter().any(requires_mfa)
    }

    /// Verifies a bearer or web identity token. The returned session expires with the token.
    pub async fn authenticate(&self, token: &str, now: WallTime) -> Result<Session, OidcError> {
        self.verify(token, now).await.inspect_err(|_| {
            self.rejected_tokens.fetch_add(1, Ordering::Relaxed);
        })
    }

    async fn verify(&self, token: &str, now: WallTime) -> Result<Session, OidcError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(OidcError::Invalid("is longer than 64 KiB"));
        }
        let jwt = Jwt::parse(token)?;
        let provider = self
            .providers
            .iter()
            .find(|provider| jwt.claimed_issuer() == provider.config.issuer)
            .ok_or(OidcError::Invalid("is from an unknown issuer"))?;
        let VerifiedToken { user, until, claims } = provider.verify(&jwt, TokenSource::Client, now).await?;
        let issued_ms = claims["iat"].as_f64().unwrap_or_default() * 1000.0;
        let issued_at = WallTime::from_millis((issued_ms as u64).min(until.as_millis()));
        let (signed_text, _) = token.rsplit_once('.').unwrap_or_default();
        Ok(Session {
            origin: SessionOrigin::of_token(signed_text, issued_at),
            parent: Parent::User(Box::new(user)),
            until,
        })
    }

    /// Returns the number of rejected bearer and web identity tokens.
    pub fn rejected_tokens(&self) -> u64 {
        self.rejected_tokens.load(Ordering::Relaxed)
    }

    /// Returns the number of providers whose most recent key fetch failed.
    pub fn unavailable(&self) -> usize {
        self.providers
            .iter()
            .filter(|provider| provider.discovery.is_failing())
            .count()
    }
}
