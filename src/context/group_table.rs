//! Who leads each partition of this region, as this node knows it. Written by whoever runs the groups, read by links,
//! requests and `status`.
//!
//! The only node of a region leads everything, always; nobody writes to its table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::context::counts::GroupCounts;
use crate::context::overview::{GroupJudge, Silence};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionCount, PartitionId};
use crate::model::partition_set::PartitionSet;
use crate::model::raft::Term;

/// One partition's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupView {
    /// Who leads it and in which term, as far as this node has heard.
    pub leader: Option<(NodeId, Term)>,
    /// This node leads it, and has applied everything up to an entry of its own: it takes writes.
    pub is_serving: bool,
    /// No later leader gives a stamp up to this one, in what this node leads.
    pub promised: Hlc,
    /// The partition's actor was started again, and has not heard yet that this node leads, if it does.
    pub has_restarted: bool,
}

/// What this node may promise to other regions in the partitions that it leads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Promised {
    /// Every stamp that is given from now on is greater,
    pub through: Hlc,
    /// but for these partitions.
    pub except: BTreeSet<PartitionId>,
}

/// The copy of a partition: it is held when all of it is there, and it neither goes nor is to go.
#[derive(Debug, Clone, Copy)]
struct Copy {
    is_there: bool,
    /// The region has what the others had when it began; without that nobody may read it, however whole it is.
    is_filled: bool,
    is_going: bool,
    is_spare: bool,
}

/// All groups of a node.
pub struct GroupTable {
    own: NodeId,
    /// None in a region of one node.
    groups: Option<Mutex<Vec<GroupView>>>,
    /// By partition: how often it was begun or ceased to be held here. Even while it is.
    holding: Vec<AtomicU64>,
    /// By partition, for those who write `holding`.
    copies: Mutex<Vec<Copy>>,
    changed: Notify,
    /// Partitions whose groups have the rows of another region in their logs, which this node has joined.
    joined: Mutex<PartitionSet>,
    /// The region does not have this node any more.
    is_expelled: AtomicBool,
    /// See [`Self::knows_configurations`].
    knows_configurations: AtomicBool,
    /// Whoever runs the groups; without, what is written here counts.
    judge: OnceLock<Box<dyn GroupJudge>>,
    /// What has happened to them.
    pub counts: GroupCounts,
}

impl GroupTable {
    /// Of the only node of its region.
    pub fn alone(own: NodeId, count: PartitionCount) -> Self {
        Self {
            groups: None,
            ..Self::new(own, count)
        }
    }

    /// Of one node among several, which knows nothing yet.
    pub fn new(own: NodeId, count: PartitionCount) -> Self {
        let groups = count.ids().map(|_| GroupView::default()).collect();
        let there = Copy {
            is_there: true,
            is_filled: true,
            is_going: false,
            is_spare: false,
        };
        Self {
            own,
            groups: Some(Mutex::new(groups)),
            holding: count.ids().map(|_| AtomicU64::new(0)).collect(),
            copies: Mutex::new(count.ids().map(|_| there).collect()),
            changed: Notify::new(),
            joined: Mutex::default(),
            is_expelled: AtomicBool::new(false),
            knows_configurations: AtomicBool::new(false),
            judge: OnceLock::new(),
            counts: GroupCounts::default(),
        }
    }

    /// Whether this node has its region to itself.
    pub fn is_alone(&self) -> bool {
        self.groups.is_none()
    }

    /// Whether this node has caught up with the region's group since it was started. Until then it may lack how namespaces are configured: it
    /// was away, or a crash has taken what it had applied without an fsync.
    pub fn knows_configurations(&self) -> bool {
        self.is_alone() || self.knows_configurations.load(Ordering::Acquire)
    }

    /// It has.
    pub fn note_configurations_known(&self) {
        self.knows_configurations.store(true, Ordering::Release);
    }

