//! Sealed tokens, which clients store for a long time but can neither read nor modify (decision 0115).
//!
//! Each token has its own key, wrapped with both the newest and the oldest version of `auth.key`.
//! During a rotation, a token is therefore valid on nodes that lack the new version, and stays valid
//! after the old version is removed.

use data_encoding::BASE64URL_NOPAD;

use crate::AuthKey;
use crate::envelope::Secret;

/// The first byte of a token. Differs from that of an unsealed feed cursor.
const FORMAT: u8 = 2;
/// Length of a version number and a wrapped key.
const SLOT_BYTES: usize = 4 + 72;
const HEADER_BYTES: usize = 1 + 2 * SLOT_BYTES;
/// Contents are padded to a multiple of this length, which hides the size of individual counters.
const BLOCK_BYTES: usize = 256;
/// Separates the content from the zeros that pad it.
const END_MARKER: u8 = 0x80;

/// The reason that a token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenError {
    /// The token was altered, or was not sealed for this purpose.
    Invalid,
    /// This node has neither of the versions of `auth.key` that the token names.
    UnknownKeyVersion,
}

/// Encrypts and authenticates `content` as URL-safe text. `purpose` names the kind of token and the
/// resource for which it is valid.
pub fn seal(auth_key: &AuthKey, purpose: &str, mut content: Vec<u8>) -> String {
    let key = Secret::generate();
    let mut bytes = vec![FORMAT];
    for version in [&auth_key.newest, auth_key.oldest()] {
        bytes.extend(version.number.to_be_bytes());
        bytes.extend(version.cursor_key.wrap(&key));
    }
    content.push(END_MARKER);
    content.resize(content.len().next_multiple_of(BLOCK_BYTES), 0);
    let ciphertext = key.seal(&bind(purpose, &bytes), content);
    bytes.extend(ciphertext);
    BASE64URL_NOPAD.encode(&bytes)
}

/// Returns the content of a token that [`seal`] created for the same purpose.
pub fn open(auth_key: &AuthKey, purpose: &str, text: &str) -> Result<Vec<u8>, OpenError> {
    let bytes = BASE64URL_NOPAD
        .decode(text.as_bytes())
        .map_err(|_| OpenError::Invalid)?;
    let (header, ciphertext) = bytes.split_at_checked(HEADER_BYTES).ok_or(OpenError::Invalid)?;
    if header[0] != FORMAT {
        return Err(OpenError::Invalid);
    }
    let slot = header[1..].chunks(SLOT_BYTES).find_map(|slot| {
        let (number, wrapped) = slot.split_first_chunk::<4>()?;
        Some((auth_key.version(u32::from_be_bytes(*number))?, wrapped))
    });
    let (version, wrapped) = slot.ok_or(OpenError::UnknownKeyVersion)?;
    let key = version.cursor_key.unwrap_key(wrapped).ok_or(OpenError::Invalid)?;
    let mut content = key
        .open(&bind(purpose, header), ciphertext)
        .ok_or(OpenError::Invalid)?;
    let end = content.iter().rposition(|byte| *byte == END_MARKER);
    content.truncate(end.ok_or(OpenError::Invalid)?);
    Ok(content)
}

/// Extends the purpose, so that the ciphertext also authenticates the header.
fn bind(purpose: &str, header: &[u8]) -> String {
    format!("{} {purpose}", BASE64URL_NOPAD.encode(header))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::key_file::generate_line;

    fn auth_key(text: &str) -> AuthKey {
        AuthKey::parse(Path::new("auth.key"), text).unwrap()
    }

    #[test]
    fn token_is_valid_in_adjacent_stages_of_a_rotation() {
        let old = generate_line(1);
        let new = generate_line(2);
        let stages = [auth_key(&old), auth_key(&format!("{old}{new}")), auth_key(&new)];
        for (issued, issuer) in stages.iter().enumerate() {
            let token = seal(issuer, "shop", vec![END_MARKER, 0]);
            for (received, receiver) in stages.iter().enumerate() {
                let expected = match issued.abs_diff(received) {
                    2 => Err(OpenError::UnknownKeyVersion),
                    _ => Ok(vec![END_MARKER, 0]),
                };
                assert_eq!(open(receiver, "shop", &token), expected);
            }
        }
    }

    #[test]
    fn purpose_and_every_byte_are_authenticated() {
        let key = auth_key(&generate_line(1));
        let token = seal(&key, "shop", vec![1]);
        assert_eq!(open(&key, "bank", &token), Err(OpenError::Invalid));
        let bytes = BASE64URL_NOPAD.decode(token.as_bytes()).unwrap();
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(
                open(&key, "shop", &BASE64URL_NOPAD.encode(&changed)),
                Err(OpenError::Invalid)
            );
        }
    }
}
