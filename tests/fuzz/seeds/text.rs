//! Seeds for the text targets.

use atoll_core::format::TokenCodec;
use atoll_core::format::keys::ConflictLogKey;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::time::{Hlc, WallTime};
use data_encoding::HEXLOWER;

use super::{Seed, rejected, valid, values as samples};
use crate::entry_points;

const NAMES: [&str; 9] = [
    "us-east",
    "shop",
    "{user1}:café",
    "6b017016d902aba0-us-east",
    "127.0.0.1:8101",
    "[::1]:8101",
    "atoll-us-east.example:65535",
    "a/b?c#d%",
    " ",
];

/// A two-region configuration that covers each kind of syntax, and a minimal configuration.
const CONFIGURATIONS: [&str; 2] = [
    r#"# two regions
cluster = "demo"
partitions = 64

[[region]]
id = "us-east"
[[region.node]]
id = "us-east-1"
http = "127.0.0.1:8101"
quic = "[::1]:7101"
http_listen = "0.0.0.0:8101"
zone = "a"

[[region]]
id = "eu-west"
node = [{ id = "eu-west-1", http = "node.example:8102", quic = 'node.example:7102' }]

[replication]
batch_delay_ms = 10
compression_level = 0x3
log_retention_bytes = 8589934592
[clock]
max_clock_drift_ms = 5_00
[storage]
block_cache_bytes = 67108864
[http]
request_timeout_ms = 5000
[https]
certificate = "/etc/atoll/fullchain.pem"
key = 'https.key'
[auth]
anonymous = "reader"
anonymous_rate = 100
anonymous_burst = 200
max_iam_age_ms = 0
[audit]
data = true
keep_days = 30
"#,
    "cluster='a'\nregion=[{id='b',node=[{id='c',http='d:1',quic='d:1'}]}]",
];

const LOADS: [&str; 4] = [
    "vim\t2:9.1\nbash\t5.2\n\n\t\nkey\t\tvalue with a tab\r\n",
    "{\"key\":\"a/b\",\"value\":\"text\\n\\u00e9\"}\n{\"value\": {\"n\": 1.10}, \"key\": \"k\"}\n",
    "{\"key\":\"k\",\"value\":null}\nno object\n{\"key\":\"k\",\"value\":[[[[1e999]]]]}",
    "{tag}name\tvalue\n..\tdots\n",
];

const PATHS: [&str; 9] = [
    "/v1/data",
    "/v1/data/shop",
    "/v1/data/shop/registers/a%2Fb%20%C3%A9",
    "/v1/data/shop/counters/visits",
    "/v1/data/shop/sets/team/ada",
    "/v1/data/shop/maps/config/theme",
    "/v1/cluster/links/eu-west/pause",
    "/health/live",
    "/openapi.json",
];

const QUERIES: [&str; 4] = [
    "prefix=a+b%2B%2Fc&after=&limit=7",
    "limit=10000",
    "after=%C3%A9&&",
    "",
];

const MAP_UPDATES: [&str; 4] = [
    r#"{"set":{"theme":"dark","size": 1.10, "deep": [[{"a":null}]]},"remove":["old"]}"#,
    r#"{"set":{"\u00e9":true}}"#,
    r#"{"remove":["a","b","a"]}"#,
    r"{}",
];

/// Two access key policies and a policy for the bucket `photos`.
pub(super) const POLICIES: [&str; 3] = [
    r#"{"Statement": {"Effect": "Allow", "Action": ["atoll:*", "s3:Get*"], "Resource": "arn:atoll:::shop/*"}}"#,
    r#"{"Version": "2012-10-17", "Id": "home", "Statement": [
    {"Sid": "Own", "Effect": "Allow", "NotAction": "s3:DeleteObject*", "Resource": ["arn:aws:s3:::home/${aws:username}/*"]},
    {"Effect": "Deny", "Action": "*", "NotResource": "arn:aws:s3:::home*", "Condition": {
        "NotIpAddress": {"aws:SourceIp": ["10.0.0.0/8", "2001:db8::/32"]},
        "StringLikeIfExists": {"s3:prefix": "a?*", "aws:UserAgent": "*b"},
        "ForAnyValue:StringEqualsIgnoreCase": {"s3:RequestObjectTagKeys": "c"},
        "NumericLessThan": {"s3:max-keys": 10},
        "DateGreaterThan": {"aws:CurrentTime": "2026-01-31T12:00:00Z"},
        "Bool": {"aws:SecureTransport": false},
        "Null": {"s3:ExistingObjectTag/d": "true"}}}]}"#,
    r#"{"Statement": {"Effect": "Allow", "Principal": {"AWS": ["*", "arn:aws:iam:::user/0123456789abcdef0123"]},
    "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}}"#,
];

