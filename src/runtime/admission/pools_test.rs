//! Tests every pool against the table in `docs/reference/resource-limits.md`.

use std::collections::BTreeMap;
use std::iter::from_fn;

use futures_util::FutureExt as _;

use super::*;
use crate::admission::Admissions;
use crate::admission::reservation::Reservation;

const MIB: usize = 1024 * 1024;

/// Parses the rows that have a pool name and three sizes: node, tenant and anonymous.
fn documented() -> BTreeMap<&'static str, [usize; 3]> {
    let size = |cell: &str| match cell.strip_suffix(" MiB") {
        Some(number) => Some(number.parse::<usize>().ok()? * MIB),
        None => cell.parse().ok(),
    };
    let rows = include_str!("../../../docs/reference/resource-limits.md")
        .lines()
        .filter_map(|line| {
            let cells: Vec<_> = line.strip_prefix("| `")?.split(" | ").collect();
            let [name, node, tenant, anonymous, ..] = cells[..] else {
                return None;
            };
            Some((
                name.strip_suffix('`')?,
                [size(node)?, size(tenant)?, size(anonymous)?],
            ))
        });
    rows.collect()
}

/// Lets a tenant, the anonymous clients and the node itself take all they can, in that order.
/// Returns the total and the amounts of the first two.
fn exhaust<T>(unit: usize, take: impl Fn(&Admissions, Option<&Arc<PoolShare>>) -> Option<T>) -> [usize; 3] {
    let admissions = Admissions::default();
    let share = |kind| Arc::new(PoolShare::new(kind));
    let take_all = |share| from_fn(|| take(&admissions, share)).collect::<Vec<_>>();
    let attacker = share(ShareKind::Tenant);
    let anonymous = share(ShareKind::Anonymous);
    let held = [take_all(Some(&attacker)), take_all(Some(&anonymous))];
    assert!(take(&admissions, Some(&share(ShareKind::Tenant))).is_some());
    let total = take_all(None).len() + held[0].len() + held[1].len();
    let sizes = [total, held[0].len(), held[1].len()];
    drop(held);
    assert_eq!(
        admissions
            .pool_usage()
            .map(|(_, used)| used)
            .sum::<f64>()
            .to_bits(),
        0
    );
    sizes.map(|count| count * unit)
}

#[test]
fn every_pool_has_the_documented_shares() {
    let mut found = BTreeMap::new();
    let unit = limits::SMALL_BODY_BYTES_MAX;
    let response = bytes::Bytes::from(vec![0; unit]);
    for budget in Budget::ALL {
        let sizes = match budget {
            Budget::Requests => exhaust(1, |node, share| node.admit_to_share(share, 0, None).ok()),
            Budget::BodyBytes => exhaust(unit, |node, share| node.admit_to_share(share, unit, None).ok()),
            Budget::FeedBytes => exhaust(limits::FEED_BASE_BYTES / 2, |node, share| {
                let admission = node.admit_to_share(share, 0, None).ok()?;
                let mut memory = Reservation::new(&admission, budget);
                memory.grow_to(limits::FEED_BASE_BYTES / 2).ok()?;
                Some(memory)
            }),
            Budget::ResponseBytes => exhaust(unit, |node, share| {
                let admission = node.admit_to_share(share, 0, None).ok()?;
                admission.count_response(response.clone()).ok()
            }),
        };
        found.insert(budget.definition().name, sizes);
    }
    for queue in Queue::ALL {
        let sizes = exhaust(1, |node, share| {
            let admission = node.admit_to_share(share, 0, None).ok()?;
            admission.acquire(queue).now_or_never()
        });
        found.insert(queue.definition().name, sizes);
    }
    assert_eq!(found, documented());
}

#[test]
fn sole_request_may_exceed_its_share() {
    let node = Admissions::default();
    let share = Arc::new(PoolShare::new(ShareKind::Anonymous));
    let first = node.admit_to_share(Some(&share), 20 * MIB, None).unwrap();
    first.count_body(20 * MIB).unwrap();
    assert!(node.admit_to_share(Some(&share), 1, None).is_err());
    drop(first);
    assert_eq!(share.used(Budget::BodyBytes), 0);
}

#[test]
fn spare_permits_leave_half_of_the_share_to_waiting_requests() {
    let node = Admissions::default();
    let share = Arc::new(PoolShare::new(ShareKind::Tenant));
    let admission = node.admit_to_share(Some(&share), 0, None).unwrap();
    let spare: Vec<_> = from_fn(|| admission.try_acquire_spare(Queue::ReadChunks)).collect();
    assert_eq!(spare.len(), ShareKind::Tenant.of(limits::READ_CHUNKS_MAX) / 2);
}

#[tokio::test]
async fn throttled_requests_do_not_run_before_other_tasks() {
    let share = Arc::new(PoolShare::default());
    let passed = Arc::new(AtomicUsize::new(0));
    for _ in 0..1000 {
        let share = Arc::clone(&share);
        let passed = Arc::clone(&passed);
        tokio::spawn(async move {
            share.throttle().await;
            passed.fetch_add(1, Ordering::Relaxed);
        });
    }
    let other = tokio::spawn(async move { passed.load(Ordering::Relaxed) });
    assert!(other.await.unwrap() < 10);
}
