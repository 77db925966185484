//! Tests register writes, and how concurrent writes affect rows and the conflict log.

use super::*;

#[test]
fn preconditions_see_earlier_writes_of_their_commit() {
    let mut region = Region::new();
    let (answers, commit) = region.execute(&[
        when(Precondition::Absent, put("first")),
        when(Precondition::Absent, put("second")),
        when(
            Precondition::Exists,
            request(Operation::DeleteRegister { context: None }),
        ),
        when(Precondition::Exists, put("third")),
        when(Precondition::Absent, put("fourth")),
    ]);
    let done: Vec<bool> = answers.iter().map(Result::is_ok).collect();
    assert_eq!(done, [true, false, true, false, true]);
    assert_eq!(
        commit.unwrap().changes.len(),
        3,
        "rejected requests make no changes"
    );
    let first = answers[0].as_ref().unwrap().version.unwrap();
    let refusal = WriteRefusal::PreconditionFailed {
        current: Some(first.to_string()),
    };
    assert_eq!(answers[1], Err(refusal));
    assert_eq!(
        answers[3],
        Err(WriteRefusal::PreconditionFailed { current: None })
    );
}

#[test]
fn a_tag_holds_until_the_next_write() {
    let mut region = Region::new();
    let tag = region.one(put("a")).unwrap().version.unwrap().to_string();
    let if_match = |tag: &str| Precondition::Matches(vec![tag.to_owned()]);
    let next = region
        .one(when(if_match(&tag), put("b")))
        .unwrap()
        .version
        .unwrap()
        .to_string();
    assert!(region.one(when(if_match(&tag), put("c"))).is_err());
    let other = Precondition::DiffersFrom(vec![next]);
    assert!(region.one(when(other, put("c"))).is_err());
    assert_eq!(region.register().versions().len(), 1);
}

#[test]
fn what_has_expired_is_absent_for_preconditions_and_stays_stored() {
    let mut region = Region::new();
    let operation = Operation::PutRegister {
        content: expiring("a", 2000),
        context: None,
    };
    region.one(request(operation)).unwrap();
    let absent = || when(Precondition::Absent, put("b"));
    let before = WallTime::from_micros(1_999_999);
    assert!(region.execute_at(before, &[absent()]).0[0].is_err());
    assert!(matches!(
        region.summary(RecordType::Register),
        Some(Summary::Register(_))
    ));
    assert!(region.execute_at(WallTime::from_millis(2000), &[absent()]).0[0].is_ok());
}

/// A register with `count` concurrent siblings from other regions, and their versions.
fn with_siblings(count: usize) -> (Region, Vec<Version>) {
    let mut region = Region::new();
    for number in 0..count {
        let change = Change {
            record: record(RecordType::Register),
            delta: Delta::Register {
                policy: ConflictPolicy::Siblings,
                replaces: Replaces::Seen,
                content: Some(content(&number.to_string())),
            },
        };
        region.receive(&format!("r{number}"), 100, vec![change]);
    }
    let versions = region.register().versions().iter();
    let versions = versions.map(RegisterVersion::version).collect();
    (region, versions)
}

#[test]
fn one_more_sibling_than_are_kept_is_refused() {
    let (mut region, siblings) = with_siblings(limits::SIBLINGS_MAX - 1);
    region.one(put_back("one more", Vec::new())).unwrap();
    let refusal = WriteRefusal::TooManySiblings {
        count: limits::SIBLINGS_MAX,
    };
    assert_eq!(region.one(put_back("too many", Vec::new())), Err(refusal.clone()));
    let unknown = version("r1", 99);
    assert_eq!(region.one(put_back("replaces none", vec![unknown])), Err(refusal));
    region
        .one(put_back("replaces one", siblings[..1].to_vec()))
        .unwrap();
    assert_eq!(region.register().versions().len(), limits::SIBLINGS_MAX);
    region
        .one(put_back("replaces two", siblings[1..3].to_vec()))
        .unwrap();
    assert_eq!(region.register().versions().len(), limits::SIBLINGS_MAX - 1);
}

#[test]
fn a_write_without_context_replaces_all_that_was_seen() {
    let (mut region, _) = with_siblings(limits::SIBLINGS_MAX);
    let request = WriteRequest {
        policy: ConflictPolicy::Siblings,
        ..put("all")
    };
    region.one(request).unwrap();
    assert_eq!(region.register().versions().len(), 1);
}

