//! What clients may ask of each type of record. The order of the variants is persisted: append only.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::bucket::Versioning;
use crate::model::change::{Content, DOT_BYTES};
use crate::model::ids::SubKey;
use crate::model::object::{ObjectVersion, null_version, pair_bytes};
use crate::model::record::Version;
use crate::model::rows::RecordType;

/// An operation on one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Writes a register.
    PutRegister {
        /// What it shows from now on.
        content: Content,
        /// Which versions the client has seen, and so replaces; none replaces all that the region has applied. Those under
        /// `lww` that the region has and the client has not seen lose to it and go to the ledger.
        context: Option<Vec<Version>>,
    },
    /// Deletes a register, also if it is absent.
    DeleteRegister {
        /// As of a put: what is not named stays, unless it is under `lww`.
        context: Option<Vec<Version>>,
    },
    /// Adds to a counter.
    AddCounter {
        /// How much; negative subtracts.
        amount: i64,
    },
    /// Sets what the region has seen of a counter to 0.
    ResetCounter,
    /// Adds and removes members of a set.
    UpdateSet {
        /// Members to add.
        add: Vec<SubKey>,
        /// Members to remove; one that is also added is added.
        remove: Vec<SubKey>,
    },
    /// Sets and removes fields of a map.
    UpdateMap {
        /// Fields and their JSON texts.
        set: Vec<(SubKey, Bytes)>,
        /// Fields to remove; one that is also set is set.
        remove: Vec<SubKey>,
    },
    /// Writes a flag.
    PutFlag {
        /// What it is from now on.
        enabled: bool,
    },
    /// Deletes a flag, also if it is absent.
    DeleteFlag,
    /// Writes a version of an object, which is the current one then. A precondition is about the version that was.
    PutObject {
        /// What it says.
        version: Arc<ObjectVersion>,
        /// It stands beside the others; else it takes the place of the `null` version.
        keeps_versions: bool,
    },
    /// Removes a version of an object, its tags and its access control list. A precondition is about this version.
    /// Removing the `null` version leaves a tombstone.
    RemoveObjectVersion {
        /// Which.
        id: SubKey,
    },
    /// Gives a version of an object other tags. Changes nothing where the version is not there any more.
    TagObject {
        /// Which.
        id: SubKey,
        /// Its stamp.
        of: Version,
        /// All that it has from now on.
        tags: Vec<(String, String)>,
    },
    /// Sets and removes parts of uploads.
    UpdateUpload {
        /// Parts, by [`upload_part`](crate::model::object::upload_part).
        set: Vec<(SubKey, Arc<ObjectVersion>)>,
        /// Parts to remove; one that is also set is set.
        remove: Vec<SubKey>,
    },
    /// Gives a version of an object another access control list, in the same way as [`Self::TagObject`] other tags.
    ShareObject {
        /// Which.
        id: SubKey,
        /// Its stamp.
        of: Version,
        /// As it is stored.
        acl: String,
    },
    /// Ends a version of an object, since a rule of its bucket says so: removes it, or hides it by a delete marker where it is the current one and the
    /// bucket keeps versions. Changes nothing where it has been written anew, has become the current one or is not any more, nor of a delete marker that
    /// hides something.
    ExpireVersion {
        /// Which.
        id: SubKey,
        /// Its stamp.
        of: Version,
        /// Whether it was the current one when the rule was looked at.
        is_current: bool,
        /// Whether the bucket keeps versions.
        keeps_versions: bool,
    },
}

impl Operation {
    /// Adapts an object write to the bucket's versioning state. In a bucket that has never been
    /// versioned, writing a delete marker becomes removing the object.
    #[must_use]
    pub fn with_versioning(self, versioning: Versioning) -> Self {
        match self {
            Self::PutObject { version, .. } if version.is_delete_marker && versioning == Versioning::Off => {
                Self::RemoveObjectVersion { id: null_version() }
            }
            Self::PutObject { version, .. } => Self::PutObject {
                version,
                keeps_versions: versioning == Versioning::Enabled,
            },
            other => other,
        }
    }

    /// The type of record it is for.
    #[must_use]
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::PutRegister { .. } | Self::DeleteRegister { .. } => RecordType::Register,
            Self::AddCounter { .. } | Self::ResetCounter => RecordType::Counter,
            Self::UpdateSet { .. } => RecordType::Set,
            Self::UpdateMap { .. } => RecordType::Map,
            Self::PutFlag { .. } | Self::DeleteFlag => RecordType::Flag,
            Self::PutObject { .. }
            | Self::RemoveObjectVersion { .. }
            | Self::TagObject { .. }
            | Self::ShareObject { .. }
            | Self::ExpireVersion { .. } => RecordType::Object,
            Self::UpdateUpload { .. } => RecordType::Upload,
        }
    }

    /// The only member, field, version or part that it names; none if it names none or several, and of records that are one row.
    #[must_use]
    pub fn only_part(&self) -> Option<&SubKey> {
        match self {
            Self::UpdateSet { add, remove } => only(add.iter().chain(remove)),
            Self::UpdateMap { set, remove } => only(set.iter().map(|(field, _)| field).chain(remove)),
            Self::UpdateUpload { set, remove } => only(set.iter().map(|(part, _)| part).chain(remove)),
            Self::RemoveObjectVersion { id }
            | Self::TagObject { id, .. }
            | Self::ShareObject { id, .. }
            | Self::ExpireVersion { id, .. } => Some(id),
            _ => None,
        }
    }

    /// The most changes that it can turn into.
    #[must_use]
    pub fn changes_max(&self) -> usize {
        match self {
            Self::UpdateSet { add, remove } => add.len() + remove.len(),
            Self::UpdateMap { set, remove } => set.len() + remove.len(),
            Self::UpdateUpload { set, remove } => set.len() + remove.len(),
            // With its tags and its list.
            Self::RemoveObjectVersion { .. } | Self::ExpireVersion { .. } => 3,
            _ => 1,
        }
    }

    /// About how many bytes of changes it can turn into, the record's name apart.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let sizes = |keys: &[SubKey]| keys.iter().map(|key| key.as_str().len() + 16).sum::<usize>();
        let dots = |context: &Option<Vec<Version>>| context.as_ref().map_or(0, Vec::len) * DOT_BYTES;
        match self {
            Self::PutRegister { content, context } => {
                dots(context) + content.payload.len() + content.content_type.len()
            }
            Self::DeleteRegister { context } => dots(context) + 16,
            Self::UpdateSet { add, remove } => sizes(add) + sizes(remove),
            Self::UpdateMap { set, remove } => {
                set.iter()
                    .map(|(field, value)| field.as_str().len() + value.len() + 16)
                    .sum::<usize>()
                    + sizes(remove)
            }
            Self::PutObject { version, .. } => version.size_bytes() + 64,
            Self::RemoveObjectVersion { id } | Self::ExpireVersion { id, .. } => 3 * id.as_str().len() + 64,
            Self::TagObject { id, tags, .. } => id.as_str().len() + pair_bytes(tags) + 96,
            Self::ShareObject { id, acl, .. } => id.as_str().len() + acl.len() + 112,
            Self::UpdateUpload { set, remove } => {
                set.iter()
                    .map(|(part, version)| part.as_str().len() + version.size_bytes() + 16)
                    .sum::<usize>()
                    + sizes(remove)
            }
            _ => 16,
        }
    }
}

/// The one that all of them are.
fn only<'a>(mut named: impl Iterator<Item = &'a SubKey>) -> Option<&'a SubKey> {
    let first = named.next()?;
    named.all(|part| part == first).then_some(first)
}
