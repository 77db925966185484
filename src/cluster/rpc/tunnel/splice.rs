//! Copies the streams of a tunnel between a hub's two connections.

use atoll_core::format::Message;
use atoll_core::model::limits;
use atoll_runtime::env::{
    Clock, CloseCode, Connection, FrameReceiver, FrameSender, LinkError, Priority, Stream,
};
use futures_util::StreamExt as _;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;

use crate::rpc::streams::priority;
use crate::rpc::tunnel::{Tunnels, heartbeats};
use crate::state::link::Link;

/// Relays until either connection closes or `cut` completes, then closes both connections. `origin`
/// is the link to the node that opened the tunnel, if this node is the first hub.
pub(super) async fn run(
    tunnels: &Tunnels,
    inbound: &dyn Connection,
    onward: &dyn Connection,
    mut origin: Option<&Link>,
    cut: impl Future<Output = ()>,
) {
    // The streams outlive the connections, so that a failure never appears as a finished stream.
    let mut streams = FuturesUnordered::new();
    let mut closed = onward.closed();
    let mut cut = std::pin::pin!(cut);
    let error = loop {
        tokio::select! {
            biased;
            error = &mut closed => break error,
            () = &mut cut => break LinkError::Failed("a link on the route was paused or removed".to_owned()),
            accepted = inbound.accept_stream() => match accepted {
                // The control stream is the first stream.
                Ok(stream) => streams.push(relay(stream, onward, origin.take(), tunnels.clock.as_ref())),
                Err(error) => break error,
            },
            Some(()) = streams.next() => {}
        }
    };
    let (code, reason) = match error {
        LinkError::ClosedByPeer { code, reason } => (code, reason),
        error => (CloseCode::Done, format!("at hub {}: {error}", tunnels.local.node)),
    };
    inbound.close(code, &reason);
    onward.close(code, &reason);
}

async fn relay(mut inbound: Stream, onward: &dyn Connection, origin: Option<&Link>, clock: &dyn Clock) {
    let Ok(mut onward) = onward.open_stream().await else {
        return;
    };
    let mut demote_after = None;
    if origin.is_some() {
        inbound.sender.set_priority(Priority::Control);
        onward.sender.set_priority(Priority::Control);
    } else {
        let Ok(Some(first)) = inbound.receiver.receive().await else {
            return;
        };
        let responses = Message::decode_shared(&first).map_or(Priority::Normal, |first| priority(&first));
        demote_after = (responses == Priority::Normal).then_some(limits::PROXY_WINDOW_BYTES);
        inbound.sender.set_priority(responses);
        onward.sender.set_priority(responses.max(Priority::Normal));
        if onward.sender.send(first).await.is_err() {
            return;
        }
    }
    let forward = async {
        match origin {
            // An error ends the control stream, and the far end then closes the tunnel.
            Some(link) => drop(heartbeats::relay(inbound.receiver, onward.sender, link, clock).await),
            None => copy(inbound.receiver, onward.sender, demote_after).await,
        }
    };
    join(forward, copy(onward.receiver, inbound.sender, demote_after)).await;
}

/// Copies frames until either half ends. Dropping the other half propagates the end. The stream
/// counts as bulk data, such as a proxied body, once it exceeds `demote_after` bytes.
async fn copy(
    mut receiver: Box<dyn FrameReceiver>,
    mut sender: Box<dyn FrameSender>,
    mut demote_after: Option<usize>,
) {
    while let Ok(Some(frame)) = receiver.receive().await {
        if let Some(remaining) = demote_after {
            demote_after = remaining.checked_sub(frame.len());
            if demote_after.is_none() {
                sender.set_priority(Priority::Foreground);
            }
        }
        if sender.send(frame).await.is_err() {
            return;
        }
    }
}