    fn lock(&self) -> Option<MutexGuard<'_, Vec<GroupView>>> {
        Some(self.groups.as_ref()?.lock())
    }

    /// Whether this node has a copy of a partition that reads may be answered from.
    pub fn holds(&self, partition: PartitionId) -> bool {
        self.holding_since(partition).is_some()
    }

    /// The same, with a number that is another one when the copy was given up in between, be it there again: what was read
    /// counts only if it is the same before and after.
    pub fn holding_since(&self, partition: PartitionId) -> Option<u64> {
        let since = match self.holding.get(usize::from(partition.0)) {
            Some(since) => since.load(Ordering::Acquire),
            None => 0,
        };
        since.is_multiple_of(2).then_some(since)
    }

    /// The copy of a partition is there from now on, or is not: before any of it goes, and after all of it has come.
    pub fn set_held(&self, partition: PartitionId, is_held: bool) {
        self.change_copy(partition, |copy| copy.is_there = is_held);
    }

    /// The region has what the others had of a partition when it began, or has not.
    pub fn set_filled(&self, partition: PartitionId, is_filled: bool) {
        self.change_copy(partition, |copy| copy.is_filled = is_filled);
    }

    /// See [`Self::set_filled`]; true where this node has no copy, and cannot know.
    pub fn is_filled(&self, partition: PartitionId) -> bool {
        self.copy(partition).is_none_or(|copy| copy.is_filled)
    }

    /// The copy of a partition is about to be given up, whatever is said of it meanwhile; or is not any more.
    pub(crate) fn set_going(&self, partition: PartitionId, is_going: bool) {
        self.change_copy(partition, |copy| copy.is_going = is_going);
    }

    /// This node is not to have a copy of a partition, whether it has one or not; or is to have one.
    pub(crate) fn set_spare(&self, partition: PartitionId, is_spare: bool) {
        self.change_copy(partition, |copy| copy.is_spare = is_spare);
    }

    /// Whether all of a copy is there, be it held or not.
    pub(crate) fn has_copy(&self, partition: PartitionId) -> bool {
        self.copy(partition).is_none_or(|copy| copy.is_there)
    }

    fn copy(&self, partition: PartitionId) -> Option<Copy> {
        let copies = self.copies.lock();
        copies.get(usize::from(partition.0)).copied()
    }

    fn change_copy(&self, partition: PartitionId, change: impl FnOnce(&mut Copy)) {
        let place = usize::from(partition.0);
        let mut copies = self.copies.lock();
        let (Some(copy), Some(since)) = (copies.get_mut(place), self.holding.get(place)) else {
            return;
        };
        change(copy);
        let is_held = copy.is_there && copy.is_filled && !copy.is_going && !copy.is_spare;
        if since.load(Ordering::Acquire).is_multiple_of(2) != is_held {
            since.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// The partitions of which this node has a copy.
    pub fn held(&self, all: impl Iterator<Item = PartitionId>) -> PartitionSet {
        all.filter(|partition| self.holds(*partition)).collect()
    }

    /// Why this node must not answer anything any more: the region goes on without it, so what it has grows old.
    pub fn expelled(&self) -> Option<String> {
        self.is_expelled.load(Ordering::Acquire).then(|| {
            format!(
                "{} was removed from its region: use another node. Stop the removed node, and \
                 empty its data directory before adding it again",
                self.own
            )
        })
    }

    /// See [`Self::expelled`].
    pub(crate) fn set_expelled(&self, is_expelled: bool) {
        self.is_expelled.store(is_expelled, Ordering::Release);
    }

    /// This node has joined the rows of another region, which the group has agreed on.
    pub fn note_joined(&self, partition: PartitionId) {
        self.joined.lock().insert(partition);
    }

    /// The partitions of which that was said since it was asked last.
    pub(crate) fn take_joined(&self) -> PartitionSet {
        std::mem::take(&mut *self.joined.lock())
    }

    /// What is known of one group.
    pub fn view(&self, partition: PartitionId) -> GroupView {
        let alone = GroupView {
            leader: Some((self.own, Term(0))),
            // What it does not have yet it leads to nothing.
            is_serving: self.holds(partition),
            ..GroupView::default()
        };
        self.lock()
            .map_or(alone, |groups| groups[usize::from(partition.0)])
    }

    /// Whether this node leads a partition and takes its writes.
    pub fn leads(&self, partition: PartitionId) -> bool {
        self.view(partition).is_serving && self.is_filled(partition)
    }

    /// Whether this node leads a partition's group, be there anything to read and write yet or not.
    pub fn decides(&self, partition: PartitionId) -> bool {
        self.is_alone() || self.view(partition).is_serving
    }

    /// Whether nobody else can have led a partition until now: what this node has applied is then all that anybody was
    /// answered. To be asked after that was looked at.
    pub fn leads_by_lease(&self, partition: PartitionId) -> bool {
        self.leads(partition) && self.holds_lease(partition)
    }

    /// The same as [`Self::decides`], by a lease.
    pub fn decides_by_lease(&self, partition: PartitionId) -> bool {
        self.decides(partition) && self.holds_lease(partition)
    }

    fn holds_lease(&self, partition: PartitionId) -> bool {
        self.judge.get().is_none_or(|judge| judge.holds_lease(partition))
    }

    /// Who knows that. Only the first call counts.
    pub(crate) fn set_judge(&self, judge: Box<dyn GroupJudge>) {
        let _ = self.judge.set(judge);
    }

    /// The nodes that are not heard; none where nobody runs groups.
    pub fn silence(&self) -> Silence {
        self.judge.get().map(|judge| judge.silence()).unwrap_or_default()
    }

    /// Which node leads a partition, as far as this one has heard.
    pub fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.view(partition).leader.map(|(node, _)| node)
    }

    /// The partitions of which this node takes writes, each with its term.
    pub fn led(&self) -> BTreeMap<PartitionId, Term> {
        let Some(groups) = self.lock() else {
            return BTreeMap::new();
        };
        let led = (0..).map(PartitionId).zip(groups.iter());
        led.filter(|(partition, group)| group.is_serving && self.is_filled(*partition))
            .filter_map(|(partition, group)| Some((partition, group.leader?.1)))
            .collect()
    }

    /// What may be promised to other regions where `wanted` is what this node itself will not go below again.
    pub fn promise(&self, wanted: Hlc) -> Promised {
        let Some(groups) = self.lock() else {
            return Promised {
                through: wanted,
                except: BTreeSet::new(),
            };
        };
        let led = (0..).map(PartitionId).zip(groups.iter());
        let led: Vec<(PartitionId, Hlc)> = led
            .filter(|(partition, group)| group.is_serving && self.is_filled(*partition))
            .map(|(partition, group)| (partition, group.promised.min(wanted)))
            .collect();
        let through = led.iter().map(|(_, promised)| *promised).max();
        let through = through.unwrap_or_default();
        let except = led.iter().filter(|(_, promised)| *promised < through);
        Promised {
            through,
            except: except.map(|(partition, _)| *partition).collect(),
        }
    }

    /// The actor of a partition has failed: what it knew of its leadership is gone, and told again when it `has_restarted`. Nothing
    /// to do where this node has its region to itself.
    pub fn note_failure(&self, partition: PartitionId, has_restarted: bool) {
        if !self.is_alone() {
            self.update(partition, |group| {
                group.is_serving = false;
                group.has_restarted = has_restarted;
            });
        }
    }

    /// Changes what is known of one group.
    ///
    /// # Panics
    /// In a region of one node.
    pub fn update(&self, partition: PartitionId, change: impl FnOnce(&mut GroupView)) {
        let mut groups = self.lock().expect("a single-node region has no groups");
        let group = &mut groups[usize::from(partition.0)];
        let before = *group;
        change(group);
        let is_changed = (before.leader, before.is_serving) != (group.leader, group.is_serving);
        drop(groups);
        if is_changed {
            self.changed.notify_waiters();
        }
    }

    /// Waits until a group is as wanted; the caller bounds the time.
    pub async fn wait_until<T>(&self, partition: PartitionId, found: impl Fn(&GroupView) -> Option<T>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Before the look: a change after it is not missed.
            changed.as_mut().enable();
            if let Some(found) = found(&self.view(partition)) {
                return found;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> GroupTable {
        GroupTable::new("n1".parse().unwrap(), PartitionCount::new(4).unwrap())
    }

    fn lead(table: &GroupTable, partition: u16, promised: u64) {
        table.update(PartitionId(partition), |group| {
            *group = GroupView {
                leader: Some(("n1".parse().unwrap(), Term(2))),
                is_serving: true,
                promised: Hlc(promised),
                ..GroupView::default()
            };
        });
    }

    #[test]
    fn the_only_node_of_a_region_leads_everything_and_promises_what_it_wants() {
        let table = GroupTable::alone("n1".parse().unwrap(), PartitionCount::new(4).unwrap());
        assert!(table.leads(PartitionId(2)) && table.is_alone());
        let promised = table.promise(Hlc(7));
        assert_eq!((promised.through, promised.except.len()), (Hlc(7), 0));
    }

    #[test]
    fn a_copy_that_was_given_up_in_between_is_not_the_same() {
        let alone = GroupTable::alone("n1".parse().unwrap(), PartitionCount::new(4).unwrap());
        alone.set_held(PartitionId(1), false);
        assert!(!alone.holds(PartitionId(1)) && !alone.leads(PartitionId(1)) && alone.leads(PartitionId(2)));
        let table = table();
        let before = table.holding_since(PartitionId(1));
        table.set_held(PartitionId(1), true);
        assert!(before.is_some() && table.holding_since(PartitionId(1)) == before);
        table.set_held(PartitionId(1), false);
        table.set_held(PartitionId(1), false);
        assert!(!table.holds(PartitionId(1)) && table.holds(PartitionId(0)));
        assert_eq!(table.held((0..4).map(PartitionId)).len(), 3);
        table.set_held(PartitionId(1), true);
        assert!(table.holds(PartitionId(1)) && table.holding_since(PartitionId(1)) != before);
    }

    #[test]
    fn a_copy_that_is_going_is_not_held_whatever_is_said_of_it() {
        let table = table();
        table.set_spare(PartitionId(1), true);
        assert!(!table.holds(PartitionId(1)) && table.has_copy(PartitionId(1)));
        table.set_spare(PartitionId(1), false);
        assert!(table.holds(PartitionId(1)));
        table.set_going(PartitionId(1), true);
        table.set_held(PartitionId(1), true);
        assert!(!table.holds(PartitionId(1)));
        table.set_held(PartitionId(1), false);
        table.set_going(PartitionId(1), false);
        assert!(!table.holds(PartitionId(1)));
        table.set_held(PartitionId(1), true);
        assert!(table.holds(PartitionId(1)));
    }

    #[test]
    fn a_promise_covers_what_is_led_as_far_as_its_majority_has_stored_it() {
        let table = table();
        assert_eq!(table.promise(Hlc(9)), Promised::default());
        lead(&table, 0, 5);
        lead(&table, 2, 8);
        let except = BTreeSet::from([PartitionId(0)]);
        let through = Hlc(8);
        assert_eq!(table.promise(Hlc(9)), Promised { through, except });
        // Not more than is wanted, which both have stored.
        let wanted = Hlc(4);
        let all = Promised {
            through: wanted,
            except: BTreeSet::new(),
        };
        assert_eq!(table.promise(wanted), all);
    }
}
