//! Divides the bandwidth cap of a link among the nodes of a region (decision 0113).
//!
//! Every node computes its max-min fair share from the recent usage of its pool. An idle node may
//! start sending at once, so the region can briefly exceed the cap. That excess becomes a debt,
//! which lowers all shares until it is repaid. Usage is measured on the wire, so the debt also makes
//! room for headers, retransmissions and acknowledgments. All rates are in bytes per second.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A sender counts as limited once it uses this many tenths of its limit.
const LIMITED_TENTHS: u64 = 9;
/// Maximum debt, in quarters of the bytes available per second.
const DEBT_QUARTERS_MAX: u64 = 3;

/// Bytes per second in one Mbit/s.
pub const BYTES_PER_MBIT: u64 = 125_000;
/// The highest cap, in Mbit/s. A larger number was probably meant in another unit.
pub const CAP_MBIT_MAX: u32 = 400_000;

/// The recent traffic of one node on a capped link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkUsage {
    rate: u64,
    /// Whether the node used nearly its whole share, and would probably use more.
    is_limited: bool,
}

/// One node's part of a cap.
#[derive(Debug, Default)]
pub struct BandwidthShare {
    limit: u64,
    usage: LinkUsage,
    /// Bytes that the region has sent in excess of the cap.
    debt_bytes: u64,
}

impl BandwidthShare {
    #[must_use]
    pub fn usage(&self) -> LinkUsage {
        self.usage
    }

    /// Returns the node's new rate limit, after it has sent `sent_bytes` during `elapsed`.
    ///
    /// `others` has one element for each other node. A node that is unreachable or in another pool
    /// is `None`. It keeps an equal part of the cap, because it may be sending.
    pub fn update(
        &mut self,
        cap: u64,
        sent_bytes: u64,
        elapsed: Duration,
        others: &[Option<LinkUsage>],
    ) -> u64 {
        let elapsed_ms = (elapsed.as_millis() as u64).max(1);
        let rate = sent_bytes.saturating_mul(1000) / elapsed_ms;
        let is_limited = rate >= self.limit / 10 * LIMITED_TENTHS;
        self.usage = LinkUsage { rate, is_limited };

        let mut total_rate = rate;
        let mut demands = Vec::new();
        for usage in others.iter().flatten() {
            total_rate = total_rate.saturating_add(usage.rate);
            demands.push(if usage.is_limited { u64::MAX } else { usage.rate });
        }
        let available = cap * (demands.len() as u64 + 1) / (others.len() as u64 + 1);
        let bytes_at = |rate: u64| rate.saturating_mul(elapsed_ms) / 1000;
        let debt_bytes = (self.debt_bytes + bytes_at(total_rate)).saturating_sub(bytes_at(available));
        // The debt is repaid at its size per second. Its limit keeps a quarter of the cap usable.
        self.debt_bytes = debt_bytes.min(available / 4 * DEBT_QUARTERS_MAX);
        self.limit = fair_share(available - self.debt_bytes, demands);
        self.limit
    }
}

/// Returns the max-min fair share of a sender with unlimited demand that competes with `demands`.
fn fair_share(mut budget: u64, mut demands: Vec<u64>) -> u64 {
    demands.sort_unstable();
    let senders = demands.len() + 1;
    for (served, demand) in demands.into_iter().enumerate() {
        budget -= demand.min(budget / (senders - served) as u64);
    }
    budget
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: u64 = 9_000_000;
    const ROUNDS_PER_SECOND: u64 = 5;
    const ROUND: Duration = Duration::from_millis(1000 / ROUNDS_PER_SECOND);

    /// Returns the region's traffic in percent of the cap. `demand` takes a node and a round.
    fn utilization(nodes: usize, demand: impl Fn(usize, usize) -> u64) -> u64 {
        let mut shares: Vec<BandwidthShare> = (0..nodes).map(|_| BandwidthShare::default()).collect();
        let mut total = 0;
        for round in 0..100 {
            let reports: Vec<_> = shares.iter().map(|share| Some(share.usage())).collect();
            for (node, share) in shares.iter_mut().enumerate() {
                let mut others = reports.clone();
                others.remove(node);
                let rate = demand(node, round).min(share.limit);
                total += rate;
                share.update(CAP, rate / ROUNDS_PER_SECOND, ROUND, &others);
            }
        }
        total / CAP
    }

    #[test]
    fn region_uses_its_cap_whichever_nodes_send() {
        let busy = |is_busy: bool| if is_busy { u64::MAX } else { CAP / 100 };
        for nodes in [2, 3, 9] {
            let percents = [
                utilization(nodes, |_, _| busy(true)),
                utilization(nodes, |node, _| busy(node == 0)),
                utilization(nodes, |node, _| busy(node % 3 == 0)),
                utilization(nodes, |node, round| busy(node == round / 25 % nodes)),
            ];
            assert!(
                percents.iter().all(|percent| (92..=105).contains(percent)),
                "{percents:?}"
            );
            let bursty = utilization(nodes, |node, round| busy(node == 0 || (node + round) % 3 == 0));
            assert!(bursty <= 105, "{bursty}");
        }
    }

    #[test]
    fn overhead_on_the_wire_counts_toward_the_cap() {
        let mut share = BandwidthShare::default();
        let mut wire_rate = 0;
        for _ in 0..3 * ROUNDS_PER_SECOND {
            wire_rate = share.update(CAP, wire_rate / ROUNDS_PER_SECOND, ROUND, &[]) * 13 / 10;
        }
        assert!(wire_rate.abs_diff(CAP) < CAP / 50, "{wire_rate}");
    }

    #[test]
    fn partitioned_nodes_stay_within_the_cap() {
        let isolated = BandwidthShare::default().update(CAP, 0, ROUND, &[None, None]);
        let connected = BandwidthShare::default().update(CAP, 0, ROUND, &[None, Some(LinkUsage::default())]);
        assert_eq!([isolated, connected], [CAP / 3, CAP / 3 * 2]);
    }
}
