//! Handwritten samples of release 1.0.0, for the formats that the sampler cannot generate.

use atoll_auth::audit::AuditLine;
use atoll_cluster::metadata::RestoreState;
use atoll_cluster::tables::SystemTable;
use atoll_core::format::namespace::StoredSetting;
use atoll_core::format::values::{decode_conflict_log_entry, encode_conflict_log_entry};
use data_encoding::HEXLOWER;
use serde::Serialize;
use serde::de::DeserializeOwned;

#[track_caller]
fn assert_json_round_trips<T: Serialize + DeserializeOwned>(text: &str) {
    let value: T = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&value).unwrap(), text);
}

#[test]
fn audit_line_is_unchanged() {
    assert_json_round_trips::<AuditLine>(concat!(
        r#"{"sequence":7,"time":"2026-01-02T03:04:05.678Z","node":"us-1","who":"key","subject":"a","#,
        r#""name":"b","tenant":"acme","session":"c","claimed_key":"d","error":"e","#,
        r#""address":"192.0.2.1","forwarded_for":"f","target":"g","via":"h","action":"key.create","#,
        r#""resource":"i","parameters":{"role":"admin"},"request":"j","outcome":"ok","previous":"00"}"#,
    ));
    assert_json_round_trips::<AuditLine>(
        r#"{"sequence":1,"time":"t","node":"us-1","who":"node","action":"a","resource":"","outcome":"ok","previous":""}"#,
    );
}

/// The tests of `wire::namespace` have a sample of every other setting.
#[test]
fn home_with_a_takeover_is_unchanged() {
    assert_json_round_trips::<StoredSetting>(concat!(
        r#"{"home_region":"eu","mode":"home_writes","takeover":{"from":"us","#,
        r#""needs":[[3,[{"region":"us","incarnation":5,"seq":9}]]]}}"#,
    ));
}

#[test]
fn conflict_log_entry_with_a_content_type_is_unchanged() {
    let lines = super::released_lines();
    let line = lines
        .iter()
        .find(|line| line.starts_with("ConflictLogEntry {"))
        .unwrap();
    let (_, fields) = line.split_once(" = ").unwrap();
    let bytes = HEXLOWER.decode(format!("02{fields}03612f62").as_bytes()).unwrap();
    let entry = decode_conflict_log_entry(&bytes).unwrap();
    assert_eq!(entry.content_type.as_deref(), Some("a/b"));
    assert_eq!(encode_conflict_log_entry(&entry), bytes);
}

#[test]
fn restore_state_is_unchanged() {
    assert_eq!(
        RestoreState::start(7),
        SystemTable::singleton("restore").put(&(), &[7_u8, 1])
    );
}
