//! Compares the cold store with the catalog, and adopts, quarantines or deletes unlisted objects.
//!
//! Each catalog has a directory, and the encryption of an object covers its path. Chunks in any
//! other directory are therefore recovered by copying them. A directory that this node cannot
//! attribute to its region may belong to another cluster, and is never modified.

use std::collections::BTreeSet;

use atoll_core::inject_bug;
use atoll_core::model::objects::{
    Chunk, Extent, HeldPack, Pack, PackContents, PackId, PackState, Remainder, SlotSet, Tier, UnknownKind,
};
use atoll_core::model::services::ownership::Tenure;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{ColdError, ColdTier};
use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::erasure_coding::custody::cold_share;
use crate::erasure_coding::orphans::{Held, Need, Orphans};
use crate::erasure_coding::region::{TIMEOUT, unavailable};
use crate::erasure_coding::writer::UPLOAD_TIMEOUT;

/// The directories whose objects a scan inspects. Each object costs one download.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Directories {
    OfRegion,
    All,
}

/// An object in the cold store.
#[derive(Clone, Copy)]
struct Object {
    catalog: PackId,
    id: PackId,
}

impl Object {
    fn parse(path: &str) -> Option<Self> {
        let mut names = path.rsplit('/');
        let id = PackId::parse(names.next()?)?;
        let catalog = PackId::parse(names.next()?)?;
        Some(Self { catalog, id })
    }
}

/// One scan of the engine's part of the cold store.
pub(crate) struct ColdSweep<'a> {
    orphans: &'a Orphans<'a>,
    cold: &'a ColdTier,
    directories: Directories,
    /// The IDs of the region's former catalogs.
    former: BTreeSet<PackId>,
    /// The slots whose quarantined objects this node reports.
    share: SlotSet,
    held: Held,
    foreign: Held,
    active: Vec<PackId>,
}

impl<'a> ColdSweep<'a> {
    /// Scans the objects in `slots`, and sets `active` to the sorted IDs of the active packs among
    /// them if the listing is complete. A failure for one object does not end the scan.
    pub(crate) async fn run(
        orphans: &'a Orphans<'a>,
        directories: Directories,
        slots: SlotSet,
        active: &mut Option<Vec<PackId>>,
    ) -> Result<(), RequestError> {
        let Some(cold) = &orphans.reader.cold else {
            return Ok(());
        };
        let mut sweep = Self {
            orphans,
            cold,
            directories,
            former: orphans.quarantine.catalogs().await?,
            held: Held::default(),
            foreign: Held::default(),
            share: cold_share(orphans.region),
            active: Vec::new(),
        };
        let mut pages = cold.list(slots).ready_chunks(limits::CHUNK_PAGE_MAX);
        let mut result = Ok(());
        loop {
            let page = async { pages.next().await.unwrap_or_default().into_iter().collect() };
            let paths: Vec<String> = orphans.reader.on_cold(TIMEOUT, page).await.map_err(unavailable)?;
            if paths.is_empty() {
                break;
            }
            orphans.region.catch_up().await?;
            let objects: Vec<Object> = paths.iter().filter_map(|path| Object::parse(path)).collect();
            for object in sweep.record_listed(objects).await {
                if let Err(error) = Box::pin(sweep.resolve(object)).await {
                    sweep.held.add_within(sweep.share, object.id, 0);
                    result = Err(error);
                }
            }
        }
        // A partial scan must not restart the quarantine of the objects that it has omitted.
        if !slots.is_empty() && sweep.share.slots().all(|slot| slots.contains(slot)) {
            sweep
                .held
                .finish(UnknownKind::ColdObjects, orphans.quarantine)
                .await?;
            sweep
                .foreign
                .finish(UnknownKind::ForeignObjects, orphans.quarantine)
                .await?;
        }
        sweep.active.sort_unstable();
        *active = Some(sweep.active);
        result
    }

    /// Records the listed objects with one read of the catalog, and returns the remaining objects.
    async fn record_listed(&mut self, objects: Vec<Object>) -> Vec<Object> {
        let ids: Vec<PackId> = objects.iter().map(|object| object.id).collect();
        let read = self
            .orphans
            .region
            .catalog(move |catalog| Ok(catalog.totals()?.zip(catalog.packs_if_complete(&ids)?)));
        // After a failure, each object is read separately and reports its own error.
        let Ok(Some((totals, packs))) = read.await else {
            return objects;
        };
        let mut remaining = Vec::new();
        for (object, pack) in objects.into_iter().zip(packs) {
            match pack.filter(|_| object.catalog == totals.id) {
                Some(pack) => self.active.extend(pack.is_active().then_some(pack.id)),
                None => remaining.push(object),
            }
        }
        remaining
    }

    async fn is_in_current_directory(&self, object: Object) -> Result<bool, RequestError> {
        let totals = self.orphans.region.catalog(|catalog| catalog.totals()).await?;
        Ok(totals.is_some_and(|totals| totals.id == object.catalog))
    }

