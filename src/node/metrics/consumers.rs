//! Metrics for log consumers: change feeds, backups and sinks.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_cluster::EngineState;
use atoll_cluster::metadata::ConsumerStatus;
use atoll_core::format::consumer::ConsumerId;
use atoll_runtime::env::Clock as _;
use atoll_runtime::telemetry::ByName;

use crate::metrics::page::{MetricsPage, label};

/// Groups consumers by metric label. Metrics are public, so all feed consumers share the label
/// `feed`, which describes the consumer that retains the most and is invalidated if any is.
fn by_label(statuses: &[ConsumerStatus]) -> BTreeMap<String, ConsumerStatus> {
    let mut groups: BTreeMap<String, ConsumerStatus> = BTreeMap::new();
    for status in statuses {
        let name = match &status.id {
            ConsumerId::Feed(..) => "feed".to_owned(),
            id => id.to_string(),
        };
        let group = groups.entry(name).or_insert_with(|| status.clone());
        group.is_invalidated |= status.is_invalidated;
        if status.retained_bytes > group.retained_bytes {
            group.retained_bytes = status.retained_bytes;
            group.updated_at = status.updated_at;
        }
    }
    groups
}

pub(crate) fn render_consumers(page: &mut MetricsPage, node: &EngineState) {
    page.help("Open change feeds")
        .gauge("feeds_open", node.partitions.watchers.feeds());
    let statuses = by_label(&node.consumers.statuses());
    let now = node.clock.now();
    let samples = |value: &dyn Fn(&ConsumerStatus) -> u64| -> Vec<_> {
        statuses
            .iter()
            .map(|(name, status)| (label("consumer", name), value(status)))
            .collect()
    };
    page.help("Estimated size of the log entries that this node retains for a durable consumer")
        .gauges(
            "consumer_retained_bytes",
            samples(&|status| status.retained_bytes),
        );
    page.help("Time since a durable consumer last stored its position")
        .gauges(
            "consumer_idle_seconds",
            samples(&|status| now.millis_since(status.updated_at) / 1000),
        );
    page.help("1 if changes that a durable consumer has not read are no longer in the log")
        .gauges(
            "consumer_invalidated",
            samples(&|status| status.is_invalidated.into()),
        );
    page.help("Size of the logs above which they are not retained for consumers")
        .gauge(
            "consumer_retention_bytes",
            node.replication.consumer_retention_bytes,
        );
    render_backups_and_sinks(page, node);
    let lagging = self::samples("sink", &node.counters.sinks, |counts| {
        counts.lagging_tenants.load(Ordering::Relaxed)
    });
    page.help("Tenants whose oldest undelivered event is more than ten seconds old")
        .gauges("sink_lagging_tenants", lagging);
}

fn render_backups_and_sinks(page: &mut MetricsPage, node: &EngineState) {
    let backups = &node.counters.backups;
    let sinks = &node.counters.sinks;
    let get = |gauge: &AtomicU64| gauge.load(Ordering::Relaxed);
    page.help("Unix time of a backup's newest restorable point; 0 on nodes that do not write the backup")
        .gauges(
            "backup_restorable_timestamp_seconds",
            samples("backup", backups, |counts| {
                get(&counts.restorable_through_ms) / 1000
            }),
        );
    page.help("Size of a backup at its target; 0 on nodes that do not write the backup")
        .gauges(
            "backup_size_bytes",
            samples("backup", backups, |counts| get(&counts.size_bytes)),
        );
    page.help("Chunks of object data that are not in a backup, because no reachable node had them")
        .gauges(
            "backup_missing_chunks",
            samples("backup", backups, |counts| get(&counts.missing_chunks)),
        );
    page.help("Batches of a backup that have a missing or corrupt file")
        .gauges(
            "backup_damaged_batches",
            samples("backup", backups, |counts| get(&counts.damaged_batches)),
        );
    page.help("Unix time of a backup's last automatic verification; 0 on nodes that do not write the backup")
        .gauges(
            "backup_verified_timestamp_seconds",
            samples("backup", backups, |counts| get(&counts.verified_at_ms) / 1000),
        );
    page.help("Repairs of a backup that this node has started")
        .counters(
            "backup_repairs",
            samples("backup", backups, |counts| counts.repairs.get()),
        );
    page.help("Bytes that this node has added to a backup").counters(
        "backup_written_bytes",
        samples("backup", backups, |counts| counts.written_bytes.get()),
    );
    page.help("Events that a sink has accepted from this node")
        .counters(
            "sink_delivered_events",
            samples("sink", sinks, |counts| counts.delivered.get()),
        );
    page.help("Failed attempts to deliver an event").counters(
        "sink_failures",
        samples("sink", sinks, |counts| counts.failures.get()),
    );
    page.help("Age of the oldest event that this node is trying to deliver")
        .gauges(
            "sink_lag_seconds",
            samples("sink", sinks, |counts| get(&counts.oldest_age_ms) / 1000),
        );
    page.help("Entries in a sink's dead-letter queue; 0 on nodes that do not deliver events")
        .gauges(
            "sink_dead_letters",
            samples("sink", sinks, |counts| get(&counts.dead_letters)),
        );
}

fn samples<N: Ord + Clone + Display, T: Default>(
    kind: &str,
    all: &ByName<N, T>,
    value: impl Fn(&T) -> u64,
) -> Vec<(String, u64)> {
    all.all()
        .iter()
        .map(|(name, counts)| (label(kind, &name.to_string()), value(counts)))
        .collect()
}
