//! Features for encryption and authentication, with the rotation of each kind of key.

pub mod access_keys;
pub mod at_rest;
pub mod kms;
pub mod sse;

use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use bytes::Bytes;

use super::{Context, Property};
use crate::world::World;
use crate::world::site::Site;

/// Returns a line of `auth.key` with a new secret.
pub(super) fn auth_key_line(version: u32) -> String {
    format!("{version} {}\n", atoll_auth::new_secret())
}

/// Copies a key file to every machine, including the spare machines.
pub(super) fn install_everywhere(context: &Context, world: &World, name: &str, text: &str) {
    for site in crate::world::site::sites_of(&context.params().machines()) {
        world.machine(site).keys.install(name, text);
    }
}

/// Returns the nodes that are members of `regions`.
async fn members(context: &Context, regions: Vec<RegionId>) -> Vec<Site> {
    context
        .world(move |world| {
            regions
                .into_iter()
                .flat_map(|region| world.members_of(region))
                .collect()
        })
        .await
}

/// Cuts the power of a running node, and boots the node again.
async fn power_cycle(context: &Context, site: Site) {
    let cycle = move |world: &mut World| {
        if world.is_up(site) && !world.is_stopping(site) {
            world.crash(site, 0);
            world.boot(site);
        }
    };
    context.world(cycle).await;
}

/// Returns a unique value that contains `marker`. Half of the values are stored in chunks.
fn marked_value(context: &Context, marker: &str) -> Bytes {
    let text = format!("{:08x} {marker} ", context.rng().below(1 << 32));
    let count = *context.rng().pick(&[1, OBJECT_INLINE_BYTES_MAX / text.len() + 1]);
    text.repeat(count).into()
}

/// Reports a violation if the bytes that are stored at `place` contain `marker`.
fn check_hidden(context: &Context, marker: &str, stored: &[u8], place: &str) {
    if stored.windows(marker.len()).any(|part| part == marker.as_bytes()) {
        context.violation(
            Property::Safety,
            format!("{place} contains the plaintext {marker:?}"),
        );
    }
}

/// Checks that no backup and no cold data contains `marker`.
fn check_hidden_externally(context: &Context, world: &World, marker: &str) {
    for path in world.external().paths("") {
        check_hidden(
            context,
            marker,
            &world.external().read(&path).unwrap_or_default(),
            &path,
        );
    }
}
