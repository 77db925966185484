//! Verification of JSON Web Tokens (RFC 7519) against JSON Web Keys (RFC 7517). Performs no I/O.
//!
//! Keys come only from the provider's key set. Header fields that supply a key, such as `jwk` and
//! `jku`, are ignored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize as _;
use serde_json::Value;

use crate::auth::oidc::OidcError;
use crate::config::oidc::JwtAlgorithm;
use crate::model::hlc::WallTime;

/// Time by which the provider's clock may be ahead. A token must be usable as soon as it is issued.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;
/// Cap on timestamps, in the year 5138, which keeps them representable in RFC 3339.
const EPOCH_SECONDS_MAX: f64 = 1e11;

/// A parsed but unverified token.
pub(super) struct Jwt<'a> {
    header: Value,
    pub(super) algorithm: JwtAlgorithm,
    pub(super) claims: Value,
    signed_text: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    pub(super) fn parse(token: &'a str) -> Result<Self, OidcError> {
        let malformed = || OidcError::Invalid("is not a well-formed JWT");
        let json = |part: &str| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        let (signed_text, signature) = token.rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = signed_text.split_once('.').ok_or_else(malformed)?;
        let (header, claims) = json(header).zip(json(claims)).ok_or_else(malformed)?;
        // Logout tokens have `events`, and the same issuer, audience and subject as ID tokens.
        if header.get("crit").is_some() || claims.get("events").is_some() {
            return Err(OidcError::Invalid("is of an unsupported type"));
        }
        let algorithm = JwtAlgorithm::deserialize(&header["alg"]);
        Ok(Self {
            algorithm: algorithm.map_err(|_| OidcError::Invalid("has no public-key signature"))?,
            header,
            claims,
            signed_text,
            signature: URL_SAFE_NO_PAD.decode(signature).map_err(|_| malformed())?,
        })
    }

    /// Checks the audience and the validity period, and returns the expiry time.
    pub(super) fn check_claims(&self, audiences: &[String], now: WallTime) -> Result<WallTime, OidcError> {
        let listed = match &self.claims["aud"] {
            Value::Array(listed) => listed.as_slice(),
            single => std::slice::from_ref(single),
        };
        if !listed
            .iter()
            .any(|audience| audiences.iter().any(|accepted| audience == accepted))
        {
            return Err(OidcError::Invalid("was issued for another audience"));
        }
        let time = |name: &str| {
            let seconds = self.claims[name].as_f64()?.min(EPOCH_SECONDS_MAX);
            Some(WallTime::from_millis((seconds * 1000.0) as u64))
        };
        if !self.claims["nbf"].is_null() && time("nbf").is_none() {
            return Err(OidcError::Invalid("has a malformed nbf claim"));
        }
        if time("nbf").is_some_and(|start| start.as_millis() > now.as_millis() + NOT_BEFORE_LEEWAY_MS) {
            return Err(OidcError::Invalid("is not valid yet"));
        }
        let until = time("exp").ok_or(OidcError::Invalid("has no expiry time"))?;
        (now < until).then_some(until).ok_or(OidcError::Expired)
    }

    /// Returns whether one of `keys` signed the token. Skips unsupported and malformed keys.
    pub(super) fn is_signed_by(&self, keys: &[Value]) -> bool {
        keys.iter().any(|key| {
            let agrees = |name: &str| {
                key.get(name)
                    .zip(self.header.get(name))
                    .is_none_or(|(a, b)| a == b)
            };
            let is_for_signing = key.get("use").is_none_or(|purpose| purpose == "sig");
            is_for_signing && agrees("kid") && agrees("alg") && self.verify(key).is_some()
        })
    }

    fn verify(&self, key: &Value) -> Option<()> {
        let message = self.signed_text.as_bytes();
        // Some providers add Base64 padding or a sign byte, although RFC 7518 forbids both.
        let field = |name: &str| {
            URL_SAFE_NO_PAD
                .decode(key[name].as_str()?.trim_end_matches('='))
                .ok()
        };
        let integer = |name: &str| {
            Some(
                field(name)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect::<Vec<u8>>(),
            )
        };
        let rsa = |parameters: &RsaParameters| {
            let key = RsaPublicKeyComponents {
                n: integer("n")?,
                e: integer("e")?,
            };
            key.verify(parameters, message, &self.signature).ok()
        };
        let elliptic = |algorithm: &'static dyn VerificationAlgorithm, point: Vec<u8>| {
            UnparsedPublicKey::new(algorithm, point)
                .verify(message, &self.signature)
                .ok()
        };
        // The uncompressed encoding of SEC 1.
        let point = || Some([vec![4], field("x")?, field("y")?].concat());
        match (self.algorithm, key["kty"].as_str()?, key["crv"].as_str()) {
            (JwtAlgorithm::Rs256, "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            (JwtAlgorithm::Rs384, "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            (JwtAlgorithm::Rs512, "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            (JwtAlgorithm::Ps256, "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            (JwtAlgorithm::Ps384, "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            (JwtAlgorithm::Ps512, "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            (JwtAlgorithm::Es256, "EC", Some("P-256")) => {
                elliptic(&signature::ECDSA_P256_SHA256_FIXED, point()?)
            }
            (JwtAlgorithm::Es384, "EC", Some("P-384")) => {
                elliptic(&signature::ECDSA_P384_SHA384_FIXED, point()?)
            }
            (JwtAlgorithm::EdDsa, "OKP", Some("Ed25519")) => elliptic(&signature::ED25519, field("x")?),
            _ => None,
        }
    }
}
