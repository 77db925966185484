//! `simulate --caps`: checks that a region with a backlog sends at the rate of its bandwidth cap
//! (decision 0113).

use axum::http::Method;
use bytes::Bytes;

use super::script::{Headers, build, send, start};
use super::{PLACED, SECOND, set_up};
use crate::campaigns::rollback::run_for;
use crate::feature_workloads::uploads::request;
use crate::rng::Rng;

const CAP_MBIT: u64 = 2;
const WINDOW_SECONDS: u32 = 10;
/// Takes more than twice the measured window to replicate.
const BACKLOG_BYTES: usize = 8 << 20;

/// Prints the rates, and returns whether all of them are within 10% of the cap.
pub fn check(nodes: u64) -> bool {
    let mut has_passed = true;
    for (name, objects, location) in [
        ("one object", 1, ""),
        ("many objects", 32, ""),
        ("placement", 8, PLACED),
    ] {
        let percent = utilization(nodes, objects, location);
        match &percent {
            Ok(percent) => println!("{name}: {percent}% of the cap"),
            Err(detail) => println!("{name}: {detail}"),
        }
        has_passed &= matches!(percent, Ok(90..=110));
    }
    has_passed
}

fn utilization(nodes: u64, objects: usize, location: &str) -> Result<u64, String> {
    let (mut world, [source, target, third]) = start(1, nodes, 100, 0);
    let world = &mut world;
    let members = format!(r#"{{"regions": ["{source}", "{target}"]}}"#);
    set_up(world, source, || {
        build("PUT /v1/cluster/placements/most", &[], &members)
    })?;
    set_up(world, source, || build("PUT /bulk", &[], location))?;
    // The receivers set the caps, which must therefore replicate to take effect.
    let cap = format!("POST /v1/cluster/links/{source}/cap?mbit={CAP_MBIT}");
    for region in [target, third] {
        send(world, region, build(&cap, &[], ""), 204)?;
    }
    run_for(world, SECOND);
    let rng = Rng::new(1, "objects");
    for key in 0..objects {
        let body: Bytes = (0..BACKLOG_BYTES / objects)
            .map(|_| rng.below(256) as u8)
            .collect();
        send(
            world,
            source,
            request(Method::PUT, &format!("/bulk/{key}"), body),
            200,
        )?;
    }
    run_for(world, 2 * SECOND);
    let before = world.fabric().link_bytes(source, target);
    run_for(world, WINDOW_SECONDS * SECOND);
    let bits = 8 * (world.fabric().link_bytes(source, target) - before);
    // A low cap must not make transfers time out and repeat forever (minio/minio#12812).
    run_for(world, 40 * SECOND);
    let headers: Headers = if location == PLACED {
        &[("atoll-placement", "most")]
    } else {
        &[]
    };
    let status = send(world, target, build("GET /v1/cluster/status", headers, ""), 200)?;
    if !status.contains(r#""missing_chunks":0"#) {
        return Err(format!("the backlog did not arrive: {status}"));
    }
    Ok(bits * 100 / (CAP_MBIT * 1_000_000 * u64::from(WINDOW_SECONDS)))
}
