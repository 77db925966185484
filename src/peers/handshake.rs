//! Connection handshake and peer validation. Every rejection carries a reason, which both sides
//! log.

use tokio::time::timeout;

use crate::peers::error::{ConnectionError, HANDSHAKE_TIMEOUT, HandshakeError};
use crate::peers::streams::{next, open, unexpected};
use crate::ports::link::{Connection, DialTarget, PeerIdentity, Stream};
use crate::topology::peer_node::PeerNode;
use crate::wire::messages::{Introduction, Message, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};

/// Performs the handshake on an outbound connection. Returns the control stream and the peer's
/// introduction.
pub(super) async fn initiate(
    local: &Introduction,
    known: &[DialTarget],
    connection: &dyn Connection,
) -> Result<(Stream, Introduction), ConnectionError> {
    let mut control = open(connection, &Message::Hello(local.clone())).await?;
    let response = timeout(HANDSHAKE_TIMEOUT, next(control.receiver.as_mut(), "a welcome")).await;
    match response.map_err(|_| ConnectionError::TimedOut("welcome"))?? {
        Message::Welcome(remote) => {
            check(local, known, &remote, connection.peer())?;
            Ok((control, remote))
        }
        other => Err(unexpected(&other, "a welcome")),
    }
}

/// Receives and validates the hello on an inbound connection. Returns the control stream and the
/// peer's introduction. The caller must send the welcome.
pub(super) async fn accept(
    local: &Introduction,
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
        (control, Message::Hello(remote)) => {
            check(local, known, &remote, connection.peer())?;
            Ok((control, remote))
        }
        (_, other) => Err(unexpected(&other, "a hello")),
    }
}

/// Checks that a peer matches its certificate, is compatible with this node and is listed in
/// `known`.
fn check(
    local: &Introduction,
    known: &[DialTarget],
    remote: &Introduction,
    certificate: &PeerIdentity,
) -> Result<(), HandshakeError> {
    let PeerNode { region, node } = PeerNode::from(certificate);
    if remote.cluster != local.cluster {
        let (remote, local) = (remote.cluster, local.cluster);
        return Err(HandshakeError::Cluster { node, remote, local });
    }
    let claimed = (remote.cluster, remote.region, remote.node);
    let certified = (certificate.cluster, region, node);
    if claimed != certified {
        let text = |(cluster, region, node)| format!("{cluster}/{region}/{node}");
        let (claimed, certified) = (text(claimed), text(certified));
        return Err(HandshakeError::IdentityMismatch {
            node,
            claimed,
            certified,
        });
    }
    let (min, max) = (remote.protocol_min, remote.protocol_max);
    if min > PROTOCOL_VERSION || max < PROTOCOL_VERSION_MIN {
        return Err(HandshakeError::Protocol { node, min, max });
    }
    if remote.partitions != local.partitions {
        let (remote, local) = (remote.partitions.get(), local.partitions.get());
        return Err(HandshakeError::Partitions { node, remote, local });
    }
    if (region, node) == (local.region, local.node) {
        return Err(HandshakeError::SelfConnection(node));
    }
    if region != local.region && !known.iter().any(|target| target.region == region) {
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
    fn rejection(change: impl FnOnce(&mut Introduction, &mut PeerIdentity)) -> Option<String> {
        let mut remote = introduction("eu-2");
        let mut certificate = PeerIdentity {
            cluster: remote.cluster,
            region: remote.region,
            node: remote.node,
            certificate_expires: std::time::SystemTime::UNIX_EPOCH,
        };
        change(&mut remote, &mut certificate);
        let known = [("eu", "eu-2"), ("ap", "ap-1")].map(|(region, node)| DialTarget {
            region: region.parse().unwrap(),
            node: node.parse().unwrap(),
            address: String::new(),
        });
        let checked = check(&introduction("eu-1"), &known, &remote, &certificate);
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn configured_node_is_accepted() {
        assert_eq!(rejection(|_, _| {}), None);
        assert_eq!(
            rejection(|remote, _| remote.protocol_max = PROTOCOL_VERSION_MIN),
            None
        );
    }

    #[test]
    fn rejections_include_reason() {
        let moved = |region: &str, node: &str| {
            rejection(|remote, certificate| {
                (remote.region, remote.node) = (region.parse().unwrap(), node.parse().unwrap());
                (certificate.region, certificate.node) = (remote.region, remote.node);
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
                "upgrade",
            ),
            (rejection(|remote, _| remote.protocol_max = 3), "upgrade"),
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
