//! The driver's handle to a simulated process. Each process has a separate runtime, which is
//! dropped with all its tasks on a crash.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::FeatureLevel;
use atoll_node::internals::Engines;
use atoll_storage::{DirectoryFingerprint, MemoryCold};
use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::boot::{Boot, PendingReplies};
use super::disk::{CrashedWrite, SimDisk};
use super::external::ExternalStore;
use super::gateway::Incoming;
use super::keys::Keys;
use super::network::Fabric;
use super::placement::Mounted;
use super::receiver::Receiver;
use super::site::Site;
use super::time::{self, Anchor, ProcessClock, SimClock};
use crate::evidence::Moment;
use crate::rng::Rng;

/// Number of tasks polled between timer checks. A small value allows fine-grained crash points.
const EVENT_INTERVAL: u32 = 7;

/// The state of a node that persists across restarts.
#[derive(Clone)]
pub struct Machine {
    pub site: Site,
    pub cluster: Arc<ClusterConfig>,
    pub disk: Arc<SimDisk>,
    /// Whether the node runs the engines of placements.
    pub hosts_placements: bool,
    /// The region's cold store, if it has one.
    pub cold: Option<Arc<MemoryCold>>,
    pub external: ExternalStore,
    pub receiver: Arc<Receiver>,
    /// The name under which external services record the machine's requests.
    pub name: String,
    pub keys: Arc<Keys>,
    pub fingerprint: DirectoryFingerprint,
    pub clock: Arc<SimClock>,
    pub fabric: Fabric,
    /// Whether the last crash tore a write. A real store detects this when it is opened.
    pub has_torn_tail: bool,
    /// Number of applied entries that each Raft log retains per partition.
    pub raft_entries_retained: u64,
    /// The highest feature level of the installed binary.
    pub supported_level: FeatureLevel,
    /// Whether the configuration can change during the run.
    pub is_reconfigurable: bool,
}

impl Machine {
    /// Simulates a power loss and returns its effect on the in-flight write.
    pub fn lose_power(&mut self) -> CrashedWrite {
        let crashed_write = self.disk.crash();
        self.has_torn_tail |= crashed_write == CrashedWrite::Torn;
        crashed_write
    }
}

/// The reason that a process exited without crashing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    StartupFailed,
    /// The process shut down on request.
    Stopped,
}

/// The process state that is visible to the driver.
pub struct ProcessStatus {
    /// The node's handles, or `None` if it is not serving.
    pub handles: Option<Arc<EngineState>>,
    pub engines: Arc<Engines>,
    /// The active configuration.
    pub cluster: Arc<ClusterConfig>,
    /// Number of configuration reloads.
    pub reloads: u64,
    pub exit: Option<ExitReason>,
}

/// A running process.
pub struct Process {
    runtime: Runtime,
    /// Must be dropped after the runtime.
    _pending_replies: PendingReplies,
    anchor: Anchor,
    /// Channel for client requests.
    pub requests: mpsc::UnboundedSender<Incoming>,
    status: Arc<Mutex<ProcessStatus>>,
    stop: Option<oneshot::Sender<()>>,
    reload: mpsc::UnboundedSender<Arc<ClusterConfig>>,
    /// Whether the process booted after a torn write.
    pub had_torn_tail: bool,
}

impl Process {
    /// Boots a process on a machine.
    pub fn boot(machine: &mut Machine, rng: Rng) -> Self {
        let runtime = paused_runtime();
        let anchor = anchor_of(&runtime);
        let (requests, incoming) = mpsc::unbounded_channel();
        let (stop, stopping) = oneshot::channel();
        let (reload, reloads) = mpsc::unbounded_channel();
        let status = Arc::new(Mutex::new(ProcessStatus {
            handles: None,
            engines: Arc::default(),
            cluster: Arc::clone(&machine.cluster),
            reloads: 0,
            exit: None,
        }));
        let clock = ProcessClock {
            clock: Arc::clone(&machine.clock),
            booted: anchor.booted + time::skipped(),
        };
        let boot = Boot {
            placements: Arc::new(Mounted::new(Arc::clone(&machine.disk), Arc::new(clock))),
            machine: machine.clone(),
            booted: anchor.booted,
            entropy: Arc::new(rng.into_entropy()),
            status: Arc::clone(&status),
        };
        let pending_replies = PendingReplies::default();
        let had_torn_tail = std::mem::take(&mut machine.has_torn_tail);
        runtime.spawn(boot.run(incoming, Arc::clone(&pending_replies), stopping, reloads));
        Self {
            runtime,
            _pending_replies: pending_replies,
            anchor,
            requests,
            status,
            stop: Some(stop),
            reload,
            had_torn_tail,
        }
    }

    /// Runs the process until `moment`.
    pub fn run_until(&self, moment: Moment) {
        run_until(&self.runtime, self.anchor, moment);
    }

    /// Advances the runtime's clock to `moment` in one jump, as when a suspended process resumes.
    pub fn jump_to(&self, moment: Moment) {
        let jump = async { tokio::time::advance(moment - time::now()).await };
        time::within(self.anchor, || self.runtime.block_on(jump));
    }

    /// Advances the runtime's clock without running any task or changing the true time.
    pub fn skip(&mut self, duration: Duration) {
        // The first poll advances the clock.
        self.enter(|| tokio::time::advance(duration).now_or_never());
        self.anchor.instant += duration;
    }

    /// Runs `steps` more scheduler steps, so that a crash interrupts work in progress.
    pub fn run_steps(&self, steps: u64) {
        let steps = async {
            for _ in 0..steps {
                tokio::task::yield_now().await;
            }
        };
        time::within(self.anchor, || self.runtime.block_on(steps));
    }

    /// Calls `read` with the runtime entered, so that `tokio::time` returns the process's time.
    pub fn enter<T>(&self, read: impl FnOnce() -> T) -> T {
        let _guard = self.runtime.enter();
        read()
    }

    pub fn status(&self) -> MutexGuard<'_, ProcessStatus> {
        self.status.lock()
    }

    /// Requests a configuration reload, which the process may reject.
    pub fn reload(&self, cluster: Arc<ClusterConfig>) {
        // If the process is exiting, the next boot reads the configuration from the machine.
        let _ = self.reload.send(cluster);
    }

    /// Requests a graceful shutdown.
    pub fn request_stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
    }

    /// Returns whether a shutdown was requested.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_none()
    }
}

/// Creates a single-threaded runtime whose clock advances only when all tasks are idle.
pub fn paused_runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .event_interval(EVENT_INTERVAL)
        .build()
        .expect("building a runtime without I/O cannot fail")
}

/// Returns the time anchor for a runtime that starts now.
pub fn anchor_of(runtime: &Runtime) -> Anchor {
    let booted = time::now();
    let instant = runtime.block_on(async { Instant::now() });
    Anchor { booted, instant }
}

/// Runs all tasks of `runtime` until `moment`.
pub fn run_until(runtime: &Runtime, anchor: Anchor, moment: Moment) {
    let until = anchor.instant + (moment - anchor.booted);
    time::within(anchor, || {
        runtime.block_on(async { tokio::time::sleep_until(until).await });
    });
}
