//! Erases a key, a prefix, a namespace or a tenant, and searches the disks for the erased values as
//! soon as the erasure reports completion. Neighboring keys and later writes must survive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::ChunkId;
use axum::http::Method;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{CHUNKED_BYTES, INLINE_BYTES, member_disks, random_body, scatter, set_versioning, with_query};
use crate::swarm::expectations::{Expected, Operation, expect};
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::swarm::workloads::packing::COLD;
use crate::swarm::{
    Activity, Call, Container, Context, Definition, Feature, Key, Outcome, Plan, Property, Target, backups,
};
use crate::world::World;
use crate::world::canaries::{self, Canary};

pub const ERASURES: Definition = Definition {
    activity: Some(|plan| Arc::new(Erasures([0, 1].map(|number| Erasure::new(plan, number))))),
    ..Definition::DEFAULT
};

/// The erased key or prefix.
const SUBJECT: &str = "ann";
const IDLE_CONSUMER_PERCENT: u64 = 70;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Exceeds the default quarantine period.
const QUARANTINE: Duration = Duration::from_secs(8 * 24 * 3600);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Key,
    Prefix,
    Namespace,
    Tenant,
}

/// A way to store a value.
#[derive(Clone, Copy)]
enum Form {
    Register,
    Member,
    Field,
    InlineObject,
    ChunkedObject,
    Part,
}

const RECORD_FORMS: [Form; 4] = [Form::Register, Form::Register, Form::Member, Form::Field];
const OBJECT_FORMS: [Form; 4] = [
    Form::InlineObject,
    Form::ChunkedObject,
    Form::ChunkedObject,
    Form::Part,
];

struct Erasure {
    scope: Scope,
    /// The name of the bucket or tenant.
    name: String,
    /// The values that were acknowledged before the request.
    secrets: Mutex<BTreeSet<Canary>>,
    /// The accepted request.
    request: Mutex<Option<Operation>>,
}

impl Erasure {
    fn new(plan: &Plan, number: usize) -> Self {
        let name = format!("erased{number}");
        Self {
            scope: *plan
                .rng(&name)
                .pick(&[Scope::Key, Scope::Prefix, Scope::Namespace, Scope::Tenant]),
            name,
            secrets: Mutex::default(),
            request: Mutex::default(),
        }
    }

    fn namespace(&self) -> String {
        match self.scope {
            Scope::Tenant => format!("{}%2Fdata", self.name),
            _ => self.name.clone(),
        }
    }

    async fn prepare(&self, context: &Context) -> Result<(), String> {
        if self.scope != Scope::Tenant {
            context.create(Container::bucket(&self.name)).await?;
            if context.rng().percent(50) {
                context
                    .send_until_ok(Target::Any, &set_versioning(&self.name, "Enabled"))
                    .await?;
            }
        }
        let neighbor = match self.scope {
            Scope::Key => Key::object(&self.name, "anna"),
            Scope::Prefix => Key::object(&self.name, "an"),
            Scope::Namespace => Key::register(&format!("{}0", self.name), SUBJECT),
            Scope::Tenant => Key::register(&format!("{}0%2Fdata", self.name), SUBJECT),
        };
        write_survivor(context, context.random_region(), &neighbor, Vec::new()).await;
        self.write_secrets(context).await;
        Ok(())
    }

    /// Writes concurrently in random regions, so that some values end up in the conflict log.
    async fn write_secrets(&self, context: &Context) {
        let mut forms = RECORD_FORMS.to_vec();
        // S3 paths cannot address the buckets of another tenant.
        if self.scope != Scope::Tenant {
            forms.extend(OBJECT_FORMS);
        }
        let mut writes = Vec::new();
        for form in forms {
            writes.push(self.write_secret(context, form));
        }
        join_all(writes).await;
    }

