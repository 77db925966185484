//! Injects network, disk and clock faults into unmodified nodes by preloading `faults.c`. Requires
//! Linux and a C compiler, but no privileges. Faults persist across restarts of a node, and network
//! faults do not affect clients.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use super::node::Node;
use super::{Cluster, command_output};

/// Relative to the package root, which is the working directory of tests.
const LIBRARY_SOURCE: &str = "tests/black_box/harness/faults.c";

// Byte offsets in `struct control`.
const CLOCK_OFFSET_SECONDS: u64 = 0;
const SYNC_DELAY_MS: u64 = 8;
const SLOW_PATH_PREFIX: u64 = 40;
const LINKS: u64 = SLOW_PATH_PREFIX + 4096;
const LINK_BYTES: u64 = 16;

/// A counter of the calls that a fault has affected. The value is its offset in `struct control`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FaultCounter {
    ShiftedClockReads = 16,
    DelayedSyncs = 24,
    DroppedPackets = 32,
}

/// Controls the faults of one node.
pub(crate) struct Faults {
    library: PathBuf,
    control_path: PathBuf,
    control: File,
    /// Lists the length and path of the file for every completed sync.
    journal: PathBuf,
}

impl Faults {
    /// Creates a node's control file in the cluster's directory, and compiles the library there
    /// unless it exists.
    pub(super) fn new(dir: &Path, node: &str) -> Self {
        let library = dir.join("faults.so");
        if !library.exists() {
            let mut compiler = Command::new("cc");
            compiler.args(["-shared", "-fPIC", "-pthread", LIBRARY_SOURCE, "-ldl", "-o"]);
            let output = compiler.arg(&library).output();
            command_output(&output.expect("a C compiler is installed")).expect(0);
        }
        let control_path = dir.join(format!("{node}.faults"));
        let control = File::create_new(&control_path).unwrap();
        control.set_len(link_offset(u16::MAX) + LINK_BYTES).unwrap();
        Self {
            library,
            control_path,
            control,
            journal: dir.join(format!("{node}.syncs")),
        }
    }

    pub(super) fn preload_into(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
        command.env("FAULTS_CONTROL", &self.control_path);
        command.env("FAULTS_JOURNAL", &self.journal);
    }

    /// Drops a share of the packets that this node sends to `receiver`.
    pub(crate) fn set_loss(&self, receiver: &Node, percent: u64) {
        self.set(link_offset(receiver.port), percent.try_into().unwrap());
    }

    /// Delays the packets that this node sends to `receiver`.
    pub(crate) fn set_delay(&self, receiver: &Node, delay: Duration) {
        self.set(
            link_offset(receiver.port) + 8,
            delay.as_millis().try_into().unwrap(),
        );
    }

    /// Delays every sync. The new delay also applies to syncs that are already waiting.
    pub(crate) fn set_sync_delay(&self, delay: Duration) {
        self.set_sync_delay_under(Path::new("/"), delay);
    }

    /// Like [`Self::set_sync_delay`], but only for the files under an existing directory.
    pub(crate) fn set_sync_delay_under(&self, dir: &Path, delay: Duration) {
        let prefix = format!("{}\0", dir.canonicalize().unwrap().join("").display());
        self.control
            .write_all_at(prefix.as_bytes(), SLOW_PATH_PREFIX)
            .unwrap();
        self.set(SYNC_DELAY_MS, delay.as_millis().try_into().unwrap());
    }

    /// Shifts the wall clock. Monotonic clocks are unaffected.
    pub(crate) fn set_clock_offset(&self, seconds: i64) {
        self.set(CLOCK_OFFSET_SECONDS, seconds);
    }

    /// Returns the total of a counter across all restarts.
    pub(crate) fn count(&self, counter: FaultCounter) -> u64 {
        let mut bytes = [0; 8];
        self.control.read_exact_at(&mut bytes, counter as u64).unwrap();
        u64::from_ne_bytes(bytes)
    }

