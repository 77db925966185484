//! Row keys: (partition, namespace, type, key, sub-key). Each partition and each record is a
//! contiguous range. A record's rows sort bytewise by sub-key.

use crate::format::codec::DecodeError;
use crate::format::keys::{KeyReader, end_of_prefix, push_namespace};
use crate::model::ids::{Key, Namespace, PartitionId, SubKey};
use crate::model::records::rows::Collection;
use crate::model::records::{RecordId, RecordType, RowId};
use crate::model::request::{NameRange, Order};

/// The key of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowKey {
    pub partition: PartitionId,
    pub row: RowId,
}

/// A half-open key range: `from <= key < to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// Inclusive lower bound.
    pub from: Vec<u8>,
    /// Exclusive upper bound.
    pub to: Vec<u8>,
}

impl KeyRange {
    /// Returns the range of keys that start with `prefix`.
    #[must_use]
    pub fn from_prefix(prefix: Vec<u8>) -> Self {
        let to = end_of_prefix(&prefix);
        Self { from: prefix, to }
    }

    /// Removes the keys up to and including `key`, in the direction of `order`.
    pub fn continue_after(&mut self, mut key: Vec<u8>, order: Order) {
        match order {
            Order::Ascending => {
                // Appending a zero byte gives the smallest greater key.
                key.push(0);
                self.from = key.max(std::mem::take(&mut self.from));
            }
            Order::Descending => self.to = key.min(std::mem::take(&mut self.to)),
        }
    }

    /// Restricts a range of keys that consist of `base` and a name. The result can be inverted,
    /// which scans treat as empty.
    pub(super) fn restrict(mut self, base: &[u8], names: &NameRange) -> Self {
        let key_of = |name: &String| [base, name.as_bytes()].concat();
        if let Some(start) = &names.start {
            self.from = self.from.max(key_of(start));
        }
        if let Some(end) = &names.end {
            self.to = self.to.min(key_of(end));
        }
        if let Some(after) = &names.page.after {
            self.continue_after(key_of(after), names.order);
        }
        self
    }
}

fn record_prefix(partition: PartitionId, record: &RecordId) -> Vec<u8> {
    let key = record.key.as_str().as_bytes();
    let mut bytes = Vec::with_capacity(8 + record.namespace.as_str().len() + key.len() + 16);
    bytes.extend_from_slice(&partition.0.to_be_bytes());
    push_namespace(&mut bytes, &record.namespace);
    bytes.push(record.record_type.tag());
    bytes.extend_from_slice(
        &u16::try_from(key.len())
            .expect("keys have at most 1024 bytes")
            .to_be_bytes(),
    );
    bytes.extend_from_slice(key);
    bytes
}

impl RowKey {
    #[must_use]
    pub fn encode(partition: PartitionId, row: &RowId) -> Vec<u8> {
        let mut bytes = record_prefix(partition, &row.record);
        if let Some(sub_key) = &row.sub_key {
            bytes.extend_from_slice(sub_key.as_str().as_bytes());
        }
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a row key", bytes);
        let partition = PartitionId(reader.u16()?);
        let namespace = reader.namespace()?;
        let record_type = reader.record_type()?;
        let key_len = usize::from(reader.u16()?);
        let key = Key::new(reader.text(key_len)?).map_err(|e| reader.error(&e.to_string()))?;
        let sub_key = match reader.remaining_text()? {
            "" => None,
            text => Some(SubKey::new(text).map_err(|e| reader.error(&e.to_string()))?),
        };
        // The row of a set or map that has no sub-key is its drop marker.
        if sub_key.is_some() != record_type.has_parts() && Collection::for_type(record_type).is_none() {
            return Err(reader.error("the presence of a sub-key does not match its record type"));
        }
        Ok(Self {
            partition,
            row: RowId {
                record: RecordId::new(namespace, record_type, key),
                sub_key,
            },
        })
    }

