//! Merges the versions that a key has in the source and in Atoll.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::objects::ObjectStorage;
use atoll_core::model::objects::import::{client_version_id, imported_id, parse_imported_id};
use atoll_core::model::objects::object::{NULL_VERSION, null_version};
use atoll_core::model::records::Version;
use atoll_core::model::records::rows::ObjectSummary;
use atoll_core::model::time::Hlc;
use serde::{Deserialize, Serialize};

use crate::s3::import::source::{SourceError, SourceVersion};

/// The location of a version.
#[derive(Debug, Clone)]
pub(super) enum Presence {
    /// A client wrote the version, or the source no longer has it.
    LocalOnly,
    Copied(SourceVersion),
    Pending(Pending),
}

/// A version that exists only in the source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) version: SourceVersion,
    pub(super) is_current: bool,
    /// Timestamp of the outdated copy of a `null` version.
    pub(super) replaces: Option<Hlc>,
}

impl Pending {
    /// Returns whether the version would replace a newer copy, as after a rollback of the source.
    pub(super) fn is_rollback(&self) -> bool {
        self.replaces
            .is_some_and(|copy| copy.wall().millis_since(self.version.modified) > 0)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// The summary that the version has, or will have once it is copied.
    pub(super) summary: ObjectSummary,
    pub(super) presence: Presence,
}

impl Entry {
    /// Returns whether the version was imported and has since been deleted in the source.
    pub(super) fn is_extra(&self) -> bool {
        matches!(self.presence, Presence::LocalOnly) && self.summary.version.is_imported()
    }
}

/// The listed state of one key.
#[derive(Debug, Default)]
pub(super) struct Listed {
    /// The versions in the source, newest first.
    pub(super) source: Vec<SourceVersion>,
    pub(super) local: Vec<ObjectSummary>,
    /// IDs of the source's versions that were deleted or erased in Atoll.
    pub(super) excluded: BTreeSet<String>,
}

/// The versions of a key as clients see them. A common prefix has no entries.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) name: String,
    /// The versions, newest first.
    pub(super) entries: Vec<Entry>,
    /// The imported versions that the source no longer has, if the import prunes them.
    pub(super) obsolete: Vec<ObjectSummary>,
    /// Whether the source serves the key but omits it from listings, so that no pass finds it.
    pub(super) is_unlisted: bool,
    /// Number of versions in the source.
    pub(super) source_versions: u64,
    /// Number of the source's versions that were overwritten, deleted or erased in Atoll.
    pub(super) superseded: u64,
}

impl History {
    pub(super) fn merge(name: String, listed: Listed) -> Result<Self, SourceError> {
        let mut history = Self {
            name,
            source_versions: listed.source.len() as u64,
            ..Self::default()
        };
        let mut local: BTreeMap<String, ObjectSummary> = listed
            .local
            .into_iter()
            .map(|summary| (client_version_id(&summary.id), summary))
            .collect();
        // Positions preserve the source's order even if modification times are equal or decrease.
        let mut position = Hlc::ZERO;
        for (index, version) in listed.source.into_iter().enumerate().rev() {
            // The conversion rounds down, which would change the time by a microsecond.
            let modified = Hlc::from_wall(version.modified).plus(1);
            position = modified.max(position.plus(1));
            let is_overwritten = local
                .get(&version.id)
                .is_some_and(|summary| !summary.version.is_imported());
            if is_overwritten || listed.excluded.contains(&version.id) {
                // An imported version in `local` was listed just before its deletion.
                if !is_overwritten {
                    local.remove(&version.id);
                }
                history.superseded += 1;
                continue;
            }
            let entry = match local.remove(&version.id) {
                Some(summary) if is_copy(&summary, &version, modified) => {
                    position = parse_imported_id(&summary.sort_key()).map_or(position, |(stored, _)| stored);
                    Entry {
                        summary,
                        presence: Presence::Copied(version),
                    }
                }
                outdated => {
                    let replaces = outdated.map(|summary| summary.version.hlc);
                    position = position.max(replaces.unwrap_or_default().plus(1));
                    let summary = summarize(&version, position, modified)?;
                    let pending = Pending {
                        version,
                        is_current: index == 0,
                        replaces,
                    };
                    Entry {
                        summary,
                        presence: Presence::Pending(pending),
                    }
                }
            };
            history.entries.push(entry);
        }
        let rest = local.into_values().map(|summary| Entry {
            summary,
            presence: Presence::LocalOnly,
        });
        history.entries.extend(rest);
        history
            .entries
            .sort_by_cached_key(|entry| entry.summary.sort_key());
        Ok(history)
    }

