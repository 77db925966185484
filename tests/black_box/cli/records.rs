//! Commands for sorted sets, increments, ranges, sizes, TTL changes and reads of several keys.

use serde_json::Value;

use crate::harness::{Cluster, CommandOutput, atoll};

/// Runs a command whose arguments are separated by spaces.
fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    let url = cluster.us().url();
    atoll(&Vec::from_iter(command.split(' ').chain(["--endpoint", &url])))
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_update_and_list_records() {
    let cluster = Cluster::builder().regions(1).start().await;
    for (command, expected) in [
        ("sorted-set set shop best bolt 10", ""),
        ("sorted-set set shop best nut -5e-1", ""),
        ("sorted-set increment shop best gear", "1\n"),
        ("sorted-set increment shop best bolt +2.5", "12.5\n"),
        ("sorted-set get shop best nut", "-0.5\n"),
        ("sorted-set top shop best 2", "bolt\t12.5\ngear\t1\n"),
        (
            "sorted-set members shop best --min -inf --max 1",
            "nut\t-0.5\ngear\t1\n",
        ),
        ("sorted-set remove shop best nut screw", "1 member removed\n"),
        ("sorted-set size shop best", "2\n"),
        ("list shop --type sorted-set", "best\n"),
        ("sorted-set delete shop best", ""),
        ("sorted-set size shop best --json", "{\"size\":0}\n"),
        (
            "map increment shop stock a 18446744073709551617",
            "18446744073709551617\n",
        ),
        ("map increment shop stock b -2", "-2\n"),
        ("map increment shop stock c --ttl 1h", "1\n"),
        ("map fields shop stock --start b --reverse", "c\t1\nb\t-2\n"),
        ("map size shop stock", "3\n"),
        ("set add shop tags a b c", "3 members added\n"),
        ("set members shop tags --end c --reverse", "b\na\n"),
        ("set size shop tags", "3\n"),
        ("put shop a one", ""),
        ("put shop b two\nlines", ""),
        ("get shop b a", "b\ttwo\\nlines\na\tone\n"),
        ("list shop --values --reverse --after b", "a\tone\n"),
    ] {
        assert_eq!(run(&cluster, command).expect(0).stdout, expected, "{command}");
    }
    let partial = run(&cluster, "get shop x a").expect(1);
    assert_eq!(partial.expect_stderr(&["no register \"x\""]).stdout, "a\tone\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn expire_and_persist_change_only_the_ttl() {
    let cluster = Cluster::builder().regions(1).start().await;
    run(&cluster, "put shop a one").expect(0);
    run(&cluster, "map set shop b f 1").expect(0);
    run(&cluster, "sorted-set set shop c m 1").expect(0);
    let original = run(&cluster, "export shop").expect(0).stdout;
    for (key, options, field) in [
        ("a", "--type register", "expires_at"),
        ("b", "--type map --field f", "expires_at"),
        ("c", "--type sorted-set", "collection_expires_at"),
    ] {
        run(&cluster, &format!("expire shop {key} 1h {options}")).expect(0);
        let line = run(&cluster, &format!("export shop --prefix {key}")).stdout;
        let line: Value = serde_json::from_str(&line).unwrap();
        assert!(line[field].is_string(), "{line}");
        run(&cluster, &format!("persist shop {key} {options}")).expect(0);
    }
    assert_eq!(run(&cluster, "export shop").stdout, original);
    let events = run(
        &cluster,
        "watch shop --type sorted-set --from snapshot --no-follow",
    )
    .stdout;
    assert!(events.contains("put sorted_set c [m] = 1\n"), "{events}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_rejected_and_changes_nothing() {
    let cluster = Cluster::builder().regions(1).start().await;
    run(&cluster, "map set shop user name \"Ada\"").expect(0);
    let original = run(&cluster, "export shop").expect(0).stdout;
    let too_many_keys = format!("get shop{}", " key".repeat(1001));
    for (command, code, message) in [
        ("sorted-set set shop best bolt NaN", 2, "finite number"),
        ("sorted-set increment shop best bolt 1e999", 2, "finite number"),
        ("sorted-set members shop best --min 2 --max 1", 1, "min"),
        ("list shop --start b --end a", 1, "start"),
        ("list shop --type map --values", 2, "atoll export"),
        (&too_many_keys, 1, "1000"),
        ("map increment shop user name", 1, "not a number"),
        ("expire shop user 1h", 1, "use --type map"),
        ("expire shop user 1h --field name", 2, "--type"),
        (
            "expire shop user 1h --type map --field age",
            1,
            "no field \"age\"",
        ),
    ] {
        run(&cluster, command).expect(code).expect_stderr(&[message]);
    }
    assert_eq!(run(&cluster, "export shop").stdout, original);
}
