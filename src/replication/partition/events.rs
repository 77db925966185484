//! Converts a partition's log entries and rows to change events (decision 0073).
//!
//! The log holds deltas. Most deltas replace a row's value, so the event is built from the delta
//! alone. After a conflict, and for counters, the event has the row's current value instead. In both
//! cases, the last event of a row carries its visible state.

use std::ops::ControlFlow;

use atoll_core::format::consumer::is_consumer;
use atoll_core::format::keys::log::LogKey;
use atoll_core::format::keys::{KeyRange, RowKey};
use atoll_core::format::{LogFilter, LogPage, LogRequest, values};
use atoll_core::inject_bug;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{LogIndex, Seq};
use atoll_core::model::objects::object::{is_version, owning_version};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::records::change::{Change, Commit};
use atoll_core::model::records::rows::{Collection, Row};
use atoll_core::model::records::{RecordType, RowId};
use atoll_core::model::services::{ChangeId, Effect, Event, Resolution, Selector, Value};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::Family;
use atoll_storage::partition::{
    DELIVERED_RULE_ID, LogTail, NextEntry, ObjectRowReader, StoredRows, read_state, scan,
};
use bytes::Bytes;

use crate::partition::reading::LiveRowReader;

/// Returns the visible value of a row, or `None` if it has none.
pub fn value_of(reader: &LiveRowReader<'_>, id: &RowId) -> Result<Option<Value>, RequestError> {
    let LiveRowReader {
        store,
        partition,
        now,
    } = *reader;
    if id.record.record_type == RecordType::Object {
        let version = ObjectRowReader::new(&StoredRows { store, partition }, &id.record)
            .version(id.sub_key.as_ref())?;
        return Ok(version.map(Value::Object));
    }
    if is_collection(id) {
        let expires_at = reader
            .marker(&id.record)?
            .and_then(|marker| marker.expires_at(now));
        return Ok(expires_at.map(|expires_at| Value::CollectionTtl { expires_at }));
    }
    Ok(value_of_row(&reader.row(id)?, now))
}

/// Returns the value of a row as feeds report it. An expired collection keeps its TTL and its
/// members until they are purged.
fn reported_value(reader: &LiveRowReader<'_>, id: &RowId) -> Result<Option<Value>, RequestError> {
    let visible = value_of(reader, id)?;
    if visible.is_some() || Collection::for_type(id.record.record_type).is_none() {
        return Ok(visible);
    }
    if is_collection(id) {
        let expiration = reader.marker(&id.record)?.and_then(|marker| marker.expiration());
        return Ok(expiration.map(|expires_at| Value::CollectionTtl { expires_at }));
    }
    let row = reader.recoverable_row(id)?;
    Ok(row.and_then(|row| value_of_row(&row, reader.now)))
}

fn value_of_row(row: &Row, now: WallTime) -> Option<Value> {
    let expires_at = row.expires_at();
    match row {
        _ if !row.has_value() => None,
        Row::Register(row) => {
            let versions = row
                .visible(now)
                .map(|(version, content)| (version.version(), content.clone()));
            Some(versions.collect::<Vec<_>>())
                .filter(|versions| !versions.is_empty())
                .map(Value::Register)
        }
        Row::Counter(row) => Some(Value::Counter {
            value: row.value(),
            expires_at,
        }),
        Row::Bounded(row) => row.ledger().map(|ledger| Value::Bounded {
            value: ledger.value(),
            floor: ledger.floor,
        }),
        Row::Member(_) => Some(Value::Member { expires_at }),
        Row::Field(_) | Row::Score(_) => row.json().map(|json| Value::Field { json, expires_at }),
        Row::Flag(row) => Some(Value::Flag {
            enabled: row.is_enabled(),
            expires_at,
        }),
        Row::Object(_) | Row::Upload(_) | Row::Dropped(_) => None,
    }
}

/// Returns whether `id` names a whole collection, whose value is its TTL.
fn is_collection(id: &RowId) -> bool {
    id.sub_key.is_none() && Collection::for_type(id.record.record_type).is_some()
}

/// Returns whether a row can have a [`Value`].
fn can_have_value(id: &RowId) -> bool {
    match (id.record.record_type, &id.sub_key) {
        (RecordType::Upload, _) => false,
        (RecordType::Object, Some(part)) => is_version(part),
        (record_type, part) => record_type.has_parts() == part.is_some() || is_collection(id),
    }
}

