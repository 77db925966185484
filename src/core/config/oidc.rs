//! The `[[oidc]]` tables: trusted identity providers, and the rules that map claims to permissions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use toml::Spanned;
use url::{Host, Url};

use crate::config::error::ConfigError;
use crate::config::source::Source;
use crate::model::ids::ProviderName;
use crate::model::limits;
use crate::model::security::policy::Policy;
use crate::model::security::{Grant, Role, RuleId};

/// A JWT signature algorithm. `none` and the HMAC family are deliberately absent (RFC 8725).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum JwtAlgorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    #[serde(rename = "EdDSA")]
    EdDsa,
}

/// One `[[oidc]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcConfig {
    pub name: ProviderName,
    pub display_name: String,
    /// The exact value of the `iss` claim, and the base URL for discovery.
    pub issuer: String,
    /// `None` if the provider issues only workload tokens and offers no interactive sign-in.
    pub client_id: Option<String>,
    pub client_secret_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    /// Accepted values of `aud` in bearer and web identity tokens.
    pub audiences: Vec<String>,
    /// Scopes to request, including `openid`.
    pub scopes: BTreeSet<String>,
    pub algorithms: Vec<JwtAlgorithm>,
    /// Time for which a session remains valid without a refresh.
    pub session_lifetime: Duration,
    /// Claim names and values, one of which the admin role requires. Empty if MFA is optional.
    pub admin_mfa: Vec<(&'static str, String)>,
    /// The first matching rule applies.
    pub rules: Vec<ClaimRule>,
}

impl OidcConfig {
    /// Returns whether a token's claims prove multi-factor authentication.
    #[must_use]
    pub fn has_mfa(&self, claims: &Value) -> bool {
        self.admin_mfa
            .iter()
            .any(|(name, pattern)| matches_value(&claims[*name], pattern))
    }
}

/// One `[[oidc.rule]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimRule {
    pub id: RuleId,
    /// Patterns by claim name or JSON pointer.
    claims: BTreeMap<String, String>,
    pub grant: Grant,
}

impl ClaimRule {
    /// Returns whether a token's claims satisfy all conditions of the rule.
    #[must_use]
    pub fn matches(&self, claims: &Value) -> bool {
        self.claims.iter().all(|(name, pattern)| {
            let value = match name.as_str() {
                // Many providers let users enter any address.
                "email" | "/email" if !matches_value(&claims["email_verified"], "true") => None,
                pointer if pointer.starts_with('/') => claims.pointer(pointer),
                name => claims.get(name),
            };
            value.is_some_and(|value| matches_value(value, pattern))
        })
    }
}

/// Matches a claim, or any element of an array, against a pattern with at most one `*`.
fn matches_value(value: &Value, pattern: &str) -> bool {
    match (value, pattern.split_once('*')) {
        (Value::Array(values), _) => values.iter().any(|value| matches_value(value, pattern)),
        (Value::String(text), None) => text == pattern,
        (Value::String(text), Some((start, end))) => {
            text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
        }
        (Value::Bool(_) | Value::Number(_), _) => pattern.parse().is_ok_and(|parsed: Value| parsed == *value),
        (Value::Null | Value::Object(_), _) => false,
    }
}

