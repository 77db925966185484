//! Divides the chunks of packs into live chunks and garbage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::objects::{
    ChunkId, ChunkOwner, ChunkRelease, Demand, Extent, Pack, PackContents, PackId, Stripe,
};

use crate::erasure_coding::region::PackRegion;
use crate::erasure_coding::survey::{self, Finding, SurveyConsistency};

/// A pack, and the region's demand for its chunks.
pub(super) struct Inspection {
    pub(super) pack: Pack,
    /// Size of all chunks in the pack.
    pub(super) stored_bytes: u64,
    /// The chunks for which this pack is the indexed location.
    pub(super) chunks: Vec<(ChunkId, Extent, Demand)>,
    /// The chunks in `chunks` that no node uses, each with the time since its release if known.
    pub(super) garbage: BTreeMap<ChunkId, Option<Duration>>,
    /// Owners of the chunks that no node uses, whether or not they are indexed.
    pub(super) garbage_owners: BTreeSet<ChunkOwner>,
    /// The chunks that are kept only because a lost manifest may list them.
    pub(super) possibly_listed: Vec<ChunkId>,
}

impl Inspection {
    pub(super) fn physical_bytes(&self) -> u64 {
        self.pack
            .stripe
            .as_ref()
            .map_or(self.stored_bytes, Stripe::physical_bytes)
    }

    /// Returns the size of the garbage whose age satisfies `filter`.
    pub(super) fn garbage_bytes(&self, filter: impl Fn(Option<Duration>) -> bool) -> u64 {
        let matching = self
            .chunks
            .iter()
            .filter(|(id, ..)| self.garbage.get(id).is_some_and(|age| filter(*age)));
        matching.map(|(_, extent, _)| u64::from(extent.stored_len)).sum()
    }

    /// Returns the time since the last release, or `None` if some garbage has no release record.
    pub(super) fn garbage_age(&self) -> Option<Duration> {
        self.garbage
            .values()
            .try_fold(Duration::MAX, |youngest, age| Some(youngest.min((*age)?)))
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &(ChunkId, Extent, Demand)> + Clone {
        self.chunks.iter().filter(|(_, _, demand)| is_live(demand))
    }
}

pub(super) fn is_live(demand: &Demand) -> bool {
    demand.is_referenced() || demand.needs_pack
}

/// The catalog entries of a pack.
pub(super) struct PackListing {
    all: PackContents,
    /// The chunks for which the pack is the indexed location.
    pub(super) indexed: PackContents,
}

impl PackListing {
    pub(super) fn is_fully_indexed(&self) -> bool {
        self.indexed.len() == self.all.len()
    }
}

/// Returns all chunks of a pack, and the chunks for which it is the indexed location.
pub(super) async fn contents(region: &PackRegion, id: PackId) -> Result<PackListing, RequestError> {
    let read = region.catalog(move |catalog| {
        let contents = catalog.contents(id)?;
        catalog.indexed(id, &contents).map(|indexed| PackListing {
            all: contents,
            indexed,
        })
    });
    read.await
}

/// Surveys the chunks of several packs together.
pub(super) async fn inspect(region: &PackRegion, packs: Vec<Pack>) -> Result<Vec<Inspection>, RequestError> {
    let mut listed = Vec::new();
    for pack in packs {
        listed.push((contents(region, pack.id).await?, pack));
    }
    inspect_listed(region, listed).await
}

/// Like [`inspect`], but omits the packs that have no chunk of `owners`.
pub(super) async fn inspect_for(
    region: &PackRegion,
    packs: Vec<Pack>,
    owners: &BTreeSet<ChunkOwner>,
) -> Result<Vec<Inspection>, RequestError> {
    let mut selected = Vec::new();
    for pack in packs {
        let id = pack.id;
        let chunks = region.catalog(move |catalog| catalog.contents(id)).await?;
        if chunks.iter().any(|(chunk, _)| owners.contains(&chunk.owner())) {
            selected.push(pack);
        }
    }
    inspect(region, selected).await
}

/// Like [`inspect`], given the result of [`contents`] for each pack.
pub(super) async fn inspect_listed(
    region: &PackRegion,
    listed: Vec<(PackListing, Pack)>,
) -> Result<Vec<Inspection>, RequestError> {
    let ids: Vec<ChunkId> = listed
        .iter()
        .flat_map(|(listing, _)| &listing.all)
        .map(|(id, _)| *id)
        .collect();
    let mut findings = survey::run(region, &ids, SurveyConsistency::Eventual)
        .await?
        .into_iter();
    let inspections = listed.into_iter().map(|(PackListing { all, indexed }, pack)| {
        let mut indexed = indexed.into_iter().peekable();
        let mut inspection = Inspection {
            pack,
            stored_bytes: all.iter().map(|(_, extent)| u64::from(extent.stored_len)).sum(),
            chunks: Vec::new(),
            garbage: BTreeMap::new(),
            garbage_owners: BTreeSet::new(),
            possibly_listed: Vec::new(),
        };
        for ((id, extent), finding) in all.into_iter().zip(&mut findings) {
            let Finding {
                demand,
                release,
                may_be_listed,
            } = finding;
            inspection.possibly_listed.extend(may_be_listed.then_some(id));
            inspection
                .garbage_owners
                .extend((!is_live(&demand)).then(|| id.owner()));
            if indexed.next_if_eq(&(id, extent)).is_some() {
                inspection.chunks.push((id, extent, demand));
                if !is_live(&demand) {
                    inspection.garbage.insert(id, release.map(ChunkRelease::age));
                }
            }
        }
        inspection
    });
    Ok(inspections.collect())
}
