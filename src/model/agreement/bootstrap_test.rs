//! Unit tests for the bootstrap state machine.

use super::*;

fn node(number: usize) -> NodeId {
    format!("n{number}").parse().unwrap()
}

pub(super) fn member(number: usize, incarnation: u32) -> MemberId {
    MemberId {
        node: node(number),
        incarnation: Incarnation(incarnation),
    }
}

fn nodes() -> BTreeSet<NodeId> {
    (1..=3).map(node).collect()
}

fn record(incarnations: [u32; 3]) -> BootstrapRecord {
    let members = (1..).zip(incarnations);
    BootstrapRecord {
        replica: Incarnation(900),
        members: members
            .map(|(number, incarnation)| member(number, incarnation))
            .collect(),
    }
}

pub(super) fn start(
    number: usize,
    incarnation: u32,
    stored: BootstrapState,
) -> Result<Bootstrap, BootstrapError> {
    Bootstrap::new(member(number, incarnation), nodes(), stored)
}

fn fresh(number: usize) -> Bootstrap {
    start(number, 5, BootstrapState::NoRecord(None)).unwrap()
}

fn says(number: usize, incarnation: u32, state: BootstrapState) -> BootstrapAnswer {
    BootstrapAnswer {
        member: member(number, incarnation),
        nodes: nodes(),
        state,
        members: BTreeSet::new(),
    }
}

const NOW: Tick = Tick::from_millis(10_000);

pub(super) fn step(bootstrap: &Bootstrap) -> Result<Step, BootstrapError> {
    bootstrap.step(NOW, WallTime::from_micros(7_000_000))
}

fn waiting(bootstrap: &Bootstrap) -> BTreeMap<NodeId, Waiting> {
    match step(bootstrap) {
        Ok(Step::Wait(waiting)) => waiting,
        other => panic!("{other:?}"),
    }
}

fn promised() -> BootstrapState {
    BootstrapState::NoRecord(Some(member(1, 5)))
}

#[test]
fn the_first_by_name_bootstraps_when_all_others_have_promised_lately() {
    let mut initiator = fresh(1);
    let both = [(node(2), Waiting::NoAnswer), (node(3), Waiting::NoAnswer)];
    assert_eq!(waiting(&initiator), both.into());
    initiator.answered(NOW, says(2, 5, promised()));
    let old = NOW.minus_millis(limits::BOOTSTRAP_ANSWER_MS_MAX + 1);
    initiator.answered(old, says(3, 6, promised()));
    assert_eq!(waiting(&initiator), [(node(3), Waiting::NoAnswer)].into());
    initiator.answered(NOW, says(3, 6, promised()));
    let expected = BootstrapRecord {
        // The incarnation is derived from the wall time of 7 s.
        replica: Incarnation(7),
        members: [member(1, 5), member(2, 5), member(3, 6)].into(),
    };
    let recorded = BootstrapState::Recorded(expected);
    assert_eq!(step(&initiator), Ok(Step::Store(recorded.clone())));
    initiator.stored(recorded);
    let to_store = [(node(2), Waiting::ToStore), (node(3), Waiting::ToStore)];
    assert_eq!(waiting(&initiator), to_store.into());
}

#[test]
fn others_wait_for_the_initiator_and_take_its_record() {
    let mut second = fresh(2);
    let Reply::StoreFirst(promise) = second.asked(member(1, 5)) else {
        panic!("the state must be persisted before responding");
    };
    second.stored(promise);
    assert_eq!(second.asked(member(1, 5)), Reply::Answer(says(2, 5, promised())));
    second.answered(NOW, says(1, 5, BootstrapState::NoRecord(None)));
    second.answered(NOW, says(3, 5, promised()));
    assert_eq!(waiting(&second), [(node(1), Waiting::ToBootstrap)].into());
    let recorded = BootstrapState::Recorded(record([5; 3]));
    second.answered(NOW, says(3, 5, recorded.clone()));
    assert_eq!(
        step(&second),
        Ok(Step::Store(recorded.clone())),
        "any node can supply the record"
    );
    second.stored(recorded.clone());
    assert_eq!(waiting(&second), [(node(1), Waiting::ToStore)].into());
    second.answered(NOW, says(1, 5, recorded));
    let complete = BootstrapState::Complete(record([5; 3]));
    assert_eq!(step(&second), Ok(Step::Store(complete.clone())));
    second.stored(complete);
    let membership = OwnMembership {
        own: member(2, 5),
        replica: Incarnation(900),
        initial_members: record([5; 3]).members,
    };
    assert_eq!(step(&second), Ok(Step::Done(membership)));
}

