//! Enables encryption at rest, and rotates the root keys while nodes crash.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_crypto::{Cipher, KeyBytes, random};
use atoll_runtime::env::store::Family;
use atoll_storage::internals::Codec;
use axum::http::Method;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures_util::future::join;
use serde_json::json;

use super::{check_hidden, check_hidden_externally, install_everywhere, marked_value, members, power_cycle};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Property, Target};
use crate::world::World;
use crate::world::keys::KEY_WRITE_TIME;
use crate::world::site::Site;

pub const ENCRYPTION: Definition = Definition {
    percent: 8,
    settings: |_, settings| settings.set("encryption", "key_file", format!("'{ROOT_KEY}'")),
    activity: Some(|_| Arc::new(AtRest)),
    ..Definition::DEFAULT
};

pub const ROOT_KEY: &str = "root.key";
const STATUS: &str = "/v1/cluster/encryption";
const REWRAP: &str = "/v1/cluster/encryption/rewrap";
const NAMESPACE: &str = "confidential";
const BUCKET: &str = "confidential-objects";
/// Appears in every kind of user data that encryption at rest must hide.
const MARKER: &str = "hidden-at-rest";
const PAUSE: Duration = Duration::from_secs(4);
/// Probability of each mishap in a rotation.
const MISHAP_PERCENT: u64 = 25;
/// Length of the plaintext that is searched for in each file. A match by chance is negligible.
const SAMPLE_BYTES: usize = 16;

fn line(key: &KeyBytes) -> String {
    format!("{}\n", HEXLOWER.encode(key))
}

/// Adds a root key on one node, and removes the earlier keys once the node reports the new key.
async fn rotate(context: &Context, site: Site) {
    let rng = context.rng();
    let keys = context
        .world(move |world| Arc::clone(&world.machine(site).keys))
        .await;
    let key: KeyBytes = random();
    keys.install(ROOT_KEY, &format!("{}{}", line(&key), keys.read(ROOT_KEY)));
    let mut call = Call::post(REWRAP);
    let crashes = rng.percent(MISHAP_PERCENT);
    if crashes {
        let crash = async {
            context.sleep(rng.up_to(KEY_WRITE_TIME)).await;
            power_cycle(context, site).await;
        };
        join(context.send(site, &call), crash).await;
        // A node that starts adopts the new key without a command.
        context.sleep(KEY_WRITE_TIME * 2).await;
        call = Call::get(STATUS);
    } else if rng.percent(MISHAP_PERCENT) {
        keys.fail_next_write();
    }
    let reply = context.send(site, &call).await;
    let state = reply.json();
    if !reply.is_success() || !state["error"].is_null() {
        return;
    }
    let name = format!("file:{}", Cipher::new(&key).fingerprint());
    if state["root_key"] == name.as_str() {
        keys.install(ROOT_KEY, &line(&key));
        context.reached(if crashes {
            "root key retired after a crash"
        } else {
            "root key retired"
        });
    } else if !crashes {
        context.violation(
            Property::Honesty,
            format!("the root key is not {name} after {reply}"),
        );
    }
}

/// Replaces a running node's root key file with an unrelated file, and then reverts the mistake.
async fn install_wrong_key(context: &Context, site: Site) {
    let hold = move |world: &mut World| {
        if !world.is_serving(site) {
            return None;
        }
        // The node is not expected to start without its root key.
        world.hold(site);
        Some(Arc::clone(&world.machine(site).keys))
    };
    let Some(keys) = context.world(hold).await else {
        return;
    };
    let original = keys.read(ROOT_KEY);
    keys.install(ROOT_KEY, &line(&random()));
    context.send(site, &Call::post(REWRAP)).await;
    keys.install(ROOT_KEY, &original);
    context.reached("wrong root key installed");
    context.world(move |world| world.release(site)).await;
    power_cycle(context, site).await;
}

