//! Listing index keys: (namespace, type, key). Keys do not include the partition, so a listing is a
//! single scan. Objects hidden by an S3 delete marker use a separate type tag, so ordinary listings
//! never scan them.

use crate::format::codec::DecodeError;
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, end_of_prefix, push_namespace};
use crate::model::ids::{Key, Namespace};
use crate::model::records::rows::Summary;
use crate::model::records::{RecordId, RecordType};
use crate::model::request::RecordListing;

/// Type tag for objects hidden by an S3 delete marker. No [`RecordType`] uses this value.
const HIDDEN_OBJECT_TAG: u8 = 8;

/// The key of a listing entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameKey(pub RecordId);

/// Selects the entries of a listing.
#[derive(Debug, Clone, Copy)]
pub struct Listing<'a> {
    pub namespace: &'a Namespace,
    pub record_type: RecordType,
    /// Whether to list objects hidden by an S3 delete marker instead of visible objects.
    pub is_hidden: bool,
    /// Only keys with this prefix are listed.
    pub prefix: &'a str,
    /// Only keys greater than this key are listed.
    pub after: Option<&'a str>,
}

/// Returns the tag that follows the namespace in a key.
fn type_tag(record_type: RecordType, is_hidden: bool) -> u8 {
    if is_hidden {
        HIDDEN_OBJECT_TAG
    } else {
        record_type.tag()
    }
}

fn type_prefix(namespace: &Namespace, tag: u8) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(80);
    push_namespace(&mut bytes, namespace);
    bytes.push(tag);
    bytes
}

fn encoded(record: &RecordId, tag: u8) -> Vec<u8> {
    let mut bytes = type_prefix(&record.namespace, tag);
    bytes.extend_from_slice(record.key.as_str().as_bytes());
    bytes
}

impl NameKey {
    /// Encodes the key of a visible record.
    #[must_use]
    pub fn encode(record: &RecordId) -> Vec<u8> {
        encoded(record, record.record_type.tag())
    }

    /// Encodes the listing key under which `summary` is stored. Objects hidden by an S3 delete
    /// marker use a different key than visible objects.
    #[must_use]
    pub fn encode_for(record: &RecordId, summary: &Summary) -> Vec<u8> {
        encoded(record, type_tag(record.record_type, summary.is_hidden()))
    }

    /// Returns every key under which a record's summary may be stored. At most one of them exists.
    pub fn encode_all(record: &RecordId) -> impl Iterator<Item = Vec<u8>> {
        let hidden = (record.record_type == RecordType::Object).then_some(true);
        let variants = std::iter::once(false).chain(hidden);
        variants.map(|is_hidden| encoded(record, type_tag(record.record_type, is_hidden)))
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a listing key", bytes);
        let namespace = reader.namespace()?;
        let record_type = match reader.rest.split_first() {
            Some((&HIDDEN_OBJECT_TAG, rest)) => {
                reader.rest = rest;
                RecordType::Object
            }
            _ => reader.record_type()?,
        };
        let key = Key::new(reader.remaining_text()?).map_err(|error| reader.error(&error.to_string()))?;
        Ok(Self(RecordId::new(namespace, record_type, key)))
    }

    /// Returns the key range of a listing.
    #[must_use]
    pub fn range(listing: &Listing<'_>) -> KeyRange {
        let base = type_prefix(
            listing.namespace,
            type_tag(listing.record_type, listing.is_hidden),
        );
        let mut prefix = base.clone();
        prefix.extend_from_slice(listing.prefix.as_bytes());
        let mut range = KeyRange::from_prefix(prefix);
        if let Some(after) = listing.after {
            let mut from = base;
            from.extend_from_slice(after.as_bytes());
            from.push(0);
            // Use the later start, because `after` may sort before the prefix.
            range.from = range.from.max(from);
            // `after` may also sort past the prefix. Make the range empty in that case, not
            // inverted.
            range.to = range.to.max(range.from.clone());
        }
        range
    }

