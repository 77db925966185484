//! Prepares the changes to sets, maps and sorted sets, and the TTL changes of all record types
//! (decisions 0155 and 0156).

use bytes::Bytes;

use super::Preparation;
use crate::model::cluster::FeatureLevel;
use crate::model::ids::SubKey;
use crate::model::records::change::Delta;
use crate::model::records::overlay::{ApplyError, RowSource, Workspace};
use crate::model::records::record::{RecordId, RowId};
use crate::model::records::rows::{
    Collection, DropMarker, FieldRow, FieldUpdate, FieldWriter, Number, Purge, Row, TtlDelta, TtlTarget,
};
use crate::model::request::{Applied, WriteEffect, WriteRejection, WriteRequest};

/// Maximum number of hidden rows that are read to find out whether a collection is empty. A
/// collection with more hidden rows is assumed to have members, so that the check cannot stall the
/// partition.
const HIDDEN_ROWS_MAX: usize = 10_000;
/// The same limit for the check that precedes each write to a collection with a TTL.
const HIDDEN_ROWS_PER_WRITE_MAX: usize = 32;

type Prepared<S> = Result<Result<Applied, WriteRejection>, ApplyError<<S as RowSource>::Error>>;

/// The result of searching a collection for a visible member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberSearch {
    Found,
    NotFound,
    TooManyHiddenRows,
}

/// A map field or sorted set member before a change.
struct FieldState {
    marker: DropMarker,
    stored: FieldRow,
    visible: FieldRow,
    recoverable: FieldRow,
}

impl FieldState {
    fn writer<'a>(&'a self, part: &'a SubKey) -> FieldWriter<'a> {
        FieldWriter {
            collection: self.marker.collection(),
            part,
            stored: &self.stored,
        }
    }
}

impl Preparation {
    /// Returns the drop marker of a collection, which is empty if none is stored.
    fn marker<S: RowSource>(
        workspace: &mut Workspace<'_, S>,
        record: &RecordId,
        collection: Collection,
    ) -> Result<DropMarker, S::Error> {
        let stored = workspace.row(&record.clone().row())?.cloned();
        Ok(DropMarker::from_row(stored).unwrap_or_else(|| DropMarker::new(collection)))
    }

    fn field_state<S: RowSource>(
        &self,
        workspace: &mut Workspace<'_, S>,
        id: &RowId,
        collection: Collection,
    ) -> Result<FieldState, S::Error> {
        let marker = Self::marker(workspace, &id.record, collection)?;
        let row = workspace.row(id)?;
        let visible = row.map(|row| row.visible_at(self.now, Some(&marker)));
        let recoverable = row.map(|row| row.recoverable_at(self.now, &marker));
        let field_of = |row: Option<&Row>| row.and_then(Row::as_field).cloned().unwrap_or_default();
        Ok(FieldState {
            stored: field_of(row),
            visible: field_of(visible.as_deref()),
            recoverable: field_of(recoverable.as_deref()),
            marker,
        })
    }

