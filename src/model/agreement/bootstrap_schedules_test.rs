//! Tests the bootstrap protocol under random schedules with crashes, lost responses and disk loss.

use proptest::prelude::*;

use super::tests::{member, start, step};
use super::*;

/// When a node crashes, relative to persisting its state.
#[derive(Debug, Clone, Copy)]
enum Failing {
    No,
    Before,
    After,
}

/// An event in a random schedule.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// A node receives a query and sends its response.
    Ask { by: usize, of: usize, failing: Failing },
    /// A response is delivered or dropped.
    Arrive { which: usize, is_lost: bool },
    /// A node advances its bootstrap state machine.
    Step { node: usize, failing: Failing },
    /// A process is killed and restarted.
    Crash { node: usize },
    /// A disk is lost.
    Wipe { node: usize },
}

struct Machine {
    incarnation: u32,
    disk: BootstrapState,
    boot_id: u64,
    running: Result<Bootstrap, BootstrapError>,
}

struct OnItsWay {
    to: usize,
    boot_id: u64,
    asked_at: Tick,
    answer: BootstrapAnswer,
}

/// Three nodes on a network that delays and drops messages.
struct World {
    machines: Vec<Machine>,
    on_its_way: Vec<OnItsWay>,
    now: Tick,
    latest_incarnation: u32,
    /// Bootstrap records that at least one node has considered complete.
    done: BTreeSet<(Incarnation, BTreeSet<MemberId>)>,
}

impl World {
    fn new() -> Self {
        let machine = |number| {
            let disk = BootstrapState::NoRecord(None);
            Machine {
                incarnation: 1,
                disk: disk.clone(),
                boot_id: 0,
                running: start(number, 1, disk),
            }
        };
        Self {
            machines: (1..=3).map(machine).collect(),
            on_its_way: Vec::new(),
            now: Tick::default(),
            latest_incarnation: 1,
            done: BTreeSet::new(),
        }
    }

    fn restart(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.boot_id += 1;
        machine.running = start(index + 1, machine.incarnation, machine.disk.clone());
    }

    /// Persists `state` unless the node crashes first. Returns `false` if the node crashed at all.
    fn store(&mut self, index: usize, state: BootstrapState, failing: Failing) -> bool {
        if !matches!(failing, Failing::Before) {
            self.machines[index].disk = state.clone();
        }
        if !matches!(failing, Failing::No) {
            self.restart(index);
            return false;
        }
        self.machines[index].running.as_mut().unwrap().stored(state);
        true
    }

    fn ask(&mut self, by: usize, of: usize, failing: Failing) {
        let (boot_id, asker) = (
            self.machines[by].boot_id,
            member(by + 1, self.machines[by].incarnation),
        );
        if by == of || self.machines[by].running.is_err() {
            return;
        }
        let Ok(bootstrap) = &mut self.machines[of].running else {
            return;
        };
        let mut reply = bootstrap.asked(asker);
        if let Reply::StoreFirst(state) = reply {
            if !self.store(of, state, failing) {
                return;
            }
            reply = self.machines[of].running.as_mut().unwrap().asked(asker);
        }
        let Reply::Answer(answer) = reply else {
            panic!("expected a response once the state is stored")
        };
        self.on_its_way.push(OnItsWay {
            to: by,
            boot_id,
            asked_at: self.now,
            answer,
        });
    }

    fn arrive(&mut self, which: usize, is_lost: bool) {
        if self.on_its_way.is_empty() {
            return;
        }
        let arrived = self.on_its_way.remove(which % self.on_its_way.len());
        let machine = &mut self.machines[arrived.to];
        if let Ok(bootstrap) = &mut machine.running
            && !is_lost
            && machine.boot_id == arrived.boot_id
        {
            bootstrap.answered(arrived.asked_at, arrived.answer);
        }
    }

    fn step(&mut self, index: usize, failing: Failing) {
        let Ok(bootstrap) = &self.machines[index].running else {
            return;
        };
        let wall = WallTime::from_micros(self.now.as_micros());
        match bootstrap.step(self.now, wall) {
            Ok(Step::Wait(_)) => {}
            Ok(Step::Store(state)) => {
                self.store(index, state, failing);
            }
            Ok(Step::Done(record)) => {
                self.done.insert((record.replica, record.initial_members));
            }
            Err(error) => {
                assert!(!matches!(error, BootstrapError::Conflict { .. }), "{error}");
                self.machines[index].running = Err(error);
            }
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Ask { by, of, failing } => self.ask(by, of, failing),
            Event::Arrive { which, is_lost } => self.arrive(which, is_lost),
            Event::Step { node, failing } => self.step(node, failing),
            Event::Crash { node } => self.restart(node),
            Event::Wipe { node } => {
                self.latest_incarnation += 1;
                self.machines[node].incarnation = self.latest_incarnation;
                self.machines[node].disk = BootstrapState::NoRecord(None);
                self.restart(node);
            }
        }
        self.now = self.now.plus_millis(50);
        let records = self.machines.iter().filter_map(|machine| machine.disk.record());
        let records: Vec<&BootstrapRecord> = records.collect();
        assert!(
            records.windows(2).all(|pair| pair[0] == pair[1]),
            "two records: {records:?}"
        );
    }

