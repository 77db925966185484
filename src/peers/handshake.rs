//! Connection handshake and peer validation. Every rejection carries a reason, which both sides
//! log.

use tokio::time::timeout;

use crate::context::peer_node::PeerNode;
use crate::model::ids::{ClusterName, NodeId, RegionId};
use crate::peers::HANDSHAKE_TIMEOUT;
use crate::peers::error::ConnectionError;
use crate::peers::streams::{next, open, unexpected};
use crate::ports::link::{Connection, DialTarget, PeerIdentity, Stream};
use crate::wire::messages::{Introduction, Message, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};

/// Reason for rejecting a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(
        "{node} belongs to cluster {theirs}, but this node belongs to {own}: check `cluster` in \
         regions.toml on both nodes"
    )]
    Cluster {
        node: NodeId,
        theirs: ClusterName,
        own: ClusterName,
    },
    #[error("{node} claims to be {said}, but its certificate is for {certified}")]
    Impostor {
        node: NodeId,
        said: String,
        certified: String,
    },
    #[error(
        "{node} supports protocol versions {min} to {max}, but this node supports {} to {}: \
         upgrade the older node",
        PROTOCOL_VERSION_MIN,
        PROTOCOL_VERSION
    )]
    Protocol { node: NodeId, min: u16, max: u16 },
    #[error(
        "{node} has {theirs} partitions, but this node has {own}: `partitions` must be the same \
         in all regions and can never change"
    )]
    Partitions { node: NodeId, theirs: u16, own: u16 },
    #[error(
        "{0} connected to {0}: two processes share one node certificate, or this node's address \
         is also configured for another node"
    )]
    Itself(NodeId),
    #[error(
        "{node} belongs to region {region}, which is not in this node's regions.toml: add the \
         region or shut down that node"
    )]
    UnknownRegion { node: NodeId, region: RegionId },
    #[error("region {region} has no node {node} in this node's regions.toml")]
    UnknownNode { node: NodeId, region: RegionId },
}

/// Performs the handshake on an outbound connection. Returns the control stream and the peer's
/// introduction.
pub(super) async fn introduce(
    own: &Introduction,
    known: &[DialTarget],
    connection: &dyn Connection,
) -> Result<(Stream, Introduction), ConnectionError> {
    let mut control = open(connection, &Message::Hello(own.clone())).await?;
    let answer = timeout(HANDSHAKE_TIMEOUT, next(control.receiver.as_mut(), "a welcome")).await;
    match answer.map_err(|_| ConnectionError::TimedOut("welcome"))?? {
        Message::Welcome(theirs) => {
            check(own, known, &theirs, connection.peer())?;
            Ok((control, theirs))
        }
        other => Err(unexpected(&other, "a welcome")),
    }
}

/// Receives and validates the hello on an inbound connection. Returns the control stream and the
/// peer's introduction. The caller must send the welcome.
pub(super) async fn meet(
    own: &Introduction,
    known: &[DialTarget],
    connection: &dyn Connection,
) -> Result<(Stream, Introduction), ConnectionError> {
    let hello = async {
        let mut control = connection.accept_stream().await?;
        let message = next(control.receiver.as_mut(), "a hello").await?;
        Ok::<_, ConnectionError>((control, message))
    };
    let hello = timeout(HANDSHAKE_TIMEOUT, hello).await;
    match hello.map_err(|_| ConnectionError::TimedOut("hello"))?? {
        (control, Message::Hello(theirs)) => {
            check(own, known, &theirs, connection.peer())?;
            Ok((control, theirs))
        }
        (_, other) => Err(unexpected(&other, "a hello")),
    }
}

