//! The mutation corpus: switches each known bug on and says within how many seeds it is found, and by which checker.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll::model::mutation::Mutation;

use crate::campaign::{judge, on_all_cores, show_failure};
use crate::mix::{COPIES, Coming, Comings, Faults, Mix};
use crate::rollback;
use crate::run::run;
use crate::scenarios::{longer_than_the_log, rows_that_nobody_has_written};
use crate::workload::Workload;
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;

/// A bug that so many seeds do not show would be missed in practice: a campaign has a thousand and more.
const SEEDS_MAX: u64 = 400;

/// The bug of a name.
pub fn named(name: &str) -> Option<Mutation> {
    Mutation::ALL.into_iter().find(|bug| format!("{bug:?}") == name)
}

/// Bugs of the groups of a region of several nodes.
const OF_GROUPS: [Mutation; 13] = [
    Mutation::ForgetVote,
    Mutation::AppendBeforeSync,
    Mutation::SnapshotWithoutVector,
    Mutation::ReadWithoutLease,
    Mutation::SkipBarrier,
    Mutation::ForgetToldFloor,
    Mutation::VoteUnlearned,
    Mutation::OneIncarnationOfAllDisks,
    Mutation::PromiseByNewVoters,
    Mutation::ServeRemoved,
    Mutation::LookAtOwnRows,
    Mutation::DropUnasked,
    Mutation::VoteAfterDropping,
];

/// Bugs that show only when disks are restored from snapshots.
const OF_ROLLBACKS: [Mutation; 3] = [
    Mutation::SkipRecovery,
    Mutation::IgnoreDivergence,
    Mutation::TrustDiskWithoutPeers,
];

/// Bugs that are hunted in regions of several nodes, too, which do by other ways what a region of one does.
const OF_BOTH: [Mutation; 1] = [Mutation::HandOverAtOnce];

/// Hunted only when asked for (docs/testing.md): not found in any time that one would wait, since a leader with a slow clock must be elected
/// within milliseconds after a stamp was promised that it has not applied.
const ELUSIVE: [Mutation; 2] = [Mutation::ForgetToldFloor, Mutation::PromiseByNewVoters];

/// What a bug is looked for in: what the seed draws for regions of so many nodes, three for bugs of groups, with more of what
/// some of them need than seeds draw, so that no hunt takes long.
pub fn mix(seed: u64, nodes: u64, bug: Mutation) -> Mix {
    if OF_ROLLBACKS.contains(&bug) {
        return rollback::mix(seed);
    }
    let nodes = if OF_GROUPS.contains(&bug) { 3 } else { nodes };
    let mut mix = Mix {
        comings: None,
        copies: COPIES,
        expiring: bug == Mutation::TrustOwnClock,
        ..Mix::draw_with_nodes(seed, nodes)
    };
    match bug {
        Mutation::LookAtOwnRows | Mutation::HandOverAtOnce => move_homes(&mut mix),
        Mutation::TokenFromTable => read_and_roam(&mut mix),
        // Rows are joined only where logs end.
        Mutation::JoinRemoved | Mutation::JoinUnseen | Mutation::VectorBeforeRows => {
            mix = longer_than_the_log(seed);
            // What one side has removed or added while the other was away.
            mix.workload.sets = 20;
            mix.workload.deletes_percent = 30;
        }
        Mutation::RepairUnread => mix = rows_that_nobody_has_written(seed),
        Mutation::CompareWithoutMask => compare_while_written(&mut mix),
        // Nodes that were away need snapshots.
        Mutation::SnapshotWithoutVector => mix.raft_entries_kept = 8,
        Mutation::ReadWithoutLease => read_at_old_leaders(&mut mix),
        Mutation::ForgetToldFloor => differ_in_time(&mut mix),
        Mutation::VoteUnlearned => change_nodes(&mut mix, Coming::Replace),
        Mutation::OneIncarnationOfAllDisks => change_nodes(&mut mix, Coming::Empty),
        Mutation::ServeRemoved => change_nodes(&mut mix, Coming::Remove),
        // Only where there are more nodes than copies are any given up.
        Mutation::DropUnasked | Mutation::VoteAfterDropping => {
            change_nodes(&mut mix, Coming::Replace);
            mix.nodes = 4;
        }
        Mutation::PromiseByNewVoters => {
            read_at_old_leaders(&mut mix);
            mix.comings = only(Coming::Replace);
        }
        Mutation::ForgetReferences | Mutation::AnswerBeforeChunk | Mutation::ForgetPins => {
            upload_much(&mut mix);
        }
        _ => {}
    }
    mix
}

fn only(coming: Coming) -> Option<Comings> {
    Some(Comings {
        rate: 100,
        grown: 0,
        only: Some(coming),
    })
}

/// Nodes come and go all the time, and die meanwhile.
fn change_nodes(mix: &mut Mix, coming: Coming) {
    mix.regions = 1;
    mix.partitions = 4;
    mix.comings = only(coming);
    mix.faults = Faults {
        crash: 4,
        cut: 2,
        ..Faults::default()
    };
}

/// The same clients with nothing but registers.
fn registers_only(workload: &Workload) -> Workload {
    Workload {
        registers: 1,
        conditions: 0,
        counters: 0,
        sets: 0,
        maps: 0,
        siblings: 0,
        strong: 0,
        batches: 0,
        hand_overs: 0,
        impatient_percent: 0,
        ..workload.clone()
    }
}

