//! Baseline benchmarks that show the best performance Atoll could reach on this machine. They
//! measure HTTP without storage, storage without HTTP, and OS scheduling pauses.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::log::LogKey;
use atoll_core::model::ids::{Key, LogIndex, Namespace, PartitionId};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_runtime::env::{Entropy as _, SeededEntropy};
use atoll_storage::{RocksConfig, RocksStore};
use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::serve::ListenerExt as _;
use clap::Subcommand;
use serde::Serialize;
use tokio::net::TcpListener;

/// Duration of each sleep when measuring pauses.
const SLEEP: Duration = Duration::from_millis(1);

/// A baseline benchmark.
#[derive(Debug, Subcommand)]
pub(super) enum Floor {
    /// Run an HTTP server that discards request bodies until killed, as a target for `atoll bench`
    Http {
        /// Address to listen on
        #[arg(long, default_value = "127.0.0.1:8199")]
        listen: String,
    },
    /// Measure single-threaded group commits to an empty store, with one fsync per group
    Commit {
        /// Directory for the store; must not exist, and is not removed afterwards
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Writes in each group
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..))]
        group: u64,
        /// Value size in bytes
        #[arg(long, value_name = "N", default_value_t = 256)]
        value_bytes: usize,
        /// Duration in seconds
        #[arg(long, value_name = "N", default_value_t = 5)]
        seconds: u64,
    },
    /// Measure how late repeated 1 ms sleeps wake up. Under `chrt -f 50`, this shows whole-machine
    /// stalls such as CPU steal on virtual machines
    Pauses {
        /// Duration in seconds
        #[arg(long, value_name = "N", default_value_t = 5)]
        seconds: u64,
    },
}

impl Floor {
    /// Runs the benchmark and prints its result as JSON.
    pub(super) fn run(self) -> Result<(), Box<dyn Error>> {
        let result = match self {
            Self::Http { listen } => return tokio::runtime::Runtime::new()?.block_on(serve(&listen)),
            Self::Commit {
                data,
                group,
                value_bytes,
                seconds,
            } => serde_json::to_string(&commit(&data, group, value_bytes, Duration::from_secs(seconds))?)?,
            Self::Pauses { seconds } => serde_json::to_string(&measure_pauses(Duration::from_secs(seconds)))?,
        };
        println!("{result}");
        Ok(())
    }
}

async fn discard_body(_: Bytes) -> StatusCode {
    StatusCode::NO_CONTENT
}

async fn serve(listen: &str) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(listen).await;
    let listener = listener.map_err(|error| format!("cannot listen on {listen}: {error}"))?;
    // Match the node's socket options.
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    let router = Router::new().fallback(discard_body);
    Ok(axum::serve(listener, router).await?)
}

/// Measured commit throughput.
#[derive(Debug, Serialize)]
struct Rates {
    rate_per_second: f64,
    groups_per_second: f64,
}

/// Measures the commit throughput of the storage engine. Each write stores one log entry and one
/// row, which is the minimum for a replicated store.
fn commit(data: &Path, group: u64, value_bytes: usize, time: Duration) -> Result<Rates, Box<dyn Error>> {
    if data.exists() {
        return Err(format!("{} already exists: specify a new directory", data.display()).into());
    }
    let (store, _) = RocksStore::open(data, RocksConfig::default())?;
    let namespace: Namespace = "bench".parse().expect("a valid name");
    let random = SeededEntropy::new(1);
    let value: Vec<u8> = (0..value_bytes)
        .map(|_| random.next_u64().to_le_bytes()[0])
        .collect();
    let started = Instant::now();
    let mut groups = 0;
    while started.elapsed() < time {
        let sets: Vec<WriteSet> = (0..group)
            .map(|number| {
                let partition = PartitionId(u16::try_from(number % 64).expect("the value is below 64"));
                let key =
                    Key::new(&format!("key-{:010}", random.next_u64() % 1_000_000)).expect("a valid key");
                let row = RecordId::new(namespace.clone(), RecordType::Register, key).row();
                let index = LogIndex(groups * group + number);
                let mut set = WriteSet::new();
                set.put(Family::Log, &LogKey { partition, index }.encode(), &value);
                set.put(Family::Rows, &RowKey::encode(partition, &row), &value);
                set
            })
            .collect();
        store.write(&sets, Durability::Synced)?;
        groups += 1;
    }
    let groups_per_second = groups as f64 / started.elapsed().as_secs_f64();
    Ok(Rates {
        rate_per_second: groups_per_second * group as f64,
        groups_per_second,
    })
}

/// Wake-up latency of an otherwise idle thread.
#[derive(Debug, Serialize)]
struct Pauses {
    /// 99th percentile of the wake-up delay. Samples are weighted by time, because one long pause
    /// takes the place of many short sleeps.
    p99_ms: f64,
    max_ms: f64,
}

fn measure_pauses(time: Duration) -> Pauses {
    let started = Instant::now();
    let mut late = Vec::new();
    while started.elapsed() < time {
        let due = Instant::now() + SLEEP;
        std::thread::sleep(SLEEP);
        late.push(due.elapsed());
    }
    Pauses::from_delays(late)
}

impl Pauses {
    fn from_delays(late: Vec<Duration>) -> Self {
        let mut samples: Vec<Duration> = Vec::new();
        for mut remaining in late {
            // Correct for coordinated omission: add a sample for each sleep displaced by the pause.
            samples.push(remaining);
            while remaining > SLEEP {
                remaining -= SLEEP;
                samples.push(remaining);
            }
        }
        samples.sort_unstable();
        let at = |index: usize| samples.get(index).map_or(0.0, |late| late.as_secs_f64() * 1000.0);
        Self {
            p99_ms: at(samples.len() * 99 / 100),
            max_ms: at(samples.len().saturating_sub(1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_is_corrected_for_coordinated_omission() {
        let mut late = vec![Duration::ZERO; 980];
        late.push(Duration::from_millis(20));
        let pauses = Pauses::from_delays(late);
        assert_eq!((pauses.p99_ms, pauses.max_ms), (11.0, 20.0));
    }

    #[test]
    fn groups_are_written_and_counted() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let rates = commit(&data, 4, 10, Duration::from_millis(50)).unwrap();
        assert!(rates.groups_per_second > 0.0);
        assert!((rates.rate_per_second - 4.0 * rates.groups_per_second).abs() < 1.0);
        assert!(commit(&data, 4, 10, Duration::from_millis(50)).is_err());
    }
}
