//! Sends records from the input to the nodes over multiple connections.
//!
//! Invariants:
//!
//! - Buffered records are bounded in number ([`limits::QUEUED_RECORDS_MAX`] per connection) and
//!   size ([`limits::IN_FLIGHT_BYTES_MAX`]).
//! - All records for a key use the same connection in input order, so the last line for a key wins.
//! - Every line read is counted exactly once.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Instant;

use tokio::io::AsyncBufRead;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use super::connection::{LoadJob, LoadWorker};
use super::line::Overrides;
use super::nodes::LoadNodes;
use super::record::{InputRecord, InputRecordError, InputRecordReader};
use super::shared::LoadState;
use super::stats::{LoadSummary, StopReason};
use crate::limits;
use crate::lines::LineReader;

/// Writes the records in `input` to the cluster until the input ends or the bulk load is stopped.
/// Connections are spread across the nodes.
pub(crate) async fn load(
    input: impl AsyncBufRead + Unpin,
    nodes: LoadNodes,
    shared: &Arc<LoadState>,
) -> LoadSummary {
    let started = Instant::now();
    tokio::select! {
        () = feed(input, Arc::new(nodes), shared) => {}
        () = shared.progress.report_periodically(&shared.stats) => {}
    }
    shared.progress.finish();
    let stopped = shared.stop.get().copied();
    shared.stats.lock().summarize(started.elapsed(), stopped)
}

async fn feed(input: impl AsyncBufRead + Unpin, nodes: Arc<LoadNodes>, shared: &Arc<LoadState>) {
    let mut connections = JoinSet::new();
    let mut queues = Vec::new();
    for node_index in (0..nodes.len())
        .cycle()
        .take(usize::from(shared.args.connections))
    {
        let (sender, receiver) = mpsc::channel(limits::QUEUED_RECORDS_MAX);
        let connection = LoadWorker {
            nodes: Arc::clone(&nodes),
            node_index,
            region: None,
            shared: Arc::clone(shared),
        };
        connections.spawn(connection.run(receiver));
        queues.push(sender);
    }
    let mut feeder = Feeder {
        lines: LineReader::new(input),
        records: InputRecordReader::new(shared.args.format),
        queues,
        memory: Arc::new(Semaphore::new(limits::IN_FLIGHT_BYTES_MAX)),
        shared,
    };
    feeder.records.overrides = Overrides {
        content_type: shared.args.content_type.clone(),
        ttl_seconds: shared.args.ttl_seconds,
    };
    feeder.run().await;
    // Close the queues so that the connections exit after draining them.
    drop(feeder);
    while connections.join_next().await.is_some() {}
}

/// Reads the input and dispatches records to the connections.
struct Feeder<'a, R> {
    lines: LineReader<R>,
    records: InputRecordReader,
    queues: Vec<mpsc::Sender<LoadJob>>,
    memory: Arc<Semaphore>,
    shared: &'a LoadState,
}

impl<R: AsyncBufRead + Unpin> Feeder<'_, R> {
    async fn run(&mut self) {
        loop {
            let line = tokio::select! {
                biased;
                _ = self.shared.stop.wait() => return,
                line = self.lines.next() => line,
            };
            self.shared.stats.lock().input_bytes = self.lines.bytes_read();
            match line {
                Ok(Some(line)) => match self.records.read(line.bytes) {
                    Some(Ok(record)) => self.enqueue(line.number, record).await,
                    Some(Err(error)) => self.record_error(line.number, &error),
                    None => {}
                },
                Ok(None) => {
                    if let Some(error) = self.records.finish() {
                        self.record_error(self.lines.lines_read(), &error);
                    }
                    return;
                }
                Err(error) => {
                    self.shared
                        .progress
                        .error(&format!("cannot read the rest of the input: {error}"));
                    let _ = self.shared.stop.set(StopReason::InputFailed);
                    return;
                }
            }
        }
    }

    fn record_error(&self, line: u64, error: &InputRecordError) {
        self.shared
            .record_error(line, error, |counts| counts.malformed += 1);
    }

    async fn enqueue(&self, line: u64, record: InputRecord) {
        let mut hasher = DefaultHasher::new();
        record.key.hash(&mut hasher);
        let queue = hasher.finish() % self.queues.len() as u64;
        let queue = &self.queues[usize::try_from(queue).expect("a queue index fits in usize")];
        tokio::select! {
            biased;
            _ = self.shared.stop.wait() => self.shared.stats.lock().counts.unconfirmed += 1,
            memory = self.reserve(&record) => {
                // Connections receive jobs until their queues close, so this fails only after a
                // panic.
                if queue.send(LoadJob { line, record, memory }).await.is_err() {
                    self.shared.stats.lock().counts.unconfirmed += 1;
                }
            }
        }
    }

    async fn reserve(&self, record: &InputRecord) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(record.key.as_str().len() + record.value.len())
            .expect("keys and values are within their limits");
        Arc::clone(&self.memory)
            .acquire_many_owned(bytes)
            .await
            .expect("the semaphore is never closed")
    }
}
