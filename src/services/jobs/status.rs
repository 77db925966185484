//! The ID, state and progress of a job.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::time::WallTime;
use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

/// Identifies a job. IDs sort by the time of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{_0:016x}")]
pub struct JobId(pub(crate) u64);

impl JobId {
    /// Number of random bits, which follow the time in milliseconds.
    const RANDOM_BITS: u32 = 20;

    pub fn new(requested_at: WallTime, random: u64) -> Self {
        Self(requested_at.as_millis() << Self::RANDOM_BITS | random >> (u64::BITS - Self::RANDOM_BITS))
    }

    pub(crate) fn requested_at(self) -> WallTime {
        WallTime::from_millis(self.0 >> Self::RANDOM_BITS)
    }
}

impl FromStr for JobId {
    type Err = RequestError;

    fn from_str(text: &str) -> Result<Self, RequestError> {
        let invalid = |_| RequestError::Invalid(format!("{text:?} is not a job ID: see `atoll backup jobs`"));
        u64::from_str_radix(text, 16).map(Self).map_err(invalid)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum JobState {
    Running,
    Succeeded,
    Failed,
    Canceled,
}

/// The part of a job's record that changes while the job runs.
#[derive(Debug, Clone)]
pub(crate) struct JobStatus {
    pub(crate) state: JobState,
    /// The result of a finished job, or the error after which a running job is retried.
    pub(crate) message: String,
    pub(crate) report: Report,
}

/// The progress of a job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub phase: String,
    /// Units of work in the current phase. The total is 0 if it is unknown.
    pub done: u64,
    pub total: u64,
    /// Bytes that the current phase has processed.
    pub bytes: u64,
    /// Time since the current phase started.
    pub elapsed: Duration,
    /// Numbers of rows, by what a restore did with them.
    pub rows: BTreeMap<String, u64>,
    /// The first few changes of a restore.
    pub examples: Vec<String>,
}