    /// Hides the imported versions that the source no longer has.
    pub(super) fn hide_extra(&mut self) {
        let extra = self.entries.extract_if(.., |entry| entry.is_extra());
        self.obsolete = extra.map(|entry| entry.summary).collect();
    }

    /// Returns the version with a client's version ID, or the current version.
    pub(super) fn find(&self, id: Option<&str>) -> Option<&Entry> {
        self.entries
            .iter()
            .find(|entry| id.is_none_or(|id| client_version_id(&entry.summary.id) == id))
    }
}

/// Returns whether an imported version is up to date. Only a `null` version can be overwritten.
fn is_copy(local: &ObjectSummary, source: &SourceVersion, modified: Hlc) -> bool {
    let is_unchanged =
        local.etag == source.etag && local.size == source.size && local.version.hlc >= modified;
    source.id != NULL_VERSION || is_unchanged
}

fn summarize(version: &SourceVersion, position: Hlc, modified: Hlc) -> Result<ObjectSummary, SourceError> {
    let unusable = || {
        SourceError::Rejected(format!(
            "{:?} has the unusable version ID {:?}",
            version.key, version.id
        ))
    };
    // The timestamp of a `null` version is also its position.
    let (id, hlc) = if version.id == NULL_VERSION {
        (null_version(), position)
    } else {
        (imported_id(position, &version.id).ok_or_else(unusable)?, modified)
    };
    Ok(ObjectSummary {
        id,
        version: Version::imported(hlc),
        is_delete_marker: version.is_delete_marker,
        size: version.size,
        etag: version.etag.clone(),
        storage: ObjectStorage::default(),
    })
}

#[cfg(test)]
mod tests {
    use atoll_core::model::time::WallTime;

    use super::*;

    /// Merges `local` with source versions that are given as ID, time and entity tag.
    fn merge(source: &[(&str, u64, &str)], local: &[ObjectSummary], excluded: &[&str]) -> History {
        let source = source.iter().map(|&(id, millis, etag)| SourceVersion {
            key: "key".to_owned(),
            id: id.to_owned(),
            modified: WallTime::from_millis(millis),
            is_delete_marker: false,
            size: 1,
            etag: etag.to_owned(),
        });
        let listed = Listed {
            source: source.collect(),
            local: local.to_vec(),
            excluded: excluded.iter().map(|id| (*id).to_owned()).collect(),
        };
        History::merge("key".to_owned(), listed).unwrap()
    }

    fn ids(history: &History) -> Vec<String> {
        history
            .entries
            .iter()
            .map(|entry| client_version_id(&entry.summary.id))
            .collect()
    }

    #[test]
    fn order_of_the_source_wins_over_modification_times() {
        let source = [("b", 3, "1"), ("z", 7, "2"), ("null", 7, "3"), ("a", 7, "4")];
        let history = merge(&source, &[], &[]);
        assert_eq!(ids(&history), ["b", "z", "null", "a"]);
        assert_eq!(
            history.entries[0].summary.version.hlc.wall(),
            WallTime::from_millis(3)
        );
        let copied = [history.entries[1].summary.clone()];
        assert_eq!(ids(&merge(&source, &copied, &["null"])), ["b", "z", "a"]);
    }

    #[test]
    fn null_version_replaces_an_outdated_copy_but_no_client_write() {
        let mut local = [merge(&[("null", 7, "old")], &[], &[]).entries.remove(0).summary];
        let changed = [("null", 7, "new")];
        let replacement = merge(&changed, &local, &[]).entries.remove(0).summary;
        assert!(replacement.etag == "new" && replacement.version > local[0].version);
        local[0].version = Version {
            hlc: Hlc(1),
            region: "eu".parse().unwrap(),
        };
        let history = merge(&changed, &local, &[]);
        assert_eq!(
            (history.entries[0].summary.etag.as_str(), history.superseded),
            ("old", 1)
        );
    }
}
