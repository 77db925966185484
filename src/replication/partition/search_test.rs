//! Compares searches with a filtered map of objects while the index is built and removed.

use std::sync::Arc;

use atoll_core::model::objects::Comparison::{AtLeast, Equal, Greater, Less, StartsWith};
use atoll_core::model::objects::SearchCondition;
use atoll_core::model::objects::object::{ObjectVersion, null_version};
use atoll_core::model::request::Operation;

use super::*;
use crate::partition::objects::tests::{Node, bucket, count};

/// Enough objects for several build steps in each partition.
const OBJECTS: usize = 1400;

struct Fixture {
    node: Node,
    table: PartitionTable,
    /// The tags of each object.
    expected: BTreeMap<String, BTreeMap<String, String>>,
}

impl Fixture {
    /// Writes or deletes an object. Its long key makes searches exhaust their budgets.
    fn write(&mut self, number: usize, value: Option<usize>) {
        let key = format!("{number:04}{}", "k".repeat(300));
        let Some(value) = value else {
            self.node
                .write(&key, Operation::RemoveObjectVersion { id: null_version() });
            self.expected.remove(&key);
            return;
        };
        let tags = [("a", value % 2), ("b", value % 7), ("c", value % 997)];
        let tags = tags.map(|(name, value)| (name.to_owned(), value.to_string()));
        // Some objects exceed the size limit for postings.
        let fields = if value.is_multiple_of(37) { 30 } else { 0 };
        let version = Arc::new(ObjectVersion {
            tags: tags.to_vec(),
            metadata: (0..fields)
                .map(|field| (format!("{field}"), String::new()))
                .collect(),
            ..ObjectVersion::default()
        });
        self.node.write(
            &key,
            Operation::PutObject {
                version,
                keeps_versions: false,
            },
        );
        self.expected.insert(key, tags.into());
    }

    /// Merges the pages of two nodes that each search half of the partitions.
    fn page(&self, search: &Search) -> SearchPage {
        let [even, odd] = [0, 1].map(|half| {
            let store = &self.node.store;
            let count = count();
            let partitions = count.ids().filter(|id| id.0 % 2 == half).collect();
            let filter = Some(PartitionFilter { partitions, count });
            Searcher {
                store,
                count,
                filter,
                search,
            }
            .run(&self.table)
            .unwrap()
        });
        even.merge(odd, search.limit)
    }

    fn check(&self, prefix: &str, tests: &[(&str, Comparison, &str)], is_indexed: bool) {
        let conditions = tests.iter().map(|&(name, comparison, operand)| SearchCondition {
            attribute: Attribute::Tag(name.to_owned()),
            comparison,
            operand: operand.into(),
        });
        let mut search = Search {
            bucket: bucket(),
            conditions: conditions.collect(),
            prefix: prefix.to_owned(),
            after: None,
            limit: 70,
        };
        let mut found = Vec::new();
        loop {
            let page = self.page(&search);
            assert_eq!(page.is_indexed, is_indexed);
            found.extend(
                page.objects
                    .into_iter()
                    .map(|object| (object.key.to_string(), object.tags)),
            );
            search.after = page.next;
            if search.after.is_none() {
                break;
            }
        }
        let expected = self.expected.clone().into_iter().filter(|(key, tags)| {
            let mut conditions = tests.iter().zip(&search.conditions);
            key.starts_with(prefix)
                && conditions.all(|(test, condition)| condition.accepts(tags[test.0].as_bytes()))
        });
        assert!(!found.is_empty() && expected.eq(found), "{prefix:?} {tests:?}");
    }
}

/// Covers the failures reported in `kronotop/kronotop#10` (writes during a build are lost),
/// `HarperFast/harper#2537` (a partial index is used) and `Azure/Azurite#2514` (a range on a tag).
#[test]
fn results_are_complete_in_every_state_of_the_index() {
    let mut fixture = Fixture {
        node: Node::new(),
        table: PartitionTable::new(count()),
        expected: BTreeMap::new(),
    };
    for number in 0..OBJECTS {
        fixture.write(number, Some(number));
    }
    // A build, a partial removal and a second build.
    let steps = [true, true, false, false, true, true];
    for (step, is_enabled) in steps.into_iter().enumerate() {
        fixture.node.advance_index(is_enabled, &fixture.table);
        for number in (step..OBJECTS).step_by(19) {
            fixture.write(number, (number % 3 > 0).then_some(number * 5 + step));
        }
        let is_indexed = step == 1 || step == 5;
        fixture.check("", &[("a", Equal, "1"), ("b", Equal, "3")], is_indexed);
        if is_indexed {
            fixture.check("", &[("c", AtLeast, "30"), ("c", Less, "4")], true);
            fixture.check("", &[("a", Equal, "0"), ("c", StartsWith, "74")], true);
            fixture.check("1", &[("c", Greater, "2")], true);
            fixture.check("05", &[("b", Equal, "0")], true);
            fixture.check("13", &[], true);
        }
    }
    for _ in 0..3 {
        fixture.node.advance_index(false, &fixture.table);
    }
    assert_eq!(fixture.node.store.last(Family::Search, &[], &[u8::MAX]), Ok(None));
}