#[test]
fn who_has_the_record_learns_from_one_that_it_is_complete() {
    let mut third = start(3, 5, BootstrapState::Recorded(record([5; 3]))).unwrap();
    third.answered(NOW, says(2, 5, BootstrapState::Complete(record([5; 3]))));
    let complete = BootstrapState::Complete(record([5; 3]));
    assert_eq!(step(&third), Ok(Step::Store(complete)));
}

#[test]
fn a_node_with_another_disk_than_in_the_record_is_refused_with_what_to_do() {
    let recorded = BootstrapState::Recorded(record([5; 3]));
    // The new incarnation either receives the record from a peer or finds it on disk.
    let mut emptied = start(3, 6, BootstrapState::NoRecord(None)).unwrap();
    emptied.answered(NOW, says(2, 5, recorded.clone()));
    for error in [step(&emptied).unwrap_err(), start(3, 6, recorded).unwrap_err()] {
        let words = "nothing was written to the region yet: stop all of its nodes";
        assert!(error.to_string().contains(words), "{error}");
    }
    let in_use = BootstrapState::Member {
        replica: Incarnation(900),
        own: member(3, 5),
    };
    for state in [BootstrapState::Complete(record([5; 3])), in_use] {
        let error = start(3, 6, state).unwrap_err().to_string();
        let words = "`atoll node remove n3` on one of them, empty this data directory";
        assert!(
            error.contains("n3@6 joined its region as n3@5") && error.contains(words),
            "{error}"
        );
    }
}

#[test]
fn a_node_that_comes_later_waits_until_the_region_has_it() {
    let alone = BootstrapState::Member {
        replica: Incarnation(900),
        own: member(1, 5),
    };
    for state in [BootstrapState::Complete(record([5; 3])), alone] {
        let mut later = start(3, 6, BootstrapState::NoRecord(None)).unwrap();
        let mut answer = says(1, 5, state);
        answer.members = [member(1, 5), member(3, 5)].into();
        later.answered(NOW, answer.clone());
        assert_eq!(waiting(&later), [(node(1), Waiting::ToAdd(node(3)))].into());
        let why = waiting(&later)[&node(1)].to_string();
        assert!(why.contains("`atoll node add n3`"), "{why}");
        answer.members.insert(member(3, 6));
        later.answered(NOW, answer);
        let added = BootstrapState::Member {
            replica: Incarnation(900),
            own: member(3, 6),
        };
        assert_eq!(step(&later), Ok(Step::Store(added.clone())));
        later.stored(added);
        let membership = OwnMembership {
            own: member(3, 6),
            replica: Incarnation(900),
            initial_members: BTreeSet::new(),
        };
        assert_eq!(step(&later), Ok(Step::Done(membership)));
    }
}

#[test]
fn the_initiator_that_comes_back_empty_does_not_bootstrap_a_region_that_is_in_use() {
    let mut emptied = start(1, 6, BootstrapState::NoRecord(None)).unwrap();
    emptied.answered(NOW, says(2, 5, BootstrapState::Complete(record([5; 3]))));
    emptied.answered(NOW, says(3, 5, BootstrapState::Complete(record([5; 3]))));
    let both = [2, 3].map(|number| (node(number), Waiting::ToAdd(node(1))));
    assert_eq!(waiting(&emptied), both.into());
}

#[test]
fn a_record_of_other_nodes_than_the_configuration_is_refused() {
    let mut other = record([5; 3]);
    other.members.insert(member(4, 5));
    let recorded = BootstrapState::Recorded(other.clone());
    let error = start(2, 5, recorded.clone()).unwrap_err();
    let words = "bootstrapped with the nodes n1, n2, n3, n4, but regions.toml lists n1, n2, n3";
    assert!(error.to_string().contains(words), "{error}");
    let mut second = fresh(2);
    second.answered(NOW, says(3, 5, recorded));
    assert_eq!(step(&second), Err(error));
    // The node set may change once the bootstrap is complete.
    start(2, 5, BootstrapState::Complete(other)).unwrap();
}

