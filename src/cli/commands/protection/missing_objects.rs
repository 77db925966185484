//! `atoll verify` against a running cluster: lists the object versions whose data no node has.

use std::time::Duration;

use atoll_client::admin::missing_objects::{CheckDepth, MissingState, MissingVersion};
use atoll_client::admin::regions::RegionMembership;

use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::pages::Paginator;
use crate::progress::spinner;
use crate::text;

/// Client-side timeout for one page. A page contains at least one object, which can have millions
/// of chunks.
const PAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a page whose data is read, which can amount to terabytes.
const READ_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Prints one line or JSON object per affected version, and a summary on stderr.
pub(crate) async fn run(depth: CheckDepth, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let endpoint = context.connection.nodes().swap_remove(0);
    let timeout = match depth {
        CheckDepth::Locate => PAGE_TIMEOUT,
        CheckDepth::Read => READ_TIMEOUT,
    };
    let client = Client::with_timeout(endpoint, &context.connection.options, timeout)?;
    let mut is_complete = check(&client, depth, context).await?;
    if context.connection.options.placement.is_none() {
        let (_, list) = client.placements().await?;
        for placement in list.placements {
            let name = &placement.name;
            let (_, nodes) = client.nodes().await?;
            if placement.state(&nodes.region) == RegionMembership::Active {
                note(&format!("placement {name}:"));
                is_complete &= check(&client.in_placement(Some(name)), depth, context).await?;
            } else {
                note(&format!(
                    "skipped placement {name}: run this command in one of its regions"
                ));
            }
        }
    }
    if depth == CheckDepth::Locate {
        note("the data was not read, so it may be corrupt: omit --quick to check it");
    }
    Ok(CommandOutcome::from(is_complete))
}

/// Checks the objects of one engine, and returns whether all their data exists.
async fn check(client: &Client, depth: CheckDepth, context: &mut Context) -> Result<bool, CliError> {
    let bar = spinner("{spinner} {human_pos} versions checked, {elapsed}");
    let mut pages = Paginator::new(None, None);
    let mut checked = 0;
    let mut lost = 0;
    let mut unknown = 0;
    while let Some(query) = pages.query() {
        let page = client.missing_objects(query.after, depth).await?;
        for object in &page.objects {
            if object.state == MissingState::Lost {
                lost += 1;
            } else {
                unknown += 1;
            }
            bar.suspend(|| {
                context.show(object, &describe(object))?;
                context.output.flush()
            })?;
        }
        checked += page.checked;
        bar.set_position(checked);
        pages.advance(page.objects.len(), page.next)?;
    }
    bar.finish_and_clear();
    note(&format!(
        "checked {}: {} lost, {} unknown",
        text::plural(checked, "object version"),
        text::count(lost),
        text::count(unknown)
    ));
    Ok(lost + unknown == 0)
}

/// Formats the name of an object version.
pub(crate) fn name(bucket: &str, key: &str, version: &str) -> String {
    format!(
        "bucket {bucket}, key \"{}\", version {version}",
        text::escape(key)
    )
}

fn describe(object: &MissingVersion) -> String {
    let name = name(&object.bucket, &object.key, &object.version);
    match object.unreachable.as_slice() {
        [] if object.state == MissingState::Unreadable => {
            format!("unknown  {name}: the data exists, but a read failed")
        }
        [] => format!("LOST     {name}"),
        nodes => format!("unknown  {name}: cannot reach {}", nodes.join(", ")),
    }
}
