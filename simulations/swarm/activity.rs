//! The interface between a feature and the swarm driver.

use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::config::ClusterConfig;

use super::{Call, Container, Context, Feature, Plan, Shape};
use crate::runner::params::RunParams;
use crate::runner::settings::Settings;
use crate::world::World;

/// The prerequisites of a feature, and its effects on a run.
pub struct Definition {
    /// Percentage of the seeds with a suitable shape that select the feature.
    pub percent: u64,
    /// Returns whether the feature can run in a cluster of this initial shape.
    pub fits: fn(Shape) -> bool,
    /// Features that are enabled together with this feature.
    pub requires: &'static [Feature],
    /// Features that are never combined with this feature. Listing one direction is enough.
    pub excludes: &'static [Feature],
    /// Number of unused machines that each region needs.
    pub spare_nodes: u64,
    /// Number of regions that have machines, but are not initially part of the cluster.
    pub spare_regions: u64,
    /// Adjusts the run parameters, such as fault rates or the duration.
    pub params: fn(&Plan, &mut RunParams),
    /// Adds options to every configuration file of the run.
    pub settings: fn(&Plan, &mut Settings),
    /// Changes the parsed configuration, for values that the parser rejects as too small.
    pub overrides: fn(&Plan, &mut ClusterConfig),
    /// Creates the activity, if the feature has one.
    pub activity: Option<NewActivity>,
}

type NewActivity = fn(&Plan) -> Arc<dyn Activity>;

impl Definition {
    /// A feature without prerequisites or effects.
    pub const DEFAULT: Self = Self {
        percent: 15,
        fits: |_| true,
        requires: &[],
        excludes: &[],
        spare_nodes: 0,
        spare_regions: 0,
        params: |_, _| {},
        settings: |_, _| {},
        overrides: |_, _| {},
        activity: None,
    };
}

/// The behavior of a feature.
///
/// The phases are `provision`, `prepare`, `run`, `check` and `finish`. All activities execute a phase
/// concurrently, and the next phase starts when all have returned. An error is a liveness violation.
/// Report other violations with [`Context::violation`]. The first violation ends the run.
#[async_trait]
pub trait Activity: Send + Sync {
    /// Changes the machines before their first boot.
    fn before_boot(&self, _context: &Context, _world: &mut World) {}

    /// Creates cluster-wide resources that other activities may use, such as placements.
    async fn provision(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Creates the activity's buckets, namespaces and initial data. There are no faults yet.
    async fn prepare(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Runs under faults. Once [`Context::is_healed`], it must revert its own faults, complete the
    /// procedure in progress and return.
    async fn run(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Checks the results, after the cluster has converged and the ledger has been verified.
    async fn check(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Runs the checks that would disturb [`check`](Self::check), for example by skipping time. The
    /// ledger is verified again afterward.
    async fn finish(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Runs alone after `finish`, on a cluster with full redundancy.
    async fn drill(&self, _context: &Context) -> Result<(), String> {
        Ok(())
    }

    /// Inspects the world after every tick of every phase. Must be cheap.
    fn on_tick(&self, _context: &Context, _world: &mut World) {}

    /// Changes a bucket or namespace that any activity is about to create.
    fn before_create(&self, _context: &Context, _container: &mut Container) {}

    /// Configures a bucket or namespace that any activity has just created.
    async fn after_create(&self, _context: &Context, _container: &Container) -> Result<(), String> {
        Ok(())
    }

    /// Changes a request that any activity is about to send.
    fn before_call(&self, _call: &mut Call) {}
}
