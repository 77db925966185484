//! Named scenarios that run on every build: cases that generated runs cannot cover, and regression
//! seeds.
//!
//! A seed only yields the same parameters while `mix.rs` draws values in the same order, so
//! scenarios set the relevant parameters explicitly where possible.

use std::time::{Duration, Instant};

use atoll::model::limits;

use crate::campaign::{drawn, judge, on_all_cores, show_failure};
use crate::mix::{COPIES, Faults, Isolation, Mix};
use crate::workload::Workload;

/// A named run.
struct Scenario {
    name: &'static str,
    /// The behavior or regression that the scenario covers.
    about: &'static str,
    mix: fn() -> Mix,
    /// Situations that the run must reach for the result to be meaningful.
    must_reach: &'static [&'static str],
}

const SCENARIOS: [Scenario; 26] = [
    Scenario {
        name: "a-day-apart",
        about: "a region is partitioned for 24 hours under load: queues and memory stay bounded, \
             then all regions converge",
        mix: a_day_apart,
        must_reach: &["link cut off by its scenario"],
    },
    Scenario {
        name: "a-token-behind-its-read",
        about: "seed 229: a read returns an entry that is not in the partition table yet, and the \
             session token must cover it",
        mix: || Mix::draw(229),
        must_reach: &["commit of several changes"],
    },
    Scenario {
        name: "a-home-behind-a-failed-write",
        about: "seed 12: a handover is persisted by a write that was reported as failed, and the \
             region must detect it",
        mix: || Mix::draw(12),
        must_reach: &["home handed over"],
    },
    Scenario {
        name: "lacking-behind-a-failed-write",
        about: "seed 155: missing changes are persisted by a write that was reported as failed, and \
             the region becomes healthy again",
        mix: || Mix::draw(155),
        must_reach: &["write of unknown outcome was made"],
    },
    Scenario {
        name: "fetches-in-vain",
        about: "seed 10109: fetches triggered by heartbeats return nothing, and must not starve held commits",
        mix: || Mix::draw(10109),
        must_reach: &["partition started again"],
    },
    Scenario {
        name: "a-hand-over-in-vain",
        about: "seed 150, three nodes: a leadership transfer fails after the leader released its \
             leases, and the leader reacquires them",
        mix: || of_three_nodes(150),
        must_reach: &["partition led anew"],
    },
    Scenario {
        name: "a-leader-behind-its-followers",
        about: "seed 71, three nodes: the leader cannot persist changes that are visible on \
             followers, so reads on the leader wait",
        mix: || of_three_nodes(71),
        must_reach: &["write of unknown outcome was lost"],
    },
    Scenario {
        name: "a-leader-with-a-full-disk",
        about: "seed 206, three nodes: changes that other regions have but the leader has not \
             applied yet are not lost",
        mix: || of_three_nodes(206),
        must_reach: &["disk full"],
    },
    Scenario {
        name: "a-snapshot-that-comes-late",
        about: "seed 79, three nodes: a snapshot is discarded because log entries have already \
             advanced past it",
        mix: || with_the_same_nodes(79),
        must_reach: &["chunk of a snapshot stored"],
    },
    Scenario {
        name: "who-has-just-come",
        about: "seed 28, three nodes: a new node is queried for the region's membership before it \
             has received it",
        mix: || of_three_copies(28),
        must_reach: &["region of one node became one of three"],
    },
    Scenario {
        name: "the-last-node-of-a-region",
        about: "seed 25, three nodes: the last remaining node becomes leader and announces this to \
             other regions",
        mix: || of_three_copies(25),
        must_reach: &["region shrunk to one node"],
    },
    Scenario {
        name: "removed-by-strangers",
        about: "seed 29, three nodes: a node that was removed while offline has no record of the \
             current members",
        mix: || of_three_copies(29),
        must_reach: &["removed node answered nothing"],
    },
    Scenario {
        name: "a-home-that-was-forgotten",
        about: "seed 277, three nodes: all nodes lose power before applying the setting that routes \
             writes to the home region",
        mix: || drawn(277, 3),
        must_reach: &["partition led anew"],
    },
    Scenario {
        name: "a-write-of-an-earlier-incarnation",
        about: "seed 6667: a global_quorum write is retried after a crash, before the new \
             incarnation has written anything",
        mix: || drawn(6667, 1),
        must_reach: &[],
    },
    Scenario {
        name: "a-former-leader-that-goes-on",
        about: "seed 2248, three nodes: a leader is deposed while sending entries to a follower \
             whose vote it later needs",
        mix: || drawn(2248, 3),
        must_reach: &["partition led anew"],
    },
    Scenario {
        name: "a-copy-that-comes-back",
        about: "seed 4149, three nodes: a node regains a replica that it had dropped, and receives \
             reads during log replay",
        mix: || drawn(4149, 3),
        must_reach: &["copy of a partition given up"],
    },
    Scenario {
        name: "a-later-vote-that-nobody-hears",
        about: "seed 988, three nodes: after a node is removed, the lease depends on a follower \
             that was a candidate in a later term",
        mix: || drawn(988, 3),
        must_reach: &["node removed"],
    },
    Scenario {
        name: "a-leader-that-has-missed-its-members",
        about: "seed 610, three nodes: a former leader cannot reach any known member, and a new \
             node needs its vote",
        mix: || drawn(610, 3),
        must_reach: &["node with an emptied disk taken in again"],
    },
    Scenario {
        name: "a-home-that-is-passed-on-too-early",
        about: "seed 4564, three nodes: a request to move the home region again reaches a node with \
             no replica of the lagging partition",
        mix: || drawn(4564, 3),
        must_reach: &["home handed over"],
    },
    Scenario {
        name: "a-promise-after-a-full-disk",
        about: "seed 1566, three nodes: a full disk prevents the leader from applying a committed \
             entry, then space is freed",
        mix: || drawn(1566, 3),
        must_reach: &["region unhealthy"],
    },
    Scenario {
        name: "a-follower-that-forgets",
        about: "seed 139, three nodes: a restarted follower requests the commit index",
        mix: || of_three_copies(139),
        must_reach: &["partition led anew"],
    },
    Scenario {
        name: "snapshot-over-a-diverged-replica",
        about: "rollback seed 20: an intact node has the only copy of a write, and the new leader sends it a snapshot",
        mix: || crate::rollback::mix(20),
        must_reach: &["chunk of a snapshot stored", "copy of a partition given up"],
    },
    Scenario {
        name: "longer-than-the-log",
        about: "a region is partitioned until the logs fill up: the logs stay bounded, writes \
             continue, and a resync recovers the truncated changes",
        mix: || longer_than_the_log(2),
        must_reach: &["peer needs a resync", "rows of another region joined"],
    },
    Scenario {
        name: "longer-than-the-log-of-three",
        about: "a three-node region is partitioned until the logs fill up: resynced rows are \
             replicated through the Raft logs",
        mix: longer_than_the_log_of_three,
        must_reach: &["peer needs a resync", "rows of another region joined"],
    },
    Scenario {
        name: "rows-that-nobody-has-written",
        about: "nodes restart with stray rows, which are removed whether or not the digest includes them",
        mix: || rows_that_nobody_has_written(3),
        must_reach: &["stray row", "stray row removed", "removal of a stray row lost"],
    },
    Scenario {
        name: "rows-that-nobody-has-written-in-one-region",
        about: "nodes restart with stray rows in a single-region cluster: the three nodes repair each other",
        mix: || rows_that_nobody_has_written_in_one_region(3),
        must_reach: &["stray row", "stray row removed", "removal of a stray row lost"],
    },
];

