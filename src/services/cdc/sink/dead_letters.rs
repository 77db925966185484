//! The dead-letter queue of each sink, which is replicated to all regions in `_iam`.
//!
//! A dead letter never contains a record's value. A replayed change event carries the current value
//! instead, so a replay neither reverts a later change nor discloses erased data.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_cluster::tables::SystemTable;
use atoll_core::format::LogRequest;
use atoll_core::format::keys::RowKey;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{PartitionId, RegionId, SinkName, Tenant};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::services::{Event, FailureKind, Selector};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::ReadError;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cdc::sink::destination::{Destination, SendError};
use crate::cdc::sink::message::SinkMessage;
use crate::cdc::sink::service::SinkService;

/// Maximum number of dead letters per sink and tenant. Further rejected events are retried.
const LETTERS_MAX: usize = 10_000;
/// Minimum interval between counts by tenant, which read every dead letter.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(10);
/// Number of dead letters that a count holds in memory.
const RECOUNT_PAGE_SIZE: usize = 500;
/// Time after which a dead letter is deleted, which is the maximum retention of Amazon SQS.
const RETENTION: Duration = Duration::from_secs(14 * 24 * 3600);
/// Time after which a replay request starts no further deliveries.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(2);

/// An event that its destination kept rejecting, or a notice that events were lost.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeadLetterRecord {
    /// Sorts by the timestamp of the event.
    pub id: String,
    pub region: RegionId,
    pub failed_at: WallTime,
    pub reason: String,
    pub message_id: String,
    /// The event without its value. `None` for a notice.
    pub event: Option<Event>,
    /// The JSON text of an S3 notification.
    pub notification: Option<Bytes>,
}

impl DeadLetterRecord {
    pub(super) fn new(message: &SinkMessage, region: RegionId, reason: String, failed_at: WallTime) -> Self {
        let timestamp = message.event.change.map(|change| change.hlc).unwrap_or_default();
        let suffix = blake3::hash(format!("{region}:{}", message.id).as_bytes()).to_hex();
        Self {
            id: format!("{timestamp}-{}", &suffix[..12]),
            region,
            failed_at,
            reason,
            message_id: message.id.clone(),
            event: Some(Event {
                value: None,
                ..message.event.clone()
            }),
            notification: message.is_notification.then(|| message.body.clone()),
        }
    }

    pub(super) fn for_gap(region: RegionId, partition: PartitionId, failed_at: WallTime) -> Self {
        Self {
            id: format!("gap-{region}-{partition}"),
            region,
            failed_at,
            reason: format!(
                "events of partition {partition} may have been lost, because the log was truncated or \
                 the region resynced: reconcile the receiver with a listing, then discard this notice"
            ),
            message_id: String::new(),
            event: None,
            notification: None,
        }
    }
}

/// The dead letters, by sink and ID.
const DEAD_LETTERS: SystemTable<(SinkName, String), DeadLetterRecord> =
    SystemTable::new("dead-letter:", |(sink, id)| format!("{sink}:{id}"));

/// Enforces the limit on each tenant's dead letters.
#[derive(Default)]
pub(super) struct LetterCounts {
    by_tenant: BTreeMap<Option<Tenant>, usize>,
    /// Differs from the stored number after a replay, an expiration or a write by another region.
    total: usize,
    counted_at: Option<Instant>,
}

impl LetterCounts {
    /// Counts a new dead letter. Returns `false` if the tenant has reached its limit.
    pub(super) fn admit(&mut self, tenant: Option<Tenant>) -> bool {
        let count = self.by_tenant.entry(tenant).or_default();
        if *count >= LETTERS_MAX {
            return false;
        }
        *count += 1;
        self.total += 1;
        true
    }

    /// Corrects the counts if they may be outdated. Returns the number of stored dead letters.
    pub(super) async fn refresh(
        &mut self,
        sinks: &SinkService,
        sink: SinkName,
    ) -> Result<usize, RequestError> {
        let total = sinks.count_dead_letters(sink).await?;
        // A tenant at its limit may have been dropped.
        let is_current = total == self.total && self.by_tenant.values().all(|count| *count < LETTERS_MAX);
        if is_current || self.counted_at.is_some_and(|at| at.elapsed() < RECOUNT_INTERVAL) {
            return Ok(total);
        }
        self.by_tenant.clear();
        let mut after: Option<String> = None;
        loop {
            let page = sinks
                .dead_letters(sink, None, after.as_deref(), RECOUNT_PAGE_SIZE)
                .await?;
            let Some(last) = page.last() else { break };
            after = Some(last.id.clone());
            for letter in &page {
                let Some(event) = &letter.event else { continue };
                let tenant = event.row.record.namespace.tenant();
                let generation = tenant.map(|tenant| sinks.namespaces.tenant_generation(tenant));
                if letter.failed_at >= generation.unwrap_or_default().wall() {
                    *self.by_tenant.entry(tenant).or_default() += 1;
                }
            }
        }
        self.total = total;
        self.counted_at = Some(Instant::now());
        Ok(total)
    }
}

