//! Shipping state for one peer: the watermark, send position and in-flight commits of each
//! partition.
//!
//! Invariant 8: a watermark advances only when the peer reports changes as durably applied, and
//! never regresses during a connection. A new connection starts from the watermark that the peer
//! then reports, which is lower if the peer has lost data. A watermark never covers changes that do
//! not exist yet ([`Outbox::clamp_watermark`]).
//!
//! In-flight changes and bytes are limited in total and per partition, so that a stalled partition
//! cannot block the rest. In-flight commits are also limited per partition, because the peer's
//! inbox is bounded. The log itself serves as the queue. Unknown partition IDs from a
//! peer are ignored, because a peer must not be able to cause a panic.

use std::collections::VecDeque;
use std::time::Duration;

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{PartitionId, RegionId, ReplicaId, Seq};
use crate::model::limits;
use crate::model::time::Tick;

/// A partition that has sent its backlog returns to a regular lane with at most this many bytes in
/// flight.
const DRAINED_BYTES_MAX: usize = limits::BULK_BYTES_MIN / 4;

/// Maximum bytes in flight that a partition resends to move to the express lane. A partition with more
/// already has a large share of the bulk lane.
const RESENT_BYTES_MAX: usize = limits::UNACKED_BYTES_MAX / 8;

#[derive(Debug)]
struct InFlight {
    last: Dot,
    changes: u64,
    size_bytes: usize,
}

/// Reason that shipping of a partition to a peer is paused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShippingPause {
    /// The peer rejected a batch temporarily. Shipping resumes at this time.
    Until(Tick),
    /// The peer cannot apply an entry. Only this partition stops, until the link reconnects.
    Stopped(String),
    /// The next log entries that the peer needs have been truncated. Shipping resumes when the peer
    /// obtains those changes elsewhere.
    Resync,
    /// Shipping waits for the peer's next report to confirm a log gap. The entries that the peer
    /// needs appear to be truncated, but the peer's watermark dates from before this node took over
    /// shipping. The previous leader may have truncated the log based on a newer watermark.
    AwaitingReport,
    /// The peer reported that it does not lead the partition. Shipping resumes when the peer claims
    /// leadership again.
    NotLeader,
}

#[derive(Debug, Default, Clone, Copy)]
struct Load {
    changes: u64,
    bytes: usize,
}

impl Load {
    fn add(&mut self, flight: &InFlight) {
        self.changes += flight.changes;
        self.bytes += flight.size_bytes;
    }

    fn remove(&mut self, flight: &InFlight) {
        self.changes -= flight.changes;
        self.bytes -= flight.size_bytes;
    }

    /// Returns whether the unacknowledged changes and bytes are both below `shares` times the limits
    /// of one partition. The next read of the log may exceed the limits by its own size.
    fn is_under(&self, shares: usize) -> bool {
        self.changes < limits::UNACKED_CHANGES_MAX / limits::UNACKED_SHARES as u64 * shares as u64
            && self.bytes < limits::UNACKED_BYTES_MAX / limits::UNACKED_SHARES * shares
    }
}

/// The kind of lane that carries a partition's commits (decision 0110).
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LaneKind {
    /// Carries partitions without a backlog.
    #[default]
    Regular,
    /// Carries the backlogs that requests are waiting for.
    Express,
    /// Carries all other backlogs.
    Bulk,
}

/// Shipping state of one partition.
#[derive(Debug, Default)]
struct PartitionOutbox {
    watermark: VersionVector,
    /// Last change sent for each replica, if beyond the watermark.
    sent: VersionVector,
    in_flight: VecDeque<InFlight>,
    load: Load,
    hold: Option<ShippingPause>,
    lane: LaneKind,
    /// Time until which a backlog uses the express lane.
    expedited_until: Option<Tick>,
    /// Whether the partition is not shipped over this link, because this node or the peer does not
    /// lead it.
    is_unrouted: bool,
    /// Whether the peer has reported its watermark since this node started shipping the partition
    /// to that peer.
    has_report: bool,
    /// Whether a log gap has been confirmed since the last commit was sent.
    is_gap_confirmed: bool,
}

impl PartitionOutbox {
    /// Returns whether more commits may be in flight. If not, shipping resumes on the next
    /// acknowledgment.
    fn has_capacity(&self) -> bool {
        self.load.is_under(1) && self.in_flight.len() < limits::UNACKED_COMMITS_MAX
    }

