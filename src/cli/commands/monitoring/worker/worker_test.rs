//! Tests the output, filters and exit code of `atoll worker list`.

use atoll_client::admin::workers::Workers;
use serde_json::{Value, json};

use super::{Filter, Report, is_healthy, table};
use crate::client::WithRawJson;
use crate::endpoints::{BaseUrl, NodeEndpoint};

fn worker(name: &str, suffix: &str, changes: &Value) -> Value {
    let mut worker = json!({
        "path": format!("{name}{suffix}"), "name": name, "kind": "task", "critical": false,
        "failing": false, "state": "running", "state_age_ms": 7_200_000, "runs": 0, "restarts": 0,
        "errors": 0, "consecutive_failures": 0,
    });
    for (field, value) in changes.as_object().unwrap() {
        worker[field] = value.clone();
    }
    worker
}

fn response() -> WithRawJson<Workers> {
    let full = |age_ms: u64| json!({"message": "the disk is full", "age_ms": age_ms});
    let recovered = json!({"errors": 1, "restarts": 1, "last_error": full(61_000), "state_age_ms": 60_000});
    let restarting = json!({"state": "restarting", "errors": 1, "last_error": full(0), "state_age_ms": 0});
    let failing = json!({
        "failing": true, "runs": 9, "errors": 3, "consecutive_failures": 3,
        "last_error": {"message": "bad\nchunk", "age_ms": 5000}, "last_success_age_ms": 86_400_000,
    });
    let workers = [
        worker("raft/group", "/0", &json!({})),
        worker("raft/group", "/1", &restarting),
        worker("raft/group", "/2", &recovered),
        worker("objects/gc", "", &failing),
        worker(
            "maintenance/scrubber",
            "",
            &json!({"progress": {"done": 16, "total": 64}}),
        ),
    ];
    let raw = json!({"region": "us", "node": "us-1", "workers": workers});
    (raw.clone(), serde_json::from_value(raw).unwrap())
}

#[test]
fn healthy_workers_share_a_row_and_errors_follow_the_table() {
    let output = table::render(&response().1, false);
    assert!(output.lines().all(|line| line.chars().count() <= 80), "{output}");
    let lines = output
        .lines()
        .filter(|line| line.contains(char::is_alphabetic))
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    let expected = [
        "us-1 (us): 5 workers, 1 failing",
        "WORKER STATE FOR PROGRESS RUNS ERRORS RESTARTS",
        "maintenance/scrubber running 2h 25% 0 0 0",
        "objects/gc FAILING 2h - 9 3 0",
        "raft/group (2) running 1m - 0 1 1",
        "raft/group/1 restarting 0s - 0 1 0",
        "objects/gc failed 5s ago, 3 times in a row (last success 1d ago):",
        "bad\\nchunk",
        "raft/group/1 and 1 more failed 0s ago:",
        "the disk is full",
    ];
    assert_eq!(lines.collect::<Vec<_>>(), expected);

    let expanded = table::render(&response().1, true);
    for text in ["raft/group/0 ", "raft/group/2 failed 1m ago:"] {
        assert!(expanded.contains(text), "{expanded}");
    }
}

#[test]
fn filters_apply_to_json_and_to_the_exit_code() {
    for (prefix, errors, expected, succeeds) in [
        (None, true, "raft/group/1 raft/group/2 objects/gc", false),
        (Some("raft"), true, "raft/group/1 raft/group/2", true),
        (Some("raft/group/0"), false, "raft/group/0", true),
        (Some("gc"), false, "", true),
    ] {
        let prefix = prefix.map(str::to_owned);
        let (raw, node) = Filter { prefix, errors }.apply(response());
        let paths: Vec<_> = node.workers.iter().map(|worker| worker.path.as_str()).collect();
        assert_eq!(paths.join(" "), expected);
        let reparsed: Workers = serde_json::from_value(raw.clone()).unwrap();
        assert_eq!(reparsed.workers, node.workers);
        let report = Report {
            endpoint: NodeEndpoint {
                region: None,
                url: BaseUrl::default_node(),
            },
            is_forwarded: false,
            result: Ok((raw, node)),
        };
        assert_eq!(is_healthy(&report), succeeds, "{expected}");
    }
}
