//! Tests for causal delivery violations that no mutation produces.

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::LogIndex;
use atoll_core::model::time::Hlc;

use super::test_cluster::{Cluster, assert_found, edit_commits, entries, entry, put};
use crate::evidence::Evidence;

type Edit = fn(&mut Evidence, usize);

#[test]
fn detects_invalid_logs() {
    let edits: [(&str, Edit); 7] = [
        ("overlaps changes logged up to seq 1", |evidence, id| {
            edit_commits(evidence, id, |commit| {
                commit.first_seq = 1;
                commit.changes.push(commit.changes[0].clone());
            });
        }),
        ("follows index", |evidence, id| {
            entry(evidence, id, "us").index = LogIndex(1);
        }),
        ("follows index", |evidence, id| {
            entry(evidence, id, "us").index = LogIndex(4);
        }),
        ("before its origin logged it", |evidence, id| {
            let copy = entries(evidence, id, Some("us"))[0];
            let copy = evidence.logged.remove(copy);
            evidence.logged.insert(0, copy);
        }),
        ("differs from the original commit", |evidence, id| {
            let copy = &mut entry(evidence, id, "us").commit;
            std::sync::Arc::make_mut(copy).hlc = Hlc(77);
        }),
        ("but its origin had logged", |evidence, id| {
            edit_commits(evidence, id, |commit| commit.deps = VersionVector::new());
        }),
        ("depends on its own replica", |evidence, id| {
            edit_commits(evidence, id, |commit| {
                commit.deps.advance(commit.origin, 1);
            });
        }),
    ];
    for (part, edit) in edits {
        let mut cluster = Cluster::new(&["eu", "us"]);
        cluster.act(2, 1, "register/a", put("before"));
        cluster.deliver_all();
        cluster.act(1, 0, "register/a", put("first"));
        let second = cluster.act(1, 0, "register/a", put("second"));
        let mut evidence = cluster.finish();
        edit(&mut evidence, second);
        assert_found(&evidence, "causal_delivery", part);
    }
}