const HOUR: Duration = Duration::from_secs(3600);

/// Returns parameters with a long tick, so that a simulated day takes seconds.
fn long_mix(seed: u64, think: Duration) -> Mix {
    Mix {
        tick: Duration::from_millis(250),
        heartbeat_ms: 5000,
        regions: 3,
        partitions: 4,
        lanes: 2,
        batch_changes: 100,
        batch_delay_ms: 10,
        delay_ms: (250, 300),
        jitter_ms: 20,
        loss_permille: 0,
        duplicate_permille: 0,
        clock_error_ms: 10,
        drift_ppm: 0, // A day of uncorrected drift would exceed the skew limit.
        faults: Faults::default(),
        workload: Workload {
            clients: 6,
            keys: 20,
            think,
            registers: 3,
            conditions: 1,
            counters: 2,
            sets: 2,
            maps: 2,
            siblings: 1,
            strong: 1,
            is_alone: true,
            equal_values: true,
            batches: 1,
            keyed_percent: 20,
            conditional_percent: 20,
            reads_percent: 20,
            deletes_percent: 10,
            roaming_percent: 10,
            ..Workload::default()
        },
        settle_time: Duration::from_secs(600),
        ..Mix::draw(seed)
    }
}

/// Returns a fixed three-node run with the production Raft log retention.
fn of_three_nodes(seed: u64) -> Mix {
    Mix {
        raft_entries_kept: limits::RAFT_ENTRIES_KEPT,
        ..with_the_same_nodes(seed)
    }
}

