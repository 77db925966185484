//! Changes a region's erasure coding scheme, without waiting for the previous conversion.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::configuration;
use crate::swarm::workloads::packing::random_scheme;
use crate::swarm::{Activity, Context, Definition, Feature};

pub const CHANGE_CODING: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    requires: &[Feature::ErasureCoding],
    excludes: &[Feature::LongOutage],
    activity: Some(|_| Arc::new(ChangeCoding)),
    ..Definition::DEFAULT
};

const PAUSE: Duration = Duration::from_secs(5);

struct ChangeCoding;

#[async_trait]
impl Activity for ChangeCoding {
    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            let region = context.random_region();
            let scheme = random_scheme(context.rng(), context.plan().shape);
            let coding = format!(
                "'{}'",
                context
                    .rng()
                    .pick(&["auto", "off", scheme.as_str(), scheme.as_str()])
            );
            context.event(format_args!("erasure_coding of {region} becomes {coding}"));
            configuration::edit(context, |file| {
                file.settings
                    .set_in_region(region.as_str(), "erasure_coding", coding);
            })
            .await;
            configuration::reload_all(context).await?;
            context.reached("coding scheme changed");
        }
        Ok(())
    }
}
