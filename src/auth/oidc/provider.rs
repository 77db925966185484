//! The client side of OpenID Connect for one provider: token verification, the authorization code
//! flow with PKCE (RFC 7636), and token refresh.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::{OidcConfig, secure_url};
use atoll_core::format::codec;
use atoll_core::model::limits;
use atoll_core::model::security::{UserId, UserPrincipal};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::error_chain;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hyper::http::response::Parts;
use hyper::{Method, Request, header};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;
use url::Url;

use crate::http::{self, BoxError};
use crate::new_secret;
use crate::oidc::OidcError;
use crate::oidc::discovery::{Discovery, Metadata};
use crate::oidc::jwt::Jwt;
use crate::session::{Parent, Session, SessionOrigin, Ticket, User};

/// Maximum length of a subject, as in OpenID Connect Core. Display names are truncated to it.
const SUBJECT_BYTES_MAX: usize = 255;
/// Age at which a session is refreshed. Shorter than the idle timeouts of common providers.
const REFRESH_AFTER: Duration = Duration::from_secs(300);
/// Maximum number of anonymous requests that wait for a fetch. Each holds a connection, a request
/// head and a token.
const WAITING_CLIENTS_MAX: usize = 256;

/// The sender of a token or request.
#[derive(Clone, Copy)]
pub(super) enum TokenSource {
    /// A client that has not been authenticated.
    Client,
    /// The provider's token endpoint.
    Provider,
}

/// The contents of a valid token.
pub(super) struct VerifiedToken {
    pub(super) user: User,
    pub(super) until: WallTime,
    pub(super) claims: Value,
}

/// The secrets of one authorization request.
#[derive(Serialize, Deserialize)]
pub struct CodeFlow {
    pub state: String,
    nonce: String,
    verifier: String,
    redirect_uri: String,
}

/// The state that is needed to renew a session.
#[derive(Serialize, Deserialize)]
pub struct Refresh {
    pub user: User,
    /// Time from which the session should be renewed.
    pub due: WallTime,
    /// Time at which the user's claims were last read from an ID token.
    verified_at: WallTime,
    token: String,
    /// Encoded separately, by [`SessionOrigin::append_to`].
    #[serde(skip)]
    pub origin: SessionOrigin,
}

impl Ticket for Refresh {
    const PURPOSE: &'static str = "refresh";

    fn to_bytes(&self) -> Vec<u8> {
        self.origin.append_to(codec::encode(self))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (ticket, origin) = SessionOrigin::split::<Self>(bytes)?;
        Some(Self { origin, ..ticket })
    }
}

/// The result of a sign-in or a refresh.
pub struct SignedIn {
    pub session: Session,
    /// `None` if the session cannot be renewed.
    pub refresh: Option<Refresh>,
}

impl SignedIn {
    /// Assigns the session and its refresh token to a sign-in.
    #[must_use]
    pub fn with_origin(mut self, origin: SessionOrigin) -> Self {
        self.session.origin = origin;
        if let Some(refresh) = &mut self.refresh {
            refresh.origin = origin;
        }
        self
    }
}

#[derive(Deserialize)]
struct TokenResponse {
    id_token: Option<String>,
    refresh_token: Option<String>,
    error: Option<String>,
}

/// Returns the S256 challenge for a PKCE verifier.
pub fn code_challenge(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))
}

/// A configured identity provider.
#[derive(Debug)]
pub struct Provider {
    pub config: Arc<OidcConfig>,
    pub(super) discovery: Arc<Discovery>,
    waiting_clients: Semaphore,
}

impl Provider {
    pub(super) fn new(config: &OidcConfig, data: &Path) -> Self {
        let config = Arc::new(config.clone());
        Self {
            discovery: Arc::new(Discovery::load(Arc::clone(&config), data)),
            waiting_clients: Semaphore::new(WAITING_CLIENTS_MAX),
            config,
        }
    }

