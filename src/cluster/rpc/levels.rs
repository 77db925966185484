//! Exchanges feature levels between nodes (decision 0094).

use atoll_core::format::{LevelReport, Message};
use atoll_core::model::cluster::{FeatureLevel, LevelState, PeerNode};
use atoll_runtime::env::{Connection, Stream, error_chain};

use crate::rpc::error::ConnectionError;
use crate::rpc::streams::{next, open, unexpected};
use crate::state::RegionTable;

/// Sends the local level to a peer, and returns the peer's report. The caller must apply a timeout.
pub async fn exchange(
    table: &RegionTable,
    connection: &dyn Connection,
) -> Result<LevelReport, ConnectionError> {
    let levels = &table.peers.levels;
    let peer = PeerNode::from(connection.peer());
    // The protocol of the initial level has no such request, and the peer can have no other level.
    if levels
        .release_of(&peer)
        .is_none_or(|release| release.supported == FeatureLevel::INITIAL)
    {
        return Ok(LevelReport {
            state: LevelState::finalized(FeatureLevel::INITIAL),
            epoch: table.peers.list().epoch(),
            nodes: Vec::new(),
        });
    }
    let mut stream = open(connection, &Message::Level(levels.state())).await?;
    match next(stream.receiver.as_mut(), "a feature level").await? {
        Message::LevelReport(report) => Ok(report),
        other => Err(unexpected(&other, "a feature level")),
    }
}

/// Handles the request sent by [`exchange`]. Reports the previous level if `level` cannot be stored.
pub(super) async fn respond(table: &RegionTable, level: LevelState, mut stream: Stream) {
    if let Err(error) = table.raise_level(level).await {
        tracing::warn!(error = %error_chain(&error), "failed to raise the feature level");
    }
    let _ = stream
        .sender
        .send(Message::LevelReport(table.level_report()).encode())
        .await;
}