const REQUESTS: [&str; 32] = [
    "GET /v1/data",
    "GET /v1/data/shop",
    "PUT /v1/data/new\ncontent-type: application/json\n\n{\"conflict_policy\":\"siblings\",\"force\":true,\"default_consistency\":\"eventual\"}",
    "PUT /v1/data/shop/registers/a%2Fb\ncontent-type: text/plain\n\nhello",
    "PUT /v1/data/shop/registers/k?ttl_seconds=60\nif-match: *\ntransfer-encoding: chunked\n\na value in pieces",
    "PUT /v1/data/siblings/registers/siblings\natoll-context: 6b017016d902aba0-us-east\n\nmerged",
    "GET /v1/data/siblings/registers/siblings",
    "GET /v1/data/shop/registers/k\nif-none-match: *",
    "HEAD /v1/data/shop/registers/k\natoll-consistency: eventual\natoll-timeout-ms: 100",
    "DELETE /v1/data/shop/registers/k\nif-match: *",
    "GET /v1/data/shop/registers?prefix=a+b&after=%C3%A9&limit=2",
    "GET /v1/data/shop/counters/visits",
    "DELETE /v1/data/shop/counters/visits",
    "POST /v1/data/shop/counters/visits\n\n{\"add\":5}",
    "POST /v1/data/shop/sets/team\n\n{\"add\":[\"ada\",\"bob\"],\"remove\":[\"eve\"]}",
    "GET /v1/data/shop/sets/team?limit=2",
    "PUT /v1/data/shop/sets/team/ada",
    "GET /v1/data/shop/sets/team/ada",
    "POST /v1/data/shop/maps/config\n\n{\"set\":{\"theme\":\"dark\"},\"remove\":[\"old\"]}",
    "PUT /v1/data/shop/maps/config/size\n\n12",
    "GET /v1/data/shop/maps/config",
    "GET /v1/cluster/status",
    "GET /v1/cluster/digest",
    "GET /health/region",
    "PUT /v1/data/shop/registers/k\nidempotency-key: 5f1c\natoll-consistency: global_quorum\n\nx",
    "GET /v1/data/shop/registers/k\natoll-max-staleness-ms: 500\natoll-session-fallback: forward",
    "POST /v1/data/shop/batch\n\n{\"operations\":[{\"op\":\"add\",\"type\":\"counter\",\"key\":\"{u}:n\",\"add\":1},{\"op\":\"put\",\"type\":\"register\",\"key\":\"{u}:r\",\"value\":\"v\"}]}",
    "PUT /v1/data/shop/sets/team/ada\nif-match: *",
    "GET /v1/data/shop/maps/config/theme\nif-none-match: *",
    "POST /v1/data/shop/counters/visits\nif-match: *\n\n{\"add\":5}",
    "POST /v1/data/shop/batch\n\n{\"operations\":[{\"op\":\"update\",\"type\":\"set\",\"key\":\"k\",\"add\":[\"m\"],\"if_match\":\"*\"}]}",
    "GET /v1/cluster/keys\nauthorization: Bearer 0123456789abcdef0123.secret",
];

fn token(regions: &[&str]) -> Vec<u8> {
    let timestamps = regions
        .iter()
        .map(|region| (region.parse().unwrap(), Hlc(0x6b01_7016_d902_aba0)));
    TokenCodec::new("test".parse().unwrap()).encode(&timestamps.collect())
}

pub(super) fn all() -> Vec<Seed> {
    let conflict_key = ConflictLogKey {
        lost_at: WallTime::from_micros(1_790_000_000_000_000),
        partition: PartitionId(258),
        number: 3,
    };
    let cursor = HEXLOWER.encode(&conflict_key.encode());
    let conflicts = format!("GET /v1/cluster/conflicts?namespace=shop&after={cursor}&limit=7");
    [
        valid("name", bytes(&NAMES)),
        valid(
            "context",
            [&[][..], &[samples::version(), samples::version()]]
                .map(|seen| entry_points::context_text(seen).into_bytes()),
        ),
        valid("session-token", [token(&[]), token(&["us-east", "eu-west"])]),
        rejected("session-token", [b"".to_vec(), token(&["moon"])[1..].to_vec()]),
        rejected("context", bytes(&["", "AAAA", "6b017016d902aba0-us-east+"])),
        valid("cursor", [cursor.into_bytes()]),
        rejected("cursor", bytes(&["", "00"])),
        valid(
            "peer-words",
            bytes(&[
                "a\nb\x1b[31m",
                "certificate is not valid after 1795859259 (1987200 seconds ago)",
            ]),
        ),
        valid("load-lines", bytes(&LOADS)),
        valid("regions-toml", bytes(&CONFIGURATIONS)),
        rejected("regions-toml", bytes(&["cluster = 1\n", "[[regions]\n", ""])),
        valid("policy", bytes(&POLICIES)),
        rejected("policy", bytes(&["", &POLICIES[0].replace("Action", "Actions")])),
        valid("path", bytes(&PATHS)),
        rejected("path", bytes(&["/v1/data/a/b/c/d/e", "%"])),
        valid("query", bytes(&QUERIES)),
        rejected("query", bytes(&["limit=0", "limit=1&limit=2", "prefix=%zz"])),
        valid("map-update", bytes(&MAP_UPDATES)),
        rejected("map-update", bytes(&[r#"[{}]"#, r#"{"set":{"a":1,"\u0061":2}}"#])),
        valid(
            "request",
            bytes(&REQUESTS).into_iter().chain([conflicts.into_bytes()]),
        ),
        rejected(
            "request",
            bytes(&[
                "GET /nothing",
                "PATCH /v1/data",
                "GET /v1/data/shop/sets/team/no",
                "DELETE /v1/data/shop/registers/k\nif-match: \"a,b\", W/\"c\"",
                "GET /v1/data/shop/sets/%zz",
                "BAD",
                "POST /v1/cluster/links/eu-west/pause",
                "POST /v1/cluster/keys?name=web&role=writer&namespaces=bank,shop",
                "POST /v1/cluster/keys/0123456789abcdef0123/revoke",
            ]),
        ),
    ]
    .concat()
}

fn bytes(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}
