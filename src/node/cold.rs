//! Opens the region's cold tier, and validates new settings for it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::objects::{ChunkId, ChunkScope, Tier};
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{ColdError, ColdTier};
use atoll_services::backup::{OwnedColdStore, S3ColdStore, system_io};
use atoll_storage::PackCatalog;
use atoll_storage::partition::ReadError;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::time::timeout;

use crate::options::NodeOptions;
use crate::ports::NodePorts;
use crate::start_error::StartError;

/// File in the data directory with a hash of the settings that last passed the check.
const CHECKED_FILE: &str = "cold-tier";
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks the cold tier, if the region has one. `stores` holds the catalogs of the node's engines,
/// each with its copy of a placement, or `None` for the global engine.
///
/// The store is contacted only if its settings have changed, so an outage cannot prevent a restart.
pub(super) async fn validate(
    cluster: &ClusterConfig,
    options: &NodeOptions,
    stores: &[(Option<CopyId>, Arc<dyn Store>)],
) -> Result<(), StartError> {
    let Some(config) = &cluster.region(&options.region)?.cold else {
        for (_, store) in stores {
            if unless_corrupt(PackCatalog::local(store.as_ref()).totals())?
                .is_some_and(|totals| totals.cold_packs > 0)
            {
                return Err(StartError::ColdTierInUse);
            }
        }
        return Ok(());
    };
    let store = S3ColdStore::open(&system_io(), &config.target, cluster.cluster, options.region).await?;
    let tier = ColdTier::new(Arc::new(store));
    let key = tokio::fs::read(config.target.key_file.as_deref().unwrap_or(Path::new(""))).await;
    let mut settings = blake3::Hasher::new();
    settings
        .update(format!("{:?}", config.target).as_bytes())
        .update(&key.unwrap_or_default());
    let hash = settings.finalize().to_string();
    let file = options.data.join(CHECKED_FILE);
    if tokio::fs::read_to_string(&file).await.ok().as_ref() != Some(&hash) {
        let mut samples = Vec::new();
        for (copy, store) in stores {
            let tier = copy.map_or_else(|| tier.clone(), |copy| tier.for_placement(copy));
            samples.extend(unless_corrupt(sample(&tier, store.as_ref()))?);
        }
        let checked = timeout(CHECK_TIMEOUT, check(&tier, options.node, samples)).await;
        checked
            .map_err(|_| ColdError::Unavailable(format!("{} does not respond", config.target.location)))??;
        // Without the file, the next start repeats the check.
        let _ = tokio::fs::write(file, hash).await;
    }
    Ok(())
}

/// Gives the node's ports the configured cold store, which all of its engines share. The store
/// is read-only until it is [claimed](OwnedColdStore::claim).
pub(super) async fn attach(
    cluster: &ClusterConfig,
    region: RegionId,
    ports: &mut NodePorts,
) -> Result<Option<Arc<OwnedColdStore>>, StartError> {
    let Some(config) = &cluster.region(&region)?.cold else {
        return Ok(None);
    };
    let store = S3ColdStore::open(&ports.backup_io, &config.target, cluster.cluster, region).await?;
    let store = Arc::new(OwnedColdStore::new(store));
    ports.cold = Some(ColdTier::new(Arc::<OwnedColdStore>::clone(&store)));
    Ok(Some(store))
}

/// Ignores a corrupt entry of the catalog, which only a running node can rebuild.
fn unless_corrupt<T>(read: Result<Option<T>, ReadError>) -> Result<Option<T>, ReadError> {
    match read {
        Err(ReadError::Decode(_)) => Ok(None),
        read => read,
    }
}

/// The path of a cold pack, and the range of one of its chunks.
type Sample = (String, std::ops::Range<u32>);

fn sample(tier: &ColdTier, store: &dyn Store) -> Result<Option<Sample>, ReadError> {
    let catalog = PackCatalog::partial(store);
    let mut after = None;
    let Some(totals) = catalog.totals()?.filter(|totals| totals.cold_packs > 0) else {
        return Ok(None);
    };
    loop {
        let page = catalog.page(after)?;
        if let Some(pack) = page
            .iter()
            .find(|pack| pack.tier == Tier::Cold && pack.is_active())
        {
            let first = catalog.contents(pack.id)?.into_iter().next();
            return Ok(first.map(|(_, extent)| (tier.path(totals.id, pack.id), extent.range())));
        }
        let Some(last) = page.last() else { return Ok(None) };
        after = Some(last.id);
    }
}

/// Tries every operation that the tier needs, and checks that existing data is still readable.
async fn check(tier: &ColdTier, node: NodeId, existing: Vec<Sample>) -> Result<(), ColdError> {
    for (path, range) in existing {
        tier.store.read(&path, range).await?;
    }
    let path = format!("check/{node}");
    let bytes = Bytes::from_static(b"check");
    let chunks = vec![(ChunkId::new(ChunkScope::default(), &bytes), bytes)];
    let written = tier.store.put(&path, chunks).await.map_err(|error| match error {
        ColdError::Missing(url) => ColdError::Unavailable(format!("cannot write {url}: create the bucket")),
        other => other,
    });
    for range in written? {
        tier.store.read(&path, range).await?;
    }
    tier.store.list("check").try_next().await?;
    tier.store.remove(&path).await
}
