//! `/v1/auth`: sign-in, sessions and presigned links. Nodes store only revocations (decision 0121).

pub(crate) mod code_flow;
mod presign;
mod request;
mod revoke;
mod sessions;
pub(crate) mod throttle;

use atoll_client::admin::auth::{KeySignIn, RevokeRequest, SessionInfo, SignInOptions, TokenRequest, Tokens};
use atoll_core::model::limits::TOKEN_BODY_BYTES_MAX;
use atoll_core::model::security::Role;
use atoll_runtime::admission::{Admissions, Scratch};
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::body::RequestBody;
use crate::endpoints::Handler::Auth;
use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, json};
use crate::parsing::{self, ParsedSize};
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::{NativeApi, responses};
use request::AuthRequest;

pub(crate) type AuthFn = for<'a> fn(&'a AuthRequest<'a>) -> BoxFuture<'a, HttpResult>;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/auth/providers",
        "Lists the ways to sign in.",
        Auth(None, |request| Box::pin(sessions::options(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(200, "The sign-in options", json::<SignInOptions>()),
    Endpoint::new(
        Get,
        "/v1/auth/session",
        "Describes the caller, and renews a single sign-on cookie if necessary.",
        Auth(Some(Role::Reader), |request| Box::pin(sessions::get(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(200, "The caller", json::<SessionInfo>()),
    Endpoint::new(
        Post,
        "/v1/auth/session",
        "Exchanges an access key or another bearer token for a session cookie.\n\n\
         The cookie authenticates every `/v1` request. Methods other than GET and HEAD also \
         require the header `Atoll-Csrf: 1`.",
        Auth(None, |request| Box::pin(sessions::create(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .headers(&[Text("Atoll-Csrf", "Must be `1`")])
    .request_body("the key", TOKEN_BODY_BYTES_MAX, json::<KeySignIn>())
    .responses(200, "The cookie was set", json::<SessionInfo>()),
    Endpoint::new(
        Delete,
        "/v1/auth/session",
        "Revokes the caller's session in all regions, and clears the session cookies.\n\n\
         To revoke temporary credentials, send `ID.SECRET` as the bearer token, and the session \
         token in `x-amz-security-token`.",
        Auth(None, |request| Box::pin(revoke::sign_out(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(204, "The session has ended", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/auth/revoke",
        "Revokes temporary credentials, or all current sessions of an access key or user.\n\n\
         Affects only the caller's own credentials or, for an admin, those of its tenant. \
         The response header `Atoll-Revocation-Scope` is `own`, `tenant` or `cluster`.",
        Auth(Some(Role::Reader), |request| Box::pin(revoke::revoke(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .request_body("the request", TOKEN_BODY_BYTES_MAX, json::<RevokeRequest>())
    .responses(204, "The revocation was recorded", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/auth/login",
        "Starts a sign-in with an identity provider.",
        Auth(None, |request| Box::pin(code_flow::login(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .query(&[
        Text("provider", "The name of the provider"),
        Text("return_to", "The page under `/console/` to open afterward"),
        Number(
            "port",
            "For native clients: the loopback port that receives the code",
        ),
        Text(
            "code_challenge",
            "For native clients: the S256 challenge (RFC 7636)",
        ),
    ])
    .responses(303, "Redirects to the provider", BodyContentType::Empty),
    Endpoint::new(
        Get,
        code_flow::CALLBACK_PATH,
        "Receives the authorization response of an identity provider.",
        Auth(None, |request| Box::pin(code_flow::callback(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .responses(
        303,
        "Redirects to the console or to the native client",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/auth/token",
        "Exchanges a native client's code or refresh token for a bearer token.",
        Auth(None, |request| Box::pin(code_flow::token(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .request_body("the request", TOKEN_BODY_BYTES_MAX, json::<TokenRequest>())
    .responses(200, "The new tokens", json::<Tokens>()),
    Endpoint::new(
        Post,
        "/v1/auth/presign",
        "Creates a link that downloads an object with the caller's permissions.\n\n\
         Permissions are checked each time the link is used.",
        Auth(Some(Role::Reader), |request| Box::pin(presign::create(request))),
        Reveals::Nothing,
        EngineChoice::Global,
    )
    .request_body(
        "the request",
        TOKEN_BODY_BYTES_MAX,
        json::<presign::LinkRequest>(),
    )
    .responses(200, "The link", json::<presign::PresignedLink>()),
];

/// Reads the body and runs the handler.
pub(crate) async fn handle(
    api: &NativeApi,
    (endpoint, handler): (&Endpoint, AuthFn),
    parts: &Parts,
    body: &mut RequestBody,
) -> HttpResult {
    let mut request = AuthRequest {
        security: &api.security,
        access_keys: &api.cluster.access_keys,
        settings: &api.settings,
        parts,
        body: Bytes::new(),
    };
    if let Some(payload) = endpoint.payload {
        parsing::hold_unidentified_body(parts);
        let admission = Admissions::default().admit(0, None)?;
        request.body = body.read(&admission, payload.label, payload.bytes_max).await?;
    }
    let parsed_bytes = parsing::head_bytes(parts) + ParsedSize::of_json(&request.body).total();
    let _scratch = Scratch::for_unidentified(&api.admissions, parsed_bytes)?;
    handler(&request).await.map(responses::uncached)
}
