//! `atoll storage rebuild` and `atoll storage delete-quarantined`: adopt or delete unknown object data.

use atoll_client::admin::missing_objects::CheckDepth;
use atoll_client::admin::quarantine::Quarantine;
use indicatif::{HumanBytes, ProgressBar};

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::protection::missing_objects;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::text;

/// Number of scans that may fail, for example during the election that follows a restart.
const FAILED_SCANS_MAX: u32 = 3;

/// Scans until nothing more is adopted, and then reads the data of every object.
pub(crate) async fn rebuild(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let mut failures = 0;
    // An adopted chunk list can show that further packs are needed.
    let quarantine = loop {
        let (_, before) = client.rebuild_catalog().await?;
        let quarantine = wait_for_scan(&client).await?;
        failures += u32::from(quarantine.error.is_some());
        let should_retry = quarantine.error.is_some() && failures < FAILED_SCANS_MAX;
        if quarantine.adopted == before.adopted && !should_retry {
            break quarantine;
        }
    };
    let is_complete = show(&quarantine, context)?;
    note("reading all objects; the catalog stays rebuilt if you interrupt this check");
    let verified = Box::pin(missing_objects::run(CheckDepth::Read, context)).await?;
    Ok(if is_complete {
        verified
    } else {
        CommandOutcome::Negative
    })
}

pub(crate) async fn purge(force: bool, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    client.purge_quarantine(force).await?;
    let quarantine = wait_for_scan(&client).await?;
    if !quarantine.held.is_empty() {
        note(
            "packs and chunks are deleted by the next garbage collection; data that objects may need is kept",
        );
    }
    show(&quarantine, context).map(CommandOutcome::from)
}

async fn wait_for_scan(client: &Client) -> Result<Quarantine, CliError> {
    let mut poller = Poller::new(PollPace::Slow);
    let bar = ProgressBar::new_spinner();
    loop {
        poller.pause().await;
        let (_, storage) = client.storage().await?;
        let quarantine = storage.quarantine;
        if !quarantine.is_scanning {
            bar.finish_and_clear();
            return Ok(quarantine);
        }
        bar.set_message(format!(
            "scanning the disks and the cold store, {} adopted",
            text::count(quarantine.adopted)
        ));
        bar.tick();
    }
}

/// Prints the result of a scan, and returns whether the scan was complete.
fn show(quarantine: &Quarantine, context: &mut Context) -> Result<bool, CliError> {
    let adopted = text::count(quarantine.adopted);
    let held = summary(quarantine);
    context.show(
        quarantine,
        &format!(
            "Adoptions   {adopted} since the nodes started\nQuarantine  {}",
            text::escape(&held)
        ),
    )?;
    context.output.flush()?;
    if let Some(error) = &quarantine.error {
        note(&format!("the scan was incomplete: {}", text::escape(error)));
    }
    Ok(quarantine.error.is_none())
}

/// Describes the quarantined data in one line.
pub(crate) fn summary(quarantine: &Quarantine) -> String {
    let kinds = quarantine.held.iter().map(|held| {
        let count = text::plural(
            held.count,
            &held.kind.as_str().trim_end_matches('s').replace('_', " "),
        );
        match held.bytes {
            0 => count,
            bytes => format!("{count} ({})", HumanBytes(bytes)),
        }
    });
    kinds
        .reduce(|all, next| format!("{all}, {next}"))
        .unwrap_or_else(|| "empty".to_owned())
}
