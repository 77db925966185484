//! A cluster of three regions with a fixed round-trip time, for scripted S3 requests.

use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::mutation;
use axum::body::Body;
use axum::http::{HeaderValue, Request};
use bytes::Bytes;

use super::SECOND;
use crate::campaigns::rollback::run_for;
use crate::feature_workloads::uploads::request;
use crate::runner::params::RunParams;
use crate::runner::run::{call, network_paths};
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;
use crate::world::{CallResult, World};

pub type Headers = &'static [(&'static str, &'static str)];

pub const IF_ABSENT: Headers = &[("if-none-match", "*")];

/// Starts the cluster, and returns it with its regions.
pub fn start(seed: u64, nodes: u64, round_trip_ms: u64, loss_permille: u64) -> (World, [RegionId; 3]) {
    let params = RunParams {
        regions: 3,
        nodes,
        has_placement: true,
        partitions: 8,
        lanes: 4,
        heartbeat_ms: 300,
        batch_changes: 100,
        batch_delay_ms: 10,
        delay_ms: (round_trip_ms / 2, round_trip_ms / 2),
        jitter_ms: 0,
        loss_permille,
        duplicate_permille: 0,
        disk: DiskSpeed {
            write: Duration::ZERO,
            sync: Duration::from_millis(1),
        },
        ..RunParams::draw(seed)
    };
    mutation::start_simulation(None);
    let mut world = World::new(&params, &network_paths(&params), Events::Dropped);
    for site in world.sites() {
        world.boot(site);
    }
    run_for(&mut world, 15 * SECOND);
    let regions = world.regions();
    (world, [regions[0], regions[1], regions[2]])
}

/// Builds a request from a target such as `GET /bucket/key`. Paths under `/v1/` use the native API.
pub fn build(target: &str, headers: Headers, body: &str) -> Request<Body> {
    let (method, path) = target.split_once(' ').expect("the target has a method");
    let mut built = request(
        method.parse().expect("the method is valid"),
        path,
        Bytes::from(body.to_owned()),
    );
    if path.starts_with("/v1/") {
        built.extensions_mut().clear();
    }
    for &(name, value) in headers {
        built.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    built
}

/// Sends a request once, and returns the response body. Fails unless the response has `status`.
pub fn send(
    world: &mut World,
    region: RegionId,
    request: Request<Body>,
    status: u16,
) -> Result<String, String> {
    let target = format!("{} {}", request.method(), request.uri());
    match call(world, region, request) {
        CallResult::Responded(response) if response.status().as_u16() == status => {
            Ok(String::from_utf8_lossy(response.body()).into_owned())
        }
        other => Err(format!("{target} in {region} did not return {status}: {other:?}")),
    }
}