    fn counts_as_pending(&self) -> bool {
        let waits_for_peer = matches!(
            self.hold,
            Some(
                ShippingPause::Stopped(_)
                    | ShippingPause::Resync
                    | ShippingPause::AwaitingReport
                    | ShippingPause::NotLeader
            )
        );
        !self.is_unrouted && !waits_for_peer && self.has_capacity()
    }
}

/// Tracks the commits in flight to one peer.
#[derive(Debug)]
pub struct Outbox {
    shares: Vec<PartitionOutbox>,
    load: Load,
}

impl Outbox {
    /// Creates an outbox with empty watermarks.
    #[must_use]
    pub fn new(partitions: usize) -> Self {
        let mut shares = Vec::new();
        shares.resize_with(partitions, PartitionOutbox::default);
        Self {
            shares,
            load: Load::default(),
        }
    }

    fn share(&self, partition: PartitionId) -> &PartitionOutbox {
        &self.shares[usize::from(partition.0)]
    }

    /// Resets the outbox to the watermarks that the peer reported on a new connection, so
    /// unacknowledged commits are resent. Only the choice of partitions to ship to this peer is
    /// preserved. If the peer has lost a partition, it reports no watermark for that partition and
    /// receives the changes again.
    pub fn restart(&mut self, watermarks: impl IntoIterator<Item = (PartitionId, VersionVector)>) {
        self.load = Load::default();
        for share in &mut self.shares {
            *share = PartitionOutbox {
                is_unrouted: share.is_unrouted,
                has_report: true,
                ..PartitionOutbox::default()
            };
        }
        for (partition, watermark) in watermarks {
            if let Some(share) = self.shares.get_mut(usize::from(partition.0)) {
                share.watermark = watermark;
            }
        }
    }

    /// Records that the peer has durably applied `watermark`.
    pub fn acknowledge(&mut self, partition: PartitionId, watermark: &VersionVector) {
        let Some(share) = self.shares.get_mut(usize::from(partition.0)) else {
            return;
        };
        if share.watermark.covers_all(watermark) {
            return;
        }
        share.watermark.merge(watermark);
        while share
            .in_flight
            .front()
            .is_some_and(|oldest| share.watermark.covers(&oldest.last))
        {
            if let Some(oldest) = share.in_flight.pop_front() {
                share.load.remove(&oldest);
                self.load.remove(&oldest);
            }
        }
        if share.hold == Some(ShippingPause::Resync) {
            // Another region may have supplied the truncated entries, so check again.
            share.hold = None;
        }
    }

    /// Clamps the watermark to `last`, the latest change of a local replica. Otherwise, future
    /// changes would count as acknowledged before they were sent. Returns whether the peer had
    /// claimed more.
    pub fn clamp_watermark(&mut self, partition: PartitionId, last: Dot) -> bool {
        let Some(share) = self.shares.get_mut(usize::from(partition.0)) else {
            return false;
        };
        let claims_more = share.watermark.get(&last.replica) > last.seq;
        if claims_more {
            share.watermark = share.watermark.without(&last.replica);
            share.watermark.merge(&[last].into_iter().collect());
        }
        claims_more
    }

    /// Rewinds a partition to the peer's watermark. Resending starts once `hold`, if any, is
    /// lifted.
    pub fn rewind(&mut self, partition: PartitionId, hold: Option<ShippingPause>) {
        let Some(share) = self.shares.get_mut(usize::from(partition.0)) else {
            return;
        };
        for dropped in share.in_flight.drain(..) {
            self.load.remove(&dropped);
        }
        share.load = Load::default();
        share.sent = VersionVector::new();
        share.hold = hold;
    }

    /// Sets whether a partition is shipped to the peer. Shipping requires both nodes to lead the
    /// partition in their regions. Returns whether the setting changed.
    ///
    /// Changing the setting discards the in-flight state, because no acknowledgment will follow.
    /// Shipping to the next leader starts from that leader's watermark. A new leader has everything
    /// its predecessors applied, so the watermark covers everything its region acknowledged.
    pub fn route(&mut self, partition: PartitionId, is_shipped: bool) -> bool {
        let Some(share) = self.shares.get_mut(usize::from(partition.0)) else {
            return false;
        };
        if share.is_unrouted != is_shipped {
            return false;
        }
        share.is_unrouted = !is_shipped;
        share.has_report = false;
        share.is_gap_confirmed = false;
        self.rewind(partition, None);
        true
    }

