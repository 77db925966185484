//! The console's cookies, which contain encrypted tickets, and their CSRF protection.

use atoll_auth::{AuthKey, Ticket};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};

use crate::problem::{Code, Problem};
use crate::public_url;

/// Maximum size of a value. Browsers silently discard cookies of more than 4096 bytes.
const VALUE_BYTES_MAX: usize = 4000;
/// Maximum number of cookies with the same name in one request.
const CANDIDATES_MAX: usize = 4;

pub(super) struct Cookie {
    name: &'static str,
    path: &'static str,
    /// Whether the cookie is accepted only in requests from the node's own origin.
    is_strict: bool,
}

pub(super) const SESSION: Cookie = Cookie {
    name: "atoll_session",
    path: "/v1",
    is_strict: true,
};
pub(super) const REFRESH: Cookie = Cookie {
    name: "atoll_refresh",
    path: "/v1/auth",
    is_strict: true,
};
/// A sign-in in progress. Must accompany the redirect from the identity provider.
pub(super) const LOGIN: Cookie = Cookie {
    name: "atoll_login",
    path: "/v1/auth",
    is_strict: false,
};

impl Cookie {
    /// Returns the cookie's ticket. Ignores values that cannot be decrypted, because browsers also
    /// send the cookies of other clusters on the same host.
    pub(super) fn read<T: Ticket>(&self, auth_key: &AuthKey, headers: &HeaderMap) -> Option<T> {
        // `SameSite` alone would trust other ports and sibling domains.
        let is_foreign = |site: &HeaderValue| site != "same-origin" && site != "none";
        if self.is_strict && headers.get("sec-fetch-site").is_some_and(is_foreign) {
            return None;
        }
        let lines = headers.get_all(header::COOKIE).iter();
        let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let values = pairs.filter_map(|pair| {
            std::str::from_utf8(pair)
                .ok()?
                .trim()
                .strip_prefix(self.name)?
                .strip_prefix('=')
        });
        let values: Vec<&str> = values.take(CANDIDATES_MAX + 1).collect();
        let mut tickets = values.iter().filter_map(|value| T::open(auth_key, value));
        // A website on a sibling domain can add a cookie with the session of its author.
        let ticket = tickets.next()?;
        (tickets.next().is_none() && values.len() <= CANDIDATES_MAX).then_some(ticket)
    }

    /// Sets the cookie until the browser is closed. Clears it if `ticket` is absent or too large.
    pub(super) fn write(&self, request: &Parts, response: &mut HeaderMap, ticket: Option<&str>) {
        let ticket = ticket.filter(|ticket| ticket.len() <= VALUE_BYTES_MAX);
        let text = format!(
            "{}={}; Path={}{}; HttpOnly; SameSite={}{}{}",
            self.name,
            ticket.unwrap_or_default(),
            public_url::prefix(&request.extensions),
            self.path,
            if self.is_strict { "Strict" } else { "Lax" },
            if public_url::is_https(request) {
                "; Secure"
            } else {
                ""
            },
            if ticket.is_none() { "; Max-Age=0" } else { "" },
        );
        response.append(
            header::SET_COOKIE,
            HeaderValue::try_from(text).expect("tickets are Base64"),
        );
    }
}

/// Requires a custom header. Pages from other origins can send it only after a CORS preflight,
/// and the HTTP port never approves this header.
pub(super) fn require_csrf_header(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key("atoll-csrf") {
        return Ok(());
    }
    let detail = "this request may be a cross-site forgery: send the header `Atoll-Csrf: 1`";
    Err(Problem::new(Code::Forbidden, detail))
}
