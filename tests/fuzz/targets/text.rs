//! Targets for text from operators, clients and peers: names, opaque tokens, bulk load input and
//! configuration.

use std::cell::Cell;
use std::fmt::Display;
use std::str::FromStr;

use atoll::config::{ClusterConfig, HostPort};
use atoll::fuzzing;
use atoll::model::access::{Grant, Principal, Role};
use atoll::model::hlc::WallTime;
use atoll::model::ids::{ClusterName, Key, Namespace, NodeId, RegionId, SubKey};
use atoll::model::limits;
use atoll::model::policy::{Asked, Asker, ConditionKey, Permission, Policy, RequestContext};
use atoll::model::record::Version;
use atoll::wire::hex;
use atoll::wire::keys::ledger::LedgerKey;
use atoll::wire::session::TokenCodec;

use super::Verdict;

/// Parses the input as every kind of name and checks that accepted names display unchanged.
pub(super) fn name(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Refused;
    };
    let key = Key::new(text).inspect(|key| assert_eq!(key.as_str(), text));
    let sub_key = SubKey::new(text).inspect(|key| assert_eq!(key.as_str(), text));
    assert_eq!(key.is_ok(), sub_key.is_ok());
    let accepted = [
        key.is_ok(),
        shown_alike::<RegionId>(text),
        shown_alike::<NodeId>(text),
        shown_alike::<ClusterName>(text),
        shown_alike::<Namespace>(text),
        shown_alike::<Version>(text),
        host_port(text),
    ];
    Verdict::of(accepted.contains(&true))
}

fn shown_alike<T: FromStr + Display>(text: &str) -> bool {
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
        return Verdict::Refused;
    };
    let Some(versions) = fuzzing::context_versions(text) else {
        return Verdict::Refused;
    };
    assert_eq!(
        fuzzing::context_versions(&fuzzing::context_text(&versions)),
        Some(versions)
    );
    Verdict::Accepted
}

/// Checks that only canonical conflict log cursors are accepted, and that the listing resumes
/// directly after the cursor.
pub(super) fn cursor(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Refused;
    };
    let Some(start) = fuzzing::ledger_start(text) else {
        return Verdict::Refused;
    };
    let (zero, key) = start.split_last().expect("the start key ends with a zero byte");
    assert_eq!(*zero, 0);
    assert!(LedgerKey::decode(key).is_ok());
    assert_eq!(hex::encode(key), text);
    Verdict::Accepted
}

/// Checks that text from a peer is truncated and free of control characters when displayed.
pub(super) fn peer_words(input: &[u8]) -> Verdict {
    let shown = fuzzing::peer_words(input);
    assert!(shown.len() <= atoll::model::limits::CLOSE_REASON_BYTES_MAX);
    assert!(!shown.contains(char::is_control));
    let moment = fuzzing::validity_words(&String::from_utf8_lossy(input));
    Verdict::of(moment.is_some() || !shown.is_empty())
}

/// Parses TSV or NDJSON input for `atoll load`. Every record must have a key, and each line yields
/// at most one record.
pub(super) fn load_lines(input: &[u8]) -> Verdict {
    let records = fuzzing::load_lines(input);
    assert!(records.len() <= 1 + input.iter().filter(|byte| **byte == b'\n').count());
    for (key, value, content_type) in records.iter().flatten() {
        assert!(!key.as_str().is_empty() && value.len() <= input.len() && !content_type.is_empty());
    }
    Verdict::of(records.iter().any(Option::is_some))
}

/// Checks that `regions.toml` is either accepted, or rejected with the file name and a valid line
/// number.
pub(super) fn regions_toml(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Refused;
    };
    match ClusterConfig::parse("regions.toml", text) {
        Ok(_) => Verdict::Accepted,
        Err(error) => {
            let shown = error.to_string();
            let line = shown
                .strip_prefix("regions.toml:")
                .and_then(|rest| rest.split(':').next());
            let line: usize = line
                .and_then(|line| line.parse().ok())
                .expect("the error includes a line number");
            assert!((1..=text.split('\n').count()).contains(&line), "{shown}");
            Verdict::Refused
        }
    }
}

/// Checks that no access key policy or bucket policy can grant admin-only permissions.
pub(super) fn policy(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Refused;
    };
    let bucket: Namespace = "photos".parse().expect("a valid name");
    let of_bucket = Policy::of_bucket(text, &bucket).ok();
    let grant = Grant {
        policies: Policy::of_key(text).into_iter().collect(),
        ..Grant::of(Role::Writer)
    };
    let context = RequestContext {
        permission: None,
        values: vec![(ConditionKey::Prefix, "home/".to_owned())],
    };
    let asker = Asker {
        principal: Principal::Stranger,
        grant: Some(&grant),
        context: &context,
        now: WallTime::default(),
        steps: Cell::new(limits::POLICY_STEPS_MAX),
    };
    let may = |permission| asker.may(&Asked::of(permission, &bucket, Some("a")), of_bucket.as_ref());
    assert!(!may(Permission::PutBucketPolicy) && !may(Permission::DeleteBucket));
    let _ = may(Permission::GetObject);
    Verdict::of(of_bucket.is_some() || !grant.policies.is_empty())
}

/// Round-trips the binary form of a session token.
pub(super) fn session_token(input: &[u8]) -> Verdict {
    let regions = ["us-east", "eu-west"].map(|name| name.parse::<RegionId>().expect("a valid name"));
    let codec = TokenCodec::new("test".parse().expect("a valid name"), regions);
    let Ok(token) = codec.decode(input) else {
        return Verdict::Refused;
    };
    assert_eq!(codec.decode(&codec.encode(&token)), Ok(token));
    Verdict::Accepted
}