/// Leaders lose the others of their region, and clients go on reading there, who would wait if they wrote.
fn read_at_old_leaders(mix: &mut Mix) {
    mix.regions = 1;
    mix.partitions = 8;
    mix.faults = Faults {
        cut: 3,
        ..Faults::default()
    };
    mix.workload = Workload {
        clients: 16,
        keys: 2,
        think: Duration::from_millis(60),
        reads_percent: 93,
        deletes_percent: 0,
        ..registers_only(&mix.workload)
    };
}

/// Clients read what was written a moment ago, and go on in a region where it has not come yet.
fn read_and_roam(mix: &mut Mix) {
    mix.partitions = 4;
    mix.delay_ms = (60, 80);
    mix.faults = Faults::default();
    mix.workload = Workload {
        clients: 16,
        keys: 2,
        think: Duration::from_millis(5),
        tokens: true,
        roaming_percent: 50,
        reads_percent: 60,
        ..registers_only(&mix.workload)
    };
}

/// Homes move all the time and stay up, and clients ask them for little else. Disks stall and packets are lost, so that a node hears of
/// a move later than of what follows from it.
fn move_homes(mix: &mut Mix) {
    mix.regions = 2;
    mix.partitions = 8;
    mix.delay_ms = (60, 80);
    mix.loss_permille = 200;
    mix.faults = Faults {
        stall: 20,
        ..Faults::default()
    };
    mix.workload = Workload {
        clients: 12,
        keys: 4,
        think: Duration::from_millis(20),
        registers: 1,
        counters: 0,
        sets: 0,
        maps: 0,
        siblings: 0,
        batches: 0,
        strong: 20,
        hand_overs: 100,
        home_crash_percent: 0,
        impatient_percent: 0,
        reads_percent: 60,
        ..mix.workload.clone()
    };
}

/// Leaders with clocks that are far apart follow each other. One that was away has not stored the floor that its voters know, and
/// writes are so few that it has seen no later stamp either.
fn differ_in_time(mix: &mut Mix) {
    mix.regions = 2;
    mix.partitions = 4;
    mix.clock_error_ms = 3_000;
    mix.faults = Faults {
        crash: 6,
        cut: 4,
        ..Faults::default()
    };
    mix.workload = Workload {
        clients: 2,
        keys: 5,
        think: Duration::from_millis(400),
        reads_percent: 10,
        tokens: false,
        ..registers_only(&mix.workload)
    };
}

/// Regions compare their rows all the time, while changes take their time to come: other regions agree on a row that is out of date.
fn compare_while_written(mix: &mut Mix) {
    mix.regions = 3;
    mix.partitions = 1;
    mix.scrub_interval = Duration::from_secs(1);
    mix.batch_delay_ms = 50;
    mix.loss_permille = 100;
    mix.faults = Faults {
        stall: 10,
        ..Faults::default()
    };
    mix.workload = Workload {
        keys: 4,
        think: Duration::from_millis(100),
        reads_percent: 10,
        ..registers_only(&mix.workload)
    };
}

/// Clients upload all the time, and no other region can give back what is lost. Bytes that nobody needs go sooner than a row is written: only
/// pins keep those that are needed again.
fn upload_much(mix: &mut Mix) {
    mix.regions = 1;
    mix.uploaders = 6;
    mix.garbage_grace = Some(Duration::from_millis(30));
    mix.disk = DiskSpeed {
        write: Duration::ZERO,
        sync: Duration::from_millis(100),
    };
    mix.faults = Faults::default();
}

/// The checkers that find something.
fn found_by(mix: &Mix, bug: Option<Mutation>) -> String {
    let report = match bug {
        Some(_) => run(mix, bug, Events::Dropped),
        None => judge(mix),
    };
    if bug.is_none() {
        show_failure(&report);
    }
    let checkers = report.violations.iter().map(|violation| violation.checker);
    let by: BTreeSet<&str> = checkers.collect();
    by.into_iter().collect::<Vec<_>>().join(", ")
}

/// Hunts a bug, and says within how many seeds it is found and by what; true when it was the bug that was found.
fn hunt(bug: Mutation, nodes: u64) -> bool {
    let name = match nodes {
        1 => format!("{bug:?}"),
        nodes => format!("{bug:?} ({nodes} nodes)"),
    };
    for seeds in 1..=SEEDS_MAX {
        let mix = mix(seeds, nodes, bug);
        let by = found_by(&mix, Some(bug));
        if by.is_empty() {
            continue;
        }
        let without = found_by(&mix, None);
        if without.is_empty() {
            println!("{name:<26} found within {seeds:>3} seeds by {by}");
        } else {
            println!("{name:<26} seed {seeds} also FAILS without the mutation: {without}");
        }
        return without.is_empty();
    }
    println!("{name:<26} was NOT found in {SEEDS_MAX} seeds");
    false
}

/// Hunts every bug, or only one, in regions of so many nodes; true when each was found.
pub fn check(only: Option<Mutation>, nodes: u64) -> bool {
    let bugs: Vec<(Mutation, u64)> = match only {
        Some(bug) => vec![(bug, nodes)],
        None => {
            let all = Mutation::ALL.into_iter().filter(|bug| !ELUSIVE.contains(bug));
            let of_both = OF_BOTH.into_iter().map(|bug| (bug, 3));
            all.map(|bug| (bug, 1)).chain(of_both).collect()
        }
    };
    let (begun, all) = (Instant::now(), bugs.len());
    let found = on_all_cores(bugs.into_iter(), |(bug, nodes)| hunt(bug, nodes));
    let seconds = begun.elapsed().as_secs();
    println!("{found} of {all} known bugs were found ({seconds} s)");
    found == all
}
