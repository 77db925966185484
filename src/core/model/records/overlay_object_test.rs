//! Tests object writes: the current version, preconditions, removal and expiration.

use std::sync::Arc;

use super::*;
use crate::model::namespaces::usage::{Quota, QuotaExceeded, Usage};
use crate::model::objects::object::{ObjectValue, ObjectVersion, upload_part, version_id};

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

pub(super) fn tag(id: &SubKey, timestamp: Version, text: &str) -> WriteRequest {
    request(Operation::TagObject {
        id: id.clone(),
        timestamp,
        tags: vec![("tag".to_owned(), text.to_owned())],
    })
}

pub(super) fn set_acl(id: &SubKey, timestamp: Version, acl: &str) -> WriteRequest {
    request(Operation::SetObjectAcl {
        id: id.clone(),
        timestamp,
        acl: acl.to_owned(),
    })
}

/// Builds the request of a lifecycle rule that observed the version with timestamp `timestamp`, as
/// either current or noncurrent.
fn expire(id: &SubKey, timestamp: Version, is_current: bool, keeps_versions: bool) -> WriteRequest {
    request(Operation::ExpireVersion {
        id: id.clone(),
        timestamp,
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
        let mut region = Region::new();
        let null = null_version();
        let expired = region
            .execute_one(put("expired", false))
            .unwrap()
            .version
            .unwrap();
        let tombstone = region.execute_one(expire(&null, expired, true, false)).unwrap();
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
        let record = record(RecordType::Object);
        let delta = Delta::ObjectPut { part: null, value };
        region.receive("eu", hlc, vec![Change { record, delta }]);
        let current_version = match region.summary(RecordType::Object) {
            Some(Summary::Object(current_version)) => Some(current_version.etag.as_str()),
            _ => None,
        };
        assert_eq!(current_version, etag);
    }
}

#[test]
fn preconditions_use_current_version_and_respect_delete_markers() {
    let absent = |etag| when(Precondition::Absent, put(etag, true));
    let matches = |tag: &str, etag| when(Precondition::Matches(vec![tag.to_owned()]), put(etag, false));
    let mut region = Region::new();
    let (results, _) = region.execute(&[
        absent("a"),
        absent("b"),
        put("", true),
        absent("c"),
        matches("c", "d"),
        matches("c", "e"),
    ]);
    let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, true, true, false]);
    let rejected = |current: &str| {
        let current = Some(current.to_owned());
        Err(WriteRejection::PreconditionFailed { current })
    };
    assert_eq!((&results[1], &results[5]), (&rejected("a"), &rejected("d")));
}

#[test]
fn rejected_batch_leaves_versions_unchanged() {
    let mut region = Region::new();
    let first = version_id(region.execute_one(put("a", true)).unwrap().version.unwrap());
    let mut preparation = Preparation::begin(replica("us"), &region.vector, Hlc(1 << 40), NOW);
    let mut workspace = Workspace::new(&region.tables);
    let batch = [
        put("b", false),
        remove(&first),
        put("c", true),
        remove(&null_version()),
        when(Precondition::Absent, put("d", true)),
    ];
    let result = preparation.execute_all(&mut workspace, &batch, &[]).unwrap();
    assert_eq!(result.unwrap().unwrap_err().position, 4);
    let overlay = workspace.into_overlay();
    let mut rows = overlay.rows.values();
    assert!(rows.all(|row| row.before == row.after));
    let mut summaries = overlay.summaries.values();
    assert!(summaries.all(|summary| summary.before == summary.after));
}

#[test]
fn removing_version_drops_tags_and_acl_and_reports_delete_marker() {
    let mut region = Region::new();
    let marker = version_id(region.execute_one(put("", true)).unwrap().version.unwrap());
    assert_eq!(region.effect(remove(&marker)), WriteEffect::DeleteMarkerRemoved);
    assert_eq!(region.effect(remove(&marker)), parts_effect(0, 0));
    let null = null_version();
    let written = region.execute_one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(region.effect(tag(&null, written, "x")), parts_effect(1, 0));
    assert_eq!(region.effect(set_acl(&null, written, "x")), parts_effect(1, 0));
    assert_eq!(region.effect(remove(&null)), parts_effect(1, 2));
    assert_eq!(region.effect(tag(&null, written, "x")), parts_effect(0, 0));
    assert!(has_only_a_tombstone(&region));
}

#[test]
fn unversioned_expiration_deletes_object_unless_overwritten() {
    let mut region = Region::new();
    let null = null_version();
    let first = region.execute_one(put("a", false)).unwrap().version.unwrap();
    let again = region.execute_one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(
        region.effect(expire(&null, first, true, false)),
        parts_effect(0, 0)
    );
    assert_eq!(
        region.effect(expire(&null, again, true, false)),
        parts_effect(1, 0)
    );
    assert!(has_only_a_tombstone(&region));

    // Expiration must not expose versions from when versioning was enabled.
    region.execute_one(put("old", true)).unwrap();
    let last = region.execute_one(put("a", false)).unwrap().version.unwrap();
    assert_eq!(
        region.effect(expire(&null, last, true, false)),
        parts_effect(1, 0)
    );
    assert!(region.summary(RecordType::Object).unwrap().is_hidden());
}