    fn set(&self, offset: u64, value: i64) {
        self.control.write_all_at(&value.to_ne_bytes(), offset).unwrap();
    }

    /// Returns the greatest synced length of each file. Concurrent syncs can finish in any order.
    fn synced_lengths(&self) -> BTreeMap<PathBuf, u64> {
        let journal = fs::read_to_string(&self.journal).unwrap();
        let mut lengths = BTreeMap::new();
        for (length, path) in journal.lines().filter_map(|line| line.split_once(' ')) {
            let length: u64 = length.parse().unwrap();
            let greatest = lengths.entry(PathBuf::from(path)).or_insert(length);
            *greatest = length.max(*greatest);
        }
        lengths
    }
}

fn link_offset(port: u16) -> u64 {
    LINKS + u64::from(port) * LINK_BYTES
}

/// Lists RocksDB's logs, manifests and tables, and the chunk segments. These files are never
/// renamed or overwritten, so a synced length describes their durable state.
fn append_only_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let has_suffix = [".log", ".sst", ".segment"]
            .iter()
            .any(|suffix| name.ends_with(*suffix));
        if path.is_dir() {
            files.extend(append_only_files(&path));
        } else if has_suffix || name.starts_with("MANIFEST-") {
            files.push(path);
        }
    }
    files
}

impl Node {
    /// Emulates a power loss after [`Self::kill`]. Truncates each append-only file in the data
    /// directory, keeping `keep_percent` of its unsynced bytes. Returns the number of lost bytes.
    pub(crate) fn lose_unsynced_writes(&self, keep_percent: u64) -> u64 {
        let synced_lengths = self.faults().synced_lengths();
        let mut total = 0;
        for path in append_only_files(&self.data().canonicalize().unwrap()) {
            let file = File::options().write(true).open(&path).unwrap();
            let length = file.metadata().unwrap().len();
            let synced = synced_lengths.get(&path).copied().unwrap_or(0);
            let lost = length.saturating_sub(synced) * (100 - keep_percent) / 100;
            file.set_len(length - lost).unwrap();
            // The remaining bytes have reached the disk, so they survive the next power loss.
            let mut journal = File::options().append(true).open(&self.faults().journal).unwrap();
            write!(journal, "\n{} {}", length - lost, path.display()).unwrap();
            total += lost;
        }
        total
    }
}

impl Cluster {
    /// Drops all packets between two groups of nodes, in both directions.
    pub(crate) fn cut(&self, left: &[Arc<Node>], right: &[Arc<Node>]) {
        for_each_link(left, right, |sender, receiver| sender.set_loss(receiver, 100));
    }

    /// Drops all packets between a group and the remaining nodes.
    pub(crate) fn isolate(&self, group: &[Arc<Node>]) {
        let mut remaining = self.nodes().to_vec();
        remaining.retain(|node| group.iter().all(|member| member.port != node.port));
        self.cut(group, &remaining);
    }

    /// Stops all packet loss. Delays remain.
    pub(crate) fn heal(&self) {
        for_each_link(self.nodes(), self.nodes(), |sender, receiver| {
            sender.set_loss(receiver, 0);
        });
    }

    /// Delays the packets between two groups of nodes by `one_way` in each direction.
    pub(crate) fn delay(&self, left: &[Arc<Node>], right: &[Arc<Node>], one_way: Duration) {
        for_each_link(left, right, |sender, receiver| {
            sender.set_delay(receiver, one_way);
        });
    }
}

/// Calls `change` with the sender and receiver of both directions of each link between two groups.
fn for_each_link(left: &[Arc<Node>], right: &[Arc<Node>], change: impl Fn(&Faults, &Node)) {
    for first in left.iter().flat_map(|node| node.all()) {
        for second in right.iter().flat_map(|node| node.all()) {
            change(first.faults(), second);
            change(second.faults(), first);
        }
    }
}