    /// Ends a collection that has expired, was dropped or has lost its last member, so that the
    /// following write starts a new collection without a TTL.
    fn restart_if_ended<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        record: &RecordId,
        collection: Collection,
    ) -> Result<(), ApplyError<S::Error>> {
        let marker = Self::marker(workspace, record, collection)?;
        if let Some(recreate) = marker.recreate(self.now) {
            self.push(workspace, record.clone(), recreate)?;
        } else if let Some(restart) = marker.restart(self.now)
            && (marker.has_expired(self.now)
                || !self.has_members(workspace, record, &marker, HIDDEN_ROWS_PER_WRITE_MAX)?)
        {
            self.push(workspace, record.clone(), restart)?;
        }
        Ok(())
    }

    /// Makes the preceding writes expire with the collection, if it has a TTL.
    fn cover_writes<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        record: &RecordId,
        collection: Collection,
    ) -> Result<(), ApplyError<S::Error>> {
        if let Some(cover) = Self::marker(workspace, record, collection)?.cover(self.now) {
            self.push(workspace, record.clone(), cover)?;
        }
        Ok(())
    }

    /// Executes a write to a set.
    pub(super) fn update_set<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        add: &[SubKey],
        remove: &[SubKey],
    ) -> Prepared<S> {
        let removals = remove
            .iter()
            .cloned()
            .map(|member| Delta::MemberRemove { member });
        if add.is_empty() {
            return self.write_parts(workspace, request, removals);
        }
        let additions = add
            .iter()
            .cloned()
            .map(|member| Delta::MemberAdd { member }.until(request.expires_at));
        let record = request.record();
        self.restart_if_ended(workspace, &record, Collection::Set)?;
        let applied = self.write_parts(workspace, request, removals.chain(additions))?;
        self.cover_writes(workspace, &record, Collection::Set)?;
        Ok(applied)
    }

    /// Drops a collection, unless it has no rows.
    pub(super) fn drop_collection<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        collection: Collection,
    ) -> Prepared<S> {
        let dropped = self.write_if_stored(workspace, request, Delta::Drop(collection))?;
        let has_dropped = dropped.as_ref().is_ok_and(|applied| applied.version.is_some());
        if has_dropped && self.level >= FeatureLevel::V3 {
            let delta = Delta::CollectionTtl(collection, Box::new(TtlDelta::RecordDrop));
            self.push(workspace, request.record(), delta)?;
        }
        Ok(dropped)
    }

    /// Executes a write to a map or a sorted set. An increment can be rejected after earlier changes
    /// have been applied, so the caller must be able to roll back.
    pub(super) fn update_fields<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        collection: Collection,
        update: &FieldUpdate,
    ) -> Prepared<S> {
        let record = request.record();
        if !update.only_removes() {
            self.restart_if_ended(workspace, &record, collection)?;
        }
        let mut version = None;
        let mut removed = 0;
        let removals = update.remove.iter().map(|part| (part, None));
        let assignments = update
            .set
            .iter()
            .map(|(part, value)| (part, Some(Bytes::clone(value))));
        for (part, value) in removals.chain(assignments) {
            let state = self.field_state(workspace, &record.clone().sub_row(part.clone()), collection)?;
            if value.is_none() {
                if state.stored.dots().is_empty() {
                    continue;
                }
                removed += usize::from(state.visible.value().is_some());
            }
            let delta = state.writer(part).assign(value, request.expires_at, self.level);
            version = Some(self.push(workspace, record.clone(), delta)?);
        }
        let mut values = Vec::with_capacity(update.increment.len());
        for (part, amount) in &update.increment {
            let id = record.clone().sub_row(part.clone());
            let state = self.field_state(workspace, &id, collection)?;
            let dot = self.commit.change_meta(self.commit.changes.len()).dot;
            let is_dropped = |dot: &_| state.marker.has_dropped(dot);
            let writer = state.writer(part);
            let FieldState {
                visible, recoverable, ..
            } = &state;
            match writer.increment(
                visible,
                recoverable,
                is_dropped,
                (dot, *amount),
                request.expires_at,
            ) {
                Ok(delta) => version = Some(self.push(workspace, record.clone(), delta)?),
                Err(rejection) => return Ok(Err(rejection)),
            }
            let json = workspace.visible_row(&id, self.now)?.and_then(|row| row.json());
            values.push(json.and_then(|json| Number::parse(&json)).unwrap_or(*amount));
        }
        if !update.only_removes() {
            self.cover_writes(workspace, &record, collection)?;
        }
        let added = update.set.len();
        let effect = if values.is_empty() {
            WriteEffect::Parts { added, removed }
        } else {
            WriteEffect::Incremented {
                added,
                removed,
                values,
            }
        };
        let tag = self.tag_after(workspace, request)?;
        Ok(Ok(Applied { version, tag, effect }))
    }

    /// Purges the dropped values of a row, or a drop marker.
    pub(super) fn sweep<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        purge: &Purge,
    ) -> Prepared<S> {
        if let (Some(collection), Some(part)) = (Collection::for_type(purge.record_type), &purge.part) {
            let id = request.record().sub_row(part.clone());
            let state = self.field_state(workspace, &id, collection)?;
            // Without floors, an increment that has not arrived would restore the dropped total.
            if state.stored.has_increments() {
                let is_dropped = |dot: &_| state.marker.has_dropped(dot);
                let delta = state.writer(part).sweep(purge.expired.clone(), is_dropped);
                return self.write_if_stored(workspace, request, Delta::Field(Box::new(delta)));
            }
        }
        self.write_if_stored(workspace, request, Delta::Purge(purge.clone()))
    }

    /// Changes the TTL of the request's target. The result has no version if the target is absent.
    pub(super) fn expire<S: RowSource>(
        &mut self,
        workspace: &mut Workspace<'_, S>,
        request: &WriteRequest,
        target: &TtlTarget,
    ) -> Prepared<S> {
        let record = request.record();
        let expires_at = request.expires_at;
        let delta = match (Collection::for_type(record.record_type), target) {
            (Some(Collection::Set), TtlTarget::Part(member)) => {
                let row = workspace.visible_row(&record.clone().sub_row(member.clone()), self.now)?;
                let add = Delta::MemberAdd {
                    member: member.clone(),
                };
                row.filter(|row| row.has_value()).map(|_| add.until(expires_at))
            }
            (Some(collection), TtlTarget::Part(part)) => {
                let state = self.field_state(workspace, &record.clone().sub_row(part.clone()), collection)?;
                let is_dropped = |dot: &_| state.marker.has_dropped(dot);
                let renewal = || state.writer(part).renew(&state.visible, is_dropped, expires_at);
                state.visible.value().map(|_| renewal())
            }
            (Some(collection), TtlTarget::RestoredCollection) => {
                self.restart_if_ended(workspace, &record, collection)?;
                Some(Self::marker(workspace, &record, collection)?.set_ttl(expires_at))
            }
            (Some(collection), TtlTarget::CollectionStartedBy(part)) => {
                let marker = Self::marker(workspace, &record, collection)?;
                // In case of doubt the TTL is set, because the members would otherwise never expire.
                let is_new = marker.expiration().is_none()
                    && self.find_member(
                        workspace,
                        &record,
                        &marker,
                        Some(part),
                        HIDDEN_ROWS_PER_WRITE_MAX,
                    )? != MemberSearch::Found;
                is_new.then(|| marker.set_ttl(expires_at))
            }
            (Some(collection), TtlTarget::Record) => {
                let marker = Self::marker(workspace, &record, collection)?;
                let search = self.find_member(workspace, &record, &marker, None, HIDDEN_ROWS_MAX)?;
                // Members remain in an expired collection only if the TTL reached their region late.
                let (exists, preceding) = if marker.has_expired(self.now) {
                    (search == MemberSearch::Found, marker.restart(self.now))
                } else {
                    (
                        search != MemberSearch::NotFound,
                        marker.cancel_premature_restarts(self.now),
                    )
                };
                if let Some(delta) = preceding.filter(|_| exists) {
                    self.push(workspace, record.clone(), delta)?;
                }
                let marker = Self::marker(workspace, &record, collection)?;
                exists.then(|| marker.set_ttl(expires_at))
            }
            (None, _) => match self.renewal(workspace.row(&record.clone().row())?, request) {
                Ok(delta) => delta,
                Err(rejection) => return Ok(Err(rejection)),
            },
        };
        let version = delta
            .map(|delta| self.push(workspace, record.clone(), delta))
            .transpose()?;
        if let (Some(collection), TtlTarget::Part(_)) = (Collection::for_type(record.record_type), target)
            && version.is_some()
        {
            self.cover_writes(workspace, &record, collection)?;
        }
        Ok(Ok(Applied {
            version,
            tag: self.tag_after(workspace, request)?,
            effect: WriteEffect::Written,
        }))
    }

    /// Returns the delta that changes the TTL of a single-row record, or `None` if it is absent.
    fn renewal(&self, row: Option<&Row>, request: &WriteRequest) -> Result<Option<Delta>, WriteRejection> {
        let expires_at = request.expires_at;
        match row {
            Some(Row::Register(register)) => register.renew(self.now, expires_at),
            Some(Row::Counter(counter)) => Ok(counter.renew(self.now, expires_at)),
            Some(row @ Row::Flag(_)) => {
                let visible = row.visible_at(self.now, None);
                let Row::Flag(flag) = &*visible else {
                    return Ok(None);
                };
                let put = Delta::FlagPut {
                    enabled: flag.is_enabled(),
                };
                Ok(visible.has_value().then(|| put.until(expires_at)))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether a collection has a visible member, including pending changes.
    fn has_members<S: RowSource>(
        &self,
        workspace: &Workspace<'_, S>,
        record: &RecordId,
        marker: &DropMarker,
        rows_max: usize,
    ) -> Result<bool, S::Error> {
        Ok(self.find_member(workspace, record, marker, None, rows_max)? != MemberSearch::NotFound)
    }

    /// Searches the pending changes and up to `rows_max` stored rows for a visible member other than
    /// `ignored`.
    fn find_member<S: RowSource>(
        &self,
        workspace: &Workspace<'_, S>,
        record: &RecordId,
        marker: &DropMarker,
        ignored: Option<&SubKey>,
        rows_max: usize,
    ) -> Result<MemberSearch, S::Error> {
        let is_match = |part: Option<&SubKey>, row: &Row| {
            part != ignored && row.visible_at(self.now, Some(marker)).has_value()
        };
        let pending = workspace.overlay.rows.range(record.clone().row()..);
        let mut pending = pending.take_while(|(id, _)| id.record == *record);
        if pending.any(|(id, entry)| {
            entry
                .after
                .as_ref()
                .is_some_and(|row| is_match(id.sub_key.as_ref(), row))
        }) {
            return Ok(MemberSearch::Found);
        }
        let mut after = None;
        for _ in 0..rows_max {
            let Some((part, row)) = workspace.source.next_row(record, after.as_ref())? else {
                return Ok(MemberSearch::NotFound);
            };
            let is_pending = workspace
                .overlay
                .rows
                .contains_key(&record.clone().sub_row(part.clone()));
            if !is_pending && is_match(Some(&part), &row) {
                return Ok(MemberSearch::Found);
            }
            after = Some(part);
        }
        Ok(MemberSearch::TooManyHiddenRows)
    }
}
