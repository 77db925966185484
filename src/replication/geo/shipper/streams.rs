//! Drives a shipper's streams: sends frames from its channels and delivers receipts as actor
//! messages.

use std::convert::Infallible;

use async_trait::async_trait;
use atoll_cluster::rpc::streams::{next, open, unexpected};
use atoll_cluster::rpc::{ConnectionError, HANDSHAKE_TIMEOUT};
use atoll_core::format::Message;
use atoll_core::model::replication::VectorStream;
use atoll_runtime::env::{Connection, FrameReceiver, FrameSender, LinkError, Priority, Stream};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::geo::lane::{BULK_LANE, EXPRESS_LANE};
use crate::geo::shipper::session::BACKLOG_LANES;
use crate::geo::shipper::{Connected, ShipperHandle, ShipperMessage};

/// Maximum number of queued frames per stream. The outbox limits their total size.
const FRAMES_MAX: usize = 64;
/// The express lane shares the link with other bulk data for one second in each period of this length.
const EXPRESS_PERIOD_SECONDS: u64 = 4;

/// Sends ahead of bulk data, but regularly lowers its priority so that downloads cannot time out.
struct ExpressSender {
    inner: Box<dyn FrameSender>,
    opened_at: Instant,
}

#[async_trait]
impl FrameSender for ExpressSender {
    async fn send(&mut self, frame: Bytes) -> Result<(), LinkError> {
        let second = self.opened_at.elapsed().as_secs() % EXPRESS_PERIOD_SECONDS;
        self.inner.set_priority(if second == 0 {
            Priority::Foreground
        } else {
            Priority::Normal
        });
        self.inner.send(frame).await
    }
}

/// Opens `count` regular lanes, the express lane and the bulk lane. Call this before sharing the
/// connection, because requests could exhaust its stream limit.
pub(in crate::geo) async fn open_lanes(
    connection: &dyn Connection,
    count: u8,
) -> Result<Vec<Stream>, ConnectionError> {
    let mut lanes = Vec::with_capacity(usize::from(count) + BACKLOG_LANES);
    for lane in 0..count {
        lanes.push(open(connection, &Message::OpenLane { lane }).await?);
    }
    let Stream { sender, receiver } = open(connection, &Message::OpenLane { lane: EXPRESS_LANE }).await?;
    let sender = Box::new(ExpressSender {
        inner: sender,
        opened_at: Instant::now(),
    });
    lanes.push(Stream { sender, receiver });
    let mut bulk = open(connection, &Message::OpenLane { lane: BULK_LANE }).await?;
    bulk.sender.set_priority(Priority::Foreground);
    lanes.push(bulk);
    Ok(lanes)
}

/// Waits for the peer's initial version vectors, then drives all streams until one fails.
pub(in crate::geo) async fn run_streams(
    shipper: &ShipperHandle,
    mut control: Stream,
    lanes: Vec<Stream>,
) -> Result<Infallible, ConnectionError> {
    let first = timeout(HANDSHAKE_TIMEOUT, next(control.receiver.as_mut(), "vectors")).await;
    let vectors = match first.map_err(|_| ConnectionError::TimedOut("vectors"))?? {
        Message::Acknowledge(vectors) => vectors,
        other => return Err(unexpected(&other, "vectors")),
    };
    let (frames, queued): (Vec<_>, Vec<_>) = lanes.iter().map(|_| mpsc::channel(FRAMES_MAX)).unzip();
    let (control_frames, control_queued) = mpsc::channel(FRAMES_MAX);
    let streams = std::iter::once((control, control_queued)).chain(lanes.into_iter().zip(queued));
    let running = streams.map(|(stream, queued)| run(stream, queued, shipper));
    let mut tasks: FuturesUnordered<_> = running.collect();
    shipper.send(ShipperMessage::Connected(Connected {
        control: control_frames,
        lanes: frames,
        vectors,
    }));
    let result = tasks.next().await;
    result.expect("the set includes the control stream")
}

async fn run(
    stream: Stream,
    mut frames: mpsc::Receiver<Bytes>,
    shipper: &ShipperHandle,
) -> Result<Infallible, ConnectionError> {
    let Stream {
        mut sender,
        mut receiver,
    } = stream;
    let send = async {
        while let Some(frame) = frames.recv().await {
            sender.send(frame).await?;
        }
        // The shipper has stopped or is restarting.
        Err(ConnectionError::Stopping)
    };
    tokio::select! {
        biased;
        received = receive_receipts(receiver.as_mut(), shipper) => received,
        sent = send => sent,
    }
}

async fn receive_receipts(
    receiver: &mut dyn FrameReceiver,
    shipper: &ShipperHandle,
) -> Result<Infallible, ConnectionError> {
    let mut received = VectorStream::default();
    loop {
        shipper.send(match next(receiver, "a receipt").await? {
            Message::Acknowledge(mut vectors) => {
                received.decompress(&mut vectors);
                ShipperMessage::Acknowledged(vectors)
            }
            Message::Rewind(rewind) => ShipperMessage::Rewound(rewind),
            other => return Err(unexpected(&other, "a receipt")),
        });
    }
}
