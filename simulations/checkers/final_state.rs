//! (a, b) Final state: the rows, listing index and reads in every region match a reference model
//! ([`super::analysis::reference`]) that evaluates all logged changes independently of the merge code.
//! This catches regions converging on the same wrong state.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::format::values::{decode_row, decode_summary};
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{RegionId, SubKey};
use atoll_core::model::objects::object::ObjectValue;
use atoll_core::model::records::change::{Content, Delta};
use atoll_core::model::records::rows::{ListedVersion, ObjectSummary, Row, Summary};
use atoll_core::model::records::{RecordType, RowId, Version};
use bytes::Bytes;

use super::analysis::expectation::{Expectation, content};
use super::analysis::reference::{final_state, is_discarded};
use super::analysis::{Analysis, ChangeNumber, Journal, RecordNumber, RowNumber, RowState};
use super::report::{RecordName, Report};
use crate::evidence::FinalRegion;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    if !analysis.has_logs() {
        return;
    }
    let journal = &analysis.journal;
    let expected = Expected {
        journal,
        states: journal.rows().map(|row| final_state(journal, row)).collect(),
    };
    for (region, final_region) in analysis.settled_regions() {
        expected.check_rows(*region, final_region, report);
        expected.check_index(*region, final_region, report);
        expected.check_reads(*region, final_region, report);
    }
}

