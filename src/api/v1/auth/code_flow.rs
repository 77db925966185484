//! Browser sign-in with an identity provider, for the console and for native clients.
//!
//! The provider always redirects to a node. For `atoll login`, the node then forwards the encrypted
//! code to a loopback port, and the CLI redeems the code with its own PKCE verifier.

use std::time::Duration;

use atoll_auth::oidc::{CodeFlow, OidcError, Refresh, SignedIn, code_challenge};
use atoll_auth::{SessionOrigin, Ticket};
use atoll_client::admin::auth::{TokenRequest, Tokens};
use atoll_core::model::ids::ProviderName;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use axum::body::Body;
use axum::http::Response;
use axum::response::{IntoResponse as _, Redirect};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::credentials::{SESSION_PREFIX, issuable, session_expired};
use crate::problem::{HttpResult, Problem};
use crate::v1::auth::request::AuthRequest;
use crate::{body, cookies, public_url, responses};

pub(super) const CALLBACK_PATH: &str = "/v1/auth/callback";
const CONSOLE_PATH: &str = "/console/";
/// Time that a user has to authenticate with the provider.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum length of `return_to`, which must fit in a cookie.
const RETURN_PATH_BYTES_MAX: usize = 2048;
/// Maximum length of a PKCE challenge (RFC 7636).
const CHALLENGE_BYTES_MAX: usize = 128;

/// The recipient of a sign-in's result.
#[derive(Clone, Serialize, Deserialize)]
enum Destination {
    Console { path: String },
    Loopback { port: u16, challenge: String },
}

impl Destination {
    /// Reads the destination from the query. An invalid path is replaced by the console's start
    /// page, so the endpoint is not an open redirector.
    fn requested(request: &AuthRequest<'_>) -> Self {
        let port = request.parameter("port").and_then(|port| port.parse().ok());
        let challenge = request
            .parameter("code_challenge")
            .filter(|challenge| challenge.len() <= CHALLENGE_BYTES_MAX);
        if let Some((port, challenge)) = port.zip(challenge) {
            return Self::Loopback { port, challenge };
        }
        let path = request.parameter("return_to").filter(|path| {
            // The console routes by fragment. Further path segments, such as `..`, could leave it.
            path.split(['?', '#']).next() == Some(CONSOLE_PATH)
                && path.len() <= RETURN_PATH_BYTES_MAX
                && path.bytes().all(|byte| byte.is_ascii_graphic())
        });
        Self::Console {
            path: path.unwrap_or_else(|| CONSOLE_PATH.to_owned()),
        }
    }

    /// Redirects to the destination's start page with one query parameter.
    fn report(&self, request: &AuthRequest<'_>, name: &str, value: &str) -> Response<Body> {
        let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let start = match self {
            Self::Console { .. } => {
                format!("{}{CONSOLE_PATH}?", public_url::prefix(&request.parts.extensions))
            }
            Self::Loopback { port, challenge } => {
                format!("http://127.0.0.1:{port}/?state={}&", encode(challenge))
            }
        };
        Redirect::to(&format!("{start}{name}={}", encode(value))).into_response()
    }

    fn fail(&self, request: &AuthRequest<'_>, problem: &Problem) -> Response<Body> {
        self.report(request, "login_error", problem.detail())
    }
}

/// A sign-in in progress, which a cookie binds to the browser that started it.
#[derive(Serialize, Deserialize)]
struct Login {
    provider: ProviderName,
    flow: CodeFlow,
    destination: Destination,
    until: WallTime,
}

impl Ticket for Login {
    const PURPOSE: &'static str = "login";
}

/// A sign-in for which the provider has issued an authorization code.
#[derive(Serialize, Deserialize)]
pub struct Approved {
    login: Login,
    code: String,
}

impl Ticket for Approved {
    const PURPOSE: &'static str = "code";
}

pub(super) async fn login(request: &AuthRequest<'_>) -> HttpResult {
    let destination = Destination::requested(request);
    let result = start(request, destination.clone()).await;
    Ok(result.unwrap_or_else(|problem| destination.fail(request, &problem)))
}