#[test]
fn a_sibling_that_the_region_has_not_applied_is_not_replaced() {
    let unseen = Dot {
        replica: replica("eu"),
        seq: 1,
    };
    let commit = Region::new()
        .execute(&[put_back("answer", vec![version("eu", 5)])])
        .1
        .unwrap();
    let Delta::Register { replaces, .. } = &commit.changes[0].delta else {
        panic!("{commit:?}")
    };
    assert_eq!(
        *replaces,
        Replaces::Exactly(Vec::new()),
        "the commit must not replace an unseen sibling"
    );

    let written = |text: &str, replaces| Change {
        record: record(RecordType::Register),
        delta: Delta::Register {
            policy: ConflictPolicy::Siblings,
            replaces,
            content: Some(content(text)),
        },
    };
    let late = || vec![written("late", Replaces::Seen)];
    let claim = || vec![written("answer", Replaces::Exactly(vec![unseen]))];
    let mut here = Region::new();
    here.receive("sa", 9, claim());
    here.receive("eu", 5, late());
    let mut there = Region::new();
    there.receive("eu", 5, late());
    there.receive("sa", 9, claim());
    assert_eq!(
        here.register(),
        there.register(),
        "delivery order must not matter, even if a peer claims to replace an unseen sibling"
    );
    assert_eq!(here.register().versions().len(), 2);
}

#[test]
fn concurrent_writes_put_the_loser_into_the_ledger_with_its_bytes() {
    let written = |content: Option<Content>| Change {
        record: record(RecordType::Register),
        delta: Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content,
        },
    };
    let loser = |region: &mut Region, name: &str, hlc, content| {
        let mut losers = region.receive(name, hlc, vec![written(content)]);
        assert_eq!(losers.len(), 1);
        let RecordedLoser { row, loser } = losers.remove(0);
        assert_eq!(row, record(RecordType::Register).row());
        assert!(loser.winner > loser.loser);
        (
            loser.reason,
            loser.value.map(|value| match value {
                LostValue::Bytes(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
                LostValue::Object(value) => panic!("{value:?} is not a register value"),
            }),
        )
    };
    let mut region = Region::new();
    region.one(put("local")).unwrap();
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(
        loser(&mut region, "eu", 5, Some(content("old"))),
        (LossReason::ConcurrentWrite, text("old"))
    );
    assert_eq!(
        loser(&mut region, "ap", 6, None),
        (LossReason::DeleteOverruled, None)
    );
    let later = region.hlc.0 + 50_000;
    assert_eq!(
        loser(&mut region, "sa", later, None),
        (LossReason::ConcurrentDelete, text("local"))
    );
    assert_eq!(
        region.summary(RecordType::Register),
        None,
        "a deleted register is not listed"
    );
    let same = (LossReason::DeleteOverruled, None);
    assert_eq!(
        loser(&mut region, "za", later, Some(content("tie"))),
        same,
        "the region's name breaks ties"
    );
}

#[test]
fn a_delete_of_what_is_not_there_leaves_nothing() {
    let mut region = Region::new();
    let delete = || request(Operation::DeleteRegister { context: None });
    let (answers, commit) = region.execute(&[delete(), put("v"), delete(), delete()]);
    let versions = answers
        .iter()
        .map(|answer| answer.as_ref().unwrap().version.is_some());
    assert_eq!(versions.collect::<Vec<_>>(), [false, true, true, false]);
    assert_eq!(commit.unwrap().changes.len(), 2);
    assert_eq!(region.summary(RecordType::Register), None);
    assert_eq!(region.register().entity_tag(NOW), None);

    let mut region = Region::new();
    assert_eq!(region.execute(&[delete()]).1, None);
    assert!(region.tables.rows.is_empty() && region.tables.summaries.is_empty());
}

#[test]
fn a_delete_takes_what_has_expired_here_and_may_be_shown_elsewhere() {
    let mut region = Region::new();
    let content = expiring("v", 2000);
    let context = None;
    region
        .one(request(Operation::PutRegister { content, context }))
        .unwrap();
    let delete = request(Operation::DeleteRegister { context: None });
    let (answers, _) = region.execute_at(WallTime::from_millis(3000), &[delete]);
    assert!(answers[0].as_ref().unwrap().version.is_some());
}

