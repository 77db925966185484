//! `atoll bench`: measures a node's throughput and latency with minimal client overhead.
//!
//! See docs/reference/performance.md for how to check that the client is not the bottleneck.

mod driver;
mod keys;
mod lag;
mod request;
mod response;
mod stats;
mod stream;
mod workload;

use std::net::ToSocketAddrs as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::model::ids::Namespace;
use atoll_core::model::limits::VALUE_BYTES_MAX;
use clap::{Args, Subcommand};

use crate::client::credentials;
use crate::client::options::RequestOptions;
use crate::client_command::Context;
use crate::endpoints::BaseUrl;
use crate::error::{CliError, CommandOutcome, note};
use crate::{limits, text, units};
use driver::{Driver, Plan};
use keys::Distribution;
use stats::{BenchParams, BenchSummary};
use stream::BenchTarget;
use workload::{Mix, Workload, WorkloadConfig, common_headers};

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `bench`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  atoll bench put                                   durable writes over 64 connections
  atoll bench mixed --distribution zipfian          reads and writes with hot keys
  atoll bench put --rate 5000 --duration 30s --json latencies at a fixed rate
  atoll bench put-object --value-size 1MiB --endpoint http://127.0.0.1:9101
                                                    1 MiB objects in the bucket \"bench\"

Without --rate, each connection sends a request as soon as it receives a response (closed loop). With --rate, requests follow a fixed schedule and latency is measured from the scheduled time, which avoids coordinated omission.

Object workloads need the node's S3 endpoint. Requests are signed if a key is available, so other S3-compatible stores can be measured too.

Benchmark data is not cleaned up, so use a dedicated namespace."
)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    other: Option<OtherCommand>,
    /// Workload to run
    #[arg(value_enum, default_value = "put")]
    mix: Mix,
    /// Namespace to use; for object workloads, an existing bucket
    #[arg(long, short, default_value = "bench")]
    namespace: Namespace,
    /// Number of connections, each with one request in flight
    #[arg(
        long, value_name = "N", default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::CONNECTIONS_MAX))
    )]
    connections: u16,
    /// Duration of the measurement
    #[arg(long = "duration", alias = "seconds", value_name = "DURATION", default_value = "10s", value_parser = units::as_seconds(1..=86_400))]
    seconds: u64,
    /// Duration of the warm-up before the measurement
    #[arg(long = "warm-up", alias = "warm-up-seconds", value_name = "DURATION", default_value = "1s", value_parser = units::as_seconds(0..=3600))]
    warm_up_seconds: u64,
    /// Stop after this many requests, including the warm-up
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Send this many requests per second, regardless of response times (open loop)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Size of each incompressible value. Only objects may exceed 1 MiB
    #[arg(long = "value-size", alias = "value-bytes", value_name = "SIZE", default_value_t = 256, value_parser = units::size::<u32>)]
    value_bytes: u32,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    keys: u64,
    /// Distribution of key accesses
    #[arg(long, value_enum, default_value = "uniform")]
    distribution: Distribution,
    /// Random seed for keys and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// Specialized benchmarks.
#[derive(Debug, Subcommand)]
enum OtherCommand {
    /// Measure the time from a write's acknowledgment until it is readable in another region
    ///
    /// Writes to the first --endpoint and reads from the second.
    Lag {
        /// Namespace to use
        #[arg(long, short, default_value = "bench")]
        namespace: Namespace,
        /// Number of writes
        #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
        samples: u64,
        /// Pause between writes
        #[arg(long = "pause", value_name = "DURATION", default_value = "20ms", value_parser = units::as_milliseconds(0..=u64::MAX))]
        pause_ms: u64,
    },
}

