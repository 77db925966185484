//! Tests object writes: the current version, preconditions, removal and expiration.

use std::sync::Arc;

use super::*;
use crate::model::object::{ObjectValue, ObjectVersion, upload_part, version_id};
use crate::model::usage::{Quota, Usage, UsedUp};

/// Builds an object write. An empty `etag` creates a delete marker.
pub(super) fn put(etag: &str, keeps_versions: bool) -> WriteRequest {
    let version = ObjectVersion {
        is_delete_marker: etag.is_empty(),
        etag: etag.to_owned(),
        ..ObjectVersion::default()
    };
    request(Operation::PutObject {
        version: Arc::new(version),
        keeps_versions,
    })
}

pub(super) fn remove(id: &SubKey) -> WriteRequest {
    request(Operation::RemoveObjectVersion { id: id.clone() })
}

pub(super) fn tag(id: &SubKey, of: Version, text: &str) -> WriteRequest {
    request(Operation::TagObject {
        id: id.clone(),
        of,
        tags: vec![("tag".to_owned(), text.to_owned())],
    })
}

pub(super) fn share(id: &SubKey, of: Version, acl: &str) -> WriteRequest {
    request(Operation::ShareObject {
        id: id.clone(),
        of,
        acl: acl.to_owned(),
    })
}

/// Builds the request of a lifecycle rule that observed the version with timestamp `of`, as either
/// current or noncurrent.
fn expire(id: &SubKey, of: Version, is_current: bool, keeps_versions: bool) -> WriteRequest {
    request(Operation::ExpireVersion {
        id: id.clone(),
        of,
        is_current,
        keeps_versions,
    })
}

pub(super) fn upload(set: &[u32], remove: &[u32]) -> WriteRequest {
    let part = |number: &u32| upload_part("upload", *number).unwrap();
    request(Operation::UpdateUpload {
        set: set.iter().map(|number| (part(number), Arc::default())).collect(),
        remove: remove.iter().map(part).collect(),
    })
}

fn has_only_a_tombstone(region: &Region) -> bool {
    region.tables.rows.len() == 1 && region.tables.summaries.is_empty()
}

#[test]
fn an_expiration_beats_only_concurrent_writes_older_than_the_expired_version() {
    for (is_newer, etag) in [(false, None), (true, Some("concurrent"))] {
        let (mut region, null) = (Region::new(), null_version());
        let expired = region.one(put("expired", false)).unwrap().version.unwrap();
        let tombstone = region.one(expire(&null, expired, true, false)).unwrap();
        let hlc = if is_newer {
            expired.hlc.0 + 5
        } else {
            expired.hlc.0 - 5
        };
        assert!(tombstone.version.unwrap().hlc.0 > hlc);
        let value = ObjectValue::Version(Arc::new(ObjectVersion {
            etag: "concurrent".to_owned(),
            ..ObjectVersion::default()
        }));
        let (record, delta) = (record(RecordType::Object), Delta::ObjectPut { part: null, value });
        region.receive("eu", hlc, vec![Change { record, delta }]);
        let shown = match region.summary(RecordType::Object) {
            Some(Summary::Object(shown)) => Some(shown.etag.as_str()),
            _ => None,
        };
        assert_eq!(shown, etag);
    }
}

#[test]
fn preconditions_are_about_the_current_version_which_a_delete_marker_hides() {
    let absent = |etag| when(Precondition::Absent, put(etag, true));
    let matches = |tag: &str, etag| when(Precondition::Matches(vec![tag.to_owned()]), put(etag, false));
    let mut region = Region::new();
    let (answers, _) = region.execute(&[
        absent("a"),
        absent("b"),
        put("", true),
        absent("c"),
        matches("c", "d"),
        matches("c", "e"),
    ]);
    let done: Vec<bool> = answers.iter().map(Result::is_ok).collect();
    assert_eq!(done, [true, false, true, true, true, false]);
    let refused = |current: &str| {
        let current = Some(current.to_owned());
        Err(WriteRefusal::PreconditionFailed { current })
    };
    assert_eq!((&answers[1], &answers[5]), (&refused("a"), &refused("d")));
}

#[test]
fn a_refused_batch_leaves_the_current_version_and_all_others() {
    let mut region = Region::new();
    let first = version_id(region.one(put("a", true)).unwrap().version.unwrap());
    let mut preparation = Preparation::begin(replica("us"), &region.vector, Hlc(1 << 40), NOW);
    let mut workspace = Workspace::new(&region.tables);
    let batch = [
        put("b", false),
        remove(&first),
        put("c", true),
        remove(&null_version()),
        when(Precondition::Absent, put("d", true)),
    ];
    let decided = preparation.execute_all(&mut workspace, &batch, &[]).unwrap();
    assert_eq!(decided.unwrap().unwrap_err().position, 4);
    let overlay = workspace.into_overlay();
    let mut rows = overlay.rows.values();
    assert!(rows.all(|row| row.before == row.after));
    let mut summaries = overlay.summaries.values();
    assert!(summaries.all(|summary| summary.before == summary.after));
}

#[test]
fn a_version_goes_with_what_was_said_of_it_and_says_whether_it_was_a_delete_marker() {
    let mut region = Region::new();
    let marker = version_id(region.one(put("", true)).unwrap().version.unwrap());
    assert_eq!(region.effect(remove(&marker)), WriteEffect::DeleteMarkerRemoved);
    assert_eq!(region.effect(remove(&marker)), counted(0, 0));
    let null = null_version();
    let written = region.one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(region.effect(tag(&null, written, "x")), counted(1, 0));
    assert_eq!(region.effect(share(&null, written, "x")), counted(1, 0));
    assert_eq!(region.effect(remove(&null)), counted(1, 2));
    assert_eq!(region.effect(tag(&null, written, "x")), counted(0, 0));
    assert!(has_only_a_tombstone(&region));
}