#[test]
fn versioned_expiration_hides_current_and_removes_noncurrent() {
    let mut region = Region::new();
    let [old, new] = ["a", "b"].map(|etag| region.execute_one(put(etag, true)).unwrap().version.unwrap());
    let [old_id, new_id] = [old, new].map(version_id);
    // The version was current during the lifecycle scan but has since been superseded.
    assert_eq!(
        region.effect(expire(&old_id, old, true, true)),
        parts_effect(0, 0)
    );
    assert_eq!(
        region.effect(expire(&old_id, old, false, true)),
        parts_effect(0, 1)
    );
    let marker = region.execute_one(expire(&new_id, new, true, true)).unwrap();
    assert_eq!(marker.effect, parts_effect(1, 0));
    let timestamp = marker.version.unwrap();
    let Some(Summary::Object(current_version)) = region.summary(RecordType::Object).cloned() else {
        panic!("expected a delete marker");
    };
    assert!(current_version.is_delete_marker && current_version.version == timestamp);
    let expire_marker = || expire(&current_version.id, timestamp, true, true);
    assert_eq!(
        region.effect(expire_marker()),
        parts_effect(0, 0),
        "the marker still hides a version"
    );
    region.execute_one(remove(&new_id)).unwrap();
    assert_eq!(region.effect(expire_marker()), WriteEffect::DeleteMarkerRemoved);
    assert!(region.tables.rows.is_empty() && region.tables.summaries.is_empty());
}

#[test]
fn noncurrent_version_expires_unless_current_again() {
    let mut region = Region::new();
    let [first, second, third] =
        ["a", "b", "c"].map(|etag| region.execute_one(put(etag, true)).unwrap().version.unwrap());
    // A lifecycle scan at this point finds two noncurrent versions.
    let fourth = region.execute_one(put("d", true)).unwrap().version.unwrap();
    let expire_noncurrent = |timestamp| expire(&version_id(timestamp), timestamp, false, true);
    assert_eq!(region.effect(expire_noncurrent(first)), parts_effect(0, 1));
    for newer in [third, fourth] {
        region.execute_one(remove(&version_id(newer))).unwrap();
    }
    assert_eq!(region.effect(expire_noncurrent(second)), parts_effect(0, 0));
}

#[test]
fn concurrent_remote_write_survives_expiration() {
    fn put_in(region: &mut Region, name: &str, hlc: u64, keeps_versions: bool) -> (SubKey, Version) {
        let written = version(name, hlc);
        let id = if keeps_versions {
            version_id(written)
        } else {
            null_version()
        };
        let delta = Delta::ObjectPut {
            part: id.clone(),
            value: ObjectValue::Version(Arc::default()),
        };
        let record = record(RecordType::Object);
        region.receive(name, hlc, vec![Change { record, delta }]);
        (id, written)
    }

    // The closest case is a write with the next timestamp.
    for (writer, distance) in [("ap", 5), ("ap", 1), ("eu", 1), ("sa", 1)] {
        for keeps_versions in [true, false] {
            let mut region = Region::new();
            let (id, old) = put_in(&mut region, "eu", 500, true);
            let marker = region.execute_one(expire(&id, old, true, true)).unwrap();
            let (id, new) = put_in(&mut region, writer, 500 + distance, keeps_versions);
            assert!(marker.version > Some(new), "the marker has the later timestamp");
            let Some(Summary::Object(current)) = region.summary(RecordType::Object) else {
                panic!("expected an object");
            };
            assert_eq!((&current.id, current.version), (&id, new));
        }
    }
}

#[test]
fn exhausted_quota_allows_upload_completion_and_deletes() {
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
    let usage = Usage {
        records: 1,
        bytes: 1,
        footprint: 1,
    };
    let quota = Quota {
        records: None,
        bytes: Some(1),
    };
    let exceeded = QuotaExceeded::new(&"shop".parse().unwrap(), usage, quota);
    let mut preparation = Preparation::begin(replica("us"), &region.vector, Hlc(1 << 40), NOW);
    let mut workspace = Workspace::new(&region.tables);
    let mut is_accepted = |writes: &[WriteRequest]| {
        let result = preparation.execute_all(&mut workspace, writes, exceeded.as_slice());
        result.unwrap().is_ok()
    };
    assert!(
        is_accepted(&[remove(&null_version())]),
        "deleting a missing key needs no quota"
    );
    assert!(!is_accepted(&[add_part(3)]));
    assert!(is_accepted(&finish), "the parts already counted toward the quota");
    assert!(is_accepted(&[put("", true)]) && !is_accepted(&[put("a", true)]));
}