/// Applies each of `contents` as a concurrent write from a different region. Returns the receiving
/// region and the losing versions.
fn concurrent(policy: ConflictPolicy, contents: &[Option<Content>]) -> (Region, Vec<RecordedLoser>) {
    let mut region = Region::new();
    let mut losers = Vec::new();
    for (number, content) in contents.iter().enumerate() {
        let delta = Delta::Register {
            policy,
            replaces: Replaces::Seen,
            content: content.clone(),
        };
        let record = record(RecordType::Register);
        let stamp = 100 + number as u64;
        losers.extend(region.receive(&format!("r{number}"), stamp, vec![Change { record, delta }]));
    }
    (region, losers)
}

fn expiring(text: &str, at_ms: u64) -> Content {
    Content {
        expires_at: Some(WallTime::from_millis(at_ms)),
        ..content(text)
    }
}

#[test]
fn equal_values_are_one_and_none_of_them_is_lost() {
    let other_type = Content {
        content_type: "text/html".to_owned(),
        ..content("same")
    };
    let same = || Some(content("same"));
    for (contents, shown) in [
        (vec![same(), same()], 1),
        (vec![same(), Some(content("other")), same(), same()], 2),
        (vec![same(), Some(other_type)], 2),
        (vec![same(), Some(expiring("same", 5000))], 1),
        (vec![None, same(), None, same()], 1),
        (vec![None, None], 0),
    ] {
        let (region, _) = concurrent(ConflictPolicy::Siblings, &contents);
        assert_eq!(
            region.register().versions().len(),
            contents.len(),
            "all dots are retained"
        );
        assert_eq!(region.register().visible(NOW).count(), shown, "{contents:?}");
        let tag = region.register().entity_tag(NOW).unwrap_or_default();
        assert_eq!(tag.split_terminator('+').count(), shown);
    }
    for (contents, lost) in [
        (vec![same(), same()], vec![]),
        (vec![None, None], vec![]),
        (vec![Some(expiring("same", 5000)), same()], vec![]),
        // An equal value still counts as lost if it would have outlived the winner.
        (
            vec![same(), Some(expiring("same", 5000))],
            vec![LossReason::ConcurrentWrite],
        ),
        (vec![same(), None], vec![LossReason::ConcurrentDelete]),
        (vec![None, same()], vec![LossReason::DeleteOverruled]),
    ] {
        let (region, losers) = concurrent(ConflictPolicy::Lww, &contents);
        assert_eq!(region.register().versions().len(), 1);
        let reasons: Vec<_> = losers.iter().map(|lost| lost.loser.reason).collect();
        assert_eq!(reasons, lost, "{contents:?}");
    }
}

#[test]
fn a_write_that_is_sent_again_with_an_old_context_adds_nothing() {
    let mut region = Region::new();
    for _ in 0..3 {
        region.one(put_back("mine", Vec::new())).unwrap();
    }
    region.one(put_back("theirs", Vec::new())).unwrap();
    let shown: Vec<_> = region
        .register()
        .visible(NOW)
        .map(|(_, content)| content.payload.clone())
        .collect();
    assert_eq!(shown, ["theirs", "mine"]);
    assert_eq!(region.register().versions().len(), 2);
}

#[test]
fn a_delete_with_a_context_takes_what_was_read_and_leaves_what_was_not() {
    let delete = |policy, context: &[Version]| {
        let context = Some(context.to_vec());
        let operation = Operation::DeleteRegister { context };
        WriteRequest {
            policy,
            ..request(operation)
        }
    };
    let (mut region, siblings) = with_siblings(2);
    region
        .one(delete(ConflictPolicy::Siblings, &siblings[..1]))
        .unwrap();
    let left: Vec<_> = region
        .register()
        .visible(NOW)
        .map(|(version, _)| version.version())
        .collect();
    assert_eq!(left, siblings[1..]);
    let again = region
        .one(delete(ConflictPolicy::Siblings, &siblings[..1]))
        .unwrap();
    assert_eq!(
        again.version, None,
        "the version in the context is already deleted"
    );

    // Under `lww` the delete wins, and the version that the client did not read goes to the
    // conflict log.
    let mut region = Region::new();
    region.one(put("unread")).unwrap();
    region.one(delete(ConflictPolicy::Lww, &[])).unwrap();
    assert_eq!(region.register().entity_tag(NOW), None);
    assert_eq!(region.losers[0].loser.reason, LossReason::Overruled);
}

