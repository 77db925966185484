//! Users of external identity providers (decision 0077).

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

/// Number of hexadecimal digits in a user ID.
const ID_DIGITS: usize = 32;

/// A stable, fixed-size identifier of a user, derived from the issuer and the subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("oidc-{_0:032x}")]
pub struct UserId(u128);

impl UserId {
    #[must_use]
    pub fn new(issuer: &str, subject: &str) -> Self {
        Self(hash([issuer, subject]))
    }

    /// Parses the output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text
            .strip_prefix("oidc-")
            .filter(|digits| digits.len() == ID_DIGITS)?;
        u128::from_str_radix(digits, 16).ok().map(Self)
    }
}

/// Identifies a claim mapping rule by its issuer and conditions. Unlike a position in the file, the
/// ID has the same meaning on nodes whose configurations differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RuleId(u64);

impl RuleId {
    #[must_use]
    pub fn new<'a>(issuer: &'a str, claims: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        let parts = claims
            .into_iter()
            .flat_map(|(name, pattern)| [name.as_str(), pattern.as_str()]);
        Self(hash(parts.chain([issuer])) as u64)
    }
}

/// An authenticated user. Carries no permissions: each node resolves the rule in its own
/// configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserPrincipal {
    pub id: UserId,
    pub rule: RuleId,
    /// Whether the token had a claim that the configuration accepts as proof of multi-factor
    /// authentication.
    pub has_mfa: bool,
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a str>) -> u128 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part.as_bytes());
    }
    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    u128::from_le_bytes(bytes)
}