async fn start(request: &AuthRequest<'_>, destination: Destination) -> HttpResult {
    let provider = request.provider(&request.parameter("provider").unwrap_or_default())?;
    // A forged `Host` is harmless, because the provider accepts only registered redirect URIs.
    let base = public_url::base(request.parts);
    let (flow, url) = provider.start_flow(format!("{base}{CALLBACK_PATH}")).await?;
    let login = Login {
        provider: provider.config.name,
        flow,
        destination,
        until: request.now().plus(LOGIN_TIMEOUT),
    };
    let ticket = login.seal(request.auth_key()?);
    let mut response = Redirect::to(url.as_str()).into_response();
    cookies::LOGIN.write(request.parts, response.headers_mut(), Some(&ticket));
    Ok(response)
}

pub(super) async fn callback(request: &AuthRequest<'_>) -> HttpResult {
    let login = cookies::LOGIN.read::<Login>(request.auth_key()?, &request.parts.headers);
    let Some(login) = login.filter(|login| request.parameter("state").as_ref() == Some(&login.flow.state))
    else {
        let console = Destination::Console { path: String::new() };
        return Ok(console.fail(request, &unknown_login()));
    };
    let destination = login.destination.clone();
    let mut response = finish(request, login)
        .await
        .unwrap_or_else(|problem| destination.fail(request, &problem));
    cookies::LOGIN.write(request.parts, response.headers_mut(), None);
    Ok(response)
}

async fn finish(request: &AuthRequest<'_>, login: Login) -> HttpResult {
    let issuer = &request.provider(login.provider.as_str())?.config.issuer;
    // Prevents a code from being sent to the wrong provider (RFC 9207).
    if request
        .parameter("iss")
        .is_some_and(|reported| reported != *issuer)
    {
        return Err(unknown_login());
    }
    let denied = || OidcError::Rejected(request.parameter("error").unwrap_or_default());
    let approved = Approved {
        login,
        code: request.parameter("code").ok_or_else(denied)?,
    };
    let destination = &approved.login.destination;
    let Destination::Console { path } = destination else {
        return Ok(destination.report(request, "code", &approved.seal(request.auth_key()?)));
    };
    let signed_in = redeem(request, &approved).await?;
    let prefix = public_url::prefix(&request.parts.extensions);
    let mut response = Redirect::to(&format!("{prefix}{path}")).into_response();
    request.set_cookies(response.headers_mut(), Some(&signed_in));
    Ok(response)
}

async fn redeem(request: &AuthRequest<'_>, Approved { login, code }: &Approved) -> Result<SignedIn, Problem> {
    let name = login.provider.as_str();
    let now = request.now();
    let exchange = async {
        if login.until <= now {
            return Err(unknown_login());
        }
        Ok(request
            .provider(name)?
            .finish_flow(&login.flow, code, now)
            .await?
            .with_origin(issuable(request.security, SessionOrigin::new(now))))
    };
    let (signed_in, _) = request.attempt((name, None), Box::pin(exchange)).await?;
    Ok(signed_in)
}

pub(super) async fn token(request: &AuthRequest<'_>) -> HttpResult {
    let auth_key = request.auth_key()?;
    let grant: TokenRequest = body::parse_object(&request.body)?;
    let SignedIn { session, refresh } = match grant {
        TokenRequest::AuthorizationCode { code, code_verifier } => {
            let approved = Approved::open(auth_key, &code).ok_or_else(unknown_login)?;
            match &approved.login.destination {
                Destination::Loopback { challenge, .. } if *challenge == code_challenge(&code_verifier) => {
                    redeem(request, &approved).await?
                }
                _ => return Err(unknown_login()),
            }
        }
        TokenRequest::RefreshToken { refresh_token } => {
            let old = Refresh::open(auth_key, &refresh_token).ok_or_else(session_expired)?;
            let (signed_in, _) = request.refresh(old).await?;
            signed_in
        }
    };
    Ok(responses::json(&Tokens {
        access_token: format!("{SESSION_PREFIX}.{}", session.seal(auth_key)),
        expires_at: format_wall_time(session.until),
        refresh_token: refresh.as_ref().map(|refresh| refresh.seal(auth_key)),
        refresh_in: refresh.map_or(0, |refresh| refresh.due.millis_since(request.now()) / 1000),
    }))
}

fn unknown_login() -> Problem {
    Problem::unauthenticated("the sign-in has timed out or was started elsewhere: sign in again")
}