    /// Returns the key range of the records that a page of `listing` can contain.
    #[must_use]
    pub fn records_within(listing: &RecordListing) -> KeyRange {
        let base = type_prefix(&listing.namespace, listing.record_type.tag());
        let prefix = [&base, listing.prefix.as_bytes()].concat();
        KeyRange::from_prefix(prefix).restrict(&base, &listing.range)
    }

    /// Returns the key range for continuing a listing past all keys that start with
    /// `skipped_prefix`.
    #[must_use]
    pub fn range_after_prefix(listing: &Listing<'_>, skipped_prefix: &str) -> KeyRange {
        let mut range = Self::range(listing);
        let mut prefix = type_prefix(
            listing.namespace,
            type_tag(listing.record_type, listing.is_hidden),
        );
        prefix.extend_from_slice(skipped_prefix.as_bytes());
        range.from = range.from.max(end_of_prefix(&prefix));
        // Avoid an inverted range.
        range.to = range.to.max(range.from.clone());
        range
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::limits;

    fn record(namespace: &str, key: &str) -> RecordId {
        RecordId::new(
            namespace.parse().unwrap(),
            RecordType::Register,
            Key::new(key).unwrap(),
        )
    }

    #[test]
    fn cursor_past_prefix_gives_empty_range() {
        let namespace = "shop".parse().unwrap();
        let range = NameKey::range(&Listing {
            namespace: &namespace,
            record_type: RecordType::Set,
            is_hidden: false,
            prefix: "b",
            after: Some("c"),
        });
        assert_eq!(range.from, range.to);
    }

    #[test]
    fn the_longest_namespace_of_a_tenant_fits() {
        let tenant = "t".repeat(limits::LABEL_BYTES_MAX);
        let name = "n".repeat(limits::NAMESPACE_BYTES_MAX);
        let record = record(&format!("{tenant}/{name}"), "k");
        assert_eq!(NameKey::decode(&NameKey::encode(&record)), Ok(NameKey(record)));
    }

    #[test]
    fn range_respects_prefix_and_cursor() {
        let namespace = "shop".parse().unwrap();
        let inside = |prefix: &str, after: Option<&str>, key: &str| {
            let listing = Listing {
                namespace: &namespace,
                record_type: RecordType::Register,
                is_hidden: false,
                prefix,
                after,
            };
            let range = NameKey::range(&listing);
            let bytes = NameKey::encode(&record("shop", key));
            range.from <= bytes && bytes < range.to
        };
        assert!(inside("", None, "a"));
        assert!(inside("a", None, "ab"));
        assert!(!inside("a", None, "b"));
        assert!(!inside("", Some("a"), "a"));
        assert!(inside("", Some("a"), "a\0"));
        assert!(inside("b", Some("a"), "b"));
        assert!(!inside("b", Some("bb"), "ba"));
        assert!(!inside("b", Some("c"), "bz"));
    }

    #[test]
    fn hidden_objects_are_listed_separately() {
        let namespace = "shop".parse().unwrap();
        let object = |key: &str| RecordId {
            record_type: RecordType::Object,
            ..record("shop", key)
        };
        let keys: Vec<_> = NameKey::encode_all(&object("a")).collect();
        for (is_hidden, name_key) in [false, true].into_iter().zip(&keys) {
            assert_eq!(NameKey::decode(name_key), Ok(NameKey(object("a"))));
            let listing = Listing {
                namespace: &namespace,
                record_type: RecordType::Object,
                is_hidden,
                prefix: "",
                after: None,
            };
            let range = NameKey::range(&listing);
            let inside = keys.iter().filter(|key| range.from <= **key && **key < range.to);
            assert!(inside.eq([name_key]));
            let rest = NameKey::range_after_prefix(&listing, "a");
            assert!(
                *name_key < rest.from
                    && rest.from <= encoded(&object("b"), type_tag(RecordType::Object, is_hidden))
            );
        }
        assert_eq!(keys[0], NameKey::encode(&object("a")));
        assert_eq!(NameKey::encode_all(&record("shop", "a")).count(), 1);
    }
}