    /// Restarts all nodes and runs the protocol without faults.
    fn settle(&mut self) {
        for index in 0..3 {
            self.restart(index);
        }
        self.on_its_way.clear();
        for _ in 0..6 {
            for by in 0..3 {
                for of in 0..3 {
                    self.ask(by, of, Failing::No);
                    self.arrive(0, false);
                }
            }
            for node in 0..3 {
                let failing = Failing::No;
                self.happen(Event::Step { node, failing });
            }
        }
    }

    fn bootstrapped(&self) -> usize {
        let is_complete = |machine: &&Machine| {
            machine.running.is_ok() && matches!(machine.disk, BootstrapState::Complete(_))
        };
        self.machines.iter().filter(is_complete).count()
    }
}

fn events(wipes: u32) -> impl Strategy<Value = Vec<Event>> {
    let failing = || {
        prop_oneof![
            8 => Just(Failing::No),
            1 => Just(Failing::Before),
            1 => Just(Failing::After),
        ]
    };
    let event = prop_oneof![
        30 => (0..3_usize, 0..3_usize, failing()).prop_map(|(by, of, failing)| Event::Ask { by, of, failing }),
        30 => (0..20_usize, 0..6_u8).prop_map(|(which, lost)| Event::Arrive { which, is_lost: lost == 0 }),
        30 => (0..3_usize, failing()).prop_map(|(node, failing)| Event::Step { node, failing }),
        2 => (0..3_usize).prop_map(|node| Event::Crash { node }),
        wipes => (0..3_usize).prop_map(|node| Event::Wipe { node }),
    ];
    prop::collection::vec(event, 0..150)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn disks_never_hold_two_records_whatever_is_lost(events in events(4)) {
        let mut world = World::new();
        for event in events {
            world.happen(event);
        }
        world.settle();
    }

    #[test]
    fn a_region_whose_disks_stay_is_bootstrapped_when_all_are_up(events in events(0)) {
        let mut world = World::new();
        for event in events {
            world.happen(event);
        }
        world.settle();
        prop_assert_eq!(world.bootstrapped(), 3);
        prop_assert_eq!(world.done.len(), 1);
    }

    #[test]
    fn an_initiator_that_loses_its_disk_before_anybody_has_its_record_bootstraps_anew(events in events(0)) {
        let mut world = World::new();
        for event in events {
            if world.machines[1..].iter().any(|machine| machine.disk.record().is_some()) {
                return Ok(());
            }
            world.happen(event);
        }
        prop_assume!(world.machines[1..].iter().all(|machine| machine.disk.record().is_none()));
        world.happen(Event::Wipe { node: 0 });
        world.settle();
        prop_assert_eq!(world.bootstrapped(), 3);
    }
}

#[test]
fn random_schedules_reach_a_bootstrapped_region_and_lost_disks_at_every_stage() {
    // Guards against the properties above holding vacuously.
    let mut world = World::new();
    world.settle();
    assert_eq!(world.bootstrapped(), 3);
    world.happen(Event::Wipe { node: 0 });
    world.settle();
    assert_eq!(world.bootstrapped(), 2);
    let waits = world.machines[0].running.as_ref().unwrap();
    assert!(matches!(step(waits), Ok(Step::Wait(_))));
    assert_eq!(world.done.len(), 1);
}

#[test]
fn a_record_on_its_way_from_an_initiator_that_lost_its_disk_does_not_become_a_second_one() {
    // Random schedules rarely reach this interleaving.
    for is_heard_before_the_promise in [true, false] {
        let mut world = World::new();
        let ask = |by, of| Event::Ask {
            by,
            of,
            failing: Failing::No,
        };
        let step = |node| Event::Step {
            node,
            failing: Failing::No,
        };
        let arrive = Event::Arrive {
            which: 0,
            is_lost: false,
        };
        for of in [1, 2] {
            world.happen(ask(0, of));
            world.happen(arrive);
        }
        world.happen(step(0));
        world.happen(ask(1, 0));
        if is_heard_before_the_promise {
            world.happen(arrive);
        }
        world.happen(Event::Wipe { node: 0 });
        world.happen(ask(0, 1));
        if !is_heard_before_the_promise {
            world.happen(arrive);
        }
        world.happen(arrive);
        world.happen(ask(0, 2));
        world.happen(arrive);
        world.happen(step(0));
        assert!(
            world.machines[0].disk.record().is_some(),
            "the initiator creates a new record"
        );
        world.happen(step(1));
        world.settle();
        assert_eq!(world.bootstrapped(), 3);
    }
}