#[test]
fn a_put_says_its_tag_unless_others_are_shown_beside_it() {
    let mut region = Region::new();
    let first = region.one(put_back("first", Vec::new())).unwrap();
    assert_eq!(first.tag, first.version.map(|version| version.to_string()));
    let second = region.one(put_back("second", Vec::new())).unwrap();
    assert_eq!(second.tag, None, "the client has not read the first version");
    let seen = vec![first.version.unwrap(), second.version.unwrap()];
    let third = region.one(put_back("third", seen)).unwrap();
    assert_eq!(third.tag, third.version.map(|version| version.to_string()));
}

#[test]
fn a_listing_knows_what_is_shown_at_any_time() {
    let life = |(at_ms, text): &(Option<u64>, &str)| match at_ms {
        Some(at_ms) => Some(expiring(text, *at_ms)),
        None => Some(content(text)),
    };
    for versions in [
        vec![(None, "stays"), (Some(2000), "goes")],
        vec![
            (Some(9000), "a"),
            (Some(3000), "b"),
            (Some(5000), "c"),
            (Some(2000), "d"),
        ],
        vec![(Some(9000), "same"), (Some(2000), "same")],
        vec![(Some(2000), "goes first"), (None, "highest")],
    ] {
        let contents: Vec<_> = versions.iter().map(life).collect();
        let (region, _) = concurrent(ConflictPolicy::Siblings, &contents);
        let Some(Summary::Register(listed)) = region.summary(RecordType::Register) else {
            panic!("expected a register summary")
        };
        for now in (1000..10_000).step_by(500).map(WallTime::from_millis) {
            let shown = region.register().visible(now).next();
            let shown = shown.map(|(version, content)| (version.version(), content.payload.len() as u64));
            let listed = listed.iter().find(|version| !version.is_expired(now));
            let listed = listed.map(|version| (version.version, version.size_bytes));
            assert_eq!(listed, shown, "{versions:?} at {now:?}");
        }
    }
}

fn lww_put_back(text: &str, context: Vec<Version>) -> WriteRequest {
    WriteRequest {
        policy: ConflictPolicy::Lww,
        ..put_back(text, context)
    }
}

#[test]
fn under_lww_a_version_that_is_seen_and_not_named_goes_to_the_ledger() {
    let mut region = Region::new();
    let first = region.one(put("first")).unwrap().version.unwrap();
    region.one(lww_put_back("second", vec![first])).unwrap();
    assert_eq!(
        region.losers,
        [],
        "a version in the context is replaced without a conflict"
    );
    let second = region.register().versions()[0].version();
    assert!(second > first);

    let (_, commit) = region.execute(&[lww_put_back("third", Vec::new())]);
    let third = region.register().versions()[0].version();
    let expected = Loser {
        winner: third,
        loser: second,
        value: Some(content("second").payload.into()),
        reason: LossReason::Overruled,
    };
    let losers: Vec<&Loser> = region.losers.iter().map(|lost| &lost.loser).collect();
    assert_eq!(losers, [&expected]);
    assert_eq!(region.register().versions().len(), 1);

    // Another region reaches the same result from the commits alone.
    let mut other = Region::new();
    let Delta::Register { replaces, .. } = &commit.unwrap().changes[0].delta else {
        panic!("expected a register delta")
    };
    assert_eq!(*replaces, Replaces::Exactly(Vec::new()));
    let written = |text: &str, replaces: &Replaces| Change {
        record: record(RecordType::Register),
        delta: Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: replaces.clone(),
            content: Some(content(text)),
        },
    };
    assert!(
        other
            .receive("us", 5, vec![written("second", &Replaces::Seen)])
            .is_empty()
    );
    let losers = other.receive("us", 6, vec![written("third", replaces)]);
    assert_eq!(losers.len(), 1);
    assert_eq!(losers[0].loser.reason, LossReason::Overruled);
    assert_eq!(losers[0].loser.value, Some(content("second").payload.into()));
}

#[test]
fn under_lww_a_write_without_context_leaves_nothing_in_the_ledger_of_what_it_has_seen() {
    let mut region = Region::new();
    region.one(put("first")).unwrap();
    region.one(put("second")).unwrap();
    assert_eq!(region.losers, []);
    assert_eq!(region.register().versions().len(), 1);
}
