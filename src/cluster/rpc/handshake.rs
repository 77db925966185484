//! Connection handshake and peer validation. Every rejection carries a reason, which both sides
//! log.

use std::sync::Arc;

use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::{
    Epoch, FeatureLevel, LevelState, PeerNode, RegionList, RegionListComparison,
};
use atoll_runtime::env::{Connection, DialTarget, PeerIdentity, Priority, Stream};
use tokio::time::timeout;

use crate::rpc::error::{ConnectionError, HANDSHAKE_TIMEOUT, HandshakeError};
use crate::rpc::streams::{next, open, unexpected};
use crate::state::{RegionTable, Release};

/// This node's side of every handshake.
pub struct Handshaker {
    pub local: Introduction,
    /// The other nodes of the local region.
    pub local_peers: Vec<DialTarget>,
    /// Determines which nodes of other regions may connect. `None` only in tests of one region.
    pub regions: Option<Arc<RegionTable>>,
}

impl Handshaker {
    /// Returns this node's introduction with its current region list and feature level.
    pub(super) fn introduction(&self) -> Introduction {
        let mut introduction = self.local.clone();
        if let Some(table) = &self.regions {
            introduction.protocol_min = table.peers.levels.state().required.protocol_version();
            introduction.regions = Some(Arc::clone(table.peers.list()));
        }
        introduction
    }

    /// Performs the handshake on an outbound connection. Returns the control stream and the peer's
    /// introduction.
    pub(super) async fn initiate(
        &self,
        connection: &dyn Connection,
    ) -> Result<(Stream, Introduction), ConnectionError> {
        let mut control = open(connection, &Message::Hello(self.introduction())).await?;
        let response = timeout(HANDSHAKE_TIMEOUT, next(control.receiver.as_mut(), "a welcome")).await;
        match response.map_err(|_| ConnectionError::TimedOut("welcome"))?? {
            Message::Welcome(remote) => {
                self.admit(&remote, connection.peer())?;
                self.adopt_level(&remote).await?;
                Ok((control, remote))
            }
            Message::Regions(list) => {
                let peer = PeerNode::from(connection.peer());
                self.check_membership(peer, Some(&list))?;
                // The peer ignored the list of this node.
                let reason = list
                    .exclusion(&self.local.region)
                    .unwrap_or_else(|| format!("{} follows the region list at {list}", peer.node));
                Err(HandshakeError::Membership(reason).into())
            }
            other => Err(unexpected(&other, "a welcome")),
        }
    }

    /// Receives the first message on an inbound connection, and returns it with its stream.
    pub(super) async fn first_message(
        connection: &dyn Connection,
    ) -> Result<(Stream, Message), ConnectionError> {
        let hello = async {
            let mut control = connection.accept_stream().await?;
            let message = next(control.receiver.as_mut(), "a hello").await?;
            Ok::<_, ConnectionError>((control, message))
        };
        let hello = timeout(HANDSHAKE_TIMEOUT, hello).await;
        hello.map_err(|_| ConnectionError::TimedOut("hello"))?
    }

    /// Validates the hello on an inbound connection. Returns the control stream and the peer's
    /// introduction. The caller must send the welcome.
    pub(super) async fn accept(
        &self,
        connection: &dyn Connection,
        first: (Stream, Message),
    ) -> Result<(Stream, Introduction), ConnectionError> {
        let (mut control, remote) = match first {
            (control, Message::Hello(remote)) => (control, remote),
            (_, other) => return Err(unexpected(&other, "a hello")),
        };
        control.sender.set_priority(Priority::Control);
        let admitted = self.admit(&remote, connection.peer());
        if let (Err(HandshakeError::Membership(_)), Some(table)) = (&admitted, &self.regions) {
            let list = Message::Regions(Arc::clone(table.peers.list()));
            control.sender.send(list.encode()).await?;
            // Closing the connection first could discard the list.
            let _ = timeout(HANDSHAKE_TIMEOUT, connection.closed()).await;
        }
        admitted?;
        self.adopt_level(&remote).await?;
        Ok((control, remote))
    }