/// Runs `bench`.
pub(crate) async fn run(mut args: BenchArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    if let Some(OtherCommand::Lag {
        namespace,
        samples,
        pause_ms,
    }) = args.other.take()
    {
        return lag(context, namespace, samples, Duration::from_millis(pause_ms)).await;
    }
    let plan = args.plan(context)?;
    let parameters = BenchParams {
        mix: args.mix.into(),
        connections: args.connections,
        value_bytes: args.value_bytes as usize,
        rate_wanted: plan.rate,
    };
    let choice = WorkloadConfig {
        mix: args.mix,
        namespace: args.namespace,
        value_bytes: parameters.value_bytes,
        keys: args.keys,
        distribution: args.distribution,
        consistency: context.connection.options.consistency,
        key: credentials::key_to_send(&context.connection.nodes(), &context.connection.options)?,
        seed: args.seed,
    };
    let completed = Arc::new(AtomicU64::new(0));
    let progress = tokio::spawn(show_progress(Arc::clone(&completed)));
    // Run the driver on a dedicated thread.
    let task = tokio::task::spawn_blocking(move || drive(plan, choice, parameters, &completed));
    let summary = task.await;
    progress.abort();
    let summary = summary.map_err(panicked)??;
    context.show(&summary, &summary.lines().join("\n"))?;
    Ok(CommandOutcome::from(summary.is_success()))
}

impl BenchArgs {
    fn plan(&self, context: &Context) -> Result<Plan, CliError> {
        if self.value_bytes as usize > VALUE_BYTES_MAX && !self.mix.uses_s3() {
            let message = format!("--value-size may be at most {VALUE_BYTES_MAX}, except for objects");
            return Err(CliError::Usage(message));
        }
        Ok(Plan {
            endpoints: targets(context)?,
            connections: self.connections,
            rate: self.rate.map(f64::from),
            warm_up: Duration::from_secs(self.warm_up_seconds),
            duration: Duration::from_secs(self.seconds),
            requests_max: self.requests.unwrap_or(u64::MAX),
        })
    }
}

async fn lag(
    context: &mut Context,
    namespace: Namespace,
    samples: u64,
    pause: Duration,
) -> Result<CommandOutcome, CliError> {
    let endpoints: Result<[BenchTarget; 2], _> = targets(context)?.try_into();
    let endpoints = endpoints.map_err(|_| {
        CliError::Usage(
            "specify two nodes with --endpoint: the first for writes and the second for reads".to_owned(),
        )
    })?;
    let mut headers = Vec::new();
    for node in context.connection.nodes() {
        let key = credentials::key_to_send(&[node], &context.connection.options)?;
        headers.push(common_headers(key.as_ref()));
    }
    let measuring = move || lag::measure(&endpoints, &headers, &namespace, samples, pause);
    let measuring = tokio::task::spawn_blocking(measuring);
    let lags = measuring.await.map_err(panicked)??;
    context.show(&lags, &lags.line())?;
    Ok(CommandOutcome::Success)
}

fn panicked(error: tokio::task::JoinError) -> CliError {
    CliError::io("run the benchmark", error.into())
}

fn targets(context: &Context) -> Result<Vec<BenchTarget>, CliError> {
    let nodes = context.connection.nodes();
    nodes
        .iter()
        .map(|url| target(url, &context.connection.options))
        .collect()
}

fn target(url: &BaseUrl, options: &RequestOptions) -> Result<BenchTarget, CliError> {
    let found = url
        .address()
        .to_string()
        .to_socket_addrs()
        .map_err(|source| CliError::io(format!("resolve {url}"), source))?;
    let first = found.into_iter().next();
    Ok(BenchTarget {
        address: first.ok_or_else(|| CliError::Usage(format!("{url} has no address")))?,
        tls: credentials::tls_for(url, options)?,
    })
}

fn drive(
    plan: Plan,
    choice: WorkloadConfig,
    parameters: BenchParams,
    completed: &AtomicU64,
) -> Result<BenchSummary, CliError> {
    let driver = Driver::connect(plan, Workload::new(choice), completed)?;
    let before = cpu_time_us();
    let tally = driver.run()?;
    let used = cpu_time_us().zip(before).map(|(after, before)| after - before);
    Ok(tally.summarize(parameters, used))
}

/// Returns this thread's CPU time in microseconds, or `None` if it is unavailable.
fn cpu_time_us() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanoseconds: u64 = text.split(' ').next()?.parse().ok()?;
    Some(nanoseconds as f64 / 1000.0)
}

/// Prints progress to stderr without blocking the driver thread.
async fn show_progress(completed: Arc<AtomicU64>) {
    let mut before = 0;
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let now = completed.load(Ordering::Relaxed);
        let rate = (now - before) as f64 / PROGRESS_INTERVAL.as_secs_f64();
        note(&format!("{} completed, {rate:.0}/s", text::count(now)));
        before = now;
    }
}