/// Parses the URL of a provider's endpoint. Returns `None` for plain HTTP to another machine,
/// because an attacker on the network could then replace the signing keys.
#[must_use]
pub fn secure_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_loopback = match url.host()? {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    };
    (url.scheme() == "https" || (url.scheme() == "http" && is_loopback)).then_some(url)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawOidc {
    name: Spanned<String>,
    display_name: Option<String>,
    issuer: Spanned<String>,
    client_id: Option<String>,
    client_secret_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    audiences: Option<Vec<String>>,
    scopes: Option<Vec<String>>,
    algorithms: Option<Vec<JwtAlgorithm>>,
    session_ms: Option<Spanned<i64>>,
    #[serde(default)]
    admin_amr: Vec<String>,
    #[serde(default)]
    admin_acr: Vec<String>,
    rule: Vec<RawRule>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRule {
    claims: BTreeMap<String, String>,
    role: Spanned<String>,
    tenant: Option<Spanned<String>>,
    namespaces: Option<Vec<Spanned<String>>>,
    policy: Option<Spanned<String>>,
}

impl Source<'_> {
    pub(super) fn providers(&self, tables: &[RawOidc]) -> Result<Vec<OidcConfig>, ConfigError> {
        let mut names = BTreeMap::new();
        let mut issuers = BTreeMap::new();
        let providers = tables.iter().map(|raw| {
            self.check_unique("oidc.name", "provider", &raw.name, &mut names)?;
            self.check_unique("oidc.issuer", "issuer", &raw.issuer, &mut issuers)?;
            self.provider(raw)
        });
        providers.collect()
    }

    fn provider(&self, raw: &RawOidc) -> Result<OidcConfig, ConfigError> {
        let issuer = raw.issuer.get_ref();
        if secure_url(issuer).is_none() {
            let reason = "use an https:// URL, or http:// with a loopback address";
            return Err(self.invalid("oidc.issuer", &raw.issuer, reason));
        }
        let audiences = raw
            .audiences
            .clone()
            .or_else(|| Some(vec![raw.client_id.clone()?]));
        let audiences = audiences
            .ok_or_else(|| self.invalid("oidc.audiences", &raw.name, "set client_id or audiences"))?;
        let scopes = raw
            .scopes
            .clone()
            .unwrap_or_else(|| vec!["profile".to_owned(), "email".to_owned()]);
        let lifetimes = 1000..=limits::LOGIN_SECONDS * 1000;
        let session_ms = self.number("oidc.session_ms", raw.session_ms.as_ref(), lifetimes, 3_600_000)?;
        let methods = raw.admin_amr.iter().map(|value| ("amr", value.clone()));
        let classes = raw.admin_acr.iter().map(|value| ("acr", value.clone()));
        let rules = raw.rule.iter().map(|rule| self.claim_rule(issuer, rule));
        Ok(OidcConfig {
            name: self.text_field("oidc.name", &raw.name)?,
            display_name: raw.display_name.as_ref().unwrap_or(raw.name.get_ref()).clone(),
            issuer: issuer.clone(),
            client_id: raw.client_id.clone(),
            client_secret_file: raw.client_secret_file.clone(),
            ca_file: raw.ca_file.clone(),
            audiences,
            scopes: scopes.into_iter().chain(["openid".to_owned()]).collect(),
            algorithms: raw
                .algorithms
                .clone()
                .unwrap_or_else(|| vec![JwtAlgorithm::Rs256, JwtAlgorithm::Es256]),
            session_lifetime: Duration::from_millis(session_ms),
            admin_mfa: methods.chain(classes).collect(),
            rules: rules.collect::<Result<_, _>>()?,
        })
    }

    fn claim_rule(&self, issuer: &str, raw: &RawRule) -> Result<ClaimRule, ConfigError> {
        let invalid = |field, reason| self.invalid(field, &raw.role, reason);
        if raw.claims.is_empty()
            || raw
                .claims
                .values()
                .any(|pattern| pattern.matches('*').count() > 1)
        {
            let reason = "list at least one claim, with at most one * in each value";
            return Err(invalid("oidc.rule.claims", reason));
        }
        let role = Role::parse(raw.role.get_ref())
            .ok_or_else(|| invalid("oidc.rule.role", "use admin, writer or reader"))?;
        let mut grant = Grant {
            tenant: self.optional("oidc.rule.tenant", raw.tenant.as_ref())?,
            ..Grant::for_role(role)
        };
        if let Some(names) = &raw.namespaces {
            let field = "oidc.rule.namespaces";
            if role == Role::Admin {
                return Err(invalid(
                    field,
                    "admins cannot be limited to namespaces: use a tenant or a policy",
                ));
            }
            let namespaces = names.iter().map(|name| {
                let namespace = grant.namespace(name.get_ref());
                namespace.map_err(|error| self.field_error(field, name.span(), error.into()))
            });
            grant.namespaces = Some(namespaces.collect::<Result<_, _>>()?);
        }
        if let Some(text) = &raw.policy {
            let policy = Policy::for_key(text.get_ref());
            grant.policies =
                vec![policy.map_err(|error| self.invalid("oidc.rule.policy", text, &error.to_string()))?];
        }
        Ok(ClaimRule {
            id: RuleId::new(issuer, &raw.claims),
            claims: raw.claims.clone(),
            grant,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::config::ClusterConfig;

    const VALID: &str = "cluster = 'test'
        region = [{ id = 'us', node = [{ id = 'us-1', http = 'a:1', quic = 'a:2' }] }]
        [[oidc]]
        name = 'corp'
        issuer = 'https://id.example.org'
        client_id = 'atoll'
        [[oidc.rule]]
        claims = { sub = '*' }
        role = 'admin'";

    #[test]
    fn unsafe_settings_are_rejected() {
        for (valid, invalid, field) in [
            ("https:", "http:", "oidc.issuer"),
            ("client_id = 'atoll'", "", "oidc.audiences"),
            ("'atoll'", "'atoll'\nalgorithms = ['HS256']", "HS256"),
            ("sub = '*'", "", "oidc.rule.claims"),
            ("'*'", "'*a*'", "oidc.rule.claims"),
            ("'admin'", "'root'", "oidc.rule.role"),
            (
                "'admin'",
                "'admin'\nnamespaces = ['shop']",
                "oidc.rule.namespaces",
            ),
            ("'admin'", "'admin'\npolicy = '['", "oidc.rule.policy"),
        ] {
            let error = ClusterConfig::parse("regions.toml", &VALID.replace(valid, invalid)).unwrap_err();
            assert!(error.to_string().contains(field), "{error}");
        }
    }

    #[test]
    fn rules_match_claims() {
        for (conditions, claims, expected) in [
            ("groups = 'a'", json!({"groups": ["b", "a"]}), true),
            ("groups = 'a'", json!({"groups": "ab"}), false),
            ("groups = '*'", json!({}), false),
            ("a = '1', b = 'true'", json!({"a": 1, "b": true}), true),
            ("a = '1', b = 'true'", json!({"a": 1}), false),
            ("sub = 'ab*ba'", json!({"sub": "aba"}), false),
            (
                "'/kubernetes.io/namespace' = 'ci'",
                json!({"kubernetes.io": {"namespace": "ci"}}),
                true,
            ),
            (
                "email = '*@a.org'",
                json!({"email": "x@a.org", "email_verified": true}),
                true,
            ),
            ("email = '*@a.org'", json!({"email": "x@a.org"}), false),
        ] {
            let config =
                ClusterConfig::parse("regions.toml", &VALID.replace("sub = '*'", conditions)).unwrap();
            assert_eq!(
                config.oidc[0].rules[0].matches(&claims),
                expected,
                "{conditions} {claims}"
            );
        }
    }
}
