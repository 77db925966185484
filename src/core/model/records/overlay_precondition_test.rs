//! Tests preconditions and entity tags on set members, map fields and counters.

use super::*;

fn matches(tag: &str) -> Precondition {
    Precondition::Matches(vec![tag.to_owned()])
}

fn differs(tag: &str) -> Precondition {
    Precondition::DiffersFrom(vec![tag.to_owned()])
}

fn rejected(current: Option<&str>) -> Result<Applied, WriteRejection> {
    let current = current.map(str::to_owned);
    Err(WriteRejection::PreconditionFailed { current })
}

/// Returns the entity tag of a successful write.
fn tag(result: &Result<Applied, WriteRejection>) -> &str {
    result.as_ref().unwrap().tag.as_deref().unwrap()
}

/// Request builders that put and remove one member or field.
type PutAndRemove = (fn() -> WriteRequest, fn() -> WriteRequest);

const PARTS: [PutAndRemove; 2] = [
    (|| set(&["m"], &[]), || set(&[], &["m"])),
    (|| map(&["m"], &[]), || map(&[], &["m"])),
];

#[test]
fn preconditions_on_parts_see_earlier_writes_of_their_commit() {
    for (put, remove) in PARTS {
        let (results, commit) = Region::new().execute(&[
            when(Precondition::Absent, put()),
            when(Precondition::Absent, put()),
            when(Precondition::Exists, remove()),
            when(Precondition::Exists, put()),
            when(Precondition::Absent, put()),
        ]);
        let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
        assert_eq!(succeeded, [true, false, true, false, true]);
        assert_eq!(results[1], rejected(Some(tag(&results[0]))));
        assert_eq!(
            results[2].as_ref().unwrap().tag,
            None,
            "a removed part has no tag"
        );
        assert_eq!(results[3], rejected(None));
        assert_ne!(
            tag(&results[4]),
            tag(&results[0]),
            "a recreated part has a new tag"
        );
        assert_eq!(
            commit.unwrap().changes.len(),
            3,
            "rejected requests make no changes"
        );
    }
}

#[test]
fn precondition_is_checked_for_no_op_write() {
    for (_, remove) in PARTS {
        let mut region = Region::new();
        for precondition in [Precondition::Exists, matches("some")] {
            assert_eq!(region.execute_one(when(precondition, remove())), rejected(None));
        }
        for precondition in [Precondition::Absent, differs("some")] {
            let result = region.execute_one(when(precondition, remove())).unwrap();
            assert_eq!((result.version, result.tag), (None, None));
        }
    }
}

#[test]
fn tag_changes_only_when_its_part_changes() {
    for (put, remove) in PARTS {
        let mut region = Region::new();
        let result = region.execute_one(put());
        let first = tag(&result);
        let others = [set(&["n"], &[]), map(&["n"], &["o"])];
        let before = region.tables.rows.clone();
        for other in others {
            region.execute_one(other).unwrap();
        }
        assert!(before.iter().all(|(id, row)| region.tables.rows[id] == *row));
        assert_eq!(
            region.execute_one(when(differs(first), remove())),
            rejected(Some(first))
        );
        let result = region.execute_one(when(matches(first), put()));
        let second = tag(&result);
        assert_ne!(second, first, "rewriting the same value changes the tag");
        for request in [put(), remove()] {
            assert_eq!(
                region.execute_one(when(matches(first), request)),
                rejected(Some(second))
            );
        }
        region.execute_one(when(matches(second), remove())).unwrap();
        assert_eq!(region.execute_one(when(matches(second), put())), rejected(None));
    }
}

#[test]
fn only_single_part_writes_return_tag() {
    let mut region = Region::new();
    for (request, is_tagged) in [
        (set(&["a"], &[]), true),
        (set(&["a"], &["a"]), true),
        (set(&["a", "a"], &[]), true),
        (set(&["a", "b"], &[]), false),
        (set(&["a"], &["b"]), false),
        (set(&[], &[]), false),
        (map(&["a"], &["a"]), true),
        (map(&["a"], &["b"]), false),
        (add(1), true),
        (request(Operation::ResetCounter), false),
    ] {
        let row = request.row();
        let result = region.execute_one(request).unwrap();
        assert_eq!(result.tag.is_some(), is_tagged);
        let stored = row.and_then(|id| region.tables.rows[&id].entity_tag(NOW));
        assert_eq!(result.tag, stored);
    }
}

#[test]
fn counter_exists_until_reset() {
    let mut region = Region::new();
    let reset = || request(Operation::ResetCounter);
    for precondition in [Precondition::Exists, matches("some")] {
        for request in [add(1), reset()] {
            assert_eq!(
                region.execute_one(when(precondition.clone(), request)),
                rejected(None)
            );
        }
    }
    let (results, _) = region.execute(&[
        when(Precondition::Absent, add(5)),
        when(Precondition::Absent, add(5)),
        when(Precondition::Exists, reset()),
        when(Precondition::Exists, add(1)),
        when(Precondition::Absent, add(1)),
    ]);
    let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, false, true]);
    assert_eq!(results[3], rejected(None));
    assert_ne!(
        tag(&results[4]),
        tag(&results[0]),
        "a recreated counter has a new tag"
    );
}

#[test]
fn compare_and_add_has_no_aba_problem() {
    let mut region = Region::new();
    let mut seen = vec![tag(&region.execute_one(add(7))).to_owned()];
    for amount in [3, -3, i64::MIN, i64::MAX] {
        let current = seen.last().unwrap().clone();
        for past in &seen[..seen.len() - 1] {
            assert_eq!(
                region.execute_one(when(matches(past), add(amount))),
                rejected(Some(&current))
            );
        }
        let result = region.execute_one(when(matches(&current), add(amount)));
        assert!(!seen.iter().any(|past| past == tag(&result)));
        seen.push(tag(&result).to_owned());
    }
}

/// Applies a commit's changes to another region.
fn deliver(commit: &Commit, to: &mut Region) {
    to.receive(
        commit.origin.region.as_str(),
        commit.hlc.0,
        commit.changes.clone(),
    );
}

#[test]
fn tags_match_across_regions_exactly_when_rows_match() {
    for request in [set(&["m"], &[]), map(&["m"], &[]), add(1)] {
        let remote = {
            let mut origin_region = Region::new();
            let mut commit = origin_region.execute(std::slice::from_ref(&request)).1.unwrap();
            if let Delta::FieldPut { value, .. } = &mut commit.changes[0].delta {
                *value = Bytes::from_static(b"2"); // Equal values would be merged.
            }
            Commit {
                origin: replica("eu"),
                ..commit
            }
        };
        let mut local_region = Region::new();
        let mut remote_region = Region::new();
        let local = local_region.execute(std::slice::from_ref(&request)).1.unwrap();
        let id = request.row().unwrap();
        let tag_in = |region: &Region| region.tables.rows[&id].entity_tag(NOW).unwrap();
        deliver(&remote, &mut remote_region);
        assert_ne!(tag_in(&local_region), tag_in(&remote_region));
        let before = tag_in(&local_region);
        deliver(&remote, &mut local_region);
        deliver(&local, &mut remote_region);
        assert_eq!(tag_in(&local_region), tag_in(&remote_region));
        assert_ne!(tag_in(&local_region), before);
        assert_eq!(
            local_region.execute_one(when(matches(&before), request)),
            rejected(Some(&tag_in(&remote_region)))
        );
    }
}
