//! One boot of a node's process from outside: a runtime of its own that ends, with everything in it, when the process crashes.

use std::sync::Arc;

use atoll::config::ClusterConfig;
use atoll::context::NodeContext;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::boot::{Boot, Owed};
use super::breakdown::Partitions;
use super::disk::{Leftover, SimDisk};
use super::gateway::Incoming;
use super::network::Fabric;
use super::site::Site;
use super::time::{self, Anchor, SimClock};
use crate::dice::Dice;
use crate::evidence::Moment;

/// Tasks that run between two looks at the clock: few, so that a crash can fall between any two.
const EVENT_INTERVAL: u32 = 7;

/// What outlives the processes of a node.
#[derive(Clone)]
pub struct Machine {
    pub site: Site,
    pub cluster: Arc<ClusterConfig>,
    pub disk: Arc<SimDisk>,
    pub clock: Arc<SimClock>,
    pub fabric: Fabric,
    /// The write under way when the process died was torn: the store says so when it is opened.
    pub has_torn_tail: bool,
    /// Entries that the log of a group keeps behind what is applied.
    pub raft_entries_kept: u64,
    /// Its configuration may change while it runs.
    pub may_change: bool,
}

impl Machine {
    /// The process has died. Tells what is left of what it wrote.
    pub fn lose_power(&mut self) -> Leftover {
        let leftover = self.disk.crash();
        // Among several a torn write is as good as none: nobody was told of it, and the others have what was agreed on.
        self.has_torn_tail |= leftover == Leftover::Torn && self.site.is_alone;
        leftover
    }
}

/// How a process has ended by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    NotStarted,
    /// It was asked to stop, and has.
    Stopped,
}

/// What can be seen of a process from outside.
pub struct Shown {
    /// What its actors share, and its partitions, while it serves.
    pub parts: Option<(Arc<NodeContext>, Partitions)>,
    /// The configuration that it has made its parts by.
    pub cluster: Arc<ClusterConfig>,
    /// How often it has gone over to another one.
    pub reloads: u64,
    pub ended: Option<Ended>,
}

/// A process that runs.
pub struct Process {
    runtime: Runtime,
    /// Dropped after the runtime.
    _owed: Owed,
    anchor: Anchor,
    /// Where requests go.
    pub requests: mpsc::UnboundedSender<Incoming>,
    shown: Arc<Mutex<Shown>>,
    stop: Option<oneshot::Sender<()>>,
    reload: mpsc::UnboundedSender<Arc<ClusterConfig>>,
    /// It had a torn write to deal with.
    pub begins_anew: bool,
}

impl Process {
    /// Boots a process on a machine.
    pub fn boot(machine: &mut Machine, dice: Dice) -> Self {
        let runtime = paused_runtime();
        let anchor = anchor_of(&runtime);
        let (requests, incoming) = mpsc::unbounded_channel();
        let (stop, stopping) = oneshot::channel();
        let (reload, wanted) = mpsc::unbounded_channel();
        let shown = Arc::new(Mutex::new(Shown {
            parts: None,
            cluster: Arc::clone(&machine.cluster),
            reloads: 0,
            ended: None,
        }));
        let boot = Boot {
            machine: machine.clone(),
            booted: anchor.booted,
            entropy: Arc::new(dice.into_entropy()),
            shown: Arc::clone(&shown),
        };
        let (owed, begins_anew) = (Owed::default(), std::mem::take(&mut machine.has_torn_tail));
        runtime.spawn(boot.run(incoming, Arc::clone(&owed), stopping, wanted));
        Self {
            runtime,
            _owed: owed,
            anchor,
            requests,
            shown,
            stop: Some(stop),
            reload,
            begins_anew,
        }
    }

    /// Lets it run until a moment.
    pub fn run_until(&self, moment: Moment) {
        run_until(&self.runtime, self.anchor, moment);
    }

    /// Its clock jumps to a moment, as it does for a process that was stopped.
    pub fn jump_to(&self, moment: Moment) {
        let jump = async { tokio::time::advance(moment - time::now()).await };
        time::within(self.anchor, || self.runtime.block_on(jump));
    }

    /// Lets it take some more steps, so that a crash finds it in the middle of something.
    pub fn run_steps(&self, steps: u64) {
        let steps = async {
            for _ in 0..steps {
                tokio::task::yield_now().await;
            }
        };
        time::within(self.anchor, || self.runtime.block_on(steps));
    }

    pub fn shown(&self) -> MutexGuard<'_, Shown> {
        self.shown.lock()
    }

    /// Asks it to go over to another configuration, which it may refuse.
    pub fn reload(&self, cluster: Arc<ClusterConfig>) {
        // One that ends takes it from its machine the next time.
        let _ = self.reload.send(cluster);
    }

    /// Asks it to stop in good order.
    pub fn ask_to_stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
    }

    /// Whether it was asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_none()
    }
}

/// A runtime on one thread whose clock moves only when all its tasks wait.
pub fn paused_runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .event_interval(EVENT_INTERVAL)
        .build()
        .expect("building a runtime without I/O cannot fail")
}

/// The anchor of a runtime that begins now.
pub fn anchor_of(runtime: &Runtime) -> Anchor {
    let booted = time::now();
    let instant = runtime.block_on(async { Instant::now() });
    Anchor { booted, instant }
}

/// Lets everything in a runtime run until a moment.
pub fn run_until(runtime: &Runtime, anchor: Anchor, moment: Moment) {
    let until = anchor.instant + (moment - anchor.booted);
    time::within(anchor, || {
        runtime.block_on(async { tokio::time::sleep_until(until).await });
    });
}
