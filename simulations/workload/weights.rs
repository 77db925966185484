//! Workload parameters. They vary per run, because operations that are always enabled mask each
//! other's bugs (swarm testing, Groce et al. 2012).

use std::time::Duration;

use crate::rng::Rng;

/// Client settings and the relative weight of each kind of operation.
#[derive(Debug, Clone, Default)]
pub struct Workload {
    pub clients: u16,
    /// Number of shared records of each type. Small values cause conflicts.
    pub keys: u64,
    /// Minimum size of register values.
    pub value_bytes: usize,
    /// Approximate delay between one client's operations.
    pub think_time: Duration,
    pub registers: u64,
    pub conditions: u64,
    pub counters: u64,
    pub sets: u64,
    pub maps: u64,
    pub siblings: u64,
    /// Weight of `strong` register operations in the namespace with a home region.
    pub strong: u64,
    /// Whether the home region executes all writes to its namespace, at any consistency level.
    pub home_writes: bool,
    /// Whether each region has a single node, so that node and region views are identical.
    pub is_single_node: bool,
    /// Home region moves per ten seconds. Zero disables them.
    pub handovers: u64,
    /// Percentage of handovers during which the old home region crashes, provided that they start
    /// in time.
    pub home_crash_percent: u64,
    /// Weight of atomic batches on records that share a hash tag.
    pub batches: u64,
    /// Percentage of writes with an idempotency key. These writes are retried and sometimes
    /// replayed.
    pub keyed_percent: u64,
    /// Percentage of set and counter writes that are conditional. Conditional set writes target one
    /// member.
    pub conditional_percent: u64,
    /// Percentage of operations that are reads.
    pub reads_percent: u64,
    /// Percentage of writes that are deletes.
    pub deletes_percent: u64,
    /// Percentage of requests whose client disconnects early.
    pub disconnect_percent: u64,
    /// Percentage of operations that use `global_quorum`.
    pub majority_percent: u64,
    /// Whether clients send session tokens, including across regions.
    pub tokens: bool,
    /// Whether siblings sometimes have identical values, which cannot be distinguished without the
    /// logs.
    pub equal_values: bool,
    /// Percentage of operations before which the client switches to a random region.
    pub roaming_percent: u64,
}

impl Workload {
    /// Generates a workload. Newer parameters use a separate random stream so that existing seeds
    /// keep their values.
    pub fn draw(rng: &Rng, extra_rng: &Rng) -> Self {
        let mut workload = Self {
            registers: rng.sometimes(70, 4),
            conditions: rng.sometimes(40, 4),
            counters: rng.sometimes(60, 4),
            sets: rng.sometimes(60, 4),
            maps: rng.sometimes(50, 4),
            siblings: rng.sometimes(40, 4),
            strong: rng.sometimes(40, 4),
            is_single_node: true,
            home_crash_percent: 40,
            equal_values: true,
            ..Self::default()
        };
        if workload.total() == 0 {
            workload.registers = 1;
        }
        workload.clients = u16::try_from(rng.between(1, 16)).unwrap_or(1);
        workload.keys = *rng.pick(&[1, 2, 5, 20]);
        workload.think_time = Duration::from_millis(*rng.pick(&[5, 50, 200]));
        workload.reads_percent = *rng.pick(&[10, 40]);
        workload.deletes_percent = *rng.pick(&[0, 5, 30]);
        workload.disconnect_percent = *rng.pick(&[0, 0, 5]);
        workload.majority_percent = *rng.pick(&[0, 0, 10, 50]);
        workload.tokens = rng.percent(50);
        workload.roaming_percent = *rng.pick(&[0, 5, 50]);
        workload.batches = extra_rng.sometimes(50, 4);
        workload.keyed_percent = *extra_rng.pick(&[0, 20, 80]);
        workload.conditional_percent = *extra_rng.pick(&[0, 0, 20, 60]);
        workload.home_writes = extra_rng.percent(30);
        workload.handovers = *extra_rng.pick(&[0, 2, 5, 20]);
        if workload.strong > 0 && workload.handovers > 0 && extra_rng.percent(50) {
            // Handovers rarely overlap with a request. To make that more likely, favor home-region
            // operations from roaming clients, since requests that wait for a session token stay in
            // flight the longest.
            workload.strong = 4 * workload.total();
            workload.handovers = 20;
            workload.tokens = true;
            workload.roaming_percent = 50;
        }
        workload
    }

    /// The sum of the weights of all types.
    pub fn total(&self) -> u64 {
        self.registers
            + self.conditions
            + self.counters
            + self.sets
            + self.maps
            + self.siblings
            + self.strong
            + self.batches
    }
}