    /// Resumes shipping of the partitions that were paused until the peer's next report. Call this
    /// after recording the leadership and watermarks from the report. Returns whether any partition
    /// was resumed.
    pub fn on_report(&mut self) -> bool {
        let mut was_held = false;
        for share in &mut self.shares {
            share.has_report = true;
            if matches!(
                share.hold,
                Some(ShippingPause::NotLeader | ShippingPause::AwaitingReport)
            ) {
                share.hold = None;
                was_held = true;
            }
        }
        was_held
    }

    /// Pauses a partition because the log is missing the next entries that the peer needs. The gap
    /// is rediscovered on every report, so this returns `true` only when it is first confirmed.
    pub fn on_log_gap(&mut self, partition: PartitionId) -> bool {
        let share = &mut self.shares[usize::from(partition.0)];
        let is_confirmed = share.has_report;
        share.hold = Some(if is_confirmed {
            ShippingPause::Resync
        } else {
            ShippingPause::AwaitingReport
        });
        let is_new = is_confirmed && !share.is_gap_confirmed;
        share.is_gap_confirmed |= is_confirmed;
        is_new
    }

    /// Records a commit as in flight.
    pub fn sent(&mut self, partition: PartitionId, last: Dot, changes: u64, size_bytes: usize) {
        let share = &mut self.shares[usize::from(partition.0)];
        share.is_gap_confirmed = false;
        let flight = InFlight {
            last,
            changes,
            size_bytes,
        };
        share.load.add(&flight);
        self.load.add(&flight);
        share.in_flight.push_back(flight);
        share.sent.merge(&[last].into_iter().collect());
    }

    /// Returns the next sequence number of `replica` to send.
    #[must_use]
    pub fn next_seq(&self, partition: PartitionId, replica: &ReplicaId) -> Seq {
        let share = self.share(partition);
        share
            .watermark
            .get(replica)
            .max(share.sent.get(replica))
            .saturating_add(1)
    }

    /// Returns the number of unsent changes from `origins` in `vector`, or 0 if the partition is
    /// blocked.
    #[must_use]
    pub fn pending_changes(
        &self,
        partition: PartitionId,
        origins: &[RegionId],
        vector: &VersionVector,
    ) -> u64 {
        if !self.share(partition).counts_as_pending() {
            return 0;
        }
        let shipped = vector.iter().filter(|dot| origins.contains(&dot.replica.region));
        shipped
            .map(|dot| (dot.seq + 1).saturating_sub(self.next_seq(partition, &dot.replica)))
            .sum()
    }

    /// Returns whether the unacknowledged changes and bytes across all partitions are below the limits
    /// for `lane`. Each kind of lane leaves capacity for the more urgent kinds.
    #[must_use]
    pub fn has_capacity(&self, lane: LaneKind) -> bool {
        self.load.is_under(limits::UNACKED_SHARES - lane as usize)
    }

    #[must_use]
    pub fn lane(&self, partition: PartitionId) -> LaneKind {
        self.share(partition).lane
    }

    /// Moves a partition off its regular lane if that lane may not carry `bytes` more. Returns whether
    /// the partition has moved.
    pub fn divert(&mut self, partition: PartitionId, bytes: usize) -> bool {
        let share = &mut self.shares[usize::from(partition.0)];
        let is_diverted =
            share.lane == LaneKind::Regular && share.load.bytes + bytes > limits::BULK_BYTES_MIN;
        if is_diverted {
            share.lane = share
                .expedited_until
                .map_or(LaneKind::Bulk, |_| LaneKind::Express);
        }
        is_diverted
    }

    /// Gives any backlog of a partition precedence for [`limits::EXPEDITE_MS`].
    pub fn expedite(&mut self, partition: PartitionId, now: Tick) {
        let share = &mut self.shares[usize::from(partition.0)];
        share.expedited_until = Some(now.plus(Duration::from_millis(limits::EXPEDITE_MS)));
        if share.lane == LaneKind::Bulk && share.load.bytes <= RESENT_BYTES_MAX {
            self.promote(partition, LaneKind::Express);
        }
    }

    /// Moves the backlogs whose precedence has expired to the bulk lane.
    pub fn expire_precedence(&mut self, now: Tick) {
        for share in &mut self.shares {
            if share.expedited_until.is_none_or(|until| until > now) {
                continue;
            }
            share.expedited_until = None;
            if share.lane == LaneKind::Express {
                share.lane = LaneKind::Bulk;
            }
        }
    }

