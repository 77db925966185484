//! The token with which a node finds, authenticates and joins a cluster.

use std::str::FromStr;

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};

const PREFIX: &str = "atolljoin1_";
const FINGERPRINT_BYTES: usize = 32;
const SECRET_BYTES: usize = 20;
/// The checksum only detects mistakes in copying. The cluster checks the secret.
const CHECKSUM_BYTES: usize = 4;

/// The contents of a token. Does not implement `Debug`, to keep the secret out of logs.
pub struct JoinToken {
    /// SHA-256 fingerprint of the cluster's CA, in hexadecimal.
    pub fingerprint: String,
    /// The invite's secret, in hexadecimal.
    pub secret: String,
    /// QUIC addresses of some nodes that have the CA key.
    pub addresses: Vec<String>,
}

/// A text that is not a token.
#[derive(Debug, thiserror::Error)]
#[error(
    "the join token is incomplete or was altered: copy the whole token, which starts with \
     {PREFIX}, from the output of `atoll invite`"
)]
pub struct TokenError;

impl JoinToken {
    pub(super) fn generate(fingerprint: String, addresses: Vec<String>) -> Self {
        let secret = HEXLOWER.encode(&atoll_crypto::random::<SECRET_BYTES>());
        Self {
            fingerprint,
            secret,
            addresses,
        }
    }

    pub(super) fn encode(&self) -> String {
        let digits = format!("{}{}", self.fingerprint, self.secret);
        let mut bytes = HEXLOWER
            .decode(digits.as_bytes())
            .expect("both fields are hexadecimal");
        bytes.extend(self.addresses.join(",").bytes());
        let checksum = blake3::hash(&bytes);
        bytes.extend(&checksum.as_bytes()[..CHECKSUM_BYTES]);
        format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes))
    }

    fn decode(text: &str) -> Option<Self> {
        let encoded = text.trim().strip_prefix(PREFIX)?;
        let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?;
        let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        let (fingerprint, rest) = body.split_first_chunk::<FINGERPRINT_BYTES>()?;
        let (secret, addresses) = rest.split_first_chunk::<SECRET_BYTES>()?;
        let addresses = std::str::from_utf8(addresses).ok()?;
        blake3::hash(body).as_bytes().starts_with(checksum).then(|| Self {
            fingerprint: HEXLOWER.encode(fingerprint),
            secret: HEXLOWER.encode(secret),
            addresses: addresses.split(',').map(str::to_owned).collect(),
        })
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        Self::decode(text).ok_or(TokenError)
    }
}

/// Returns the hash that the cluster stores in place of a random secret.
pub(super) fn hash_of(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_truncation_and_changed_character_is_detected() {
        let token = JoinToken::generate("ab".repeat(32), vec!["[::1]:7101".to_owned(), "b:1".to_owned()]);
        let text = token.encode();
        assert_eq!(format!(" {text}\n").parse::<JoinToken>().unwrap().encode(), text);
        for (index, character) in text.char_indices() {
            let mut altered = text.clone();
            altered.replace_range(index..=index, if character == 'A' { "B" } else { "A" });
            assert!(altered.parse::<JoinToken>().is_err(), "{altered}");
            assert!(text[..index].parse::<JoinToken>().is_err(), "{index}");
        }
    }
}
