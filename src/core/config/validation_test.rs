//! Tests of invalid configurations, including the line, field and advice in each error.

use super::parse_test::{MINIMAL, minimal_with};
use super::*;
use crate::model::limits;

/// A second region to append to [`MINIMAL`], starting at line 8.
pub(super) const SECOND: &str = r#"[[region]]
id = "eu-west"
[[region.node]]
id = "eu-west-1"
http = "127.0.0.1:8102"
quic = "127.0.0.1:7102"
"#;

/// Asserts that `text` is rejected at `line` and `field` with a message that contains all of
/// `words`.
#[track_caller]
pub(super) fn assert_rejected(text: &str, line: usize, field: &str, words: &[&str]) {
    let message = ClusterConfig::parse("regions.toml", text)
        .unwrap_err()
        .to_string();
    assert!(
        message.starts_with(&format!("regions.toml:{line}: {field}: ")),
        "{message}"
    );
    for word in words {
        assert!(message.contains(word), "{word:?} is missing in: {message}");
    }
    assert!(
        !message.trim_end().contains('\n'),
        "expected a single line: {message}"
    );
}

fn two_regions_with(old: &str, new: &str) -> String {
    assert!(SECOND.contains(old), "{old}");
    format!("{MINIMAL}{}", SECOND.replace(old, new))
}

#[test]
fn unknown_field_errors_list_the_valid_fields() {
    assert_rejected(
        &format!("partition = 3\n{MINIMAL}"),
        1,
        "top level",
        &["`partition`", "`partitions`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[[links]]\n"),
        8,
        "top level",
        &["unknown field `links`", "`link`"],
    );
    assert_rejected(
        &minimal_with("id = \"us-east\"\n", "id = \"us-east\"\nname = \"x\"\n"),
        4,
        "region",
        &["`name`", "`node`"],
    );
    assert_rejected(
        &minimal_with("quic = ", "qiuc = "),
        7,
        "region.node",
        &["`qiuc`", "`quic_listen`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[replication]\nbatch_delay = 1\n"),
        9,
        "replication",
        &["`batch_delay_ms`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[auth]\nanonymus = \"none\"\n"),
        9,
        "auth",
        &["`anonymus`", "`anonymous`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[auth]\nanonymous = \"root\"\n"),
        9,
        "auth.anonymous",
        &["\"root\"", "admin, writer, reader or none"],
    );
    assert_rejected(
        &format!("{MINIMAL}[auth]\nanonymous_rate = 1000001\n"),
        9,
        "auth.anonymous_rate",
        &["1000001", "1000000"],
    );
    assert_rejected(
        &format!("{MINIMAL}[auth]\nanonymous_burst = 7\n"),
        9,
        "auth.anonymous_burst",
        &["add anonymous_rate"],
    );
    assert_rejected(
        &format!("{MINIMAL}[clock]\ndrift = 1\n"),
        9,
        "clock",
        &["`max_clock_drift_ms`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[storage]\ncache = 1\n"),
        9,
        "storage",
        &["`block_cache_bytes`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[http]\ntimeout = 1\n"),
        9,
        "http",
        &["`request_timeout_ms`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[https]\ncert = 1\n"),
        9,
        "https",
        &["`certificate`"],
    );
    assert_rejected(
        &format!("{MINIMAL}[objects]\ndomains = \"x\"\n"),
        9,
        "objects",
        &["`domains`", "`domain`"],
    );
}

#[test]
fn a_replication_factor_belongs_to_a_region_and_fits_its_nodes() {
    assert_rejected(
        &format!("replication_factor = 3\n{MINIMAL}"),
        1,
        "top level",
        &["unknown field `replication_factor`"],
    );
    let with = |factor: &str| {
        let option = format!("id = \"us-east\"\nreplication_factor = {factor}\n");
        minimal_with("id = \"us-east\"\n", &option)
    };
    ClusterConfig::parse("regions.toml", &with("1")).unwrap();
    for (factor, word) in [
        ("3", "3 replicas need 3 nodes, but the region has 1"),
        ("2", "2 is even"),
        ("0", "0 is out of range"),
        ("-1", "-1 is out of range"),
        ("8", "from 1 to 7"),
    ] {
        assert_rejected(&with(factor), 4, "region.replication_factor", &[word]);
    }
    assert_rejected(
        &with("\"1\""),
        4,
        "region.replication_factor",
        &["expected a whole number"],
    );
}

