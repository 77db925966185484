//! Converts between logical and stored keys and values of the RocksDB store (decision 0087).
//!
//! Without a cipher, both forms are equal. With a cipher, each value is encrypted and bound to its
//! family and key. In the families whose keys can contain user data, a stored key has three parts:
//!
//! | part | contents |
//! |---|---|
//! | prefix | The key up to the user data |
//! | suffix | The rest of the key, encrypted deterministically; empty if there is no rest |
//! | trailer | The length of the suffix, in two bytes |
//!
//! A comparator makes RocksDB sort these keys in the order of the logical keys.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::path::Path;
use std::sync::Arc;

use atoll_core::format::keys::confidential;
use atoll_core::inject_bug;
use atoll_core::model::request::Order;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Family, StoreError, Visit};
use bytes::Bytes;
use rocksdb::DBRawIterator;

use super::errors;

type LocateUserData = fn(&[u8]) -> Option<usize>;

/// Returns `None` if the keys of `family` never contain user data other than names.
fn user_data_locator(family: Family) -> Option<LocateUserData> {
    match family {
        // A restore stores row keys in the staging family of its temporary database.
        Family::Rows | Family::Staging => Some(confidential::in_row),
        Family::Meta => Some(confidential::in_meta),
        Family::Search => Some(confidential::in_search),
        Family::Chunks => Some(confidential::in_chunks),
        Family::References => Some(confidential::in_references),
        Family::Packs => Some(confidential::in_packs),
        Family::Log
        | Family::LogSeqs
        | Family::Names
        | Family::ConflictLog
        | Family::Idempotency
        | Family::Raft => None,
    }
}

/// Splits a stored key into its prefix and its suffix.
fn split(stored: &[u8]) -> (&[u8], &[u8]) {
    let parts = stored.split_last_chunk().and_then(|(key, trailer)| {
        let suffix_len = usize::from(u16::from_be_bytes(*trailer));
        key.split_at_checked(key.len().checked_sub(suffix_len)?)
    });
    parts.unwrap_or((stored, &[]))
}

/// Returns the logical form of a stored key, or `None` if authentication fails.
fn open_key<'a>(cipher: &Cipher, stored: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    match split(stored) {
        (prefix, []) => Some(prefix.into()),
        (prefix, suffix) => cipher.open_deterministic(prefix, suffix).map(Cow::Owned),
    }
}

fn value_context(family: Family, key: &[u8]) -> Vec<u8> {
    [family.name().as_bytes(), &[0], key].concat()
}

/// The encoding of one database.
#[derive(Clone)]
pub struct Codec {
    /// The data directory, for error messages.
    pub dir: Arc<Path>,
    pub cipher: Option<Arc<Cipher>>,
}

impl Codec {
    fn key_cipher(&self, family: Family) -> Option<(&Cipher, LocateUserData)> {
        inject_bug!(EncryptOnlyValues, return None);
        Some((self.cipher.as_deref()?, user_data_locator(family)?))
    }

    /// Returns whether RocksDB must sort the keys of `family` with [`Self::compare`].
    pub(crate) fn needs_comparator(&self, family: Family) -> bool {
        self.key_cipher(family).is_some()
    }

    /// Orders two stored keys like their logical keys. Decrypts only if the prefixes do not decide.
    pub fn compare(&self, family: Family, left: &[u8], right: &[u8]) -> Ordering {
        let Some((cipher, _)) = self.key_cipher(family) else {
            return left.cmp(right);
        };
        let (left_prefix, _) = split(left);
        let (right_prefix, _) = split(right);
        let shared = left_prefix.len().min(right_prefix.len());
        left_prefix[..shared].cmp(&right_prefix[..shared]).then_with(|| {
            // A comparator cannot fail. A modified key is reported when it is read.
            let logical = |stored| open_key(cipher, stored).unwrap_or(Cow::Borrowed(stored));
            logical(left).cmp(&logical(right))
        })
    }

    pub fn encode_key<'a>(&self, family: Family, key: &'a [u8]) -> Cow<'a, [u8]> {
        let Some((cipher, locate)) = self.key_cipher(family) else {
            return key.into();
        };
        let (prefix, rest) = key.split_at(locate(key).map_or(key.len(), |start| start.min(key.len())));
        let mut stored = Vec::with_capacity(key.len() + 32);
        stored.extend_from_slice(prefix);
        if !rest.is_empty() {
            cipher.seal_deterministic(prefix, rest, &mut stored);
        }
        let suffix_len = u16::try_from(stored.len() - prefix.len()).expect("keys are shorter than 64 KiB");
        stored.extend_from_slice(&suffix_len.to_be_bytes());
        stored.into()
    }

    pub fn encode_value<'a>(&self, family: Family, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(cipher) = &self.cipher else {
            return value.into();
        };
        let mut stored = Vec::new();
        cipher.seal(&value_context(family, key), value, &mut stored);
        stored.into()
    }

    fn decode_value<'a>(
        &self,
        family: Family,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, StoreError> {
        let Some(cipher) = &self.cipher else {
            return Ok(stored.into());
        };
        let value = cipher.open(&value_context(family, key), stored.to_vec());
        value.map(Cow::Owned).ok_or_else(|| self.modified(family))
    }

    /// Decodes the result of a point read of the logical key `key`.
    pub(crate) fn decode_read(
        &self,
        family: Family,
        key: &[u8],
        read: Result<Option<impl AsRef<[u8]>>, rocksdb::Error>,
    ) -> Result<Option<Bytes>, StoreError> {
        let Some(stored) = read.map_err(|error| errors::from_read(&self.dir, &error))? else {
            return Ok(None);
        };
        Ok(Some(
            self.decode_value(family, key, stored.as_ref())?
                .into_owned()
                .into(),
        ))
    }

    /// Visits the decoded entries from the iterator's position onward, until `visit` breaks.
    pub(crate) fn visit_entries(
        &self,
        family: Family,
        mut iterator: DBRawIterator<'_>,
        order: Order,
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        while let Some((key, value)) = iterator.item() {
            let key = match self.key_cipher(family) {
                Some((cipher, _)) => open_key(cipher, key).ok_or_else(|| self.modified(family))?,
                None => key.into(),
            };
            if visit(&key, &self.decode_value(family, &key, value)?).is_break() {
                return Ok(());
            }
            match order {
                Order::Ascending => iterator.next(),
                Order::Descending => iterator.prev(),
            }
        }
        // An iterator also stops on an error, so check its status.
        let status = iterator.status();
        status.map_err(|error| errors::from_read(&self.dir, &error))
    }

    fn modified(&self, family: Family) -> StoreError {
        StoreError::Corrupted {
            path: self.dir.to_path_buf(),
            detail: format!(
                "an encrypted entry in the column family {} failed authentication, so it was \
                 modified on disk",
                family.name()
            ),
        }
    }
}