    /// Verifies a token and maps its claims to a user.
    pub(super) async fn verify(
        &self,
        jwt: &Jwt<'_>,
        source: TokenSource,
        now: WallTime,
    ) -> Result<VerifiedToken, OidcError> {
        let config = &*self.config;
        if !config.algorithms.contains(&jwt.algorithm) {
            return Err(OidcError::Invalid("uses an algorithm that is not allowed"));
        }
        let until = jwt.check_period(now)?;
        let mut signer = self
            .discovery
            .cached()
            .and_then(|cached| jwt.signer(&cached.keys));
        if signer.is_none() {
            // The provider may have rotated its keys, possibly without changing the key ID.
            signer = jwt.signer(&self.latest_metadata(source).await?.keys);
        }
        let signer = signer.ok_or(OidcError::Invalid("has an invalid signature"))?;
        let audiences = match source {
            TokenSource::Client => config.audiences.as_slice(),
            TokenSource::Provider => config.client_id.as_slice(),
        };
        let claims = jwt.decode(&signer, &config.issuer, audiences)?;
        let text = |name: &str| claims[name].as_str().filter(|text| !text.is_empty());
        let subject = text("sub").filter(|subject| subject.len() <= SUBJECT_BYTES_MAX);
        let subject = subject.ok_or(OidcError::Invalid("has no valid subject"))?;
        let name = ["preferred_username", "email", "name"]
            .into_iter()
            .find_map(text)
            .unwrap_or(subject);
        let provider = config.name;
        let subject = subject.to_owned();
        let Some(rule) = config.rules.iter().find(|rule| rule.matches(&claims)) else {
            return Err(OidcError::NoRule { provider, subject });
        };
        let principal = UserPrincipal {
            id: UserId::new(&config.issuer, &subject),
            rule: rule.id,
            has_mfa: config.has_mfa(&claims),
        };
        let name = name[..name.floor_char_boundary(SUBJECT_BYTES_MAX)].to_owned();
        let user = User {
            principal,
            provider,
            subject,
            name,
        };
        Ok(VerifiedToken { user, until, claims })
    }

    /// Fetches the metadata, or returns the cached copy if the fetch fails.
    async fn latest_metadata(&self, source: TokenSource) -> Result<Arc<Metadata>, OidcError> {
        let _permit = match source {
            TokenSource::Client => {
                let permit = self.waiting_clients.try_acquire();
                Some(permit.map_err(|_| OidcError::Busy(self.config.name))?)
            }
            TokenSource::Provider => None,
        };
        // The worker reports failures. Logging here would let any client flood the log.
        let _ = self.discovery.refresh().await;
        self.discovery
            .cached()
            .ok_or(OidcError::Unavailable(self.config.name))
    }

    async fn metadata(&self) -> Result<Arc<Metadata>, OidcError> {
        match self.discovery.cached() {
            Some(cached) => Ok(cached),
            None => self.latest_metadata(TokenSource::Client).await,
        }
    }

    fn client_id(&self) -> &str {
        self.config.client_id.as_deref().unwrap_or_default()
    }

    /// Starts a sign-in and returns the URL to which the browser must be redirected.
    pub async fn start_flow(&self, redirect_uri: String) -> Result<(CodeFlow, Url), OidcError> {
        let mut url = secure_url(&self.metadata().await?.authorization_endpoint)
            .ok_or(OidcError::Unavailable(self.config.name))?;
        let flow = CodeFlow {
            state: new_secret(),
            nonce: new_secret(),
            verifier: new_secret(),
            redirect_uri,
        };
        let scopes: Vec<&str> = self.config.scopes.iter().map(String::as_str).collect();
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", self.client_id())
            .append_pair("redirect_uri", &flow.redirect_uri)
            .append_pair("scope", &scopes.join(" "))
            .append_pair("state", &flow.state)
            .append_pair("nonce", &flow.nonce)
            .append_pair("code_challenge", &code_challenge(&flow.verifier))
            .append_pair("code_challenge_method", "S256");
        Ok((flow, url))
    }