/// Writes the marker as a value, a set member, a field name, object data and object metadata.
async fn write_markers(context: &Context) -> Result<(), String> {
    let object = Key::object(BUCKET, "object").call(Method::PUT);
    let calls = [
        Key::register(NAMESPACE, "register")
            .call(Method::PUT)
            .body(MARKER),
        Call::put(format!("/v1/data/{NAMESPACE}/sets/set/{MARKER}")),
        Call::put(format!("/v1/data/{NAMESPACE}/sets/set/{MARKER}-removed")),
        Call::delete(format!("/v1/data/{NAMESPACE}/sets/set/{MARKER}-removed")),
        Call::put(format!("/v1/data/{NAMESPACE}/maps/map/{MARKER}")).json(&json!(MARKER)),
        object
            .header("x-amz-meta-note", MARKER)
            .header("x-amz-tagging", format!("note={MARKER}"))
            .body(marked_value(context, MARKER)),
    ];
    let region = context.random_region();
    for call in calls {
        context.send_until_ok(Target::Region(region), &call).await?;
    }
    Ok(())
}

/// Checks that no file contains the start of its plaintext.
fn check_files(context: &Context, plaintexts: &[Bytes], files: &[Bytes], place: &str) {
    for (plaintext, file) in plaintexts.iter().zip(files) {
        if let Some(sample) = plaintext.first_chunk::<SAMPLE_BYTES>()
            && file.windows(SAMPLE_BYTES).any(|part| part == sample)
        {
            context.violation(Property::Safety, format!("{place} contains its plaintext"));
        }
    }
}

/// Checks that a node's chunks and shards are encrypted.
fn check_object_data(context: &Context, world: &World, site: Site) {
    for disk in world.machine(site).disk.with_copies() {
        let chunks = disk.chunks();
        check_files(
            context,
            &chunks.contents(),
            &chunks.files(),
            &format!("a chunk on {site}"),
        );
        let shards = &disk.shards;
        check_files(
            context,
            &shards.contents(),
            &shards.files(),
            &format!("a shard on {site}"),
        );
    }
}

/// Encodes a node's entries as the RocksDB store does, and checks that the result hides the marker
/// and keeps the order of the keys. The simulated disk itself holds the logical entries.
fn check_stored_form(context: &Context, world: &World, site: Site) {
    let machine = world.machine(site);
    let codec = Codec {
        dir: Path::new("simulated").into(),
        cipher: machine.keys.cipher(),
    };
    for disk in machine.disk.with_copies() {
        for family in Family::ALL {
            let place = format!("the family {} on {site}", family.name());
            let mut previous: Option<Vec<u8>> = None;
            for (key, value) in disk.all(family) {
                let stored = codec.encode_key(family, &key).into_owned();
                check_hidden(context, MARKER, &stored, &place);
                check_hidden(context, MARKER, &codec.encode_value(family, &key, &value), &place);
                if previous.is_some_and(|previous| codec.compare(family, &previous, &stored).is_ge()) {
                    context.violation(
                        Property::Safety,
                        format!("encryption reorders {key:?} in {place}"),
                    );
                }
                previous = Some(stored);
            }
        }
    }
}

/// Checks that a node can unwrap its stored data key.
async fn check_root_key(context: &Context, site: Site) -> Result<(), String> {
    let reply = context.send(site, &Call::post(REWRAP)).await.success()?;
    if reply.json()["error"].is_null() {
        Ok(())
    } else {
        Err(reply.to_string())
    }
}

struct AtRest;

#[async_trait]
impl Activity for AtRest {
    fn before_boot(&self, context: &Context, world: &mut World) {
        install_everywhere(context, world, ROOT_KEY, &line(&random()));
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        context.create(Container::namespace(NAMESPACE)).await?;
        context.create(Container::bucket(BUCKET)).await?;
        write_markers(context).await
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            let sites = members(context, context.regions()).await;
            if sites.is_empty() {
                continue;
            }
            let site = *context.rng().pick(&sites);
            if context.rng().percent(MISHAP_PERCENT) {
                install_wrong_key(context, site).await;
            } else {
                rotate(context, site).await;
            }
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        for site in members(context, context.regions()).await {
            context.eventually(|| check_root_key(context, site)).await?;
            let reporter = context.clone();
            context
                .world(move |world| {
                    check_stored_form(&reporter, world, site);
                    check_object_data(&reporter, world, site);
                })
                .await;
        }
        let reporter = context.clone();
        context
            .world(move |world| check_hidden_externally(&reporter, world, MARKER))
            .await;
        Ok(())
    }
}