    async fn write_secret(&self, context: &Context, form: Form) {
        let canary = Canary::new(context.rng());
        let region = context.random_region();
        let records = format!("/v1/data/{}", self.namespace());
        let object = Key::object(&self.name, SUBJECT);
        let call = match form {
            Form::Register => Call::put(format!("{records}/registers/{SUBJECT}")).body(canary.to_string()),
            Form::Member => Call::put(format!("{records}/sets/{SUBJECT}/{canary}")),
            Form::Field => {
                Call::put(format!("{records}/maps/{SUBJECT}/name")).json(&canary.to_string().into())
            }
            Form::InlineObject => object
                .call(Method::PUT)
                .header("x-amz-tagging", format!("name={canary}"))
                .body(canary.value(INLINE_BYTES)),
            Form::ChunkedObject => object
                .call(Method::PUT)
                .header("x-amz-storage-class", context.rng().pick(&["STANDARD", COLD]))
                .body(canary.value(CHUNKED_BYTES)),
            Form::Part => {
                let created = context
                    .send(region, &with_query(&object, Method::POST, "uploads"))
                    .await;
                let Some(id) = created.xml("UploadId").pop() else {
                    return;
                };
                with_query(&object, Method::PUT, &format!("partNumber=1&uploadId={id}"))
                    .body(canary.value(CHUNKED_BYTES))
            }
        };
        let reply = context.send(region, &call).await;
        context.event(format!("{canary} is in {}", reply.request));
        if reply.is_success() {
            self.secrets.lock().insert(canary);
        }
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        self.write_secrets(context).await;
        let name = &self.name;
        let query = match self.scope {
            Scope::Key => format!("namespace={name}&key={SUBJECT}"),
            Scope::Prefix => format!("namespace={name}&prefix={SUBJECT}"),
            Scope::Namespace => format!("namespace={name}&all=true"),
            Scope::Tenant => format!("namespace={name}%2F&all=true"),
        };
        let call = Call::post(format!("/v1/cluster/erasures?{query}"));
        let key = Key::register(&self.namespace(), SUBJECT);
        // An attempt with an unknown outcome may start a second erasure, which covers later writes.
        let mut is_only_erasure = true;
        let request = loop {
            let request = Operation::send(context, context.random_region(), &key, &call).await;
            match request.outcome() {
                Outcome::Acknowledged => break request,
                Outcome::Unknown => is_only_erasure = false,
                Outcome::Rejected => {}
            }
            context.sleep(POLL_INTERVAL).await;
        };
        *self.request.lock() = Some(request.clone());
        let mut status = request.reply.json();
        let mut written = BTreeSet::new();
        while status["state"] != "complete" {
            for region in confirmed_regions(context, &status) {
                // A write to the erased key itself can lose a conflict against an erased write.
                if is_only_erasure && self.scope != Scope::Key && written.insert(region) {
                    let later = Key::register(&self.namespace(), &format!("{SUBJECT}-{region}"));
                    write_survivor(context, region, &later, vec![request.clone()]).await;
                    context.reached("write to the scope of a pending erasure");
                }
            }
            if !context.pause(POLL_INTERVAL).await {
                return Ok(());
            }
            status = self.poll(context, &request).await.unwrap_or_default();
        }
        context.reached("erasure completed under faults");
        if is_only_erasure {
            let later = Key::register(&self.namespace(), &format!("{SUBJECT}-new"));
            write_survivor(context, context.random_region(), &later, vec![request]).await;
        }
        Ok(())
    }

    /// Returns the erasure's status, and searches the disks if it is complete.
    async fn poll(&self, context: &Context, request: &Operation) -> Result<Value, String> {
        let id = request.reply.json()["id"].as_str().unwrap_or_default().to_owned();
        let call = Call::get(format!("/v1/cluster/erasures/{id}"));
        let reply = context.send(Target::Any, &call).await.success()?;
        let status = reply.json();
        if status["state"] == "complete"
            && let Err(found) = self.check_erased(context).await
        {
            // A snapshot brings the values back until Atoll has repeated the erasure.
            if member_disks(context)
                .await
                .iter()
                .any(|disk| disk.remnants.lock().is_restored)
            {
                context.reached("erased values restored from a disk snapshot");
            } else {
                context.violation(Property::Honesty, format!("{found}, after {reply}"));
            }
        }
        Ok(status)
    }

    async fn check_erased(&self, context: &Context) -> Result<(), String> {
        let secrets = self.secrets.lock().clone();
        let mut places = BTreeSet::new();
        let mut chunks = BTreeMap::new();
        for disk in member_disks(context).await {
            places.extend(canaries::find(&disk, &secrets));
            chunks.extend(disk.remnants.lock().chunks.clone());
        }
        chunks.retain(|_, canary| secrets.contains(canary));
        let regions = context.regions();
        places.extend(
            context
                .world(move |world| find_cold(world, &regions, &chunks))
                .await,
        );
        if places.is_empty() {
            return Ok(());
        }
        Err(format!("erased values of {} remain: {places:?}", self.name))
    }

    async fn check_finished(&self, context: &Context) -> Result<(), String> {
        let request = self.request.lock().clone();
        let Some(request) = request else { return Ok(()) };
        match self.poll(context, &request).await {
            Ok(status) if status["state"] == "complete" => self.check_erased(context).await,
            Ok(status) => Err(format!("an erasure is still pending: {status}")),
            Err(error) if request.is_durable() => Err(error),
            Err(_) => Ok(()),
        }
    }
}