/// Returns a run with three nodes per region and no membership changes.
fn with_the_same_nodes(seed: u64) -> Mix {
    Mix {
        comings: None,
        ..of_three_copies(seed)
    }
}

/// Returns a run with three nodes per region and three replicas per partition. Splits within a
/// region are disabled, because the regression seeds predate that fault.
fn of_three_copies(seed: u64) -> Mix {
    let mut mix = Mix {
        copies: COPIES,
        ..Mix::draw_with_nodes(seed, 3)
    };
    mix.faults.split = 0;
    mix
}

fn a_day_apart() -> Mix {
    Mix {
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(60),
            until: 24 * HOUR + Duration::from_secs(60),
        }),
        duration: 24 * HOUR + Duration::from_secs(120),
        ..long_mix(1, Duration::from_secs(60))
    }
}

pub fn longer_than_the_log(seed: u64) -> Mix {
    let mut mix = Mix {
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(10),
            until: HOUR,
        }),
        duration: HOUR,
        settle_time: Duration::from_secs(60),
        ..long_mix(seed, Duration::from_secs(8))
    };
    mix.workload.value_bytes = 100_000;
    mix.workload.registers = 30;
    mix
}

/// Uses larger values to fill the logs in under a minute. Simulating nine nodes for an hour would
/// be too slow for every build.
fn longer_than_the_log_of_three() -> Mix {
    let mut mix = Mix {
        nodes: 3,
        tick: Duration::from_millis(50),
        heartbeat_ms: 200,
        raft_entries_kept: 8,
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(5),
            until: Duration::from_secs(60),
        }),
        duration: Duration::from_secs(60),
        ..longer_than_the_log(2)
    };
    mix.workload.value_bytes = 900_000;
    mix.workload.think = Duration::from_millis(400);
    mix
}

/// Returns a run that injects stray rows. Clients write continuously, so the regions rarely have
/// equal version vectors.
pub fn rows_that_nobody_has_written(seed: u64) -> Mix {
    let mut mix = Mix {
        regions: 3,
        partitions: 4,
        scrub_interval: Duration::from_secs(4),
        faults: Faults {
            crash: 4,
            stray_row_percent: 60,
            ..Faults::default()
        },
        duration: Duration::from_secs(25),
        ..Mix::draw(seed)
    };
    mix.workload.keys = 20;
    mix
}

fn rows_that_nobody_has_written_in_one_region(seed: u64) -> Mix {
    let mut mix = Mix {
        regions: 1,
        nodes: 3,
        ..rows_that_nobody_has_written(seed)
    };
    mix.workload.is_alone = false;
    mix
}

/// Runs all scenarios and returns `true` if they all pass.
pub fn run_all() -> bool {
    on_all_cores(SCENARIOS.iter(), goes_well) == SCENARIOS.len()
}

fn goes_well(scenario: &Scenario) -> bool {
    let begun = Instant::now();
    let report = judge(&(scenario.mix)());
    show_failure(&report);
    let mut problems: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    for situation in scenario.must_reach {
        if report.situations.get(situation).is_none_or(|count| *count == 0) {
            problems.push(format!("never reached: {situation}"));
        }
    }
    let outcome = if problems.is_empty() { "ok" } else { "FAILED" };
    let (name, about, seconds) = (scenario.name, scenario.about, begun.elapsed().as_secs_f64());
    println!("{outcome:<6} {name}: {about} ({seconds:.1} s)");
    for problem in &problems {
        println!("       {problem}");
    }
    problems.is_empty()
}
