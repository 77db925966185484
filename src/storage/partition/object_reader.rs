//! Reads an object version together with its current tags, ACL and storage class.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::keys::RowKey;
use atoll_core::model::ids::SubKey;
use atoll_core::model::objects::import::{client_version_id, is_importable};
use atoll_core::model::objects::lock::Lock;
use atoll_core::model::objects::object::{
    ACL, ObjectValue, acl_sub_key, is_same_version, storage_sub_key, tags_sub_key,
};
use atoll_core::model::objects::{FoundObject, ObjectStorage};
use atoll_core::model::records::rows::{ObjectSummary, Row, Summary};
use atoll_core::model::records::{Overlay, RecordId, RowSource as _, Version};
use atoll_core::model::results::ObjectView;
use atoll_runtime::env::store::Family;

use crate::partition::rows::{ReadError, StoredRows};
use crate::partition::scan;

/// Maximum attempts to read the current version, which can be removed between the index lookup and
/// the row read.
const READ_ATTEMPTS_MAX: usize = 8;

/// Reads the rows of one object.
pub struct ObjectRowReader<'a> {
    rows: &'a StoredRows<'a>,
    record: &'a RecordId,
    pending: Option<&'a Overlay>,
}

impl<'a> ObjectRowReader<'a> {
    pub fn new(rows: &'a StoredRows<'a>, record: &'a RecordId) -> Self {
        Self {
            rows,
            record,
            pending: None,
        }
    }

    /// Includes changes that have not been written yet.
    pub(super) fn with_pending(self, overlay: &'a Overlay) -> Self {
        Self {
            pending: Some(overlay),
            ..self
        }
    }

    /// Reads the requested version, or the current version if `requested` is `None`.
    pub fn version(&self, requested: Option<&SubKey>) -> Result<Option<ObjectView>, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let id = match requested {
                Some(id) => self.resolve(id)?,
                None => match self.summary()? {
                    Some(Summary::Object(current)) => current.id,
                    _ => return Ok(None),
                },
            };
            let stored = self.row(id.clone())?;
            if let Some(Row::Object(row)) = &stored
                && let Some(visible) = row.visible()
                && let Some(mut version) = visible.value.version().cloned()
            {
                // Concurrent lock changes leave several values.
                let lock = Lock::of_row(stored.as_ref());
                if lock != version.lock() {
                    version = Arc::new(version.with_lock(lock));
                }
                let written = visible.version();
                if let Some(storage) = self.updated_attributes(storage_sub_key(&id), &id, written)? {
                    Arc::make_mut(&mut version).set_storage(ObjectStorage::from_headers(&storage));
                }
                let tags = self.updated_attributes(tags_sub_key(&id), &id, written)?;
                let acl = self.updated_attributes(acl_sub_key(&id), &id, written)?;
                let mut attributes = acl.as_ref().unwrap_or(&version.headers).iter();
                let acl = attributes
                    .find(|(name, _)| name == ACL)
                    .map(|(_, acl)| acl.clone());
                return Ok(Some(ObjectView {
                    id,
                    written,
                    tags: tags.unwrap_or_else(|| version.tags.clone()),
                    acl,
                    version,
                }));
            }
            if requested.is_some() {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the sub-key of the imported version that had the ID `requested` in its source, or
    /// else `requested` itself.
    pub fn resolve(&self, requested: &SubKey) -> Result<SubKey, ReadError> {
        let mut resolved = requested.clone();
        if is_importable(requested) {
            return Ok(resolved);
        }
        let imported = RowKey::parts_range(self.rows.partition, self.record, Some("i"));
        scan(self.rows.store, Family::Rows, &imported, |key, _| {
            let Some(id) = RowKey::decode(key)?.row.sub_key.filter(is_importable) else {
                return Ok(ControlFlow::Break(()));
            };
            if client_version_id(&id) != requested.as_str() {
                return Ok(ControlFlow::Continue(()));
            }
            resolved = id;
            Ok(ControlFlow::Break(()))
        })?;
        Ok(resolved)
    }

    /// Returns the current storage class of a version.
    pub fn storage(&self, version: &ObjectSummary) -> Result<ObjectStorage, ReadError> {
        let updated = self.updated_attributes(storage_sub_key(&version.id), &version.id, version.version)?;
        Ok(updated.map_or(version.storage, |headers| ObjectStorage::from_headers(&headers)))
    }

    /// Reads the searchable attributes. Returns `None` if the object is absent or deleted.
    pub fn searchable(&self) -> Result<Option<FoundObject>, ReadError> {
        let current = self.version(None)?;
        Ok(current.and_then(|view| FoundObject::new(self.record.key.clone(), view)))
    }

    fn summary(&self) -> Result<Option<Summary>, ReadError> {
        match self
            .pending
            .and_then(|overlay| overlay.summaries.get(self.record))
        {
            Some(entry) => Ok(entry.after.clone()),
            None => self.rows.summary(self.record),
        }
    }

    fn row(&self, part: SubKey) -> Result<Option<Row>, ReadError> {
        let id = self.record.clone().sub_row(part);
        match self.pending.and_then(|overlay| overlay.rows.get(&id)) {
            Some(entry) => Ok(entry.after.clone()),
            None => self.rows.row(&id),
        }
    }

    /// Returns an updated attribute of a version, or `None` if it has not been set since the
    /// version was written. Updates are stored in a separate row with the subkey `part`.
    fn updated_attributes(
        &self,
        part: Option<SubKey>,
        id: &SubKey,
        written: Version,
    ) -> Result<Option<Vec<(String, String)>>, ReadError> {
        let Some(Row::Object(row)) = part.map(|part| self.row(part)).transpose()?.flatten() else {
            return Ok(None);
        };
        // All `null` versions of a key share this row, so the newest of several concurrent values
        // may belong to a version that has been replaced.
        let mut newest_first = row.versions().iter().rev();
        Ok(newest_first.find_map(|version| match &version.value {
            ObjectValue::Tags(tags) if is_same_version(id, tags.version, written) => Some(tags.tags.clone()),
            _ => None,
        }))
    }
}