/// Describes the cold objects that contain one of `chunks`. Cold objects are encrypted, so the search
/// uses the catalogs.
fn find_cold(world: &World, regions: &[RegionId], chunks: &BTreeMap<ChunkId, Canary>) -> Vec<String> {
    let mut places = Vec::new();
    for engine in regions.iter().flat_map(|region| Engine::all_in(world, *region)) {
        for pack in Holdings::of_members(world, engine).packs.values() {
            for (_, canary) in chunks.iter().filter(|(id, _)| pack.has(**id)) {
                places.extend(pack.cold_path.as_ref().map(|path| format!("{canary} in {path}")));
            }
        }
    }
    places
}

/// Returns the live regions whose new writes an erasure no longer covers.
fn confirmed_regions(context: &Context, status: &Value) -> Vec<RegionId> {
    let mut regions = context.regions();
    regions.retain(|region| {
        let mut entries = status["regions"].as_array().into_iter().flatten();
        entries.any(|entry| entry["region"] == region.to_string() && entry["state"] != "unconfirmed")
    });
    regions
}

async fn write_survivor(context: &Context, region: RegionId, key: &Key, mut causes: Vec<Operation>) {
    let body = random_body(context);
    let put = key.call(Method::PUT).body(body.clone());
    causes.push(Operation::send(context, region, key, &put).await);
    expect(context, &causes, Expected::Body(key.call(Method::GET), body));
}

/// Makes another namespace retain the logs. An erasure must then redact them, and must not wait.
async fn store_idle_consumer(context: &Context) -> Result<(), String> {
    let region = context.random_region();
    let feed = context
        .send_until_ok(region, &Call::get("/v1/data/bystander/changes?follow=false"))
        .await?;
    let checkpoint: Value = serde_json::from_str(feed.text().lines().next_back().unwrap_or_default())
        .map_err(|_| feed.to_string())?;
    let store = Call::put("/v1/data/bystander/consumers/idle").json(&json!({"cursor": checkpoint["cursor"]}));
    context.send_until_ok(region, &store).await.map(drop)
}

/// Returns whether every unfinished node in `statuses` waits for its quarantine. The period starts
/// when a node finds the data, which a node cannot do during skipped time.
fn awaits_only_quarantine(statuses: &str) -> bool {
    let waiting = statuses.matches("object data in quarantine").count();
    waiting > 0 && waiting == statuses.matches("\"node ").count()
}

struct Erasures([Erasure; 2]);

impl Erasures {
    /// Checks that all erasures have had their effect. The error includes the status of repeats.
    async fn check_finished(&self, context: &Context) -> Result<(), String> {
        for erasure in &self.0 {
            if let Err(error) = Box::pin(erasure.check_finished(context)).await {
                let listed = context
                    .send(Target::Any, &Call::get("/v1/cluster/erasures"))
                    .await;
                let mut statuses = vec![listed.text()];
                let placements: BTreeSet<String> = context
                    .containers()
                    .into_iter()
                    .filter_map(|container| container.placement)
                    .collect();
                for placement in placements {
                    let list = Call::get("/v1/cluster/erasures").header("atoll-placement", placement);
                    statuses.push(context.send(Target::Any, &list).await.text());
                }
                return Err(format!("{error}; all erasures: {}", statuses.join(" ")));
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Activity for Erasures {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        if context.rng().percent(IDLE_CONSUMER_PERCENT) {
            store_idle_consumer(context).await?;
        }
        for erasure in &self.0 {
            Box::pin(erasure.prepare(context)).await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        scatter(context, self.0.len(), |number| self.0[number].run(context)).await
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let check = || async move {
            match self.check_finished(context).await {
                // Unknown data may be the only copy of another object, so it outlasts this phase.
                Err(error) if awaits_only_quarantine(&error) => Ok(()),
                result => result,
            }
        };
        context.eventually(check).await?;
        // The next phase searches the disks again. The restore point may have been pruned.
        for erasure in &self.0 {
            let requested_at = erasure.request.lock().as_ref().map(|request| request.sent_at);
            if let Some(at) = requested_at
                && context.plan().has(Feature::Backups)
                && backups::restore_copy(context, &erasure.namespace(), at)
                    .await
                    .is_ok()
            {
                context.reached("backup from before an erasure restored");
            }
        }
        Ok(())
    }

    async fn drill(&self, context: &Context) -> Result<(), String> {
        if context.plan().has(Feature::Placements) {
            Box::pin(super::former_members::drill(context)).await?;
        }
        Ok(())
    }

    async fn finish(&self, context: &Context) -> Result<(), String> {
        let result = self.check_finished(context).await;
        if result.is_err_and(|error| error.contains("object data in quarantine")) {
            context.reached("erasure waited for the quarantine");
            context.world(|world| world.skip(QUARANTINE)).await;
        }
        context.eventually(|| self.check_finished(context)).await
    }
}
