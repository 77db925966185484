//! Tests the scope of closed timestamps in multi-node regions. The mutation corpus only covers
//! single-node regions for this checker.

use std::collections::BTreeMap;

use atoll::model::hlc::Hlc;
use atoll::model::raft::Term;
use atoll::model::replication::leadership::Leads;

use crate::evidence::{ClockPromise, Moment};

use super::test_cluster::{Cluster, assert_found, assert_silent, put, region};

const CHECKER: &str = "clock_promises";

#[test]
fn the_promise_of_a_node_counts_for_what_it_leads_but_for_what_it_excepts() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("value"));
    let mut evidence = cluster.finish();
    let partition = evidence.logged[0].partition;
    evidence.promised.push(ClockPromise {
        at: Moment::default(),
        order: 0,
        region: region("eu"),
        through: Hlc(1 << 40),
        leads: Leads::These(BTreeMap::from([(partition, Term(3))])),
        except: Vec::new(),
    });
    assert_found(&evidence, CHECKER, "violating the closed timestamp");
    evidence.promised[0].except.push(partition);
    assert_silent(&evidence, CHECKER);
    evidence.promised[0].except.clear();
    evidence.promised[0].leads = Leads::nothing();
    assert_silent(&evidence, CHECKER);
}