#[test]
fn answers_of_a_node_with_another_configuration_count_for_nothing() {
    let mut initiator = fresh(1);
    initiator.answered(NOW, says(2, 5, promised()));
    let mut answer = says(3, 5, promised());
    answer.nodes = [node(0), node(1), node(2), node(3)].into();
    initiator.answered(NOW, answer.clone());
    let waiting = waiting(&initiator);
    assert_eq!(waiting, [(node(3), Waiting::OtherNodes(answer.nodes))].into());
    assert!(
        waiting[&node(3)]
            .to_string()
            .contains("n0, n1, n2, n3: configure the same nodes everywhere")
    );
}

#[test]
fn who_has_promised_itself_to_a_later_incarnation_of_the_initiator_takes_no_record_of_an_earlier_one() {
    let mut second = fresh(2);
    second.answered(NOW, says(1, 5, BootstrapState::Recorded(record([5; 3]))));
    let promise = BootstrapState::NoRecord(Some(member(1, 8)));
    assert_eq!(second.asked(member(1, 8)), Reply::StoreFirst(promise.clone()));
    second.stored(promise.clone());
    assert_eq!(waiting(&second).len(), 2, "earlier responses are discarded");
    // A delayed response from the earlier incarnation.
    second.answered(NOW, says(1, 5, BootstrapState::Recorded(record([5; 3]))));
    assert_eq!(waiting(&second).len(), 2);
    assert_eq!(second.asked(member(1, 5)), Reply::Answer(says(2, 5, promise)));
    second.answered(NOW, says(3, 5, BootstrapState::Recorded(record([5; 3]))));
    let error = step(&second).unwrap_err().to_string();
    assert!(
        error.starts_with(
            "node n3 has a bootstrap record with the members n1@5, n2@5, n3@5, but this node only \
         accepts a record from n1@8"
        ),
        "{error}"
    );
}

#[test]
fn an_earlier_incarnation_of_the_initiator_that_asks_late_is_told_of_the_later_one() {
    let mut initiator = fresh(1);
    initiator.answered(NOW, says(2, 5, promised()));
    let later = member(1, 8);
    initiator.answered(NOW, says(3, 5, BootstrapState::NoRecord(Some(later))));
    assert_eq!(
        waiting(&initiator),
        [(node(3), Waiting::OtherInitiator(later))].into()
    );
}

#[test]
fn two_records_are_refused_loudly() {
    let mut second = start(2, 5, BootstrapState::Recorded(record([5; 3]))).unwrap();
    second.answered(NOW, says(1, 8, BootstrapState::Recorded(record([8, 5, 5]))));
    let error = step(&second).unwrap_err();
    assert!(matches!(error, BootstrapError::Conflict { .. }));
    assert!(error.to_string().contains("two bootstrap records"), "{error}");
}

#[test]
fn a_member_that_lost_its_disk_before_all_had_the_record_is_waited_for_with_what_to_do() {
    let mut initiator = start(1, 5, BootstrapState::Recorded(record([5; 3]))).unwrap();
    initiator.answered(NOW, says(2, 5, BootstrapState::Recorded(record([5; 3]))));
    initiator.answered(NOW, says(3, 6, BootstrapState::NoRecord(None)));
    let waiting = waiting(&initiator);
    assert_eq!(waiting, [(node(3), Waiting::OtherMember(member(3, 6)))].into());
    assert!(
        waiting[&node(3)]
            .to_string()
            .contains("empty their data directories")
    );
}

#[test]
fn strangers_are_not_heard_and_no_record_has_a_node_twice() {
    let mut initiator = fresh(1);
    initiator.answered(NOW, says(4, 5, promised()));
    initiator.answered(NOW, says(1, 9, promised()));
    assert!(initiator.heard.is_empty());
    let mut twice = record([5; 3]);
    assert!(twice.is_valid());
    twice.members.insert(member(1, 6));
    assert!(!twice.is_valid());
}