    fn admit(&self, remote: &Introduction, certificate: &PeerIdentity) -> Result<(), HandshakeError> {
        check(&self.local, remote, certificate)?;
        let compatible = check_levels(&self.introduction(), remote);
        if let Some(table) = &self.regions {
            // An evicted region must receive the region list even if it has missed an upgrade.
            // Otherwise, it would keep accepting writes.
            let list = table.peers.list();
            if compatible.is_err()
                && list.state(&remote.region).is_some()
                && let Some(reason) = list.exclusion(&remote.region)
            {
                return Err(HandshakeError::Membership(reason));
            }
            // A wiped node whose file lists no other region creates and finalizes a cluster of its
            // own (decision 0064). Its level must not spread to the real cluster.
            let is_behind = list.epoch() == Epoch::FIRST
                && remote
                    .regions
                    .as_ref()
                    .is_some_and(|other| other.epoch() > Epoch::FIRST);
            if compatible.is_ok() && is_behind && table.peers.levels.state().active > remote.required_level()
            {
                return Err(HandshakeError::FinalizedAlone {
                    node: self.local.node,
                    peer: remote.node,
                });
            }
        }
        compatible?;
        self.check_membership(PeerNode::from(certificate), remote.regions.as_ref())
    }

    /// Records an admitted peer's release and requires the peer's feature level. A new or restored
    /// data directory is thereby closed to older binaries before it receives any newer format.
    async fn adopt_level(&self, remote: &Introduction) -> Result<(), ConnectionError> {
        let Some(table) = &self.regions else { return Ok(()) };
        let region = remote.region;
        let node = remote.node;
        let release = Release {
            version: remote.software.clone(),
            supported: remote.supported_level(),
        };
        table
            .peers
            .levels
            .record_release(PeerNode { region, node }, release);
        // A peer with a provisional list has the default level of its binary. A peer that still has
        // the first list may have finalized alone, in which case it closes this connection.
        let trusted = table
            .peers
            .list()
            .epoch()
            .clamp(Epoch::FIRST, Epoch::FIRST.next());
        if remote
            .regions
            .as_ref()
            .is_some_and(|list| list.epoch() >= trusted)
        {
            table
                .raise_level(LevelState::requiring(remote.required_level()))
                .await?;
        }
        Ok(())
    }

    /// Adopts the peer's region list if it is newer, then checks that both nodes are members.
    fn check_membership(
        &self,
        peer: PeerNode,
        remote: Option<&Arc<RegionList>>,
    ) -> Result<(), HandshakeError> {
        let PeerNode { region, node } = peer;
        let is_local = region == self.local.region;
        let unknown = Err(HandshakeError::UnknownNode { node, region });
        if is_local && !self.local_peers.iter().any(|target| target.node == node) {
            return unknown;
        }
        let Some(table) = &self.regions else {
            return if is_local { Ok(()) } else { unknown };
        };
        if let Some(remote) = remote {
            table.offer(peer, remote);
        }
        let list = table.peers.list();
        if let Some(remote) = remote {
            let former = [
                (list, remote, peer.region, node),
                (remote, list, self.local.region, self.local.node),
            ];
            if let Some((.., region, node)) = former
                .into_iter()
                .find(|(new, old, region, _)| new.has_readmitted(region, old))
            {
                return Err(HandshakeError::Membership(format!(
                    "{node} belongs to region {region} as it was before its removal: restart the \
                     node with an empty data directory to let it rejoin, and keep the old directory \
                     if it has unreplicated writes"
                )));
            }
        }
        let is_fenced = !is_local && list.state(&region).is_some_and(|state| !state.is_linked());
        if let Some(remote) =
            remote.filter(|remote| !is_fenced && list.compare(remote) == RegionListComparison::Conflicting)
        {
            return Err(HandshakeError::Membership(format!(
                "{node} has the region list at {remote}, which conflicts with {list} on {}: a new \
                 cluster needs the same regions in every regions.toml, and a new region must start \
                 with empty data directories; after `atoll region promote --force`, see \
                 docs/guides/secondaries.md",
                self.local.node
            )));
        }
        if is_local {
            return Ok(());
        }
        match list
            .exclusion(&region)
            .or_else(|| list.exclusion(&self.local.region))
        {
            Some(reason) => Err(HandshakeError::Membership(reason)),
            None if table.peers.link(&peer).is_some() => Ok(()),
            None => unknown,
        }
    }
}

