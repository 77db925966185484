//! The requests of `atoll backup`.

use std::fmt;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use serde_json::Value;

use super::writer;
use crate::swarm::{Call, Context, Property};

const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// A finished job.
pub struct Job {
    command: String,
    body: Value,
}

impl Job {
    pub fn has_succeeded(&self) -> bool {
        self.body["state"] == "succeeded"
    }

    pub fn success(self) -> Result<Self, String> {
        if self.has_succeeded() {
            Ok(self)
        } else {
            Err(self.to_string())
        }
    }

    /// Returns whether the job's message contains `text`.
    pub fn reports(&self, text: &str) -> bool {
        self.body["message"]
            .as_str()
            .is_some_and(|message| message.contains(text))
    }

    /// Returns whether the result is qualified with the missing writes of an unreachable region.
    pub fn omits_a_region(&self) -> bool {
        self.reports("an unreachable region")
    }

    /// Returns the time of the restored state, unless the job warns that the time is unreliable.
    pub fn restored_time(&self) -> Option<&str> {
        if self.body["examples"]
            .to_string()
            .contains("a clock had been fast")
        {
            return None;
        }
        let description = self.body["message"]
            .as_str()?
            .strip_prefix("restored the state at ")?;
        description.split(',').next()
    }

    /// Returns whether the job failed because a request to the external store failed.
    pub fn has_target_error(&self) -> bool {
        self.reports("Generic S3 error")
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ended with {}", self.command, self.body)
    }
}

/// Starts a job and waits for it. Fails if the outcome is unknown, in which case the job may run.
pub async fn run(context: &Context, region: RegionId, backup: &str, action: &str) -> Result<Job, String> {
    let call = Call::post(format!("/v1/cluster/backups/{backup}/{action}"));
    let started = context.send(region, &call).await.success()?;
    let id = started.json()["id"].as_str().unwrap_or_default().to_owned();
    let poll = Call::get(format!("/v1/cluster/backup-jobs/{id}"));
    let deadline = context.now() + context.params().duration + context.params().settle_time;
    loop {
        context.sleep(POLL_INTERVAL).await;
        let reply = context.send(region, &poll).await;
        let body = reply.json();
        if reply.is_success() && body["state"] != "running" {
            return Ok(Job {
                command: started.request,
                body,
            });
        }
        if reply.status() == Some(404) || !context.regions().contains(&region) {
            return Err(reply.to_string());
        }
        if context.now() > deadline {
            context.violation(
                Property::Liveness,
                format!("{} does not finish: {reply}", started.request),
            );
            return Err(reply.to_string());
        }
    }
}

/// Runs a job that must succeed. Only its submission is repeated.
pub async fn complete(context: &Context, backup: &str, action: &str) -> Result<Job, String> {
    context
        .eventually(|| run(context, writer(context), backup, action))
        .await?
        .success()
}

/// One backup in the output of `atoll backup list`. Its times sort chronologically as strings.
pub struct Listing(pub Value);

impl Listing {
    pub async fn fetch(context: &Context, backup: &str) -> Result<Self, String> {
        let reply = context
            .send(writer(context), &Call::get("/v1/cluster/backups"))
            .await;
        let body = reply.json();
        let mut entries = body["backups"].as_array().into_iter().flatten();
        let found = entries.find(|entry| entry["name"] == backup && entry["updated_at"].is_string());
        found.cloned().map(Self).ok_or_else(|| reply.to_string())
    }

    /// Returns the start and the end of each range of restore points, in order.
    pub fn bounds(&self) -> Vec<String> {
        let ranges = self.0["restorable"].as_array().into_iter().flatten();
        ranges
            .flat_map(|range| [&range["from"], &range["through"]])
            .filter_map(|time| time.as_str().map(str::to_owned))
            .collect()
    }

    pub fn contains(&self, time: &str) -> bool {
        self.bounds()
            .chunks(2)
            .any(|range| range[0].as_str() <= time && time <= range[1].as_str())
    }

    /// Returns whether the listing warns that its newest restore point is ahead of the clock.
    pub fn is_dated_ahead(&self) -> bool {
        self.0["warnings"].to_string().contains("dated ahead")
    }

    pub fn has_missing_chunks(&self) -> bool {
        self.0["missing_chunks"] != 0
    }

    pub fn has_damaged_batches(&self) -> bool {
        self.0["damaged"][0].is_string()
    }
}
