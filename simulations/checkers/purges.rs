//! (d) Safe purges. A purge removes only tombstones and expiring values of its own row. It causally
//! follows every change in the partition that had not observed a removed version, so no such change
//! can arrive later. No version is removed by two causally ordered purges, which would mean that
//! the first purge had no effect in some region.

use std::collections::HashMap;

use atoll_core::model::causality::Dot;
use atoll_core::model::objects::object::ObjectValue;
use atoll_core::model::records::change::Delta;
use atoll_core::model::records::rows::Purge;

use super::analysis::{Analysis, ChangeNumber, Journal};
use super::report::{Report, change_name};

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    let journal = &analysis.journal;
    for row in journal.rows() {
        let changes = &journal.row(row).changes;
        let by_dot: HashMap<Dot, ChangeNumber> = changes
            .iter()
            .map(|change| (journal.change(*change).dot, *change))
            .collect();
        for change in changes.iter().copied() {
            let Delta::Purge(purge) = journal.change(change).delta else {
                continue;
            };
            for dot in purge.stable.iter().chain(&purge.expired) {
                let problem = match by_dot.get(dot) {
                    Some(version) => find_problem(journal, change, purge, *version),
                    None => Some("was never written to its row".to_owned()),
                };
                if let Some(problem) = problem {
                    report.add(format!(
                        "{} purges {dot}, which {problem}",
                        change_name(journal, change)
                    ));
                }
            }
        }
    }
}

fn find_problem(
    journal: &Journal<'_>,
    change: ChangeNumber,
    purge: &Purge,
    version: ChangeNumber,
) -> Option<String> {
    let facts = journal.change(version);
    if is_permanent(facts.delta) {
        return Some("is neither a tombstone nor a value with a TTL".to_owned());
    }
    if !purge.stable.contains(&facts.dot) {
        return None;
    }
    let is_earlier_purge = |other: &&ChangeNumber| {
        matches!(journal.change(**other).delta, Delta::Purge(other) if other.stable.contains(&facts.dot))
            && journal.has_seen(change, **other)
    };
    if let Some(earlier) = journal.row(facts.row).changes.iter().find(is_earlier_purge) {
        return Some(format!("{} had already removed", change_name(journal, *earlier)));
    }
    let commits = journal
        .commits
        .iter()
        .filter(|commit| commit.partition == facts.partition);
    let mut first_changes = commits.map(|commit| commit.first_change);
    let late = first_changes
        .find(|other| !journal.has_seen(*other, version) && !journal.has_seen(change, *other))?;
    Some(format!(
        "was not stable: {} had not observed it",
        change_name(journal, late)
    ))
}

/// Returns whether a change writes a register value or an object version that never expires.
fn is_permanent(delta: &Delta) -> bool {
    match delta {
        Delta::Register { content, .. } => content
            .as_ref()
            .is_some_and(|content| content.expires_at.is_none()),
        Delta::ObjectPut { value, .. } => !matches!(value, ObjectValue::Tombstone { .. }),
        _ => false,
    }
}
