//! Follows the runbook for undoing a mistake, which restores a prefix in place.

use std::time::Duration;

use atoll_runtime::env::format_wall_time;

use super::{Backup, clock_margin, commands, has_rollbacks, random_kind, store, value, writer};
use crate::swarm::{Context, Key, Level, Outcome, Property};
use crate::world::time;

const PAUSE: Duration = Duration::from_secs(7);

pub async fn run(context: &Context, backup: Backup) -> Result<(), String> {
    while !has_rollbacks(context.plan()) && context.pause(PAUSE).await {
        Box::pin(undo_mistake(context, backup)).await?;
    }
    Ok(())
}

async fn undo_mistake(context: &Context, backup: Backup) -> Result<(), String> {
    let region = writer(context);
    let kind = random_kind(context);
    let prefix = format!("undo-{:06x}-", context.rng().below(1 << 24));
    let keys = ["deleted", "changed", "added"].map(|name| backup.key(kind, &format!("{prefix}{name}")));
    let right = Some(value(kind, &format!("{prefix}right ")));
    let wrong = Some(value(kind, &format!("{prefix}wrong ")));
    let before = [right.clone(), right, None];
    let after = [None, wrong.clone(), wrong];
    for (key, value) in keys.iter().zip(before.clone()) {
        store(context, key, value).await?;
    }
    let margin = clock_margin(context);
    context.sleep(margin.unwrap_or_default()).await;
    let at = format_wall_time(time::true_time());
    context.sleep(margin.unwrap_or_default()).await;
    if context.rng().percent(50) {
        // The restores must be correct whether or not this job succeeds.
        let _ = commands::run(context, region, backup.name, "create").await;
    }
    for (key, value) in keys.iter().zip(after) {
        store(context, key, value).await?;
    }

    // Without a time, a restore must keep the writes that have not been archived.
    let action = format!("restore?namespace={}&prefix={prefix}", keys[0].container);
    let Ok(job) = commands::run(context, region, backup.name, &action).await else {
        return Ok(());
    };
    if job.reports("would delete or overwrite") {
        context.reached("restore rejected to protect newer writes");
    }
    if let Err(problem) = check_keys(context, &keys).await {
        context.violation(Property::Safety, format!("{problem}; {job}"));
    }

    // Timestamps from wrong clocks have no relation to the true time.
    if margin.is_none() {
        return Ok(());
    }
    let mut writes = Vec::new();
    for (key, value) in keys.iter().zip(before) {
        writes.push(context.ledger().begin(key, value, region, Level::Local));
    }
    if let Ok(job) = commands::run(context, region, backup.name, &format!("{action}&at={at}")).await
        && job.has_succeeded()
    {
        for write in &writes {
            context.ledger().finish(write, Outcome::Acknowledged);
        }
        match check_keys(context, &keys).await {
            Ok(()) => context.reached("mistake undone by a restore in place"),
            Err(problem) => context.violation(Property::Honesty, format!("{problem}; {job}")),
        }
    }
    Ok(())
}

async fn check_keys(context: &Context, keys: &[Key]) -> Result<(), String> {
    let since = context.now();
    for key in keys {
        let found = context.eventually(|| context.read(writer(context), key)).await?;
        context.ledger().check(key, found.as_ref(), since)?;
    }
    Ok(())
}