    /// Returns the range of a partition's rows.
    #[must_use]
    pub fn partition_range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(partition.0.to_be_bytes().to_vec())
    }

    /// Returns the range of a namespace's rows in a partition.
    #[must_use]
    pub fn namespace_range(partition: PartitionId, namespace: &Namespace) -> KeyRange {
        let mut prefix = partition.0.to_be_bytes().to_vec();
        push_namespace(&mut prefix, namespace);
        KeyRange::from_prefix(prefix)
    }

    /// Returns the range of a bucket's object rows in a partition.
    #[must_use]
    pub fn objects_range(partition: PartitionId, bucket: &Namespace) -> KeyRange {
        Self::type_range(partition, bucket, RecordType::Object)
    }

    /// Returns the range of a namespace's rows of one type in a partition.
    #[must_use]
    pub fn type_range(partition: PartitionId, namespace: &Namespace, record_type: RecordType) -> KeyRange {
        let mut prefix = Self::namespace_range(partition, namespace).from;
        prefix.push(record_type.tag());
        KeyRange::from_prefix(prefix)
    }

    /// Returns the key range of a record's set members or map fields, without its drop marker. If
    /// `after` is given, the range starts just past that member or field.
    #[must_use]
    pub fn parts_range(partition: PartitionId, record: &RecordId, after: Option<&str>) -> KeyRange {
        let mut range = KeyRange::from_prefix(record_prefix(partition, record));
        match after {
            // Appending a zero byte gives the smallest greater key.
            Some(after) => {
                range.from.extend_from_slice(after.as_bytes());
                range.from.push(0);
            }
            None => range.from.push(0),
        }
        range
    }

    /// Returns the key range of the members or fields that a page of `names` can contain.
    #[must_use]
    pub fn parts_within(partition: PartitionId, record: &RecordId, names: &NameRange) -> KeyRange {
        Self::parts_range(partition, record, None).restrict(&record_prefix(partition, record), names)
    }

    /// Extracts the member or field name from a key in [`RowKey::parts_range`].
    ///
    /// # Errors
    /// [`DecodeError`] if the name is not UTF-8.
    pub fn part_of(partition: PartitionId, record: &RecordId, bytes: &[u8]) -> Result<String, DecodeError> {
        let prefix_len = record_prefix(partition, record).len();
        let tail = bytes.get(prefix_len..).unwrap_or_default();
        String::from_utf8(tail.to_vec())
            .map_err(|_| DecodeError::new("a row key", "its sub-key is not UTF-8"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(namespace: &str, record_type: RecordType, key: &str, sub_key: Option<&str>) -> RowId {
        let record = RecordId::new(namespace.parse().unwrap(), record_type, Key::new(key).unwrap());
        RowId {
            record,
            sub_key: sub_key.map(|text| SubKey::new(text).unwrap()),
        }
    }

    proptest! {
        #[test]
        fn record_rows_sort_by_sub_key(a in ".{1,8}", b in ".{1,8}") {
            let key = |sub_key: &str| RowKey::encode(PartitionId(1), &row("shop", RecordType::Set, "k", Some(sub_key)));
            prop_assert_eq!(key(&a).cmp(&key(&b)), a.as_bytes().cmp(b.as_bytes()));
        }
    }

    #[test]
    fn sub_keys_belong_to_sets_and_maps_only() {
        for record_type in RecordType::ALL {
            for sub_key in [None, Some("m")] {
                let bytes = RowKey::encode(PartitionId(1), &row("shop", record_type, "k", sub_key));
                let is_marker = Collection::for_type(record_type).is_some() && sub_key.is_none();
                let is_valid = record_type.has_parts() == sub_key.is_some() || is_marker;
                assert_eq!(
                    RowKey::decode(&bytes).is_ok(),
                    is_valid,
                    "{record_type:?} {sub_key:?}"
                );
            }
        }
    }

    #[test]
    fn partition_range_excludes_other_partitions() {
        let range = RowKey::partition_range(PartitionId(255));
        let inside = |partition| {
            let key = RowKey::encode(
                PartitionId(partition),
                &row("shop", RecordType::Map, "k", Some("m")),
            );
            range.from <= key && key < range.to
        };
        assert!(inside(255));
        assert!(!inside(254) && !inside(256));
    }

    #[test]
    fn parts_range_excludes_other_records() {
        let p = PartitionId(1);
        let member = row("shop", RecordType::Set, "k", Some("m"));
        let range = RowKey::parts_range(p, &member.record, None);
        let inside = |row: &RowId| {
            let key = RowKey::encode(p, row);
            range.from <= key && key < range.to
        };
        assert!(inside(&member));
        assert!(inside(&row("shop", RecordType::Set, "k", Some("\u{10ffff}"))));
        assert!(!inside(&row("shop", RecordType::Set, "km", Some("m"))));
        assert!(!inside(&row("shop", RecordType::Map, "k", Some("m"))));
        let after = RowKey::parts_range(p, &member.record, Some("m"));
        assert!(RowKey::encode(p, &member) < after.from);
        let next = row("shop", RecordType::Set, "k", Some("m!"));
        assert!(after.from <= RowKey::encode(p, &next));
        assert_eq!(
            RowKey::part_of(p, &next.record, &RowKey::encode(p, &next)).unwrap(),
            "m!"
        );
    }
}
