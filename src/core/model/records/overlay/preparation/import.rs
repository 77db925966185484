//! Prepares the changes of an import, which never override a client's change (decision 0144).

use std::iter::once;
use std::sync::Arc;

use super::{Preparation, attribute_removals, visible_version};
use crate::inject_bug;
use crate::model::ids::SubKey;
use crate::model::objects::import::{ImportChange, ImportFlag, exclusion_sub_key};
use crate::model::objects::lock::{Lock, LockChange};
use crate::model::objects::object::{ObjectValue, ObjectVersion};
use crate::model::records::change::Delta;
use crate::model::records::overlay::{ApplyError, RowSource, Workspace};
use crate::model::records::record::{RecordId, RecordType, Version};
use crate::model::records::rows::{FieldVersion, Row};
use crate::model::request::{Applied, WriteRejection, WriteRequest};
use crate::model::time::{Hlc, WallTime};

impl Preparation {
    /// Applies a change to version `id`. The result has no version if the object is unchanged.
    pub(super) fn import<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        import: u64,
        id: &SubKey,
        change: &ImportChange,
    ) -> Result<Result<Applied, WriteRejection>, ApplyError<S::Error>> {
        let uploads = RecordId::new(request.namespace.clone(), RecordType::Upload, request.key.clone());
        let exclusion = exclusion_sub_key(import, id);
        let row = workspace.row(&request.record().sub_row(id.clone()))?;
        let stored_lock = Lock::of_row(row);
        let stored = match row {
            Some(Row::Object(row)) => row.visible().cloned(),
            _ => None,
        };
        let restore = |hlc, version| Delta::ObjectRestore {
            part: id.clone(),
            hlc,
            value: ObjectValue::Version(version),
        };
        let mut deltas = Vec::new();
        match change {
            ImportChange::Put {
                hlc,
                version,
                replaces,
            } => {
                if let Some(exclusion) = exclusion
                    && workspace.row(&uploads.sub_row(exclusion))?.is_none()
                    && let Some(hlc) = put_timestamp(stored.as_ref(), *hlc, *replaces)
                {
                    deltas.extend(once(restore(hlc, Arc::clone(version))).chain(attribute_removals(id)));
                }
            }
            ImportChange::Refresh { hlc, tags, lock } => {
                if let Some(stored) = stored.filter(|stored| stored.version() == Version::imported(*hlc))
                    && let Some(version) = stored.value.version()
                {
                    let lock = refreshed_lock(version, stored_lock, *lock);
                    if lock != stored_lock || *tags != version.tags {
                        // A client's tags are in a separate row, and hide these tags.
                        let tags = tags.clone();
                        let refreshed = ObjectVersion {
                            tags,
                            ..version.with_lock(lock)
                        };
                        deltas.push(restore(*hlc, Arc::new(refreshed)));
                    }
                }
            }
            ImportChange::Prune { hlc } => {
                let timestamp = Version::imported(*hlc);
                if stored.is_some_and(|stored| stored.version() == timestamp) {
                    return self.remove_version(workspace, request, id, Some(timestamp));
                }
            }
            ImportChange::Exclude => {
                inject_bug!(
                    ImportForgetsDeletes,
                    return self.write_parts(workspace, request, std::iter::empty())
                );
                // Deleting a stored version must succeed even if its exclusion takes more space.
                self.is_over_quota &= visible_version(workspace, request, id)?.is_none();
                if let Some(part) = exclusion {
                    let value = Arc::new(ObjectVersion::delete_marker());
                    self.push(workspace, uploads, Delta::UploadPut { part, value })?;
                }
            }
        }
        self.write_parts(workspace, request, deltas.into_iter())
    }
}

/// Returns the timestamp with which an imported version outranks the `stored` value, or `None` if it
/// must not replace that value.
fn put_timestamp(stored: Option<&FieldVersion<ObjectValue>>, hlc: Hlc, replaces: Option<Hlc>) -> Option<Hlc> {
    let Some(stored) = stored else { return Some(hlc) };
    let replaced = match stored.value {
        ObjectValue::Tombstone { expired } => expired?,
        _ if replaces == Some(stored.hlc) => stored.version(),
        _ => return None,
    };
    replaced.is_imported().then(|| hlc.max(replaced.hlc.plus(1)))
}

/// Returns the source's lock, unless a client has changed the lock. Never weakens a compliance
/// retention.
fn refreshed_lock(version: &ObjectVersion, stored: Lock, source: Lock) -> Lock {
    if version.has_import_flag(ImportFlag::LockChanged) {
        return stored;
    }
    let change = LockChange::Retention {
        retention: source.retention,
        bypasses_governance: true,
    };
    let changed = stored.changed(change, WallTime::default()).unwrap_or(stored);
    Lock {
        has_legal_hold: source.has_legal_hold,
        ..changed
    }
}