    /// Records that a diverted partition has no pending changes. If little is in flight, the partition
    /// returns to its regular lane.
    pub fn on_backlog_sent(&mut self, partition: PartitionId) {
        if self.share(partition).load.bytes <= DRAINED_BYTES_MAX {
            self.promote(partition, LaneKind::Regular);
        }
    }

    /// Moves a partition to a faster lane. The commits in flight are resent on that lane, because the
    /// peer cannot apply later commits without them.
    fn promote(&mut self, partition: PartitionId, lane: LaneKind) {
        let share = &mut self.shares[usize::from(partition.0)];
        share.lane = lane;
        let hold = share.hold.take();
        self.rewind(partition, hold);
    }

    /// Returns whether no changes are in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.load.changes == 0
    }

    /// Returns whether a partition's commits may be sent at `now`. Also clears a timed pause that
    /// has expired.
    pub fn may_send(&mut self, partition: PartitionId, now: Tick) -> bool {
        let share = &mut self.shares[usize::from(partition.0)];
        if matches!(&share.hold, Some(ShippingPause::Until(at)) if *at <= now) {
            share.hold = None;
        }
        share.has_capacity() && self.is_shipping(partition)
    }

    /// Returns whether a partition is routed to the peer and is not paused.
    #[must_use]
    pub fn is_shipping(&self, partition: PartitionId) -> bool {
        let share = self.share(partition);
        !share.is_unrouted && share.hold.is_none()
    }

    /// Returns how many more commits of a partition the peer can buffer, even if it has applied
    /// none of the commits in flight.
    #[must_use]
    pub fn available_commit_slots(&self, partition: PartitionId) -> usize {
        limits::UNACKED_COMMITS_MAX.saturating_sub(self.share(partition).in_flight.len())
    }

    /// Pauses shipping of a partition.
    pub fn hold(&mut self, partition: PartitionId, hold: ShippingPause) {
        self.shares[usize::from(partition.0)].hold = Some(hold);
    }

    /// Returns the changes that the peer has reported as durably applied.
    #[must_use]
    pub fn watermark(&self, partition: PartitionId) -> &VersionVector {
        &self.share(partition).watermark
    }

    /// Returns the reason for the pause of each partition whose shipping is paused.
    pub fn holds(&self) -> impl Iterator<Item = &ShippingPause> {
        self.shares.iter().filter_map(|share| share.hold.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Incarnation;

    const P: PartitionId = PartitionId(1);
    const OUT_OF_RANGE: PartitionId = PartitionId(9);

    fn dot(seq: u64) -> Dot {
        let replica = ReplicaId {
            region: "a".parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        Dot { replica, seq }
    }

    fn vector(seq: u64) -> VersionVector {
        [dot(seq)].into_iter().collect()
    }

    fn next(outbox: &Outbox) -> Seq {
        outbox.next_seq(P, &dot(1).replica)
    }

    #[test]
    fn backlog_uses_the_bulk_lane_and_leaves_capacity_for_small_commits() {
        let mut outbox = Outbox::new(2);
        assert!(!outbox.divert(P, limits::BULK_BYTES_MIN));
        assert!(outbox.divert(P, limits::BULK_BYTES_MIN + 1));
        outbox.sent(P, dot(1), 1, limits::UNACKED_BYTES_MAX / 2);
        outbox.sent(P, dot(2), 1, 100);
        assert!(outbox.has_capacity(LaneKind::Express) && !outbox.has_capacity(LaneKind::Bulk));
        outbox.expedite(P, Tick::default());
        outbox.on_backlog_sent(P);
        assert_eq!((outbox.lane(P), next(&outbox)), (LaneKind::Bulk, 3));
        outbox.acknowledge(P, &vector(1));
        outbox.on_backlog_sent(P);
        assert_eq!((outbox.lane(P), next(&outbox)), (LaneKind::Regular, 2));
    }

    #[test]
    fn precedence_covers_later_commits_until_it_expires() {
        let mut outbox = Outbox::new(2);
        outbox.expedite(P, Tick::default());
        assert!(outbox.divert(P, limits::BULK_BYTES_MIN + 1));
        outbox.sent(P, dot(1), 1, limits::BULK_BYTES_MIN + 1);
        for (now_ms, lane) in [(1, LaneKind::Express), (limits::EXPEDITE_MS, LaneKind::Bulk)] {
            outbox.expire_precedence(Tick::from_millis(now_ms));
            assert_eq!((outbox.lane(P), next(&outbox)), (lane, 2));
        }
    }

    #[test]
    fn only_ack_frees_capacity() {
        let mut outbox = Outbox::new(2);
        outbox.sent(P, dot(2), 2, 100);
        outbox.sent(P, dot(5), 3, 100);
        assert!(!outbox.is_idle());
        outbox.acknowledge(P, &vector(4));
        assert_eq!(outbox.load.changes, 3, "the second commit is not covered yet");
        outbox.acknowledge(P, &vector(5));
        assert!(outbox.is_idle());
        assert_eq!(outbox.load.bytes, 0);
    }

    #[test]
    fn stale_ack_does_not_regress_watermark() {
        let mut outbox = Outbox::new(2);
        outbox.acknowledge(P, &vector(5));
        outbox.acknowledge(P, &vector(3));
        assert_eq!(outbox.watermark(P), &vector(5));
    }

    #[test]
    fn watermark_is_clamped_to_existing_changes() {
        let mut outbox = Outbox::new(2);
        outbox.acknowledge(P, &vector(1000));
        outbox.clamp_watermark(P, dot(5));
        assert_eq!((outbox.watermark(P), next(&outbox)), (&vector(5), 6));
        outbox.clamp_watermark(P, dot(9));
        assert_eq!(
            outbox.watermark(P),
            &vector(5),
            "clamping must not raise the watermark"
        );
        outbox.acknowledge(P, &vector(1000));
        outbox.clamp_watermark(P, dot(0));
        assert!(outbox.watermark(P).is_empty());
    }

    #[test]
    fn next_seq_follows_sends_and_acks() {
        let mut outbox = Outbox::new(2);
        assert_eq!(next(&outbox), 1);
        outbox.sent(P, dot(4), 4, 10);
        assert_eq!(next(&outbox), 5);
        assert_eq!(outbox.pending_changes(P, &["a".parse().unwrap()], &vector(7)), 3);
        assert_eq!(
            outbox.pending_changes(P, &["b".parse().unwrap()], &vector(7)),
            0,
            "changes from other regions do not count"
        );
        outbox.acknowledge(P, &vector(9));
        assert_eq!(next(&outbox), 10, "another region supplied the rest");
        outbox.rewind(P, None);
        assert_eq!(next(&outbox), 10);
    }

    #[test]
    fn reconnect_starts_from_reported_watermarks() {
        let mut outbox = Outbox::new(2);
        outbox.acknowledge(P, &vector(5));
        outbox.sent(P, dot(6), 1, 10);
        outbox.hold(P, ShippingPause::Stopped("poison".into()));
        outbox.acknowledge(PartitionId(0), &vector(7));
        outbox.restart([(P, vector(4)), (OUT_OF_RANGE, vector(1))]);
        assert_eq!(outbox.watermark(P), &vector(4));
        assert!(
            outbox.watermark(PartitionId(0)).is_empty(),
            "the peer has lost this partition"
        );
        assert_eq!(next(&outbox), 5);
        assert!(outbox.is_idle());
        assert!(outbox.may_send(P, Tick::default()));
    }

    #[test]
    fn timed_hold_expires_but_stop_does_not() {
        let mut outbox = Outbox::new(2);
        outbox.rewind(P, Some(ShippingPause::Until(Tick::from_millis(10))));
        assert!(!outbox.may_send(P, Tick::from_millis(9)));
        assert!(outbox.may_send(P, Tick::from_millis(10)));
        outbox.rewind(P, Some(ShippingPause::Stopped("poison".into())));
        assert!(!outbox.may_send(P, Tick::from_millis(1_000_000)));
    }

    #[test]
    fn resync_hold_lifts_when_watermark_advances() {
        let mut outbox = Outbox::new(2);
        outbox.hold(P, ShippingPause::Resync);
        outbox.acknowledge(P, &VersionVector::new());
        assert!(!outbox.may_send(P, Tick::default()), "nothing has changed");
        outbox.acknowledge(P, &vector(3));
        assert!(outbox.may_send(P, Tick::default()));
    }

    #[test]
    fn log_gap_with_stale_watermark_awaits_next_report() {
        let mut outbox = Outbox::new(2);
        outbox.restart([(P, vector(3))]);
        assert!(outbox.on_log_gap(P), "the watermark is current");
        assert!(!outbox.on_log_gap(P), "a gap is reported only once");
        outbox.route(P, false);
        outbox.route(P, true);
        assert!(!outbox.on_log_gap(P));
        assert!(outbox.holds().all(|hold| *hold == ShippingPause::AwaitingReport));
        assert!(!outbox.may_send(P, Tick::default()));
        assert!(outbox.on_report());
        assert!(outbox.may_send(P, Tick::default()) && outbox.on_log_gap(P));
    }

    #[test]
    fn in_flight_commits_are_resent_to_new_leader() {
        let local = "a".parse().unwrap();
        let now = Tick::default();
        let mut old = Outbox::new(2);
        let mut new = Outbox::new(2);
        assert!(new.route(P, false));
        assert!(!new.route(P, false), "the routing is unchanged");
        assert!(!new.may_send(P, now) && new.pending_changes(P, &[local], &vector(9)) == 0);
        assert!(new.may_send(PartitionId(0), now), "routing is per partition");
        old.acknowledge(P, &vector(3));
        old.sent(P, dot(7), 4, 100);
        // Both outboxes receive their peer's watermark through heartbeats.
        new.acknowledge(P, &vector(4));
        assert!(old.route(P, false) && new.route(P, true));
        assert!(old.is_idle() && old.has_capacity(LaneKind::Regular) && !old.may_send(P, now));
        assert!(new.may_send(P, now));
        assert_eq!((next(&new), new.pending_changes(P, &[local], &vector(9))), (5, 5));
        // Leadership returns to the old leader.
        assert!(old.route(P, true));
        assert_eq!(
            next(&old),
            4,
            "shipping resumes from the watermark, not the send position"
        );
    }

    #[test]
    fn reconnect_preserves_routing() {
        let mut outbox = Outbox::new(2);
        outbox.route(P, false);
        outbox.restart([(P, vector(4))]);
        assert!(!outbox.may_send(P, Tick::default()));
        assert!(!outbox.route(OUT_OF_RANGE, false));
    }

    #[test]
    fn not_leader_hold_lifts_on_next_report() {
        let local = "a".parse().unwrap();
        let now = Tick::from_millis(1_000_000);
        let mut outbox = Outbox::new(2);
        outbox.sent(P, dot(7), 7, 100);
        outbox.rewind(P, Some(ShippingPause::NotLeader));
        outbox.hold(PartitionId(0), ShippingPause::Stopped("poison".into()));
        assert!(outbox.is_idle() && !outbox.may_send(P, now));
        assert_eq!(outbox.pending_changes(P, &[local], &vector(9)), 0);
        assert!(outbox.on_report() && !outbox.on_report());
        assert!(outbox.may_send(P, now) && next(&outbox) == 1);
        assert!(!outbox.may_send(PartitionId(0), now), "other holds stay");
    }

    #[test]
    fn in_flight_bytes_are_bounded_per_partition_and_in_total() {
        let mut outbox = Outbox::new(2);
        outbox.sent(P, dot(1), 1, limits::UNACKED_BYTES_MAX / limits::UNACKED_SHARES);
        assert!(!outbox.may_send(P, Tick::default()));
        assert!(outbox.may_send(PartitionId(0), Tick::default()));
        assert!(outbox.has_capacity(LaneKind::Regular));
        outbox.sent(PartitionId(0), dot(1), 1, limits::UNACKED_BYTES_MAX);
        assert!(!outbox.has_capacity(LaneKind::Regular));
        outbox.rewind(PartitionId(0), None);
        assert!(outbox.has_capacity(LaneKind::Regular));
    }

    #[test]
    fn in_flight_commits_fit_peer_inbox() {
        let mut outbox = Outbox::new(2);
        let now = Tick::default();
        let waiting =
            |outbox: &Outbox| outbox.pending_changes(P, &["a".parse().unwrap()], &vector(1_000_000));
        for seq in 1..=limits::UNACKED_COMMITS_MAX as u64 {
            assert!(outbox.may_send(P, now));
            outbox.sent(P, dot(seq), 1, 10);
        }
        assert!(!outbox.may_send(P, now) && outbox.may_send(PartitionId(0), now));
        assert_eq!(
            waiting(&outbox),
            0,
            "a blocked partition must not trigger early batches for other partitions"
        );
        outbox.acknowledge(P, &vector(3));
        assert!(outbox.may_send(P, now) && waiting(&outbox) > 0);
        assert_eq!(outbox.available_commit_slots(P), 3);
    }

    #[test]
    fn partitions_that_do_not_exist_are_ignored() {
        let mut outbox = Outbox::new(2);
        outbox.acknowledge(OUT_OF_RANGE, &vector(1));
        outbox.rewind(OUT_OF_RANGE, None);
        assert!(outbox.is_idle());
    }
}
