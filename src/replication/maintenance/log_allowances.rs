//! Limits the changes that the logs retain for each tenant's feeds (decision 0116).
//!
//! The accounts are kept in memory, and are rebuilt from the logs after a restart.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::format::codec;
use atoll_core::model::ids::{LogIndex, Namespace, PartitionId};
use atoll_core::model::records::change::{Change, Commit};
use atoll_core::model::services::{ErasureKeys, ErasureScope};
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::Failure;
use atoll_storage::partition::visit_commits;
use tokio::time::Instant;

use crate::maintenance::holds::Holds;
use crate::maintenance::redaction::{Readers, RedactionSelection, Redactor};

/// The smallest allowance, which keeps feeds usable under a tiny quota.
const ALLOWANCE_BYTES_MIN: u64 = 1 << 20;
/// Ratio of `consumer_retention_bytes` to the largest allowance. The feeds of all tenants together
/// leave one such share free.
const SHARES: u64 = 4;
/// Ratio of `consumer_retention_bytes` to the allowance of a system namespace.
const SYSTEM_SHARES: u64 = 16;
/// Number of spans in a full account, which trades memory for precision.
const SPANS: u64 = 256;
/// Time per pass for charging, and again for redacting, so that truncations stay on schedule.
const PHASE_TIME_MAX: Duration = Duration::from_millis(400);
/// Timeout for one redaction, so that a partition without a quorum cannot block other partitions.
const REDACTION_TIMEOUT: Duration = PHASE_TIME_MAX.saturating_mul(5);

/// The size of a tenant's changes in a range of log entries.
#[derive(Clone)]
struct Span {
    partition: PartitionId,
    entries: Range<LogIndex>,
    bytes: u64,
}

/// The readers for which an account retains changes. Sinks have the larger allowance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Feeds,
    Sinks,
}

