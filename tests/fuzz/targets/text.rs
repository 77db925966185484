//! Targets for text from operators, clients and peers: names, opaque tokens, bulk load input and
//! configuration.

use std::cell::Cell;
use std::fmt::Display;
use std::str::FromStr;

use atoll_core::config::{ClusterConfig, HostPort};
use atoll_core::format::TokenCodec;
use atoll_core::format::keys::ConflictLogKey;
use atoll_core::model::ids::{ClusterName, Key, Namespace, NodeId, RegionId, SubKey};
use atoll_core::model::limits;
use atoll_core::model::records::Version;
use atoll_core::model::security::policy::{
    AccessRequest, ConditionKey, Permission, Policy, RequestContext, Requester,
};
use atoll_core::model::security::{Grant, Principal, Role};
use atoll_core::model::time::WallTime;
use data_encoding::HEXLOWER;

use super::Verdict;
use crate::entry_points;

/// Parses the input as every kind of name and checks that accepted names display unchanged.
pub(super) fn name(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    let key = Key::new(text).inspect(|key| assert_eq!(key.as_str(), text));
    let sub_key = SubKey::new(text).inspect(|key| assert_eq!(key.as_str(), text));
    assert_eq!(key.is_ok(), sub_key.is_ok());
    let accepted = [
        key.is_ok(),
        display_round_trips::<RegionId>(text),
        display_round_trips::<NodeId>(text),
        display_round_trips::<ClusterName>(text),
        display_round_trips::<Namespace>(text),
        display_round_trips::<Version>(text),
        host_port(text),
    ];
    Verdict::accepted_if(accepted.contains(&true))
}

fn display_round_trips<T: FromStr + Display>(text: &str) -> bool {
    let Ok(value) = text.parse::<T>() else {
        return false;
    };
    assert_eq!(value.to_string(), text);
    true
}

/// Checks that address normalization is idempotent.
fn host_port(text: &str) -> bool {
    let Ok(address) = text.parse::<HostPort>() else {
        return false;
    };
    assert_ne!(address.port(), 0);
    assert_eq!(address.to_string().parse().as_ref(), Ok(&address));
    let _ = (address.as_socket_addr(), address.is_unspecified());
    true
}

/// Round-trips an `Atoll-Context` header.
pub(super) fn context(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    let Some(versions) = entry_points::context_versions(text) else {
        return Verdict::Rejected;
    };
    assert_eq!(
        entry_points::context_versions(&entry_points::context_text(&versions)),
        Some(versions)
    );
    Verdict::Accepted
}

/// Checks that only canonical conflict log cursors are accepted, and that the listing resumes
/// directly after the cursor.
pub(super) fn cursor(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    let Some(start) = entry_points::conflict_log_start(text) else {
        return Verdict::Rejected;
    };
    let (zero, key) = start.split_last().expect("the start key ends with a zero byte");
    assert_eq!(*zero, 0);
    assert!(ConflictLogKey::decode(key).is_ok());
    assert_eq!(HEXLOWER.encode(key), text);
    Verdict::Accepted
}

/// Checks that text from a peer is truncated and free of control characters when displayed.
pub(super) fn peer_text(input: &[u8]) -> Verdict {
    let displayed = entry_points::sanitize_peer_text(input);
    assert!(displayed.len() <= atoll_core::model::limits::CLOSE_REASON_BYTES_MAX);
    assert!(!displayed.contains(char::is_control));
    let moment = entry_points::describe_validity_error(&String::from_utf8_lossy(input));
    Verdict::accepted_if(moment.is_some() || !displayed.is_empty())
}

/// Parses TSV or NDJSON input for `atoll load`. Every record must have a key, and each line yields
/// at most one record.
pub(super) fn load_lines(input: &[u8]) -> Verdict {
    let records = entry_points::load_lines(input);
    assert!(records.len() <= 1 + input.iter().filter(|byte| **byte == b'\n').count());
    for (key, value, content_type) in records.iter().flatten() {
        assert!(!key.as_str().is_empty() && value.len() <= input.len() && !content_type.is_empty());
    }
    Verdict::accepted_if(records.iter().any(Option::is_some))
}

/// Checks that `regions.toml` is either accepted, or rejected with the file name and a valid line
/// number.
pub(super) fn regions_toml(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    match ClusterConfig::parse("regions.toml", text) {
        Ok(_) => Verdict::Accepted,
        Err(error) => {
            let displayed = error.to_string();
            let line = displayed
                .strip_prefix("regions.toml:")
                .and_then(|rest| rest.split(':').next());
            let line: usize = line
                .and_then(|line| line.parse().ok())
                .expect("the error includes a line number");
            assert!((1..=text.split('\n').count()).contains(&line), "{displayed}");
            Verdict::Rejected
        }
    }
}

/// Checks that no access key policy or bucket policy can grant admin-only permissions.
pub(super) fn policy(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    let bucket: Namespace = "photos".parse().expect("a valid name");
    let bucket_policy = Policy::for_bucket(text, &bucket).ok();
    let grant = Grant {
        policies: Policy::for_key(text).into_iter().collect(),
        ..Grant::for_role(Role::Writer)
    };
    let context = RequestContext {
        permission: None,
        values: vec![(ConditionKey::Prefix, "home/".to_owned())],
    };
    let caller = Requester {
        principal: Principal::Anonymous,
        grant: Some(&grant),
        context: &context,
        now: WallTime::default(),
        steps: Cell::new(limits::POLICY_STEPS_MAX),
    };
    let is_allowed = |permission| {
        caller.is_allowed(
            &AccessRequest::for_namespace(permission, &bucket, Some("a")),
            bucket_policy.as_ref(),
        )
    };
    assert!(!is_allowed(Permission::PutBucketPolicy) && !is_allowed(Permission::DeleteBucket));
    let _ = is_allowed(Permission::GetObject);
    Verdict::accepted_if(bucket_policy.is_some() || !grant.policies.is_empty())
}

/// Round-trips the binary form of a session token.
pub(super) fn session_token(input: &[u8]) -> Verdict {
    let codec = TokenCodec::new("test".parse().expect("a valid name"));
    let Ok(token) = codec.decode(input) else {
        return Verdict::Rejected;
    };
    assert_eq!(codec.decode(&codec.encode(&token)), Ok(token));
    Verdict::Accepted
}
