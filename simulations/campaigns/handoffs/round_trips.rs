//! `simulate --round-trips`: counts the sequential WAN round trips of S3 requests (decision 0104).
//!
//! Computation takes no simulated time, so the count is a request's duration divided by the
//! round-trip time. It does not depend on the machine or the build profile.

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;
use futures_util::future::join_all;

use super::script::{Headers, IF_ABSENT, build, send, start};
use super::{PLACED, SECOND, VERSIONED, set_up};
use crate::campaigns::rollback::run_for;
use crate::runner::run::{RESPONSE_TIMEOUT, run_client_task};
use crate::world::World;

/// Long enough that disks and messages within a region add less than one round trip.
const ROUND_TRIP_MS: u64 = 400;
const KEYS: usize = 1000;
const CONCURRENT_PUTS: usize = 100;

/// The buckets and requests to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    Plain,
    MissingKeys,
    Versioned,
    Locked,
    Strong,
    GlobalQuorum,
    HomeWrites,
    CreatedConditionally,
    DeletedConditionally,
    /// A `strong` bucket in a placement that excludes the client's region.
    Placed,
}

/// The maximum number of round trips for deleting [`KEYS`] keys.
const LIMITS: [(Case, u128); 10] = [
    (Case::Plain, 0),
    (Case::MissingKeys, 2),
    (Case::Versioned, 0),
    (Case::Locked, 6),
    (Case::Strong, 6),
    (Case::GlobalQuorum, 6),
    (Case::HomeWrites, 6),
    (Case::CreatedConditionally, 6),
    (Case::DeletedConditionally, 6),
    (Case::Placed, 6),
];

/// Prints the counts, and returns whether all of them are within their limits.
pub fn check(nodes: u64) -> bool {
    let mut has_passed = report("If-None-Match", conditional_write(nodes), 2);
    for (case, limit) in LIMITS {
        has_passed &= report(
            &format!("DeleteObjects, {case:?}"),
            bulk_delete(case, nodes),
            limit,
        );
    }
    has_passed
}

fn report(name: &str, elapsed_ms: Result<u128, String>, limit: u128) -> bool {
    match elapsed_ms {
        Ok(elapsed_ms) => {
            let count = elapsed_ms / u128::from(ROUND_TRIP_MS);
            println!("{name}: {count} round trips ({elapsed_ms} ms), limit {limit}");
            count <= limit
        }
        Err(detail) => {
            println!("{name}: {detail}");
            false
        }
    }
}

/// Returns the duration of a request in milliseconds. Fails if the response reports any error.
fn measure(world: &mut World, region: RegionId, request: Request<Body>) -> Result<u128, String> {
    run_for(world, 3 * SECOND);
    let started_at = world.now();
    let body = send(world, region, request, 200)?;
    match elements(&body, "Error").first() {
        Some(error) => Err(error.clone()),
        None => Ok((world.now() - started_at).as_millis()),
    }
}

fn conditional_write(nodes: u64) -> Result<u128, String> {
    let (mut world, [home, _, client]) = start(1, nodes, ROUND_TRIP_MS, 0);
    create_bucket(&mut world, Case::Plain, home)?;
    measure(&mut world, client, build("PUT /bulk/k", IF_ABSENT, "x"))
}

fn bulk_delete(case: Case, nodes: u64) -> Result<u128, String> {
    let (mut world, [home, _, client]) = start(1, nodes, ROUND_TRIP_MS, 0);
    let world = &mut world;
    create_bucket(world, case, home)?;
    fill(
        world,
        home,
        if case == Case::CreatedConditionally {
            IF_ABSENT
        } else {
            &[]
        },
    );
    let listing = send(world, home, build("GET /bulk?versions", &[], ""), 200)?;
    let mut objects = Vec::new();
    for (key, id) in elements(&listing, "Key")
        .iter()
        .zip(elements(&listing, "VersionId"))
    {
        let fields = match case {
            Case::MissingKeys => format!("<Key>missing-{key}</Key>"),
            Case::Locked => format!("<Key>{key}</Key><VersionId>{id}</VersionId>"),
            Case::DeletedConditionally => format!("<Key>{key}</Key><Size>1</Size>"),
            _ => format!("<Key>{key}</Key>"),
        };
        objects.push(format!("<Object>{fields}</Object>"));
    }
    if objects.len() != KEYS {
        return Err(format!("only {} objects were created", objects.len()));
    }
    let body = format!("<Delete>{}</Delete>", objects.concat());
    let elapsed_ms = measure(
        world,
        client,
        build("POST /bulk?delete", &[("amz-sdk-invocation-id", "1")], &body),
    )?;
    let remaining = send(world, client, build("GET /bulk", &[], ""), 200)?;
    if case != Case::MissingKeys && remaining.contains("<Key>") {
        return Err("some objects were not deleted".to_owned());
    }
    Ok(elapsed_ms)
}

fn create_bucket(world: &mut World, case: Case, home: RegionId) -> Result<(), String> {
    let mut location = "";
    if case == Case::Placed {
        let members = format!(r#"{{"regions": ["{home}", "{}"]}}"#, world.regions()[1]);
        set_up(world, home, || {
            build("PUT /v1/cluster/placements/most", &[], &members)
        })?;
        location = PLACED;
    }
    let headers: Headers = match case {
        Case::Locked => &[("x-amz-bucket-object-lock-enabled", "true")],
        Case::Strong | Case::Placed => &[("atoll-consistency", "strong")],
        Case::GlobalQuorum => &[("atoll-consistency", "global_quorum")],
        _ => &[],
    };
    set_up(world, home, || build("PUT /bulk", headers, location))?;
    match case {
        Case::Versioned => set_up(world, home, || build("PUT /bulk?versioning", &[], VERSIONED)),
        Case::HomeWrites => set_up(world, home, || {
            build("PUT /v1/data/bulk", &[], r#"{"mode": "home_writes"}"#)
        }),
        _ => Ok(()),
    }
}

/// Writes [`KEYS`] objects of one byte. The caller checks the result by listing the bucket.
fn fill(world: &mut World, region: RegionId, headers: Headers) {
    let delay = world.tick;
    for first in (0..KEYS).step_by(CONCURRENT_PUTS) {
        run_client_task(world, RESPONSE_TIMEOUT, move |gateway| async move {
            let mut puts = Vec::new();
            for key in first..first + CONCURRENT_PUTS {
                let request = build(&format!("PUT /bulk/{key}"), headers, "x");
                puts.push(gateway.call(region, request, delay, RESPONSE_TIMEOUT));
            }
            join_all(puts).await;
        });
    }
}

/// Returns the contents of all XML elements with a name.
fn elements(document: &str, name: &str) -> Vec<String> {
    let opening = format!("<{name}>");
    let closing = format!("</{name}>");
    let tails = document.split(&opening).skip(1);
    tails
        .filter_map(|tail| Some(tail.split_once(&closing)?.0.to_owned()))
        .collect()
}
