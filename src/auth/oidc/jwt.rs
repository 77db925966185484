//! Verification of JSON Web Tokens (RFC 7519) against JSON Web Keys (RFC 7517). Performs no I/O.
//!
//! Keys come only from the provider's key set. Header fields that supply a key, such as `jwk` and
//! `jku`, are ignored. Only scalar fields are read before the signature is verified, because a JSON
//! tree can be 100 times larger than its text (decision 0114).

use atoll_core::config::JwtAlgorithm;
use atoll_core::model::time::WallTime;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::oidc::{OidcError, signatures};

/// Time by which the provider's clock may be ahead. A token must be usable as soon as it is issued.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;
/// Cap on timestamps, in the year 5138, which keeps them representable in RFC 3339.
const EPOCH_SECONDS_MAX: f64 = 1e11;

const MALFORMED: OidcError = OidcError::Invalid("is not a well-formed JWT");

#[derive(Deserialize)]
struct UnverifiedHeader {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct UnverifiedClaims {
    iss: String,
    exp: Option<f64>,
    nbf: Option<f64>,
    /// Present in logout tokens, which have the same issuer, audience and subject as ID tokens.
    events: Option<IgnoredAny>,
}

/// An unverified token.
pub(super) struct Jwt<'a> {
    token: &'a str,
    header: UnverifiedHeader,
    claims: UnverifiedClaims,
    pub(super) algorithm: JwtAlgorithm,
}

fn parse_part<T: DeserializeOwned>(part: &str) -> Result<T, OidcError> {
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| MALFORMED)?;
    serde_json::from_slice(&json).map_err(|_| MALFORMED)
}

impl<'a> Jwt<'a> {
    pub(super) fn parse(token: &'a str) -> Result<Self, OidcError> {
        signatures::install();
        let (message, _) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
        let header: UnverifiedHeader = parse_part(header)?;
        let claims: UnverifiedClaims = parse_part(claims)?;
        if header.crit.is_some() || claims.events.is_some() {
            return Err(OidcError::Invalid("is of an unsupported type"));
        }
        let algorithm = JwtAlgorithm::deserialize(Value::from(header.alg.as_str()))
            .map_err(|_| OidcError::Invalid("has no public-key signature"))?;
        Ok(Self {
            token,
            header,
            claims,
            algorithm,
        })
    }

    pub(super) fn claimed_issuer(&self) -> &str {
        &self.claims.iss
    }

    /// Checks the validity period, and returns the expiry time.
    pub(super) fn check_period(&self, now: WallTime) -> Result<WallTime, OidcError> {
        let millis = |seconds: f64| (seconds.min(EPOCH_SECONDS_MAX) * 1000.0) as u64;
        if self.claims.nbf.map_or(0, millis) > now.as_millis() + NOT_BEFORE_LEEWAY_MS {
            return Err(OidcError::Invalid("is not valid yet"));
        }
        let expiry = self.claims.exp.ok_or(OidcError::Invalid("has no expiry time"))?;
        let until = WallTime::from_millis(millis(expiry));
        (now < until).then_some(until).ok_or(OidcError::Expired)
    }

    /// Returns the key that signed the token. Skips unsupported and malformed keys.
    pub(super) fn signer(&self, keys: &[Value]) -> Option<DecodingKey> {
        let algorithm: Algorithm = self.header.alg.parse().ok()?;
        let (message, signature) = self.token.rsplit_once('.')?;
        keys.iter()
            .filter(|key| self.may_use(key))
            .filter_map(|key| decoding_key(key, algorithm))
            .find(|key| {
                jsonwebtoken::crypto::verify(signature, message.as_bytes(), key, algorithm).unwrap_or(false)
            })
    }

    fn may_use(&self, key: &Value) -> bool {
        let allows = |name: &str, value: &str| key.get(name).is_none_or(|listed| listed == value);
        allows("use", "sig")
            && allows("alg", &self.header.alg)
            && self.header.kid.as_deref().is_none_or(|id| allows("kid", id))
    }

    /// Validates everything except the validity period, and returns the claims. `signer` must come
    /// from [`Self::signer`], because the library parses the whole header before it verifies anything.
    pub(super) fn decode(
        &self,
        signer: &DecodingKey,
        issuer: &str,
        audiences: &[String],
    ) -> Result<Value, OidcError> {
        let algorithm: Algorithm = self.header.alg.parse().map_err(|_| MALFORMED)?;
        let mut validation = Validation::new(algorithm);
        validation.set_required_spec_claims(&["iss", "aud"]);
        validation.set_issuer(&[issuer]);
        validation.set_audience(audiences);
        // The library would read the system clock.
        validation.validate_exp = false;
        let decoded = jsonwebtoken::decode::<Value>(self.token, signer, &validation);
        decoded
            .map(|token| token.claims)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidIssuer => OidcError::Invalid("is from another issuer"),
                ErrorKind::InvalidAudience | ErrorKind::MissingRequiredClaim(_) => {
                    OidcError::Invalid("was issued for another audience")
                }
                _ => MALFORMED,
            })
    }
}

/// Converts a JSON Web Key, or returns `None` if it does not suit `algorithm`.
fn decoding_key(key: &Value, algorithm: Algorithm) -> Option<DecodingKey> {
    // Some providers add Base64 padding or a sign byte, although RFC 7518 forbids both.
    let field = |name: &str| key[name].as_str().map(|text| text.trim_end_matches('='));
    let integer = |name: &str| -> Option<Vec<u8>> {
        let bytes = URL_SAFE_NO_PAD.decode(field(name)?).ok()?;
        Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
    };
    match (algorithm, key["kty"].as_str()?, key["crv"].as_str()) {
        (_, "RSA", _) if algorithm.family() == AlgorithmFamily::Rsa => Some(
            DecodingKey::from_rsa_raw_components(&integer("n")?, &integer("e")?),
        ),
        (Algorithm::ES256, "EC", Some("P-256")) | (Algorithm::ES384, "EC", Some("P-384")) => {
            DecodingKey::from_ec_components(field("x")?, field("y")?).ok()
        }
        (Algorithm::EdDSA, "OKP", Some("Ed25519")) => DecodingKey::from_ed_components(field("x")?).ok(),
        _ => None,
    }
}
