//! Tests the bound and the convergence of bounded counters.

use proptest::prelude::*;

use super::BoundedOperation::{Add, Create, Delete, Grant, Rebalance, Reclaim};
use super::*;
use crate::model::causality::VersionVector;
use crate::model::ids::{Incarnation, Key};
use crate::model::request::Precondition;

const STOCK: BoundedOperation = Create {
    rights: 30,
    floor: -5,
};
const OPEN: BoundedOperation = Rebalance {
    in_other_regions: false,
};

#[derive(Clone)]
struct Replica {
    id: ReplicaId,
    row: BoundedRow,
    vector: VersionVector,
    log: Vec<(Dot, Delta)>,
}

impl Replica {
    fn apply(&mut self, dot: Dot, delta: Delta) {
        let change = ChangeMeta {
            dot,
            hlc: Hlc(dot.seq),
            deps: &self.vector,
        };
        self.row.merge(&delta, &change).unwrap();
        self.vector.advance(dot.replica, dot.seq);
        self.log.push((dot, delta));
    }

    fn execute(&mut self, operation: BoundedOperation) -> Result<(), WriteRejection> {
        let shop = "shop".parse().unwrap();
        let key = Key::new("k").unwrap();
        let write = WriteRequest::new(shop, key, Precondition::None, Operation::Bounded(operation));
        if let Some(delta) = self.row.prepare(&write, self.id)? {
            self.apply(
                Dot {
                    replica: self.id,
                    seq: self.vector.get(&self.id) + 1,
                },
                delta,
            );
        }
        Ok(())
    }

    /// Applies the missing changes, and checks that a resync would produce the same row.
    fn receive(&mut self, other: &Self) {
        let mut joined = self.row.clone();
        let vectors = JoinedVectors {
            target: &self.vector,
            source: &other.vector,
        };
        joined.join(Row::Bounded(other.row.clone()), &vectors).unwrap();
        for (dot, delta) in &other.log {
            if !self.vector.covers(dot) {
                self.apply(*dot, delta.clone());
            }
        }
        assert_eq!(self.row, joined);
    }

    fn inherit(&mut self) -> Result<(), WriteRejection> {
        self.execute(Reclaim {
            region: self.id.region,
            sold: 0,
        })
    }

    fn usable(&self) -> i128 {
        self.row.ledger().unwrap().usable(self.id)
    }
}

fn sync(replicas: &mut [Replica; 3]) {
    for index in 0..5 {
        let source = replicas[index % 3].clone();
        replicas[(index + 1) % 3].receive(&source);
    }
}

/// Returns three replicas with ten rights each.
fn stocked() -> [Replica; 3] {
    let mut replicas = ["ap", "eu", "us"].map(|region| Replica {
        id: ReplicaId {
            region: region.parse().unwrap(),
            incarnation: Incarnation(1),
        },
        row: BoundedRow::default(),
        vector: VersionVector::new(),
        log: Vec::new(),
    });
    let [eu, us] = [1, 2].map(|index| Grant {
        to: replicas[index].id,
        needed: 0,
    });
    for (index, operation) in [(0, STOCK), (1, OPEN), (2, OPEN), (0, eu), (0, us)] {
        replicas[index].execute(operation).unwrap();
        sync(&mut replicas);
    }
    replicas
}

proptest! {
    #[test]
    fn rights_are_conserved_and_replicas_converge(
        steps in prop::collection::vec((0..11_u8, 0..3_usize, 0..3_usize, -9..4_i64), 0..120),
        recreates: bool,
    ) {
        let (mut replicas, mut remaining) = (stocked(), 30);
        for (kind, index, other, amount) in steps {
            let other = replicas[other].clone();
            let replica = &mut replicas[index];
            match kind {
                0 | 1 => remaining += replica.execute(Add(amount)).map_or(0, |()| i128::from(amount)),
                2 | 3 => drop(replica.execute(Grant { to: other.id, needed: amount.unsigned_abs() })),
                4 => drop(replica.execute(OPEN)),
                5 => replica.id.incarnation.0 += 1,
                6 => drop(replica.inherit()),
                7 if recreates => drop(replica.execute(if amount < -5 { Delete } else { STOCK })),
                _ => replica.receive(&other),
            }
            prop_assert!(recreates || replicas.iter().map(Replica::usable).sum::<i128>() <= remaining);
        }
        for replica in &mut replicas {
            let _ = replica.inherit();
        }
        sync(&mut replicas);
        prop_assert!(replicas.iter().all(|replica| replica.row == replicas[0].row));
        prop_assert!(recreates || replicas.iter().map(Replica::usable).sum::<i128>() == remaining);
    }
}

/// See <https://github.com/threefoldtech/zos/issues/766>.
#[test]
fn extreme_decrements_do_not_wrap() {
    let [mut ap, ..] = stocked();
    for amount in [-31, i64::MIN] {
        assert_eq!(ap.execute(Add(amount)), Err(BoundedRejection::SoldOut.into()));
    }
}

/// See <https://github.com/AntidoteDB/antidote/pull/439>.
#[test]
fn transfer_to_self_or_unknown_region_changes_nothing() {
    let [mut ap, ..] = stocked();
    let before = ap.row.clone();
    for region in ["ap", "mars"] {
        let to = ReplicaId {
            region: region.parse().unwrap(),
            ..ap.id
        };
        ap.execute(Grant { to, needed: 25 }).unwrap();
    }
    assert_eq!(ap.row, before);
}

/// See <https://github.com/basho/riak_dt/issues/98>.
#[test]
fn concurrent_update_does_not_revive_deleted_rights() {
    let mut replicas = stocked();
    replicas[0].execute(Add(1)).unwrap();
    replicas[1].execute(Delete).unwrap();
    replicas[1].execute(Create { rights: 2, floor: 0 }).unwrap();
    sync(&mut replicas);
    assert_eq!(replicas.map(|replica| replica.usable()), [0, 2, 0]);
}

#[test]
fn restarts_freeze_rights_and_do_not_grow_the_row() {
    let [mut ap, mut eu, _] = stocked();
    for _ in 0..20 {
        ap.id.incarnation.0 += 1;
        ap.execute(Add(1)).unwrap();
        assert_eq!(ap.usable(), 1);
        ap.inherit().unwrap();
        eu.receive(&ap);
        eu.execute(Add(1)).unwrap();
        eu.execute(Grant {
            to: ap.id,
            needed: 99,
        })
        .unwrap();
        ap.receive(&eu);
    }
    assert_eq!(ap.usable(), 60);
    assert!(ap.row.ledger().unwrap().entries().count() <= 6, "{:?}", ap.row);
}
