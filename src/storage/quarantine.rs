//! Measures how long unknown data has been in quarantine on this node (decision 0096).
//!
//! Only running time counts, so neither a wrong wall clock nor an outage shortens the period. A lost
//! write or a restored snapshot can only extend it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{KeyRange, quarantine as keys};
use atoll_core::format::packs::{decode, encode};
use atoll_core::model::RequestError;
use atoll_core::model::objects::{Amount, HeldPack, PackId, UnknownKind, Uptime};
use atoll_core::model::time::Tick;
use atoll_runtime::env::Clock;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use parking_lot::Mutex;

use crate::database::Database;
use crate::partition::{ReadError, read_value, scan};

/// The quarantine of one engine on this node.
pub struct QuarantineStore {
    database: Database,
    clock: Arc<dyn Clock>,
    period: Duration,
    started: Tick,
    /// The uptime at `started`.
    base: Mutex<Uptime>,
    amounts: Mutex<BTreeMap<UnknownKind, Amount>>,
}

impl QuarantineStore {
    pub(super) fn new(database: Database, clock: Arc<dyn Clock>, period: Duration) -> Self {
        let stored = read_value(
            database.store.as_ref(),
            Family::Chunks,
            &keys::UPTIME,
            decode::<Uptime>,
        );
        Self {
            base: Mutex::new(stored.ok().flatten().unwrap_or_default()),
            started: clock.tick(),
            amounts: Mutex::default(),
            database,
            clock,
            period,
        }
    }

    /// Returns the time since the engine started.
    fn running_for(&self) -> Duration {
        self.clock.tick().duration_since(self.started)
    }

    pub fn now(&self) -> Uptime {
        self.base.lock().plus(self.running_for())
    }

    /// Returns whether a quarantine that started at `since` is over.
    pub(crate) fn has_expired(&self, since: Uptime) -> bool {
        since.plus(self.period) <= self.now()
    }

    /// Ends every quarantine that has already started.
    pub fn expire_all(&self) {
        let mut base = self.base.lock();
        *base = base.plus(self.period);
    }

    /// Stores the uptime, so that a restart continues the periods.
    pub async fn save_uptime(&self) {
        self.write(&keys::UPTIME, Some(&encode(&self.now()))).await;
    }

    /// Returns the amounts that the latest scans found.
    pub fn amounts(&self) -> BTreeMap<UnknownKind, Amount> {
        self.amounts.lock().clone()
    }

    /// Records the result of a scan.
    pub fn set_amount(&self, kind: UnknownKind, amount: Amount) {
        let previous = self.amounts.lock().insert(kind, amount).unwrap_or_default();
        if amount.count > previous.count {
            tracing::warn!(
                %kind, count = amount.count, bytes = amount.bytes,
                "keeping unknown object data in quarantine; see `atoll storage status`"
            );
        }
    }

    pub async fn get(&self, kind: UnknownKind, id: PackId) -> Result<Option<HeldPack>, RequestError> {
        let read = move |store: &dyn Store| {
            read_value(store, Family::Chunks, &keys::held(kind, id), decode::<HeldPack>)
        };
        Ok(self.database.run(read).await??)
    }

    pub async fn put(&self, kind: UnknownKind, id: PackId, held: &HeldPack) {
        self.save_uptime().await;
        self.write(&keys::held(kind, id), Some(&encode(held))).await;
    }

    /// Starts the quarantine of a pack, unless it has started. Returns whether it is over.
    pub async fn hold(&self, kind: UnknownKind, id: PackId) -> Result<bool, RequestError> {
        if let Some(held) = self.get(kind, id).await? {
            return Ok(self.has_expired(held.since));
        }
        let held = HeldPack {
            since: self.now(),
            contents: None,
        };
        self.put(kind, id, &held).await;
        Ok(false)
    }

    pub async fn remove(&self, kind: UnknownKind, id: PackId) {
        self.write(&keys::held(kind, id), None).await;
    }

    pub async fn held(&self, kind: UnknownKind) -> Result<BTreeSet<PackId>, RequestError> {
        self.ids_in(keys::all_held(kind)).await
    }

    /// Returns the IDs of the pack catalogs that this node has had.
    pub async fn catalogs(&self) -> Result<BTreeSet<PackId>, RequestError> {
        self.ids_in(keys::catalogs()).await
    }

    pub async fn add_catalog(&self, id: PackId) -> Result<(), RequestError> {
        if !self.catalogs().await?.contains(&id) {
            self.write(&keys::catalog(id), Some(&[])).await;
        }
        Ok(())
    }

    async fn ids_in(&self, range: KeyRange) -> Result<BTreeSet<PackId>, RequestError> {
        let read = move |store: &dyn Store| -> Result<_, ReadError> {
            let mut ids = BTreeSet::new();
            scan(store, Family::Chunks, &range, |key, _| {
                ids.extend(keys::decode_id(key));
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(ids)
        };
        Ok(self.database.run(read).await??)
    }

    /// Writes or deletes a key. The next scan repeats a failed write.
    async fn write(&self, key: &[u8], value: Option<&[u8]>) {
        let mut set = WriteSet::new();
        match value {
            Some(value) => set.put(Family::Chunks, key, value),
            None => set.delete(Family::Chunks, key),
        }
        if let Err(error) = self.database.commit(set, Durability::Deferred).await {
            tracing::debug!(%error, "failed to update the quarantine");
        }
    }
}