    async fn resolve(&mut self, object: Object) -> Result<(), RequestError> {
        let orphans = self.orphans;
        if self.is_in_current_directory(object).await? {
            if let Some(pack) = orphans
                .region
                .catalog(move |catalog| catalog.pack(object.id))
                .await?
            {
                self.active.extend(pack.is_active().then_some(pack.id));
                return Ok(());
            }
        } else if !self.former.contains(&object.catalog) {
            return self.resolve_foreign(object).await;
        }
        let kind = UnknownKind::ColdObjects;
        let contents = self.contents(kind, object).await?;
        let need = orphans.need(&contents).await?;
        if !need.missing.is_empty() {
            inject_bug!(SkipColdAdoption, return Ok(()));
            orphans.continue_catalog(object.catalog).await?;
            if self.is_in_current_directory(object).await? && !orphans.is_deleted(object.id).await? {
                let pack = Pack {
                    id: object.id,
                    revision: 1,
                    tier: Tier::Cold,
                    state: PackState::Active,
                    is_moving: false,
                    stripe: None,
                };
                return orphans.adopt(pack, contents).await;
            }
            self.copy(object, &need).await?;
        }
        let described = (!contents.is_empty()).then_some((&contents, &need));
        if Box::pin(orphans.may_delete(kind, object.id, described)).await?
            && self.is_authorized(object, &need).await?
        {
            let path = self.cold.path(object.catalog, object.id);
            let removed = orphans
                .reader
                .on_cold(TIMEOUT, self.cold.store.remove(&path))
                .await;
            return removed.map_err(unavailable);
        }
        let bytes = contents.last().map_or(0, |(_, extent)| extent.range().end);
        self.held.add_within(self.share, object.id, bytes.into());
        Ok(())
    }

    /// Returns whether an unneeded object may be deleted, given that this cluster may be a clone.
    async fn is_authorized(&self, object: Object, need: &Need) -> Result<bool, RequestError> {
        let orphans = self.orphans;
        let tenure = orphans.reader.on_cold(TIMEOUT, self.cold.store.prove()).await;
        let is_authorized = match tenure.map_err(unavailable)? {
            Tenure::Confirmed => true,
            Tenure::Provisional { .. } => {
                orphans
                    .quarantine
                    .hold(UnknownKind::ColdObjects, object.id)
                    .await?
            }
            Tenure::Inherited => false,
        };
        if !is_authorized && orphans.has_erased_chunks(need) {
            *orphans.remainder.lock() = Remainder::Unconfirmed;
        }
        Ok(is_authorized)
    }

    async fn resolve_foreign(&mut self, object: Object) -> Result<(), RequestError> {
        self.foreign.add_within(self.share, object.id, 0);
        *self.orphans.remainder.lock() = Remainder::Foreign(self.cold.catalog_directory(object.catalog));
        if self.directories == Directories::OfRegion {
            return Ok(());
        }
        // The object may be encrypted with the key of another cluster.
        let Ok(contents) = self.contents(UnknownKind::ForeignObjects, object).await else {
            return Ok(());
        };
        let need = self.orphans.need(&contents).await?;
        if need.missing.is_empty() {
            return Ok(());
        }
        self.copy(object, &need).await
    }

    /// Returns the intact chunks of an object, and starts its quarantine.
    async fn contents(&self, kind: UnknownKind, object: Object) -> Result<PackContents, RequestError> {
        let quarantine = self.orphans.quarantine;
        let held = quarantine.get(kind, object.id).await?;
        let since = held.as_ref().map_or_else(|| quarantine.now(), |held| held.since);
        if let Some(contents) = held.and_then(|held| held.contents) {
            return Ok(contents);
        }
        let chunks = self.download(object).await?;
        let contents: PackContents = chunks
            .iter()
            .map(|(chunk, extent)| (chunk.id(), *extent))
            .collect();
        let held = HeldPack {
            since,
            contents: Some(contents.clone()).filter(|contents| !contents.is_empty()),
        };
        quarantine.put(kind, object.id, &held).await;
        Ok(contents)
    }

    async fn download(&self, object: Object) -> Result<Vec<(Chunk, Extent)>, RequestError> {
        let path = self.cold.path(object.catalog, object.id);
        match timeout(UPLOAD_TIMEOUT, self.cold.store.read_all(&path)).await {
            Ok(Err(ColdError::Missing(_))) => Ok(Vec::new()),
            Ok(read) => read.map_err(unavailable),
            Err(_) => Err(RequestError::unavailable(format!(
                "the download of the cold object {path} timed out"
            ))),
        }
    }

    async fn copy(&self, object: Object, need: &Need) -> Result<(), RequestError> {
        let mut chunks: Vec<Chunk> = self
            .download(object)
            .await?
            .into_iter()
            .map(|(chunk, _)| chunk)
            .collect();
        chunks.retain(|chunk| need.missing.contains(&chunk.id()));
        if self
            .orphans
            .copy(object.id, Tier::Cold, chunks.clone())
            .await
            .is_ok()
        {
            return Ok(());
        }
        // The store is read-only until this cluster has claimed it.
        self.orphans.copy(object.id, Tier::Warm, chunks).await
    }
}