#[test]
fn what_expires_goes_where_no_versions_are_kept_unless_it_was_written_anew() {
    let (mut region, null) = (Region::new(), null_version());
    let first = region.one(put("a", false)).unwrap().version.unwrap();
    let again = region.one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(region.effect(expire(&null, first, true, false)), counted(0, 0));
    assert_eq!(region.effect(expire(&null, again, true, false)), counted(1, 0));
    assert!(has_only_a_tombstone(&region));

    // Expiration must not expose versions from when versioning was enabled.
    region.one(put("old", true)).unwrap();
    let last = region.one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(region.effect(expire(&null, last, true, false)), counted(1, 0));
    assert!(region.summary(RecordType::Object).unwrap().is_hidden());
}

#[test]
fn what_expires_is_hidden_where_versions_are_kept_and_old_ones_go() {
    let mut region = Region::new();
    let [old, new] = ["a", "b"].map(|etag| region.one(put(etag, true)).unwrap().version.unwrap());
    let [old_id, new_id] = [old, new].map(version_id);
    // The version was current during the lifecycle scan but has since been superseded.
    assert_eq!(region.effect(expire(&old_id, old, true, true)), counted(0, 0));
    assert_eq!(region.effect(expire(&old_id, old, false, true)), counted(0, 1));
    let marker = region.one(expire(&new_id, new, true, true)).unwrap();
    assert_eq!(marker.effect, counted(1, 0));
    let stamp = marker.version.unwrap();
    let Some(Summary::Object(shown)) = region.summary(RecordType::Object).cloned() else {
        panic!("expected a delete marker");
    };
    assert!(shown.is_delete_marker && shown.version == stamp);
    let end_marker = || expire(&shown.id, stamp, true, true);
    assert_eq!(
        region.effect(end_marker()),
        counted(0, 0),
        "the marker still hides a version"
    );
    region.one(remove(&new_id)).unwrap();
    assert_eq!(region.effect(end_marker()), WriteEffect::DeleteMarkerRemoved);
    assert!(region.tables.rows.is_empty() && region.tables.summaries.is_empty());
}

#[test]
fn old_versions_end_however_often_newer_ones_are_written_but_not_once_they_are_shown_again() {
    let mut region = Region::new();
    let [first, second, third] =
        ["a", "b", "c"].map(|etag| region.one(put(etag, true)).unwrap().version.unwrap());
    // A lifecycle scan at this point finds two noncurrent versions.
    let fourth = region.one(put("d", true)).unwrap().version.unwrap();
    let end = |of| expire(&version_id(of), of, false, true);
    assert_eq!(region.effect(end(first)), counted(0, 1));
    for newer in [third, fourth] {
        region.one(remove(&version_id(newer))).unwrap();
    }
    assert_eq!(region.effect(end(second)), counted(0, 0));
}

#[test]
fn what_another_region_has_written_before_it_heard_of_the_end_is_shown() {
    let mut region = Region::new();
    let old = region.one(put("old", true)).unwrap().version.unwrap();
    let new = version("eu", old.hlc.0 + 5);
    let marker = region.one(expire(&version_id(old), old, true, true)).unwrap();
    assert!(marker.version > Some(new), "the marker has the later timestamp");
    let written = ObjectVersion {
        etag: "new".to_owned(),
        ..ObjectVersion::default()
    };
    let delta = Delta::ObjectPut {
        part: version_id(new),
        value: ObjectValue::Version(Arc::new(written)),
    };
    let record = record(RecordType::Object);
    region.receive("eu", new.hlc.0, vec![Change { record, delta }]);
    let shown = region.summary(RecordType::Object);
    assert!(
        matches!(shown, Some(Summary::Object(shown)) if shown.etag == "new"),
        "{shown:?}"
    );
}

#[test]
fn where_all_bytes_are_used_up_uploads_are_finished_and_objects_deleted() {
    let sized = |size| {
        Arc::new(ObjectVersion {
            size,
            ..ObjectVersion::default()
        })
    };
    let add_part = |number| {
        request(Operation::UpdateUpload {
            set: vec![(upload_part("upload", number).unwrap(), sized(5))],
            remove: Vec::new(),
        })
    };
    let finish = [
        request(Operation::PutObject {
            version: sized(10),
            keeps_versions: false,
        }),
        upload(&[], &[0, 1, 2]),
    ];
    let mut region = Region::new();
    region.execute(&[upload(&[0], &[]), add_part(1), add_part(2)]);
    let (usage, quota) = (
        Usage {
            records: 1,
            bytes: 1,
            footprint: 1,
        },
        Quota {
            records: None,
            bytes: Some(1),
        },
    );
    let used_up = UsedUp::new(&"shop".parse().unwrap(), usage, quota);
    let mut preparation = Preparation::begin(replica("us"), &region.vector, Hlc(1 << 40), NOW);
    let mut workspace = Workspace::new(&region.tables);
    let mut is_made = |writes: &[WriteRequest]| {
        let decided = preparation.execute_all(&mut workspace, writes, used_up.as_slice());
        decided.unwrap().is_ok()
    };
    assert!(
        is_made(&[remove(&null_version())]),
        "deleting a missing key needs no quota"
    );
    assert!(!is_made(&[add_part(3)]));
    assert!(is_made(&finish), "the parts already counted toward the quota");
    assert!(is_made(&[put("", true)]) && !is_made(&[put("a", true)]));
}