/// Executes a request on the local replica. Blocks on disk I/O.
pub fn serve(reader: &LiveRowReader<'_>, request: &LogRequest) -> Result<LogPage, RequestError> {
    let LiveRowReader { store, partition, .. } = *reader;
    let state = &read_state(store, partition)?;
    let mut builder = PageBuilder {
        reader,
        state,
        tail: LogTail {
            store,
            partition,
            applied: &state.vector,
        },
        page: LogPage {
            repaired_at: state.unlogged.repaired_at,
            ..LogPage::default()
        },
        event_bytes: 0,
    };
    match request {
        LogRequest::Read(position, filter) => builder.read(position.clone(), filter)?,
        LogRequest::Rewind(position) => builder.rewind(state.lineage.expand(position))?,
        LogRequest::Seek(timestamp) => {
            builder.rewind(builder.tail.position_at(*timestamp)?)?;
            builder.page.has_gap |= read_state(store, partition)?.unlogged.through >= *timestamp;
        }
        LogRequest::Oldest => builder.page.position = builder.tail.position_before(LogIndex(0))?,
        LogRequest::Scan(selector, from) => builder.scan(selector, from, value_of)?,
        LogRequest::Snapshot(selector, from) => builder.scan(selector, from, reported_value)?,
    }
    Ok(builder.page)
}

struct PageBuilder<'a> {
    reader: &'a LiveRowReader<'a>,
    state: &'a PartitionState,
    tail: LogTail<'a>,
    page: LogPage,
    event_bytes: usize,
}