/// Checks that a peer matches its certificate, is compatible with this node and is listed in
/// `known`.
fn check(
    own: &Introduction,
    known: &[DialTarget],
    theirs: &Introduction,
    certificate: &PeerIdentity,
) -> Result<(), HandshakeError> {
    let PeerNode { region, node } = PeerNode::from(certificate);
    if theirs.cluster != own.cluster {
        let (theirs, own) = (theirs.cluster, own.cluster);
        return Err(HandshakeError::Cluster { node, theirs, own });
    }
    let said = (theirs.cluster, theirs.region, theirs.node);
    let certified = (certificate.cluster, region, node);
    if said != certified {
        let text = |(cluster, region, node)| format!("{cluster}/{region}/{node}");
        let (said, certified) = (text(said), text(certified));
        return Err(HandshakeError::Impostor {
            node,
            said,
            certified,
        });
    }
    let (min, max) = (theirs.protocol_min, theirs.protocol_max);
    if min > PROTOCOL_VERSION || max < PROTOCOL_VERSION_MIN {
        return Err(HandshakeError::Protocol { node, min, max });
    }
    if theirs.partitions != own.partitions {
        let (theirs, own) = (theirs.partitions.get(), own.partitions.get());
        return Err(HandshakeError::Partitions { node, theirs, own });
    }
    if (region, node) == (own.region, own.node) {
        return Err(HandshakeError::Itself(node));
    }
    if region != own.region && !known.iter().any(|target| target.region == region) {
        return Err(HandshakeError::UnknownRegion { node, region });
    }
    // Match the region too: a node that moved to another region is a different peer.
    let is_known = |target: &DialTarget| (target.region, target.node) == (region, node);
    if !known.iter().any(is_known) {
        return Err(HandshakeError::UnknownNode { node, region });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::PartitionCount;
    use crate::peers::kit_test::introduction;

    /// Returns the reason, if any, that `eu-1` rejects a peer modified by `change`.
    fn refusal(change: impl FnOnce(&mut Introduction, &mut PeerIdentity)) -> Option<String> {
        let mut theirs = introduction("eu-2");
        let mut certificate = PeerIdentity {
            cluster: theirs.cluster,
            region: theirs.region,
            node: theirs.node,
            certificate_expires: std::time::SystemTime::UNIX_EPOCH,
        };
        change(&mut theirs, &mut certificate);
        let known = [("eu", "eu-2"), ("ap", "ap-1")].map(|(region, node)| DialTarget {
            region: region.parse().unwrap(),
            node: node.parse().unwrap(),
            address: String::new(),
        });
        let checked = check(&introduction("eu-1"), &known, &theirs, &certificate);
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn a_node_of_the_configuration_is_accepted() {
        assert_eq!(refusal(|_, _| {}), None);
        assert_eq!(
            refusal(|theirs, _| theirs.protocol_max = PROTOCOL_VERSION_MIN),
            None
        );
    }

    #[test]
    fn each_refusal_names_its_reason() {
        let moved = |region: &str, node: &str| {
            refusal(|theirs, certificate| {
                (theirs.region, theirs.node) = (region.parse().unwrap(), node.parse().unwrap());
                (certificate.region, certificate.node) = (theirs.region, theirs.node);
            })
        };
        for (refusal, words) in [
            (
                refusal(|theirs, _| theirs.cluster = "other".parse().unwrap()),
                "cluster other",
            ),
            (
                refusal(|theirs, _| theirs.partitions = PartitionCount::new(32).unwrap()),
                "eu-2 has 32 partitions, but this node has 64",
            ),
            (
                refusal(|theirs, _| theirs.protocol_min = PROTOCOL_VERSION + 1),
                "upgrade",
            ),
            (refusal(|theirs, _| theirs.protocol_max = 3), "upgrade"),
            (
                refusal(|theirs, _| theirs.node = "eu-3".parse().unwrap()),
                "eu-2 claims to be dev/eu/eu-3, but its certificate is for dev/eu/eu-2",
            ),
            (moved("sa", "sa-1"), "region sa"),
            (moved("ap", "eu-2"), "region ap has no node eu-2"),
            (moved("eu", "eu-3"), "region eu has no node eu-3"),
            (moved("eu", "eu-1"), "eu-1 connected to eu-1"),
        ] {
            let text = refusal.expect("the peer must be rejected");
            assert!(text.contains(words), "{text:?} does not contain {words:?}");
        }
    }
}
