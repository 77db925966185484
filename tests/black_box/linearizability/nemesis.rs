//! Injects a fault, measures its effect and repairs it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_simulation::rng::Rng;
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::json;
use strum::VariantArray;
use tokio::time::{sleep, timeout};

use super::Run;
use super::workload::Workload;
use crate::harness::{DEADLINE, FaultCounter, Region};

#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub(super) enum Fault {
    Kill,
    Pause,
    PowerLoss,
    /// All nodes lose power at once, so no node can supply another node's unsynced writes.
    Blackout,
    /// A node loses power, and then has to form a quorum with a node that missed the latest writes.
    QuorumSwap,
    Partition,
    /// Random links lose some or all packets in one direction.
    LossyLinks,
    ClockJump,
    SlowDisk,
    HomeMove,
}

impl Fault {
    /// Returns whether two faults can overlap, because they control different resources.
    pub(super) fn can_overlap(self, other: Self) -> bool {
        let resource = |fault| match fault {
            Self::Kill | Self::Pause | Self::PowerLoss | Self::Blackout | Self::QuorumSwap => Self::Kill,
            Self::Partition | Self::LossyLinks => Self::Partition,
            Self::ClockJump | Self::SlowDisk | Self::HomeMove => fault,
        };
        resource(self) != resource(other)
    }

    /// Returns the unit of the result of [`Nemesis::inject`].
    pub(super) fn effect_unit(self) -> &'static str {
        match self {
            Self::Kill | Self::Pause => "unresponsive nodes",
            Self::PowerLoss | Self::Blackout | Self::QuorumSwap => "lost bytes",
            Self::Partition | Self::LossyLinks => "dropped packets",
            Self::ClockJump => "shifted clock reads",
            Self::SlowDisk => "delayed syncs",
            Self::HomeMove => "moved homes",
        }
    }
}

