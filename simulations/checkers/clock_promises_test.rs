//! Tests the scope of closed timestamps in multi-node regions. The mutation corpus only covers
//! single-node regions for this checker.

use std::collections::BTreeMap;

use atoll_core::model::consensus::Term;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::Hlc;

use super::test_cluster::{Cluster, assert_found, assert_passes, put, region};
use crate::evidence::{ClosedTimestampEvent, Moment};

const CHECKER: &str = "clock_promises";

#[test]
fn closed_timestamp_covers_led_partitions_unless_excluded() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("value"));
    let mut evidence = cluster.finish();
    let partition = evidence.logged[0].partition;
    evidence.closed_timestamps.push(ClosedTimestampEvent {
        at: Moment::default(),
        order: 0,
        region: region("eu"),
        through: Hlc(1 << 40),
        leads: LeadershipClaim::Partitions(BTreeMap::from([(partition, Term(3))])),
        except: Vec::new(),
    });
    assert_found(&evidence, CHECKER, "violating the closed timestamp");
    evidence.closed_timestamps[0].except.push(partition);
    assert_passes(&evidence, CHECKER);
    evidence.closed_timestamps[0].except.clear();
    evidence.closed_timestamps[0].leads = LeadershipClaim::empty();
    assert_passes(&evidence, CHECKER);
}