impl Purpose {
    /// Returns the readers that still receive the changes beyond the allowance.
    fn protected_readers(self) -> Readers {
        match self {
            Self::Feeds => Readers::BackupsAndSinks,
            Self::Sinks => Readers::Backups,
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AccountId {
    /// A whole tenant or a system namespace.
    owner: Namespace,
    purpose: Purpose,
}

/// The retained changes of one owner.
#[derive(Clone, Default)]
struct Account {
    /// Oldest first.
    spans: VecDeque<Span>,
}

impl AccountId {
    /// Returns the size to which the account is trimmed, given its allowance and the fair share.
    fn limit(&self, allowance: u64, share: u64) -> u64 {
        if self.is_elastic() {
            allowance.min(share)
        } else {
            allowance
        }
    }

    /// Returns whether the account shrinks if many tenants use their allowances.
    fn is_elastic(&self) -> bool {
        self.purpose == Purpose::Feeds && !self.owner.is_system()
    }
}

impl Account {
    fn bytes(&self) -> u64 {
        self.spans.iter().map(|span| span.bytes).sum()
    }

    fn charge(&mut self, mut span: Span, allowance: u64) {
        let latest = self
            .spans
            .iter()
            .rposition(|other| other.partition == span.partition);
        if let Some(latest) = latest
            && self.spans[latest].bytes < allowance / SPANS
            && let Some(merged) = self.spans.remove(latest)
        {
            span.entries.start = merged.entries.start;
            span.bytes += merged.bytes;
        }
        self.spans.push_back(span);
    }

    /// Removes and returns the oldest spans, so that the remaining spans fit into `allowance`.
    fn take_excess(&mut self, allowance: u64) -> Vec<Span> {
        let mut bytes = 0;
        let newest = self.spans.iter().rposition(|span| {
            bytes += span.bytes;
            bytes > allowance
        });
        self.spans
            .drain(..newest.map_or(0, |newest| newest + 1))
            .collect()
    }
}

/// Charges each logged change to its tenant, and redacts the oldest changes beyond the allowance.
#[derive(Clone)]
pub struct LogAllowances {
    redactor: Arc<Redactor>,
    namespaces: Arc<NamespaceCatalog>,
    /// Each log with its first entry that has not been charged, in round-robin order.
    uncharged: VecDeque<(PartitionId, LogIndex)>,
    accounts: BTreeMap<AccountId, Account>,
    /// The latest cap on the elastic accounts, in bytes. Spans must shrink with the cap, or removing
    /// the oldest span of a partition would also remove its newest changes.
    share: u64,
    /// The entries from which a tenant's changes must be removed, in round-robin order.
    excess: VecDeque<(AccountId, Span)>,
}

impl LogAllowances {
    pub fn new(redactor: Arc<Redactor>, namespaces: Arc<NamespaceCatalog>) -> Self {
        let uncharged = redactor.partitions.ids().map(|id| (id, LogIndex(0))).collect();
        Self {
            redactor,
            namespaces,
            uncharged,
            accounts: BTreeMap::new(),
            share: u64::MAX,
            excess: VecDeque::new(),
        }
    }

    /// Performs a bounded amount of work. The next call continues with the rest.
    pub(super) async fn enforce(&mut self, holds: &Holds) -> Result<(), Failure> {
        if !self.redactor.is_supported()
            || holds.log_bytes() <= ALLOWANCE_BYTES_MIN
            || holds.log_bytes() <= allowance_for(self.namespaces.tenant_quota_bytes_min(), holds)
            || !(is_filling_up(holds) || holds.has_feeds()?)
        {
            return Ok(());
        }
        let deadline = Instant::now() + PHASE_TIME_MAX;
        let mut idle_steps = 0;
        while idle_steps < self.uncharged.len() && Instant::now() < deadline {
            self.uncharged.rotate_left(1);
            let has_advanced = self.charge_step(holds).await?;
            idle_steps = if has_advanced { 0 } else { idle_steps + 1 };
        }
        self.collect_excess(holds);
        self.redact_excess(holds).await
    }

    /// Charges a batch of entries of the next log. Returns `false` if there were none.
    async fn charge_step(&mut self, holds: &Holds) -> Result<bool, Failure> {
        let (partition, first) = self.uncharged[0];
        let end = holds.first_recent(partition);
        if first >= end {
            return Ok(false);
        }
        let measure = move |store: &dyn Store| {
            let mut charges = Vec::new();
            let visited = visit_commits(store, partition, first..end, |index, commit| {
                for (change, bytes) in commit.changes.iter().zip(logged_sizes(commit)) {
                    if !change.is_redacted()
                        && let Some(owner) = owner_of(&change.record.namespace)
                    {
                        let span = Span {
                            partition,
                            entries: index..index.next(),
                            bytes: bytes as u64,
                        };
                        charges.push((owner, span));
                    }
                }
                ControlFlow::Continue(())
            });
            visited.map(|next| (charges, next))
        };
        let (charges, next): (Vec<(Namespace, Span)>, LogIndex) =
            self.redactor.database.run(measure).await??;
        self.uncharged[0] = (partition, next);
        for (owner, span) in charges {
            for purpose in [Purpose::Feeds, Purpose::Sinks] {
                let id = AccountId {
                    owner: owner.clone(),
                    purpose,
                };
                let limit = id.limit(allowance(&self.namespaces, holds, &id), self.share);
                self.accounts.entry(id).or_default().charge(span.clone(), limit);
            }
        }
        Ok(true)
    }

    fn collect_excess(&mut self, holds: &Holds) {
        let is_logged = |span: &Span| {
            holds
                .partitions
                .read(span.partition, |view| view.first_index < span.entries.end)
        };
        let mut demands = Vec::new();
        for (id, account) in &mut self.accounts {
            account.spans.retain(is_logged);
            if id.is_elastic() {
                demands.push(account.bytes().min(allowance(&self.namespaces, holds, id)));
            }
        }
        self.share = fair_share(demands, filling_bytes(holds)).max(ALLOWANCE_BYTES_MIN);
        for (id, account) in &mut self.accounts {
            let limit = id.limit(allowance(&self.namespaces, holds, id), self.share);
            for span in account.take_excess(limit) {
                let queued = self
                    .excess
                    .iter_mut()
                    .find(|(owner, other)| other.partition == span.partition && owner == id);
                match queued {
                    Some((_, queued)) => queued.entries.end = span.entries.end,
                    None => self.excess.push_back((id.clone(), span)),
                }
            }
        }
        self.accounts.retain(|_, account| !account.spans.is_empty());
        self.excess
            .retain(|(_, span)| is_logged(span) && !span.entries.is_empty());
    }

    async fn redact_excess(&mut self, holds: &Holds) -> Result<(), Failure> {
        let deadline = Instant::now() + PHASE_TIME_MAX;
        let mut idle_steps = 0;
        while idle_steps < self.excess.len() && Instant::now() < deadline {
            self.excess.rotate_left(1);
            let (id, span) = &mut self.excess[0];
            if id.purpose == Purpose::Sinks && !is_filling_up(holds) {
                idle_steps += 1;
                continue;
            }
            let selection = RedactionSelection {
                partition: span.partition,
                scope: ErasureScope {
                    namespace: id.owner.clone(),
                    keys: ErasureKeys::All,
                },
                through: self
                    .redactor
                    .partitions
                    .read(span.partition, |view| view.vector.clone()),
                readers: id.purpose.protected_readers(),
            };
            let step = tokio::time::timeout(
                REDACTION_TIMEOUT,
                self.redactor.step(&selection, &mut span.entries),
            );
            let has_advanced = step.await.unwrap_or(Ok(false))?;
            idle_steps = if has_advanced { 0 } else { idle_steps + 1 };
        }
        Ok(())
    }
}

/// Returns the owner of the changes in `namespace`. Tenants also write to the system namespaces, for
/// example by changing settings. No feed or sink reads those, so one allowance serves all tenants.
fn owner_of(namespace: &Namespace) -> Option<Namespace> {
    if namespace.is_system() {
        return Some(namespace.clone());
    }
    namespace.whole_tenant()
}

/// Returns the size in bytes of each change, including its notifications.
fn logged_sizes(commit: &Commit) -> Vec<usize> {
    let mut sizes: Vec<usize> = commit.changes.iter().map(Change::size_bytes).collect();
    for (number, notification) in &commit.notifications {
        sizes[*number] += codec::encode(notification).len();
    }
    sizes
}

/// Returns whether a sink's backlog may soon expire the cursors of all tenants.
fn is_filling_up(holds: &Holds) -> bool {
    holds.log_bytes() > filling_bytes(holds)
}

/// Returns the size above which the logs are close to their limit.
fn filling_bytes(holds: &Holds) -> u64 {
    let limit = holds.retained_bytes_max();
    limit - limit / SHARES
}

/// Returns the highest cap at which all `demands` fit into `budget` (max-min fairness).
fn fair_share(mut demands: Vec<u64>, mut budget: u64) -> u64 {
    demands.sort_unstable();
    for (index, demand) in demands.iter().enumerate() {
        let share = budget / (demands.len() - index) as u64;
        if *demand > share {
            return share;
        }
        budget -= demand;
    }
    u64::MAX
}

/// Returns the size of the changes that a node retains in an account.
fn allowance(namespaces: &NamespaceCatalog, holds: &Holds, id: &AccountId) -> u64 {
    if id.owner.is_system() {
        return ALLOWANCE_BYTES_MIN.max(holds.retained_bytes_max() / SYSTEM_SHARES);
    }
    // A sink cannot recover from a snapshot as a feed can, so a small quota does not limit its backlog.
    if id.purpose == Purpose::Sinks {
        return allowance_for(None, holds);
    }
    allowance_for(namespaces.read(&id.owner, |config| config.quota.bytes), holds)
}

fn allowance_for(quota_bytes: Option<u64>, holds: &Holds) -> u64 {
    let share = holds.retained_bytes_max() / SHARES;
    ALLOWANCE_BYTES_MIN.max(share.min(quota_bytes.unwrap_or(u64::MAX)))
}
