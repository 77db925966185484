//! Tests the keys, encodings and preconditions of system tables.

use atoll_core::format::access_key;
use atoll_core::format::consumer::FeedUser;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::records::change::Content;
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::time::Hlc;
use atoll_storage::MemoryStore;

use crate::metadata::{DNS_DRAINS, LinkCaps};
use crate::tables::SystemTable;
use crate::tables::iam::{AUDIT_HEADS, FEED_LEASE, FEED_USERS, SINK_PROGRESS};

const NUMBERS: SystemTable<String, u8> = SystemTable::new("number:", String::clone);

#[test]
fn put_stores_a_versioned_value_under_the_prefix() {
    let write = NUMBERS.put(&"a".to_owned(), &7);
    assert_eq!(write.namespace, Namespace::iam());
    assert_eq!(write.key.as_str(), "number:a");
    assert_eq!(write.precondition, Precondition::None);
    let content = Content {
        content_type: "application/octet-stream".to_owned(),
        payload: vec![1, 7].into(),
        expires_at: None,
    };
    assert_eq!(
        write.operation,
        Operation::PutRegister {
            content,
            context: None
        }
    );
}

#[test]
fn conditional_write_requires_the_tag_or_no_record() {
    let record = NUMBERS.record(&"a".to_owned());
    assert_eq!(record.put_if(&7, None).precondition, Precondition::Absent);
    let write = record.put_if(&7, Some("tag".to_owned()));
    assert_eq!(write.precondition, Precondition::Matches(vec!["tag".to_owned()]));
}

#[test]
fn oversized_key_has_no_value() {
    let found = NUMBERS.get(&MemoryStore::default(), &"a".repeat(100_000));
    assert_eq!(found.unwrap(), None);
}

#[test]
fn audit_head_is_not_parsed_as_access_key() {
    let record = AUDIT_HEADS.record(&"0123456789abcdef0123".parse().unwrap());
    assert_eq!(record.id().key.as_str(), "audit:0123456789abcdef0123");
    assert_eq!(access_key::id_of(record.id()), None);
}

#[test]
fn released_keys_are_unchanged() {
    let us: RegionId = "us".parse().unwrap();
    let user = FeedUser {
        tenant: "acme".parse().unwrap(),
        generation: Hlc::ZERO,
    };
    for (write, key) in [
        (FEED_LEASE.delete(&()), "feed-lease"),
        (FEED_USERS.delete(&user), "feed-user:acme/0"),
        (
            SINK_PROGRESS.delete(&("hook".parse().unwrap(), us)),
            "sink-progress:hook/us",
        ),
        (DNS_DRAINS.delete(&us), "dns-drain/us"),
        (LinkCaps::write(us, "eu".parse().unwrap(), None), "link-cap/eu/us"),
    ] {
        assert_eq!(write.key.as_str(), key);
    }
}