impl PageBuilder<'_> {
    /// Lowers a position to a prefix of the log. Otherwise, a consumer could receive a change
    /// without the concurrent change that overruled it later in this log.
    fn rewind(&mut self, mut position: VersionVector) -> Result<(), RequestError> {
        position.intersect(&self.state.vector);
        match self.tail.next_entry(&position)? {
            NextEntry::End => {}
            NextEntry::At(index) => {
                inject_bug!(ResumeWithoutRewind, {
                    self.page.position = position;
                    return Ok(());
                });
                if index > self.state.unlogged.resynced_after {
                    position.intersect(&self.tail.position_before(index)?);
                } else {
                    self.page.has_gap = true;
                }
            }
            NextEntry::Gap => self.page.has_gap = true,
        }
        self.page.position = position;
        Ok(())
    }

    fn read(&mut self, mut position: VersionVector, filter: &LogFilter) -> Result<(), RequestError> {
        if let LogFilter::Sink { origin, .. } = filter {
            let is_skipped = |dot: &Dot| origin.is_some_and(|origin| dot.replica.region != origin);
            let skipped: VersionVector = self.state.vector.iter().filter(is_skipped).collect();
            // The system partition receives the stored positions of the other regions.
            self.page.has_activity = !position.covers_all(&skipped) && self.has_activity_after(&position)?;
            position.merge(&skipped);
            if self.tail.next_entry(&position)? == NextEntry::Gap {
                self.page.has_gap = true;
                self.page.has_activity = true;
                self.tail.skip_gaps(&mut position)?;
            }
        }
        match self.tail.next_entry(&position)? {
            NextEntry::End => {}
            NextEntry::Gap => self.page.has_gap = true,
            NextEntry::At(first) => {
                for bytes in self.entries_from(first)? {
                    let commit = values::decode_commit(&bytes)?;
                    let covered = position.get(&commit.origin);
                    if commit.last_seq() <= covered {
                        continue;
                    }
                    // The next request reports a gap.
                    if self.event_bytes >= limits::PAGE_BYTES || commit.first_seq > covered + 1 {
                        break;
                    }
                    if values::is_redacted_commit(&bytes) && misses_changes(filter, &commit, covered) {
                        self.page.has_gap = true;
                        if matches!(filter, LogFilter::Commits | LogFilter::Events(_)) {
                            break;
                        }
                    }
                    let added = self.add_changes(&commit, covered, filter)?;
                    self.page.has_activity |= is_activity(&commit);
                    position.advance(commit.origin, added);
                    if added < commit.last_seq() {
                        break;
                    }
                    if *filter == LogFilter::Commits {
                        self.page.commits.push(bytes);
                    }
                }
            }
        }
        self.page.is_last = position.covers_all(&self.state.vector);
        self.page.position = position;
        Ok(())
    }

    /// Returns whether the log has any change after `position` other than consumer positions.
    fn has_activity_after(&self, position: &VersionVector) -> Result<bool, RequestError> {
        let next = self.tail.next_entry(position)?;
        if self.state.partition != SYSTEM_PARTITION {
            return Ok(true);
        }
        let NextEntry::At(first) = next else {
            return Ok(true);
        };
        let entries = self.entries_from(first)?;
        Ok(entries
            .iter()
            .flat_map(|bytes| values::decode_commit(bytes))
            .any(|commit| is_activity(&commit)))
    }

    /// Returns a page of consecutive log entries, or none if `first` has just been truncated.
    fn entries_from(&self, first: LogIndex) -> Result<Vec<Bytes>, RequestError> {
        let range = LogKey::range(self.state.partition, first, self.state.applied_index.next());
        let mut entries = Vec::new();
        let mut bytes = 0;
        scan(self.reader.store, Family::Log, &range, |key, commit| {
            if bytes >= limits::PAGE_BYTES || (entries.is_empty() && key != range.from) {
                return Ok(ControlFlow::Break(()));
            }
            bytes += commit.len();
            entries.push(Bytes::copy_from_slice(commit));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(entries)
    }

    /// Adds the selected changes of a commit that follow the sequence number `after`. Returns the
    /// last sequence number that was processed.
    fn add_changes(&mut self, commit: &Commit, after: Seq, filter: &LogFilter) -> Result<Seq, RequestError> {
        let mut resolutions = Vec::new();
        if commit.changes.iter().any(|change| filter.selects(&change.record)) {
            match self.tail.resolutions(commit)? {
                Some(found) => resolutions = found,
                None => return Ok(after),
            }
        }
        inject_bug!(FeedIgnoresConflicts, resolutions.clear());
        for (index, seq) in (commit.first_seq..=commit.last_seq())
            .enumerate()
            .filter(|(_, seq)| *seq > after)
        {
            // The rows that won conflicts can be much larger than the commit itself.
            if self.event_bytes > 2 * limits::COMMIT_BYTES_MAX {
                return Ok(seq - 1);
            }
            let resolution = resolutions
                .binary_search_by_key(&seq, |(seq, _)| *seq)
                .ok()
                .map(|found| {
                    let (_, resolution) = resolutions[found];
                    resolution
                });
            if filter.selects(&commit.changes[index].record)
                && !commit.changes[index].is_redacted()
                && let Some(event) = self.event(commit, index, resolution)?
            {
                self.push(event);
            }
            let LogFilter::Sink { name, .. } = filter else {
                continue;
            };
            for (number, (of, notification)) in commit.notifications.iter().enumerate() {
                if *of == index
                    && notification.sink == *name
                    && (!commit.changes[index].is_redacted() || notification.rule_id != DELIVERED_RULE_ID)
                    && let Some(event) = self.event(commit, index, None)?
                {
                    self.page
                        .notifications
                        .push((number, notification.clone(), event));
                }
            }
        }
        Ok(commit.last_seq())
    }

    fn event(
        &self,
        commit: &Commit,
        index: usize,
        resolution: Option<Resolution>,
    ) -> Result<Option<Event>, RequestError> {
        let Change { record, delta } = &commit.changes[index];
        let meta = commit.change_meta(index);
        let sub_key = match record.record_type {
            RecordType::Object => delta.part().map(owning_version),
            _ => delta.part().cloned(),
        };
        let row = RowId {
            record: record.clone(),
            sub_key,
        };
        let removes_ttl = delta.replaces_collection() && resolution == Some(Resolution::Purged);
        let value = match (Effect::of(delta, meta.version()), resolution) {
            _ if commit.changes[index].is_redacted() => None,
            _ if !can_have_value(&row) => return Ok(None),
            (Effect::Invisible, _) if is_collection(&row) && !removes_ttl => return Ok(None),
            (Effect::Invisible, None) => return Ok(None),
            (Effect::Replaces(value), None) => value,
            (Effect::Updates, _) | (_, Some(_)) => reported_value(self.reader, &row)?,
        };
        let change = Some(ChangeId {
            partition: self.state.partition,
            dot: meta.dot,
            hlc: meta.hlc,
        });
        Ok(Some(Event {
            row,
            value,
            change,
            resolution,
        }))
    }

    fn scan(
        &mut self,
        selector: &Selector,
        from: &[u8],
        read: impl Fn(&LiveRowReader<'_>, &RowId) -> Result<Option<Value>, RequestError>,
    ) -> Result<(), RequestError> {
        let range = RowKey::namespace_range(self.state.partition, &selector.namespace);
        let range = KeyRange {
            from: range.from.max(from.to_vec()),
            ..range
        };
        let mut rows = Vec::new();
        let mut bytes = 0;
        scan(self.reader.store, Family::Rows, &range, |key, value| {
            if bytes >= limits::PAGE_BYTES {
                self.page.next_key = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            bytes += key.len() + value.len() + size_of::<Event>();
            rows.push(RowKey::decode(key)?.row);
            Ok(ControlFlow::Continue(()))
        })?;
        for row in rows
            .into_iter()
            .filter(|row| selector.matches(&row.record) && can_have_value(row))
        {
            if let value @ Some(_) = read(self.reader, &row)? {
                self.push(Event {
                    row,
                    value,
                    change: None,
                    resolution: None,
                });
            }
        }
        Ok(())
    }

    fn push(&mut self, event: Event) {
        self.event_bytes += event.size_bytes();
        self.page.events.push(event);
    }
}

/// Returns whether `filter` may have selected a redacted change after the sequence number `after`.
fn misses_changes(filter: &LogFilter, commit: &Commit, after: Seq) -> bool {
    commit.changes.iter().enumerate().any(|(index, change)| {
        change.is_redacted()
            && commit.change_meta(index).dot.seq > after
            && match filter {
                LogFilter::Commits => true,
                LogFilter::Events(selector) => selector.namespace == change.record.namespace,
                LogFilter::Sink { .. } => filter.selects(&change.record),
            }
    })
}

fn is_activity(commit: &Commit) -> bool {
    !commit.changes.iter().all(|change| is_consumer(&change.record))
}