    /// Exchanges an authorization code for a session. The caller must have checked `flow.state`.
    pub async fn finish_flow(
        &self,
        flow: &CodeFlow,
        code: &str,
        now: WallTime,
    ) -> Result<SignedIn, OidcError> {
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", flow.redirect_uri.as_str()),
            ("code_verifier", flow.verifier.as_str()),
        ];
        let tokens = self.request_tokens(&form).await?;
        let jwt = Jwt::parse(tokens.id_token.as_deref().unwrap_or_default())?;
        let VerifiedToken { user, claims, .. } = self.verify_id_token(&jwt, now).await?;
        if claims["nonce"] != flow.nonce {
            return Err(OidcError::Invalid("belongs to another sign-in"));
        }
        Ok(self.signed_in(user, tokens.refresh_token, now, now))
    }

    /// Renews a session and applies the user's current claims.
    pub async fn refresh(&self, old: Refresh, now: WallTime) -> Result<SignedIn, OidcError> {
        // The provider's name may have been reassigned to another issuer.
        if old.user.principal.id != UserId::new(&self.config.issuer, &old.user.subject) {
            return Err(OidcError::Invalid("is from an unknown issuer"));
        }
        let form = [
            ("grant_type", "refresh_token"),
            ("refresh_token", old.token.as_str()),
        ];
        let tokens = self.request_tokens(&form).await?;
        let token = tokens.refresh_token.or(Some(old.token));
        let Some(id_token) = tokens.id_token else {
            // An ID token is optional in this response, but stale claims must not last forever.
            let is_recent = now.millis_since(old.verified_at) < limits::LOGIN_SECONDS * 1000;
            let signed_in = self.signed_in(old.user, token, old.verified_at, now);
            return is_recent.then_some(signed_in).ok_or(OidcError::Expired);
        };
        let jwt = Jwt::parse(&id_token)?;
        let VerifiedToken { mut user, claims, .. } = self.verify_id_token(&jwt, now).await?;
        if user.subject != old.user.subject {
            return Err(OidcError::Invalid("belongs to another user"));
        }
        // A refresh is not a new authentication, and some providers omit these claims.
        if claims["amr"].is_null() && claims["acr"].is_null() {
            user.principal.has_mfa = old.user.principal.has_mfa;
        }
        Ok(self.signed_in(user, token, now, now))
    }

    async fn verify_id_token(&self, jwt: &Jwt<'_>, now: WallTime) -> Result<VerifiedToken, OidcError> {
        let token = self.verify(jwt, TokenSource::Provider, now).await?;
        let party = token.claims.get("azp");
        if party.is_some_and(|party| party != self.client_id()) {
            return Err(OidcError::Invalid("is for another client"));
        }
        Ok(token)
    }

    fn signed_in(&self, user: User, token: Option<String>, verified_at: WallTime, now: WallTime) -> SignedIn {
        let lifetime = self.config.session_lifetime;
        let due = now.plus(REFRESH_AFTER.min(lifetime / 2));
        SignedIn {
            refresh: token.map(|token| Refresh {
                user: user.clone(),
                due,
                verified_at,
                origin: SessionOrigin::default(),
                token,
            }),
            session: Session {
                parent: Parent::User(Box::new(user)),
                until: now.plus(lifetime),
                origin: SessionOrigin::default(),
            },
        }
    }

    async fn request_tokens(&self, form: &[(&str, &str)]) -> Result<TokenResponse, OidcError> {
        let metadata = self.metadata().await?;
        let provider = self.config.name;
        match Box::pin(self.post(&metadata, form)).await {
            Ok(TokenResponse {
                error: Some(code), ..
            }) => Err(OidcError::Rejected(code)),
            Ok(tokens) => Ok(tokens),
            Err(error) => {
                tracing::warn!(%provider, error = error_chain(&*error), "a token request failed");
                Err(OidcError::Unavailable(provider))
            }
        }
    }

    async fn post(&self, metadata: &Metadata, form: &[(&str, &str)]) -> Result<TokenResponse, BoxError> {
        let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let mut body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(form)
            .finish();
        let request = Request::builder().method(Method::POST);
        let mut request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let id = encode(self.client_id());
        if let Some(path) = &self.config.client_secret_file {
            let secret = tokio::fs::read_to_string(path).await;
            let secret = encode(
                secret
                    .map_err(|error| format!("cannot read {}: {error}", path.display()))?
                    .trim(),
            );
            let methods = &metadata.token_endpoint_auth_methods_supported;
            if methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic") {
                let credentials = STANDARD.encode(format!("{id}:{secret}"));
                request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
            } else {
                body = format!("{body}&client_id={id}&client_secret={secret}");
            }
        } else {
            body = format!("{body}&client_id={id}");
        }
        let (Parts { status, .. }, body) = http::send(
            self.config.ca_file.as_deref(),
            &metadata.token_endpoint,
            request,
            body,
        )
        .await?;
        match (status.as_u16(), serde_json::from_slice::<TokenResponse>(&body)) {
            (200, Ok(tokens)) => Ok(tokens),
            (400..=403, Ok(tokens)) if tokens.error.is_some() => Ok(tokens),
            _ => Err(format!("the token endpoint returned an invalid response ({status})").into()),
        }
    }
}
