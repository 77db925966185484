//! The admin API's view of backups and jobs, which the CLI also builds without a running cluster.

use std::sync::Arc;

use atoll_client::admin::backups::{
    Backup, BackupJobKind, BackupJobState, Backups, JobProgress, RestorableRange,
};
use atoll_core::config::BackupConfig;
use atoll_runtime::env::format_wall_time;
use futures_util::future::join_all;

use crate::backup::{BackupError, BackupIo, JobKind, Manifest, Target};
use crate::jobs::{JobState, Report};

/// Describes each backup, with the state of its target if `should_read` returns true.
pub async fn describe_backups(
    io: &Arc<dyn BackupIo>,
    configs: &[BackupConfig],
    should_read: impl Fn(&BackupConfig) -> bool,
) -> Backups {
    let mut pending = Vec::new();
    for config in configs {
        let reads_target = should_read(config);
        pending.push(async move {
            if reads_target {
                describe_target(io, config).await
            } else {
                describe_config(config)
            }
        });
    }
    Backups {
        backups: join_all(pending).await,
        warnings: Vec::new(),
        time: None,
    }
}

fn describe_config(config: &BackupConfig) -> Backup {
    Backup {
        name: config.name.to_string(),
        target: config.target.location.to_string(),
        encrypted: config.target.key_file.is_some(),
        placement: config.placement.map(|name| name.to_string()),
        region: config.region.map(|region| region.to_string()),
        ..Backup::default()
    }
}

async fn load_manifest(io: &Arc<dyn BackupIo>, config: &BackupConfig) -> Result<Manifest, BackupError> {
    let target = Target::open(io, &config.target).await?;
    Manifest::load(&target).await
}

async fn describe_target(io: &Arc<dyn BackupIo>, config: &BackupConfig) -> Backup {
    match load_manifest(io, config).await {
        Err(error) => Backup {
            error: Some(error.to_string()),
            ..describe_config(config)
        },
        Ok(manifest) => Backup {
            cluster: Some(manifest.header.cluster.to_string()),
            updated_at: Some(format_wall_time(manifest.header.revision.created_at)),
            size_bytes: manifest.size_bytes(),
            restorable: manifest
                .ranges()
                .map(|(from, through)| RestorableRange { from, through })
                .collect(),
            pending_partitions: manifest.header.needs_snapshot.len(),
            missing_chunks: manifest.header.missing_chunks.len(),
            verified_at: manifest.state.verified_at.map(format_wall_time),
            damaged: manifest.state.damaged.keys().map(ToString::to_string).collect(),
            quarantined: manifest.state.quarantined.keys().cloned().collect(),
            warnings: manifest
                .conditions(config.name)
                .into_iter()
                .flatten()
                .map(|condition| format!("{}. {}", condition.summary, condition.remedy))
                .collect(),
            ..describe_config(config)
        },
    }
}

impl From<&Report> for JobProgress {
    fn from(report: &Report) -> Self {
        let done = report.done.min(report.total);
        let seconds = report.elapsed.as_secs_f64().max(0.001);
        Self {
            phase: report.phase.clone(),
            percent: (done * 100).checked_div(report.total),
            bytes: report.bytes,
            bytes_per_second: (report.bytes as f64 / seconds) as u64,
            remaining_seconds: (done > 0)
                .then(|| (seconds * (report.total - done) as f64 / done as f64).ceil() as u64),
        }
    }
}

impl From<&JobKind> for BackupJobKind {
    fn from(kind: &JobKind) -> Self {
        match kind {
            JobKind::Create { .. } => Self::Create,
            JobKind::Prune { .. } => Self::Prune,
            JobKind::Verify => Self::Verify,
            JobKind::Restore(_) => Self::Restore,
        }
    }
}

impl From<JobState> for BackupJobState {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Running => Self::Running,
            JobState::Succeeded => Self::Succeeded,
            JobState::Failed => Self::Failed,
            JobState::Canceled => Self::Canceled,
        }
    }
}