impl SinkService {
    pub(super) async fn store_dead_letter(
        &self,
        sink: SinkName,
        letter: DeadLetterRecord,
    ) -> Result<(), RequestError> {
        let write = DEAD_LETTERS
            .put(&(sink, letter.id.clone()), &letter)
            .expiring_at(Some(letter.failed_at.plus(RETENTION)));
        self.iam.write(write).await
    }

    pub async fn count_dead_letters(&self, sink: SinkName) -> Result<usize, RequestError> {
        self.read(move |store| DEAD_LETTERS.count(store, &format!("{sink}:")))
            .await
    }

    /// Returns the dead letter `only`, or else up to `limit` dead letters after `after`, oldest first.
    pub async fn dead_letters(
        &self,
        sink: SinkName,
        only: Option<&str>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<DeadLetterRecord>, RequestError> {
        self.config(sink)?;
        let after = after.map(|after| (sink, after.to_owned()));
        let Some(id) = only else {
            return self
                .read(move |store| {
                    DEAD_LETTERS.page(store, &format!("{sink}:"), after.as_ref(), limit, &|_| true)
                })
                .await;
        };
        let key = (sink, id.to_owned());
        let found = self.read(move |store| DEAD_LETTERS.get(store, &key)).await?;
        Ok(vec![found.ok_or_else(|| {
            RequestError::NotFound(format!("sink {sink} has no dead letter {id:?}"))
        })?])
    }

    pub async fn discard(&self, sink: SinkName, letters: &[DeadLetterRecord]) -> Result<(), RequestError> {
        if letters.is_empty() {
            return Ok(());
        }
        self.iam
            .write_all(
                letters
                    .iter()
                    .map(|letter| DEAD_LETTERS.delete(&(sink, letter.id.clone())))
                    .collect(),
            )
            .await
    }

    /// Sends dead letters again, in order, and deletes the accepted letters. Returns the results
    /// of as many letters as fit in one request. Once the destination is unavailable for a tenant,
    /// that tenant's remaining letters fail without being sent.
    pub async fn replay(
        &self,
        sink: SinkName,
        letters: &[DeadLetterRecord],
    ) -> Result<Vec<Result<(), String>>, RequestError> {
        let config = self.config(sink)?;
        let started = Instant::now();
        let mut destinations = BTreeMap::new();
        let mut results = Vec::new();
        let mut unavailable: BTreeMap<(RegionId, Option<Tenant>), String> = BTreeMap::new();
        for letter in letters {
            let tenant = letter
                .event
                .as_ref()
                .and_then(|event| event.row.record.namespace.tenant());
            if letter.event.is_some()
                && let Some(reason) = unavailable.get(&(letter.region, tenant))
            {
                results.push(Err(reason.clone()));
                continue;
            }
            if !results.is_empty() && started.elapsed() > REPLAY_TIME_MAX {
                break;
            }
            let destination = destinations
                .entry(letter.region)
                .or_insert_with(|| Destination::new(self, config.clone(), letter.region));
            results.push(match self.message_of(letter).await? {
                None => Err(letter.reason.clone()),
                Some(message) => match destination.send(&message).await {
                    Ok(()) => Ok(self.discard(sink, std::slice::from_ref(letter)).await?),
                    Err(SendError {
                        kind: FailureKind::Unavailable,
                        reason,
                    }) => {
                        let reason = format!("sink {sink} is unavailable ({reason}): replay again later");
                        unavailable.insert((letter.region, tenant), reason.clone());
                        Err(reason)
                    }
                    Err(error) => {
                        inject_bug!(
                            ReplayDiscardsRejected,
                            self.discard(sink, std::slice::from_ref(letter)).await?
                        );
                        Err(error.reason)
                    }
                },
            });
        }
        Ok(results)
    }

    async fn message_of(&self, letter: &DeadLetterRecord) -> Result<Option<SinkMessage>, RequestError> {
        let Some(mut event) = letter.event.clone() else {
            return Ok(None);
        };
        if let Some(body) = letter.notification.clone() {
            return Ok(Some(SinkMessage {
                id: letter.message_id.clone(),
                body,
                event,
                is_notification: true,
            }));
        }
        let record = &event.row.record;
        let partition = partition_of(&record.namespace, &record.key, self.identity.partitions);
        let selector = Selector {
            namespace: record.namespace.clone(),
            prefix: record.key.to_string(),
            record_type: Some(record.record_type),
        };
        let page = self
            .log
            .request(
                partition,
                LogRequest::Scan(selector, RowKey::encode(partition, &event.row).into()),
            )
            .await?;
        event.value = page
            .events
            .into_iter()
            .find(|current| current.row == event.row)
            .and_then(|current| current.value);
        Ok(SinkMessage::for_change(
            letter.message_id.clone(),
            event,
            self.placement,
        ))
    }

    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RequestError> {
        self.log.catch_up_with_system_records().await?;
        Ok(self.log.database.run(read).await??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tenant_has_its_own_limit() {
        let mut counts = LetterCounts::default();
        for tenant in ["acme".parse::<Tenant>().ok(), "globex".parse().ok(), None] {
            assert!((0..LETTERS_MAX).all(|_| counts.admit(tenant)));
            assert!(!counts.admit(tenant));
        }
    }
}