/// A row's logical content, independent of its encoding.
#[derive(Debug, PartialEq, Eq)]
enum RowContent<'a> {
    /// Versions of a register, highest first.
    Versions(Vec<(Dot, Version, Option<&'a Content>)>),
    /// Dots of a set member's adds, or of any other row type that is compared by dots alone.
    Adds(Vec<Dot>),
    /// Values of a field, highest first.
    Values(Vec<(Dot, Version, &'a Bytes)>),
    /// Value of a counter.
    Total(i128),
}

/// The expected final state.
struct Expected<'a> {
    journal: &'a Journal<'a>,
    /// Indexed by row number.
    states: Vec<RowState>,
}

impl<'a> Expected<'a> {
    fn check_rows(&self, region: RegionId, final_region: &FinalRegion, report: &mut Report) {
        let stored = self.journal.rows().filter(|row| self.is_stored(*row));
        let mut unseen: BTreeMap<RowId, RowNumber> = stored.map(|row| (self.row_id(row), row)).collect();
        for (key, value) in &final_region.rows {
            let decoded = RowKey::decode(key)
                .and_then(|key| Ok((decode_row(key.row.record.record_type, value)?, key.row)));
            let (row, id) = match decoded {
                Ok(decoded) => decoded,
                Err(error) => {
                    report.add(format!(
                        "final state in {region} has a row that does not decode: {error}"
                    ));
                    continue;
                }
            };
            let Some(number) = unseen.remove(&id) else {
                report.add(format!(
                    "final state in {region} has an unexpected row {id:?}: {row:?}"
                ));
                continue;
            };
            let held = row_content(&row);
            let wanted = self.row_content(number);
            if held != wanted {
                report.add(format!(
                    "final state in {region} has the wrong content for {id:?}: {held:?}; \
                     expected {wanted:?}"
                ));
            }
        }
        for (id, number) in unseen {
            let wanted = self.row_content(number);
            report.add(format!(
                "final state in {region} has no row for {id:?}; expected {wanted:?}"
            ));
        }
    }

    fn check_index(&self, region: RegionId, final_region: &FinalRegion, report: &mut Report) {
        let mut listed = 0;
        for number in self.journal.records() {
            let id = self.journal.record(number).id;
            let Some(wanted) = self.summary(number) else {
                continue;
            };
            listed += 1;
            let held = final_region
                .names
                .get(NameKey::encode_for(id, &wanted).as_slice())
                .map(|bytes| decode_summary(bytes));
            if held != Some(Ok(wanted.clone())) {
                report.add(format!(
                    "final index in {region} lists {} as {held:?}; expected the summary {wanted:?}",
                    RecordName(id)
                ));
            }
        }
        let names = final_region.names.len();
        if names != listed {
            report.add(format!(
                "final index in {region} lists {names} records; expected {listed}"
            ));
        }
    }

    fn check_reads(&self, region: RegionId, final_region: &FinalRegion, report: &mut Report) {
        let journal = self.journal;
        for (id, observed) in &final_region.reads {
            let name = RecordName(id);
            let expectation = Expectation::from_observed(observed);
            let Some(number) = journal.record_number(id) else {
                if !expectation.is_empty() {
                    report.add(format!(
                        "final read in {region} returned {observed:?} for {name}, which was never written"
                    ));
                }
                continue;
            };
            let parts = expectation.parts().into_iter();
            for part in parts.filter(|part| journal.part(number, part).is_none()) {
                report.add(format!(
                    "final read in {region} returned {part:?} in {name}, which was never added"
                ));
            }
            for row in &journal.record(number).rows {
                let facts = journal.row(*row);
                if !expectation.matches_row(journal, facts, Some(&self.states[row.0])) {
                    let part = facts.sub_key.unwrap_or_default();
                    let wanted = self.row_content(*row);
                    report.add(format!(
                        "final read in {region} returned {observed:?} for {name} {part}; \
                         expected {wanted:?}"
                    ));
                }
            }
        }
    }

    /// Returns whether the row should exist in storage. A reset counter remains until it is purged.
    fn is_stored(&self, number: RowNumber) -> bool {
        let record = self.journal.record(self.journal.row(number).record).id;
        let mut changes = self.journal.row(number).changes.iter();
        let is_purge = |change: &ChangeNumber| {
            matches!(
                self.journal.change(*change).delta,
                Delta::Purge(_) | Delta::CounterFold(_)
            )
        };
        match &self.states[number.0] {
            RowState::Total(_) => true,
            RowState::Live(_) if record.record_type == RecordType::Counter => !changes.any(is_purge),
            RowState::Live(live) => !live.is_empty(),
        }
    }

    fn row_id(&self, number: RowNumber) -> RowId {
        let row = self.journal.row(number);
        RowId {
            record: self.journal.record(row.record).id.clone(),
            // The sub-key comes from a logged change, so it is valid.
            sub_key: row.sub_key.and_then(|text| SubKey::new(text).ok()),
        }
    }

    fn row_content(&self, number: RowNumber) -> RowContent<'a> {
        let journal = self.journal;
        let live = match &self.states[number.0] {
            RowState::Total(total) => return RowContent::Total(*total),
            RowState::Live(live) => live,
        };
        let is_kept = live.iter().map(|change| !is_discarded(journal, *change));
        let live = live.iter().map(|change| journal.change(*change));
        let record = journal.record(journal.row(number).record).id;
        match record.record_type {
            RecordType::Map => {
                let values = live.filter_map(|change| match change.delta {
                    Delta::FieldPut { value, .. } => Some((change.dot, change.version, value)),
                    _ => None,
                });
                RowContent::Values(values.collect())
            }
            RecordType::Counter => RowContent::Total(0),
            RecordType::Register => {
                let versions = live
                    .zip(is_kept)
                    .filter_map(|(change, is_kept)| match change.delta {
                        Delta::Register { content, .. } => {
                            Some((change.dot, change.version, content.as_ref().filter(|_| is_kept)))
                        }
                        _ => None,
                    });
                RowContent::Versions(versions.collect())
            }
            _ => {
                let mut dots: Vec<Dot> = live.map(|change| change.dot).collect();
                dots.sort_unstable();
                RowContent::Adds(dots)
            }
        }
    }

    /// Returns the expected summary of an object row, or `None` for tag rows and rows with no live
    /// version.
    fn version(&self, number: RowNumber) -> Option<ObjectSummary> {
        let observed = self.journal.change(*self.states[number.0].live().first()?);
        let Delta::ObjectPut {
            part,
            value: ObjectValue::Version(version),
        } = observed.delta
        else {
            return None;
        };
        Some(ObjectSummary {
            storage: atoll_core::model::objects::ObjectStorage::default(),
            id: part.clone(),
            version: observed.version,
            is_delete_marker: version.is_delete_marker,
            size: version.size,
            etag: version.etag.clone(),
        })
    }

    /// Returns the expected listing index entry, or `None` if the record should not be listed.
    fn summary(&self, number: RecordNumber) -> Option<Summary> {
        let journal = self.journal;
        let record = journal.record(number);
        let first = &self.states[record.rows.first()?.0];
        match record.id.record_type {
            RecordType::Counter => matches!(first, RowState::Total(_)).then_some(Summary::Parts { count: 0 }),
            RecordType::Register => {
                let mut live = first.live().iter().copied();
                let observed = live
                    .find(|change| content(journal, *change).is_some() && !is_discarded(journal, *change))?;
                let Delta::Register {
                    content: Some(content),
                    ..
                } = journal.change(observed).delta
                else {
                    return None;
                };
                // Assumes that no other version becomes visible later through expiry.
                Some(Summary::Register(vec![ListedVersion {
                    size_bytes: content.payload.len() as u64,
                    content_type: content.content_type.clone(),
                    version: journal.change(observed).version,
                    expires_at: content.expires_at,
                }]))
            }
            // The newest version wins. Ties go to the region whose name sorts first.
            RecordType::Object => {
                let versions = record.rows.iter().filter_map(|row| self.version(*row));
                let rank = |one: &ObjectSummary| (one.version.hlc, Reverse(one.version.region));
                versions.max_by_key(rank).map(Summary::Object)
            }
            record_type => {
                let rows = record.rows.iter();
                let stored = rows.filter(|row| self.is_stored(**row)).count() as u64;
                let count = if record_type.has_parts() { stored } else { 0 };
                (stored > 0).then_some(Summary::Parts { count })
            }
        }
    }
}

fn row_content(row: &Row) -> RowContent<'_> {
    match row {
        Row::Register(row) => {
            let versions = row
                .versions()
                .iter()
                .rev()
                .map(|version| (version.dot, version.version(), version.content.as_ref()));
            RowContent::Versions(versions.collect())
        }
        Row::Counter(row) => RowContent::Total(row.value()),
        Row::Field(row) => {
            let versions = row.versions().iter().rev();
            let values = versions.map(|version| (version.dot, version.version(), &version.value));
            RowContent::Values(values.collect())
        }
        row => {
            let mut dots = row.dots();
            dots.sort_unstable();
            RowContent::Adds(dots)
        }
    }
}
