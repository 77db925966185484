//! Follows the runbook for a lost cluster. The new cluster has another shape and partition count, and
//! suffers faults during the restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use parking_lot::Mutex;

use super::{Backup, MAIN, commands, copies, writer};
use crate::runner::params::RunParams;
use crate::runner::run::network_paths;
use crate::swarm::security::at_rest::ROOT_KEY;
use crate::swarm::{Call, Context, Feature, Key, Kind, Level, Outcome, Plan, Property, Shape, Target};
use crate::world::World;

const SHAPES: [Shape; 3] = [
    Shape { regions: 1, nodes: 1 },
    Shape { regions: 2, nodes: 1 },
    Shape { regions: 1, nodes: 3 },
];
/// The features that the new cluster keeps.
const INHERITED: [Feature; 5] = [
    Feature::Crashes,
    Feature::Partitions,
    Feature::DiskErrors,
    Feature::Panics,
    Feature::Encryption,
];
const FAULT_TIME: Duration = Duration::from_secs(5);
const PROBE_PAUSE: Duration = Duration::from_millis(200);

/// The final value of every key in the lost cluster.
#[derive(Default)]
struct FinalValues(Mutex<BTreeMap<Key, Option<Bytes>>>);

pub fn is_planned(plan: &Plan) -> bool {
    plan.has(Feature::FullRestore) && plan.has(Feature::Backups)
}

/// Records the data of the cluster that is about to be lost, and waits until it is archived.
pub async fn archive(context: Context) -> Result<(), String> {
    let context = &context;
    for key in context.ledger().keys() {
        let value = context.eventually(|| context.read(writer(context), &key)).await?;
        context.shared::<FinalValues>().0.lock().insert(key, value);
    }
    for backup in Backup::all(context.plan()) {
        commands::complete(context, backup.name, "create").await?;
    }
    Ok(())
}

/// Replaces all machines, and boots them with the recovery secrets. Returns their parameters.
pub fn replace_cluster(lost: &Context, world: &mut World) -> RunParams {
    let plan = lost.plan();
    let rng = plan.rng("new cluster");
    let successor = Plan {
        seed: rng.below(u64::MAX),
        shape: *rng.pick(&SHAPES),
        features: &plan.features & &BTreeSet::from(INHERITED),
    };
    let params = RunParams {
        duration: FAULT_TIME,
        has_placement: true,
        ..successor.params()
    };
    let nodes = params.initial_nodes();
    let mut settings = params.settings(nodes.len());
    for backup in Backup::all(plan) {
        settings.append(&backup.table(plan, &format!("old-{}", backup.name), backup.name));
        settings.append("read_only = true\nrestore_required = true");
        backup.configure(plan, &mut settings, &format!("{}-recovered", backup.name));
    }
    let cluster = Arc::new(params.cluster_with(&nodes, &settings));
    let secrets = Arc::clone(&world.machine(world.members_of(writer(lost))[0]).keys);
    world.replace_machines(&params, &network_paths(&params));
    for site in world.sites() {
        for name in [atoll_auth::FILE_NAME, ROOT_KEY] {
            let text = secrets.read(name);
            if !text.is_empty() {
                world.machine(site).keys.install(name, &text);
            }
        }
        world.install_configuration(site, &cluster);
        world.boot(site);
    }
    params
}

/// Restores all backups, and makes the new cluster's ledger expect the data of the lost cluster.
pub async fn restore(lost: Context, context: Context) -> Result<(), String> {
    let context = &context;
    let values = lost.shared::<FinalValues>().0.lock().clone();
    for (key, value) in values {
        let write = context
            .ledger()
            .begin(&key, value, writer(context), Level::Global);
        context.ledger().finish(&write, Outcome::Acknowledged);
    }
    let restoring = async {
        for backup in Backup::all(context.plan()) {
            probe(context, &backup.key(Kind::Namespace, "initial")).await;
            context.eventually(|| restore_engine(context, backup)).await?;
        }
        Ok::<_, String>(())
    };
    let probing = async {
        let keys = context.ledger().keys();
        while context.pause(PROBE_PAUSE).await {
            probe(context, context.rng().pick(&keys)).await;
        }
    };
    let (restored, ()) = join(Box::pin(restoring), Box::pin(probing)).await;
    restored?;
    copies::check_settings(context, writer(context), &MAIN.container(Kind::Namespace).name).await?;
    context.reached("lost cluster restored");
    Ok(())
}

/// Checks that a read either fails or returns the restored value.
async fn probe(context: &Context, key: &Key) {
    if let Ok(found) = context.read(Target::Any, key).await
        && let Err(problem) = context.ledger().check(key, found.as_ref(), context.now())
    {
        context.violation(
            Property::Honesty,
            format!("the new cluster serves unrestored data: {problem}"),
        );
    }
}

/// Runs `atoll backup restore --all` for one engine, unless an interrupted command has restored it.
async fn restore_engine(context: &Context, backup: Backup) -> Result<(), String> {
    let mut call = Call::get("/v1/cluster/restore");
    if let Some(placement) = backup.placement {
        call = call.header("atoll-placement", placement);
    }
    let reply = context.send(writer(context), &call).await.success()?;
    let status = reply.json();
    if status["restored"] == true {
        return Ok(());
    }
    let source = status["source"].as_str().ok_or_else(|| reply.to_string())?;
    let job = commands::run(context, writer(context), source, "restore?all=true").await?;
    if !job.has_succeeded() {
        context.violation(Property::Liveness, format!("the backup is intact, but {job}"));
    }
    Ok(())
}
