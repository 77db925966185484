//! Spreads the region list. A node sends its list in every handshake, and again on every outbound
//! connection when the list changes.

use std::convert::Infallible;
use std::sync::Arc;

use atoll_core::format::Message;
use atoll_core::model::cluster::{Epoch, PeerNode, RegionList};
use atoll_runtime::env::{Connection, Stream};

use crate::rpc::error::ConnectionError;
use crate::rpc::streams::{next, open, unexpected};
use crate::state::RegionTable;

/// Exchanges lists with a peer, so that both nodes follow the newer list. Returns the epoch that
/// the peer has persisted. The caller must apply a timeout.
pub async fn exchange(table: &RegionTable, connection: &dyn Connection) -> Result<Epoch, ConnectionError> {
    let request = Message::Regions(Arc::clone(table.peers.list()));
    let mut stream = open(connection, &request).await?;
    match next(stream.receiver.as_mut(), "a region list").await? {
        Message::Regions(list) => {
            table.offer(PeerNode::from(connection.peer()), &list);
            Ok(list.epoch())
        }
        other => Err(unexpected(&other, "a region list")),
    }
}

/// Sends the peer every list that is newer than `sent`.
pub(super) async fn push(table: &RegionTable, connection: &dyn Connection, mut sent: Epoch) -> Infallible {
    loop {
        table.peers.wait_for_epoch_after(sent).await;
        sent = table.peers.list().epoch();
        // If the list was lost with the connection, the next handshake carries it.
        let _ = exchange(table, connection).await;
    }
}

/// Handles the request sent by [`exchange`]. Ends the stream without a response if the list cannot
/// be persisted.
pub(super) async fn respond(table: &RegionTable, from: PeerNode, list: &Arc<RegionList>, mut stream: Stream) {
    table.offer(from, list);
    if let Ok(list) = table.durable_list().await {
        let _ = stream.sender.send(Message::Regions(list).encode()).await;
    }
}
