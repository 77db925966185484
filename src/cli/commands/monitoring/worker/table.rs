//! Renders the workers of one node for an 80-column terminal. Errors follow the table, so that they
//! are never truncated.

use atoll_client::admin::workers::{WorkerState, WorkerStatus, Workers};

use crate::text;

const HEADER: [&str; 7] = ["WORKER", "STATE", "FOR", "PROGRESS", "RUNS", "ERRORS", "RESTARTS"];

/// Renders a summary line, the table and the last errors. Unless `is_expanded` is set, workers with
/// the same name share a row if they are healthy, and share an error entry if their errors match.
pub(super) fn render(node: &Workers, is_expanded: bool) -> String {
    let title = format!("{} ({})", text::escape(&node.node), text::escape(&node.region));
    if node.workers.is_empty() {
        return format!("{title}: no matching workers");
    }
    // The sort is stable, which keeps partitions in numeric order.
    let mut workers: Vec<_> = node.workers.iter().collect();
    workers.sort_by_key(|&worker| &worker.name);
    let mut table = text::table(&HEADER, 2..HEADER.len());
    let is_collapsed = |worker: &WorkerStatus| {
        let is_healthy = worker.state == WorkerState::Running && worker.consecutive_failures == 0;
        !is_expanded && is_healthy && worker.path != worker.name
    };
    for members in group(&workers, |one, other| is_collapsed(one) && is_collapsed(other)) {
        table.add_row(row(&members, is_collapsed(members[0])));
    }
    let count = text::plural(workers.len() as u64, "worker");
    let failing = workers.iter().filter(|worker| worker.failing).count();
    let mut sections = vec![format!(
        "{title}: {count}, {failing} failing\n{}",
        table.trim_fmt()
    )];
    let errors = group(&workers, |one, other| {
        !is_expanded && message(one) == message(other)
    });
    sections.extend(errors.iter().filter_map(|members| last_error(members)));
    sections.join("\n\n")
}

/// Groups workers that have the same name and satisfy `is_alike`. No group is empty.
fn group<'a>(
    workers: &[&'a WorkerStatus],
    is_alike: impl Fn(&WorkerStatus, &WorkerStatus) -> bool,
) -> Vec<Vec<&'a WorkerStatus>> {
    let mut groups: Vec<Vec<&WorkerStatus>> = Vec::new();
    for &worker in workers {
        match groups
            .iter_mut()
            .find(|members| members[0].name == worker.name && is_alike(members[0], worker))
        {
            Some(members) => members.push(worker),
            None => groups.push(vec![worker]),
        }
    }
    groups
}

fn row(members: &[&WorkerStatus], is_collapsed: bool) -> Vec<String> {
    let first = members[0];
    let (name, progress) = if is_collapsed {
        (format!("{} ({})", first.name, members.len()), None)
    } else {
        (first.path.clone(), first.progress)
    };
    let progress = match progress.map(|progress| (progress.done, progress.total)) {
        Some((done, Some(total @ 1..))) => format!("{}%", done.min(total).saturating_mul(100) / total),
        Some((done, _)) => done.to_string(),
        None => "-".to_owned(),
    };
    let values = |value: fn(&WorkerStatus) -> u64| members.iter().copied().map(value);
    vec![
        text::escape(&name).into_owned(),
        text::escape(state(first)).into_owned(),
        age(values(|worker| worker.state_age_ms).min().unwrap_or_default()),
        progress,
        values(|worker| worker.runs).sum::<u64>().to_string(),
        values(|worker| worker.errors).sum::<u64>().to_string(),
        values(|worker| worker.restarts).sum::<u64>().to_string(),
    ]
}

fn state(worker: &WorkerStatus) -> &str {
    match &worker.state {
        WorkerState::Failed => "FAILED",
        _ if worker.failing => "FAILING",
        state => state.as_str(),
    }
}

fn message(worker: &WorkerStatus) -> Option<&str> {
    worker.last_error.as_ref().map(|error| error.message.as_str())
}

/// Describes the most recent occurrence of the error that `members` share, if any.
fn last_error(members: &[&WorkerStatus]) -> Option<String> {
    let errors = members
        .iter()
        .filter_map(|worker| Some((worker, worker.last_error.as_ref()?)));
    let (worker, error) = errors.min_by_key(|(_, error)| error.age_ms)?;
    let mut heading = text::escape(&worker.path).into_owned();
    if members.len() > 1 {
        heading += &format!(" and {} more", members.len() - 1);
    }
    heading += &format!(" failed {} ago", age(error.age_ms));
    if worker.consecutive_failures > 1 {
        heading += &format!(", {} times in a row", worker.consecutive_failures);
    }
    if let Some(age_ms) = worker.last_success_age_ms {
        heading += &format!(" (last success {} ago)", age(age_ms));
    }
    Some(format!("{heading}:\n  {}", text::escape(&error.message)))
}

/// Formats a duration in its largest whole unit: `59s`, `4m`, `3h`, `20d`.
fn age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m", seconds / 60),
        seconds @ 3600..86_400 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}
