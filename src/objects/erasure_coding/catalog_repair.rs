//! Repairs a catalog in which single entries are corrupt or missing (decision 0096).
//!
//! A pack with an unusable record is removed from the catalog, so that the sweepers adopt it again.

use atoll_core::format::keys::packs as keys;
use atoll_core::model::objects::{Pack, PackChange, PackId, PackState};
use atoll_core::model::{RequestError, limits};

use crate::erasure_coding::orphans::Orphans;

/// Checks this node's part of the catalog, and repairs all replicas.
pub(crate) async fn run(orphans: &Orphans<'_>) -> Result<(), RequestError> {
    let region = orphans.region;
    region.catch_up().await?;
    let mut range = keys::full_range();
    range.to = keys::slot_range(u8::MAX).to;
    loop {
        let rest = range.clone();
        let corrupt = region.catalog(move |catalog| catalog.corrupt_keys(&rest)).await?;
        let Some(last) = corrupt.last() else { break };
        range.from = [last.as_slice(), &[0]].concat();
        let rows = corrupt
            .iter()
            .map(|key| keys::without_slot(key).to_vec())
            .collect();
        discard(orphans, rows).await?;
    }
    let mut after = None;
    let mut unusable = Vec::new();
    let mut result = Ok(());
    while let Some(packs) = region.next_owned_page(&mut after).await? {
        if !region.chunks.has_packs() {
            discard(orphans, Vec::new()).await?;
        }
        for pack in &packs {
            let mut checked = Box::pin(check_pack(orphans, pack)).await;
            if matches!(checked, Ok(Entries::Reindexed)) {
                // Another change of the record may have preceded the repair.
                checked = Box::pin(check_pack(orphans, pack)).await;
            }
            match checked {
                Ok(Entries::Unusable) => unusable.push(keys::pack(pack.id)),
                Ok(Entries::Intact) => {}
                Ok(Entries::Reindexed) => {
                    let reason = format!("pack {} changed while it was indexed: try again", pack.id);
                    result = Err(RequestError::unavailable(reason));
                }
                Err(error) => result = Err(error),
            }
        }
    }
    for page in unusable.chunks(limits::CHUNK_PAGE_MAX) {
        discard(orphans, page.to_vec()).await?;
    }
    result
}

/// The state in which [`check_pack`] has found the catalog entries of a pack.
pub(crate) enum Entries {
    Intact,
    /// Needed chunks were missing from the index.
    Reindexed,
    /// The entries cannot be restored from the catalog itself.
    Unusable,
}

/// Restores the index entries of a listed pack if a row needs a chunk that has none.
pub(crate) async fn check_pack(orphans: &Orphans<'_>, pack: &Pack) -> Result<Entries, RequestError> {
    let id = pack.id;
    let read = orphans.region.catalog(move |catalog| {
        let contents = catalog.contents(id)?;
        Ok((catalog.unlocated(&contents)?, contents, catalog.pack(id)?))
    });
    let (unlocated, contents, current) = read.await?;
    let Some(pack) = current.filter(|_| !matches!(pack.state, PackState::Writing(_))) else {
        return Ok(Entries::Intact);
    };
    if contents.is_empty() {
        return Ok(Entries::Unusable);
    }
    let ids: Vec<_> = unlocated.iter().map(|(chunk, _)| *chunk).collect();
    // Fails unless the reachable nodes have the latest rows of all partitions.
    orphans.region.linearizable_survey(&ids).await?;
    if orphans.need(&unlocated).await?.missing.is_empty() {
        return Ok(Entries::Intact);
    }
    // Index entries must not move from intact packs to a lost pack.
    if pack.is_lost() {
        return Ok(Entries::Unusable);
    }
    orphans
        .adopt(pack.with_state(PackState::Active), contents)
        .await?;
    Ok(Entries::Reindexed)
}

async fn discard(orphans: &Orphans<'_>, keys: Vec<Vec<u8>>) -> Result<(), RequestError> {
    let region = orphans.region;
    if !region.describes_packs() {
        return Err(RequestError::unavailable(
            "the pack catalog has corrupt entries, which version 1.0 cannot remove: run `atoll \
             upgrade finalize`, and then `atoll storage rebuild`",
        ));
    }
    // With a wrong ID, the cold sweeper copies the needed chunks to the new directory.
    let former = orphans.quarantine.catalogs().await?.pop_last();
    let catalog = region.catalog_id().await.ok().or(former).unwrap_or(PackId(0));
    tracing::warn!(
        count = keys.len(),
        "removing corrupt entries from the pack catalog"
    );
    region.commit(PackChange::Discard { catalog, keys }).await?;
    region.conditions.losses.record();
    region.stats.sweeps.on_adopted();
    Ok(())
}