#[test]
fn missing_fields_are_reported_at_their_table() {
    assert_rejected("partitions = 64\n", 1, "top level", &["missing field `cluster`"]);
    assert_rejected(
        &minimal_with("quic = \"127.0.0.1:7101\"\n", ""),
        4,
        "region.node",
        &["missing field `quic`"],
    );
    assert_rejected(
        &minimal_with("id = \"us-east\"\n", ""),
        2,
        "region",
        &["missing field `id`"],
    );
}

#[test]
fn type_errors_state_the_expected_type() {
    assert_rejected(
        &minimal_with("cluster = \"test\"", "cluster = 3"),
        1,
        "cluster",
        &["`3`", "string"],
    );
    assert_rejected(
        &format!("{MINIMAL}[http]\nrequest_timeout_ms = \"5GiB\"\n"),
        9,
        "http.request_timeout_ms",
        &["5GiB", "duration"],
    );
    assert_rejected(
        &format!("{MINIMAL}[replication]\nlanes = 1.5\n"),
        9,
        "replication.lanes",
        &["1.5", "whole number"],
    );
    assert_rejected(
        &format!("partitions = 99999999999999999999\n{MINIMAL}"),
        1,
        "partitions",
        &["whole number"],
    );
    assert_rejected("cluster = \"a\"\nregion = 3\n", 2, "region", &["`3`", "sequence"]);
}

#[test]
fn syntax_errors_quote_the_line() {
    assert_rejected(
        &format!("{MINIMAL}[replication\n"),
        8,
        "syntax",
        &["`[replication`", "valid TOML"],
    );
    assert_rejected(
        &minimal_with("\"us-east\"", "us-east"),
        3,
        "syntax",
        &["`id = us-east`"],
    );
    assert_rejected(
        &format!("cluster = \"twice\"\n{MINIMAL}"),
        2,
        "syntax",
        &["duplicate key", "cluster = \"test\""],
    );
    assert_rejected(&"\u{0}x".repeat(10_000), 1, "syntax", &[]);
}

#[test]
fn crlf_does_not_affect_line_numbers() {
    let text = minimal_with("quic = ", "qiuc = ").replace('\n', "\r\n");
    assert_rejected(&text, 7, "region.node", &["`qiuc`"]);
}

#[test]
fn invalid_names_are_rejected() {
    assert_rejected(
        &minimal_with("\"test\"", "\"Test\""),
        1,
        "cluster",
        &["cluster name \"Test\"", "a-z"],
    );
    assert_rejected(
        &minimal_with("\"us-east\"", "\"us_east\""),
        3,
        "region.id",
        &["region name", "us_east"],
    );
    assert_rejected(
        &minimal_with("\"us-east-1\"", "\"\""),
        5,
        "region.node.id",
        &["node name", "1 to 24"],
    );
    assert_rejected(
        &format!("{MINIMAL}zone = \"Rack 1\"\n"),
        8,
        "region.node.zone",
        &["zone name", "Rack 1"],
    );
}

#[test]
fn partition_counts_are_powers_of_two_in_range() {
    for (count, word) in [
        ("0", "1 to 1024"),
        ("-64", "1 to 1024"),
        ("2048", "1 to 1024"),
        ("65", "power of two"),
    ] {
        assert_rejected(
            &format!("partitions = {count}\n{MINIMAL}"),
            1,
            "partitions",
            &[count, word],
        );
    }
}