/// Checks that a peer matches its certificate and is compatible with this node.
fn check(
    local: &Introduction,
    remote: &Introduction,
    certificate: &PeerIdentity,
) -> Result<(), HandshakeError> {
    let PeerNode { region, node } = PeerNode::from(certificate);
    if remote.cluster != local.cluster {
        let remote = remote.cluster;
        let local = local.cluster;
        return Err(HandshakeError::Cluster { node, remote, local });
    }
    let claimed = (remote.cluster, remote.region, remote.node);
    let certified = (certificate.cluster, region, node);
    if claimed != certified {
        let text = |(cluster, region, node)| format!("{cluster}/{region}/{node}");
        let claimed = text(claimed);
        let certified = text(certified);
        return Err(HandshakeError::IdentityMismatch {
            node,
            claimed,
            certified,
        });
    }
    if remote.partitions != local.partitions {
        let remote = remote.partitions.get();
        let local = local.partitions.get();
        return Err(HandshakeError::Partitions { node, remote, local });
    }
    if (region, node) == (local.region, local.node) {
        return Err(HandshakeError::SelfConnection(node));
    }
    Ok(())
}

/// Checks that each node supports the feature level that the other node requires.
fn check_levels(local: &Introduction, remote: &Introduction) -> Result<(), HandshakeError> {
    for (node, peer) in [(local, remote), (remote, local)] {
        let supported = node.supported_level();
        let required = peer.required_level();
        if supported < required {
            return Err(HandshakeError::Outdated {
                node: node.node,
                supported,
                peer: peer.node,
                required,
            });
        }
    }
    let level = remote.required_level();
    if level < FeatureLevel::OLDEST {
        return Err(HandshakeError::SkippedRelease {
            node: remote.node,
            level,
            peer: local.node,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_core::format::PROTOCOL_VERSION;
    use atoll_core::model::ids::PartitionCount;

    use super::*;
    use crate::rpc::test_kit::introduction;

    /// Returns the reason, if any, that `eu-1` rejects a peer modified by `change`.
    fn rejection(change: impl FnOnce(&mut Introduction, &mut PeerIdentity)) -> Option<String> {
        let mut remote = introduction("eu-2");
        let mut certificate = PeerIdentity {
            cluster: remote.cluster,
            region: remote.region,
            node: remote.node,
            certificate_expires: std::time::SystemTime::UNIX_EPOCH,
        };
        change(&mut remote, &mut certificate);
        let known = [("eu", "eu-2")].map(|(region, node)| DialTarget {
            region: region.parse().unwrap(),
            node: node.parse().unwrap(),
            address: String::new(),
        });
        let handshaker = Handshaker {
            local: introduction("eu-1"),
            local_peers: known.into(),
            regions: None,
        };
        let checked = handshaker.admit(&remote, &certificate);
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn configured_node_is_accepted() {
        assert_eq!(rejection(|_, _| {}), None);
        assert_eq!(
            rejection(|remote, _| remote.protocol_max = PROTOCOL_VERSION + 1),
            None
        );
    }

    #[test]
    fn rejections_include_reason() {
        let moved = |region: &str, node: &str| {
            rejection(|remote, certificate| {
                remote.region = region.parse().unwrap();
                remote.node = node.parse().unwrap();
                certificate.region = remote.region;
                certificate.node = remote.node;
            })
        };
        for (rejection, expected) in [
            (
                rejection(|remote, _| remote.cluster = "other".parse().unwrap()),
                "cluster other",
            ),
            (
                rejection(|remote, _| remote.partitions = PartitionCount::new(32).unwrap()),
                "eu-2 has 32 partitions, but this node has 64",
            ),
            (
                rejection(|remote, _| remote.protocol_min = PROTOCOL_VERSION + 1),
                "upgrade eu-1",
            ),
            (rejection(|remote, _| remote.protocol_max = 3), "upgrade eu-2"),
            (
                rejection(|remote, _| remote.protocol_min = 3),
                "one release at a time",
            ),
            (
                rejection(|remote, _| remote.node = "eu-3".parse().unwrap()),
                "eu-2 claims to be dev/eu/eu-3, but its certificate is for dev/eu/eu-2",
            ),
            (moved("sa", "sa-1"), "region sa"),
            (moved("ap", "eu-2"), "region ap has no node eu-2"),
            (moved("eu", "eu-3"), "region eu has no node eu-3"),
            (moved("eu", "eu-1"), "eu-1 connected to eu-1"),
        ] {
            let text = rejection.expect("the peer must be rejected");
            assert!(text.contains(expected), "{text:?} does not contain {expected:?}");
        }
    }
}
