//! Procedures within one region, as `docs/operations/` prescribes them.
//!
//! Procedures overlap freely, except that no two of them work on the same machine.

mod commands;
mod effects;
pub mod full_disks;
pub mod lost_writes;
mod machines;
pub mod membership;
pub mod replacement;
pub mod restarts;
pub mod rollback;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::swarm::{Activity, Context};
use crate::world::site::Site;
use crate::world::{Membership, World};

/// Approximate time before each run of a procedure.
const PAUSE: Duration = Duration::from_secs(3);
/// Interval between polls, and between the attempts of an optional step.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of attempts after which the operator gives up a procedure that has not changed anything.
const ATTEMPTS_MAX: u32 = 20;

type Steps = for<'a> fn(&'a Context, RegionId) -> BoxFuture<'a, Result<(), String>>;

/// Repeats a procedure in random regions until the faults end.
struct Repeated(Steps);

#[async_trait]
impl Activity for Repeated {
    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            let region = context.random_region();
            in_region(context, region, self.0(context, region)).await?;
        }
        Ok(())
    }
}

/// Runs a procedure, and abandons it if its region leaves the cluster.
async fn in_region(
    context: &Context,
    region: RegionId,
    procedure: BoxFuture<'_, Result<(), String>>,
) -> Result<(), String> {
    let departure = async {
        while !members(context, region).await.is_empty() {
            context.sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = departure => Ok(()),
        result = procedure => if context.regions().contains(&region) { result } else { Ok(()) },
    }
}

/// Returns the members of a region, starting with a random member.
async fn members(context: &Context, region: RegionId) -> Vec<Site> {
    let mut sites = context.world(move |world| world.members_of(region)).await;
    let first = context.rng().index(sites.len().max(1));
    sites.rotate_left(first);
    sites
}

#[derive(Default)]
struct Claimed(Mutex<BTreeSet<Site>>);

/// The exclusive right to work on some machines.
struct Claim {
    claimed: Arc<Claimed>,
    sites: Vec<Site>,
}

impl Claim {
    /// Returns `None` if another procedure is working on one of the machines.
    fn new(context: &Context, sites: &[Site]) -> Option<Self> {
        let claimed = context.shared::<Claimed>();
        if sites.iter().any(|site| claimed.0.lock().contains(site)) {
            return None;
        }
        claimed.0.lock().extend(sites);
        Some(Self {
            claimed,
            sites: sites.to_vec(),
        })
    }

    /// Claims a machine if it is still a member.
    async fn member(context: &Context, site: Site) -> Option<Self> {
        let claim = Self::new(context, &[site])?;
        let is_member = move |world: &mut World| world.membership(site) == Membership::Member;
        context.world(is_member).await.then_some(claim)
    }

    /// Claims a random member of a region.
    async fn any_member(context: &Context, region: RegionId) -> Option<Self> {
        let sites = members(context, region).await;
        sites.into_iter().find_map(|site| Self::new(context, &[site]))
    }

    /// Claims all machines of a region, including its spares.
    async fn region(context: &Context, region: RegionId) -> Option<Self> {
        Self::new(
            context,
            &context.world(move |world| world.machines_of(region)).await,
        )
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claimed.0.lock().retain(|site| !self.sites.contains(site));
    }
}