#[test]
fn option_ranges_are_inclusive() {
    for (table, field, minimum, maximum) in [
        ("replication", "batch_delay_ms", 0, 1000_i64),
        ("replication", "batch_changes", 1, 10_000),
        ("replication", "lanes", 1, 16),
        ("replication", "heartbeat_interval_ms", 10, 10_000),
        ("replication", "compression_level", 1, 19),
        ("replication", "log_retention_bytes", 64 << 20, 16 << 40),
        ("clock", "max_clock_drift_ms", 1, 60_000),
        ("storage", "disk_reserve_bytes", 1 << 20, 1 << 50),
        ("storage", "block_cache_bytes", 1 << 20, 1 << 40),
        ("storage", "memtable_bytes", 1 << 20, 16 << 30),
        ("storage", "scrub_interval_ms", 1000, 31_536_000_000),
        ("storage", "purge_interval_ms", 50, 86_400_000),
        ("storage", "conflict_log_retention_ms", 1000, 315_360_000_000),
        ("storage", "idempotency_retention_ms", 1000, 2_592_000_000),
        ("http", "request_timeout_ms", 1, 600_000),
        ("http", "drain_ms", 0, 600_000),
        ("http", "shutdown_grace_ms", 0, 600_000),
        ("http", "max_staleness_ms", 0, 86_400_000),
        ("http", "max_connections", 16, 1_000_000),
        ("http", "max_connections_per_address", 1, 1_000_000),
        ("http", "idle_timeout_ms", 1000, 3_600_000),
        ("objects", "lifecycle_interval_ms", 1000, 86_400_000),
        ("objects", "garbage_grace_ms", 600_000, 2_592_000_000),
        ("objects", "access_log_interval_ms", 100, 3_600_000),
        ("objects", "access_log_bytes", 1024, 4_194_304),
        ("health", "peer_phi", 1, 16),
        ("health", "quorum_lost_ms", 0, 3_600_000),
        ("health", "commit_slow_ms", 1, 60_000),
        ("health", "commit_stalled_ms", 10, 600_000),
        ("health", "lag_degraded_ms", 100, 3_600_000),
        ("health", "log_degraded_percent", 1, 100),
        ("health", "clock_error_ms", 1, 60_000),
        ("health", "grace_period_ms", 0, 60_000),
        ("health", "stabilization_ms", 1000, 600_000),
        ("health", "recovering_lag_ms", 0, 600_000),
        ("health", "recovering_silence_ms", 0, 600_000),
        ("health", "recovering_stalled_ms", 100, 3_600_000),
        ("health", "staleness_percent", 100, 10_000),
    ] {
        let text = |number: i64| format!("{MINIMAL}[{table}]\n{field} = {number}\n");
        for good in [minimum, maximum] {
            ClusterConfig::parse("regions.toml", &text(good)).unwrap();
        }
        for bad in [minimum - 1, maximum + 1, i64::MIN, i64::MAX] {
            let range = format!("use {minimum} to {maximum} (default ");
            assert_rejected(
                &text(bad),
                9,
                &format!("{table}.{field}"),
                &[&bad.to_string(), &range],
            );
        }
    }
}

#[test]
fn advertised_addresses_must_be_dialable() {
    for (address, words) in [
        ("127.0.0.1", ["no port", "host:port"]),
        ("127.0.0.1:0", ["no valid port", "1 to 65535"]),
        ("http://localhost:80", ["no valid host", "DNS name"]),
        ("0.0.0.0:8101", ["cannot be dialed", "http_listen"]),
        ("[::]:8101", ["cannot be dialed", "http_listen"]),
    ] {
        assert_rejected(
            &minimal_with("127.0.0.1:8101", address),
            6,
            "region.node.http",
            &words,
        );
    }
    assert_rejected(
        &minimal_with("127.0.0.1:7101", "0.0.0.0:1"),
        7,
        "region.node.quic",
        &["quic_listen"],
    );
    assert_rejected(
        &format!("{MINIMAL}http_listen = \"x\"\n"),
        8,
        "region.node.http_listen",
        &["no port"],
    );
    assert_rejected(
        &format!("{MINIMAL}quic_listen = \"x:y\"\n"),
        8,
        "region.node.quic_listen",
        &["no valid port"],
    );
    assert_rejected(
        &format!("{MINIMAL}quic_inside = \"0.0.0.0:1\"\n"),
        8,
        "region.node.quic_inside",
        &["quic_listen"],
    );
}

#[test]
fn s3_requires_a_separate_dialable_port() {
    for (lines, line, field, word) in [
        ("s3 = \"x\"\n", 8, "s3", "no port"),
        ("s3 = \"0.0.0.0:9101\"\n", 8, "s3", "s3_listen"),
        ("s3_listen = \"0.0.0.0:9101\"\n", 8, "s3_listen", "add s3"),
        ("s3 = \"127.0.0.1:8101\"\n", 8, "s3", "line 6"),
        (
            "s3 = \"a:1\"\ns3_listen = \"0.0.0.0:8101\"\n",
            9,
            "s3_listen",
            "a separate port for S3",
        ),
    ] {
        assert_rejected(
            &format!("{MINIMAL}{lines}"),
            line,
            &format!("region.node.{field}"),
            &[word],
        );
    }
    let text = format!("{MINIMAL}s3 = \"127.0.0.1:8102\"\n{SECOND}");
    assert_rejected(&text, 13, "region.node.http", &["127.0.0.1:8102", "line 8"]);
    for domain in ["s3.example.org:443", "10.0.0.1", "https://s3", ""] {
        assert_rejected(
            &format!("{MINIMAL}[objects]\ndomain = \"{domain}\"\n"),
            9,
            "objects.domain",
            &["without a port"],
        );
    }
}