/// One occurrence of a fault.
pub(super) struct Nemesis<'a> {
    run: &'a Run,
    fault: Fault,
    rng: Rng,
    victims: Vec<Arc<Region>>,
    duration: Duration,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(run: &'a Run, fault: Fault, round: &str) -> Self {
        let rng = Rng::new(run.seed, &format!("{fault:?} in round {round}"));
        let nodes = run.cluster.nodes();
        let region = run.cluster.nodes_of(rng.pick(nodes).id);
        let victims = match fault {
            Fault::Blackout | Fault::LossyLinks | Fault::HomeMove => nodes.to_vec(),
            Fault::QuorumSwap if region.len() == 1 => shuffled(&rng, nodes),
            Fault::QuorumSwap => shuffled(&rng, region),
            _ if rng.percent(25) => region.to_vec(),
            _ => shuffled(&rng, nodes)[..=rng.index(nodes.len().div_ceil(2))].to_vec(),
        };
        // The range starts above the leader lease and extends beyond the idle timeout of links.
        let duration = Duration::from_millis(rng.between(1500, 12_000));
        Self {
            run,
            fault,
            rng,
            victims,
            duration,
        }
    }

    /// Injects and repairs the fault. Returns its measured effect.
    pub(super) async fn inject(self) -> u64 {
        let fault = self.fault;
        sleep(self.rng.up_to(Duration::from_secs(2))).await;
        let names: Vec<_> = self.victims.iter().map(|node| node.node()).collect();
        self.run.announce(&format!("{fault:?} starts on {names:?}"));
        let effect = match fault {
            Fault::Kill => self.kill().await,
            Fault::Pause => self.pause().await,
            Fault::PowerLoss | Fault::Blackout => {
                let lost = self.cut_power(&self.victims).await;
                self.restart().await;
                lost
            }
            Fault::QuorumSwap => self.swap_quorum().await,
            Fault::Partition | Fault::LossyLinks => self.drop_packets().await,
            Fault::ClockJump => self.shift_clocks().await,
            Fault::SlowDisk => self.slow_disks().await,
            Fault::HomeMove => {
                let workloads = self.run.workloads.iter().filter(|workload| workload.has_home());
                let moves = join_all(workloads.map(|workload| self.move_home(workload))).await;
                moves.into_iter().sum()
            }
        };
        self.run
            .announce(&format!("{fault:?} stops: {effect} {}", fault.effect_unit()));
        effect
    }

    async fn kill(&self) -> u64 {
        for node in &self.victims {
            node.kill();
        }
        let unresponsive = self.count_unresponsive().await;
        self.restart().await;
        unresponsive
    }

    /// Restarts the victims at different times.
    async fn restart(&self) {
        let starts = self.victims.iter().map(|node| async move {
            sleep(self.rng.up_to(self.duration)).await;
            node.start().await;
        });
        join_all(starts).await;
    }

    async fn pause(&self) -> u64 {
        for node in &self.victims {
            node.signal(Signal::STOP);
        }
        let unresponsive = self.count_unresponsive().await;
        for node in &self.victims {
            node.signal(Signal::CONT);
        }
        unresponsive
    }

    /// Probes the victims, waiting up to the duration of the fault for a response.
    async fn count_unresponsive(&self) -> u64 {
        let probes = self.victims.iter().map(|node| async move {
            let probe = node.try_call("GET", "/health/live", &[], Vec::new());
            let result = timeout(self.duration, probe).await;
            u64::from(!matches!(result, Ok(Ok(_))))
        });
        join_all(probes).await.into_iter().sum()
    }

    /// Kills nodes and discards their unsynced writes. Syncs block shortly before that, so any
    /// write that is acknowledged ahead of its sync is lost.
    async fn cut_power(&self, nodes: &[Arc<Region>]) -> u64 {
        for node in nodes {
            node.faults().set_sync_delay(DEADLINE);
        }
        sleep(Duration::from_millis(self.rng.between(300, 1500))).await;
        for node in nodes {
            node.signal(Signal::KILL);
        }
        let mut lost = 0;
        for node in nodes {
            node.wait_for_exit().await;
            node.faults().set_sync_delay(Duration::ZERO);
            lost += node.lose_unsynced_writes(self.rng.sometimes(50, 90));
        }
        lost
    }

    async fn swap_quorum(&self) -> u64 {
        let [crashing, lagging, intact] = self.victims.as_slice() else {
            panic!("a quorum swap needs three nodes");
        };
        lagging.signal(Signal::STOP);
        sleep(self.duration).await;
        let lost = self.cut_power(std::slice::from_ref(crashing)).await;
        intact.signal(Signal::STOP);
        lagging.signal(Signal::CONT);
        let resume = async {
            sleep(self.duration).await;
            intact.signal(Signal::CONT);
        };
        tokio::join!(crashing.start(), resume);
        lost
    }

    async fn drop_packets(&self) -> u64 {
        if self.fault == Fault::Partition {
            self.run.cluster.isolate(&self.victims);
        } else {
            for sender in &self.victims {
                for receiver in &self.victims {
                    sender
                        .faults()
                        .set_loss(receiver, *self.rng.pick(&[0, 0, 5, 30, 100]));
                }
            }
        }
        let dropped = self.measure(FaultCounter::DroppedPackets).await;
        self.run.cluster.heal();
        dropped
    }

    async fn shift_clocks(&self) -> u64 {
        for node in &self.victims {
            let seconds = *self.rng.pick(&[-3600, -60, -2, 2, 60, 3600]);
            self.run
                .announce(&format!("the clock of {} jumps by {seconds} s", node.node()));
            node.faults().set_clock_offset(seconds);
        }
        let shifted = self.measure(FaultCounter::ShiftedClockReads).await;
        for node in &self.victims {
            node.faults().set_clock_offset(0);
        }
        shifted
    }

    async fn slow_disks(&self) -> u64 {
        for node in &self.victims {
            let delay_ms = *self.rng.pick(&[100, 700, 6000]);
            node.faults().set_sync_delay(Duration::from_millis(delay_ms));
        }
        let delayed = self.measure(FaultCounter::DelayedSyncs).await;
        for node in &self.victims {
            node.faults().set_sync_delay(Duration::ZERO);
        }
        delayed
    }

    /// Waits for the duration of the fault, and returns the increase of a counter on the victims.
    async fn measure(&self, counter: FaultCounter) -> u64 {
        let total = || -> u64 { self.victims.iter().map(|node| node.faults().count(counter)).sum() };
        let before = total();
        sleep(self.duration).await;
        total() - before
    }

    /// Keeps moving a home through random nodes, and returns the number of confirmed changes.
    /// A failed move is not repeated, because the cluster must recover without an operator.
    async fn move_home(&self, workload: &Workload) -> u64 {
        let path = workload.settings_path();
        let deadline = Instant::now() + self.duration;
        let mut homes = Vec::new();
        while Instant::now() < deadline {
            let node = self.rng.pick(&self.victims);
            let home = self.rng.pick(&self.victims).id;
            let body = json!({"home_region": home}).to_string().into_bytes();
            let start = self.run.now();
            let result = node
                .try_call("PUT", &path, &[("atoll-timeout-ms", "5000")], body)
                .await;
            let result = result.map(|response| (response.status, response.text()));
            self.run.log(
                start,
                &format!("{} {path} moves to {home}: {result:?}", node.node()),
            );
            if matches!(result, Ok((200, _))) {
                homes.push(home);
            }
            sleep(self.rng.up_to(Duration::from_secs(2))).await;
        }
        homes.windows(2).map(|pair| u64::from(pair[0] != pair[1])).sum()
    }
}

pub(super) fn shuffled<T: Clone>(rng: &Rng, items: &[T]) -> Vec<T> {
    let mut items = items.to_vec();
    items.sort_by_cached_key(|_| rng.below(u64::MAX));
    items
}