#[test]
fn internal_addresses_are_unique_per_region() {
    let node = |id: &str, port: u16, inside: &str| {
        format!(
            "[[region.node]]\nid = \"{id}\"\nhttp = \"h:{port}\"\nquic = \"q:{port}\"\nquic_inside = \"{inside}:1\"\n"
        )
    };
    let text = |second: &str| {
        format!(
            "cluster = \"c\"\n[[region]]\nid = \"us\"\n{}{}[[region]]\nid = \"eu\"\n{}",
            node("us-1", 1, "10.0.0.1"),
            node("us-2", 2, second),
            node("eu-1", 3, "10.0.0.1"),
        )
    };
    ClusterConfig::parse("regions.toml", &text("10.0.0.2")).unwrap();
    assert_rejected(&text("10.0.0.1"), 13, "region.node.quic_inside", &["line 8"]);
}

#[test]
fn ids_and_addresses_are_unique_and_the_first_use_is_named() {
    assert_rejected(
        &two_regions_with("\"eu-west\"", "\"us-east\""),
        9,
        "region.id",
        &["region us-east", "line 3"],
    );
    assert_rejected(
        &two_regions_with("eu-west-1", "us-east-1"),
        11,
        "region.node.id",
        &["node us-east-1", "line 5"],
    );
    assert_rejected(
        &two_regions_with("8102", "8101"),
        12,
        "region.node.http",
        &["HTTP address (TCP) 127.0.0.1:8101", "line 6"],
    );
    assert_rejected(
        &two_regions_with("7102", "7101"),
        13,
        "region.node.quic",
        &["QUIC address (UDP) 127.0.0.1:7101", "line 7"],
    );
}

#[test]
fn addresses_are_compared_in_their_canonical_form() {
    let text = format!("{MINIMAL}{SECOND}")
        .replace("127.0.0.1:8101", "node-a:1")
        .replace("127.0.0.1:8102", "Node-A:1");
    assert_rejected(&text, 12, "region.node.http", &["node-a:1", "line 6"]);
}

#[test]
fn empty_clusters_and_regions_are_rejected() {
    assert_rejected("cluster = \"test\"\n\n", 1, "region", &["add a [[region]]"]);
    assert_rejected(
        "cluster = \"test\"\nregion = []\n",
        2,
        "region",
        &["add a [[region]]"],
    );
    assert_rejected(
        &format!("{MINIMAL}[[region]]\nid = \"eu-west\"\n"),
        8,
        "region.node",
        &["eu-west", "add a [[region.node]]"],
    );
}

#[test]
fn regions_and_nodes_have_a_limit() {
    let node = |n: usize| format!("[[region.node]]\nid = \"n{n}\"\nhttp = \"h{n}:1\"\nquic = \"h{n}:1\"\n");
    let regions = |count: usize| -> String {
        (0..count)
            .map(|n| format!("[[region]]\nid = \"r{n}\"\n{}", node(n)))
            .collect()
    };
    let text = |count| format!("cluster = \"test\"\n{}", regions(count));
    ClusterConfig::parse("regions.toml", &text(limits::REGIONS_MAX)).unwrap();
    let line = 2 + limits::REGIONS_MAX * 6;
    assert_rejected(
        &text(limits::REGIONS_MAX + 1),
        line,
        "region",
        &["33 regions", "at most 32"],
    );

    let nodes: String = (1..=limits::NODES_PER_REGION_MAX).map(node).collect();
    let line = 8 + (limits::NODES_PER_REGION_MAX - 1) * 4;
    assert_rejected(
        &format!("{MINIMAL}{nodes}"),
        line,
        "region.node",
        &["257 nodes", "at most 256"],
    );
}
