//! The handshake's encoding, and the compatibility check between two peers.
//!
//! Each side names its version of the protocol and its [`Capabilities`]. The listener answers with the common ones. A
//! dialer may name a range of versions, of which the listener chooses one.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::convert::Wire;
use super::text::{OTHER_CLUSTER, code_of_reason};
use super::{Capabilities, VERSION, WireError, proto};
use crate::api::{Hello, Role, Welcome};
use crate::ids::ClusterId;

wire! {
    Role as proto::Role, refuse: Proto::Unspecified => "the handshake has no role";
    Self::Client <=> Proto::Client;
    Self::Node <=> Proto::Node;
    Self::Metadata <=> Proto::Metadata;
}

fn to_proto(hello: &Hello, capabilities: Capabilities) -> proto::Hello {
    let role: proto::Role = hello.role.to_wire();
    proto::Hello {
        version: hello.version,
        cluster: hello.cluster.to_wire(),
        role: role.into(),
        capabilities: capabilities.bits(),
        ..proto::Hello::default()
    }
}

/// Decodes the peer's hello. Its version is the one of its range that is closest to this program's.
fn from_proto(hello: &proto::Hello) -> Result<Hello, WireError> {
    let version = VERSION.clamp(hello.version, hello.newest.max(hello.version));
    let role = Role::from_wire(hello.role())?;
    Ok(Hello { version, cluster: ClusterId::from_wire(hello.cluster.clone())?, role })
}

fn frame(message: &impl prost::Message, out: &mut BytesMut) {
    out.put_u32_le(message.encoded_len() as u32);
    out.put_slice(&message.encode_to_vec());
}

/// Puts a frame with the client's hello at the end of `out`.
pub fn encode_hello(hello: &Hello, out: &mut BytesMut) {
    let extras = HelloExtras { node_key: None, offer: None, server: String::new(), capabilities: Capabilities::ALL };
    encode_dialer_hello(hello, extras, out);
}

/// The fields of a dialer's hello that [`Hello`] lacks.
pub struct HelloExtras {
    /// Empty from a node. Only between it and a node of 0.1.3, the key itself.
    pub node_key: Option<Bytes>,
    pub offer: Option<Offer>,
    /// The server's name in the dialed address.
    pub server: String,
    /// The dialer's capabilities. Once decoded, only those that this program has too.
    pub capabilities: Capabilities,
}

/// A node's offer to prove its cluster's key.
pub struct Offer {
    pub nonce: Bytes,
    /// The socket address that the dialer has connected to.
    pub dialed: String,
}

/// The answer to a dialer's hello.
pub enum Reply {
    /// The end of the handshake, with the agreed capabilities.
    Welcome(Welcome, Capabilities),
    /// The request for the proof that the dialer has offered.
    Challenge { is_forwarded: bool },
}

/// Like [`encode_hello`], with the dialer's fields.
pub fn encode_dialer_hello(hello: &Hello, extras: HelloExtras, out: &mut BytesMut) {
    let HelloExtras { node_key, offer, server, capabilities } = extras;
    let (nonce, dialed) = offer.map(|offer| (offer.nonce, offer.dialed)).unwrap_or_default();
    frame(&proto::Hello { node_key, nonce, dialed, server: Some(server), ..to_proto(hello, capabilities) }, out);
}

/// The hello in a frame without its header.
///
/// # Errors
/// `NotProtobuf` and `Malformed`.
pub fn decode_hello(frame: Bytes) -> Result<Hello, WireError> {
    Ok(decode_dialer_hello(frame)?.0)
}

/// Like [`decode_hello`], with the dialer's fields.
pub fn decode_dialer_hello(frame: Bytes) -> Result<(Hello, HelloExtras), WireError> {
    let hello = proto::Hello::decode(frame)?;
    let capabilities = Capabilities::from_bits(hello.capabilities);
    let theirs = from_proto(&hello)?;
    let offer = (!hello.nonce.is_empty()).then_some(Offer { nonce: hello.nonce, dialed: hello.dialed });
    Ok((
        theirs,
        HelloExtras { node_key: hello.node_key, offer, server: hello.server.unwrap_or_default(), capabilities },
    ))
}

/// Appends a frame with a [challenge](Reply::Challenge) to `out`.
pub fn encode_challenge(nonce: Bytes, is_forwarded: bool, out: &mut BytesMut) {
    let kind = proto::welcome::Kind::Challenge(proto::Challenge { nonce, is_forwarded });
    frame(&proto::Welcome { kind: Some(kind), code: 0 }, out);
}

/// Appends a frame with the node's answer to `out`. Its version must be the negotiated one, from the decoded hello that
/// it answers.
pub fn encode_welcome(welcome: &Welcome, out: &mut BytesMut) {
    encode_agreement(welcome, Capabilities::REQUIRED, out);
}

/// Like [`encode_welcome`], with the agreed capabilities.
pub fn encode_agreement(welcome: &Welcome, agreed: Capabilities, out: &mut BytesMut) {
    use proto::welcome::Kind;
    let (kind, code) = match welcome {
        Welcome::Accepted(hello) => (Kind::Accepted(to_proto(hello, agreed)), 0),
        Welcome::Refused(reason) => (Kind::Refused(reason.clone()), code_of_reason(reason).into()),
    };
    frame(&proto::Welcome { kind: Some(kind), code }, out);
}

/// The node's answer in a frame without its header.
///
/// # Errors
/// `NotProtobuf` and `Malformed`.
pub fn decode_welcome(frame: Bytes) -> Result<Welcome, WireError> {
    Ok(decode_agreement(frame)?.0)
}

/// Like [`decode_welcome`], with the agreed capabilities.
pub fn decode_agreement(frame: Bytes) -> Result<(Welcome, Capabilities), WireError> {
    match decode_reply(frame)? {
        Reply::Welcome(welcome, agreed) => Ok((welcome, agreed)),
        Reply::Challenge { .. } => Err(WireError::Malformed("the handshake asks for a proof that was not offered")),
    }
}

/// Like [`decode_agreement`], for a dialer that has offered a proof.
pub fn decode_reply(frame: Bytes) -> Result<Reply, WireError> {
    use proto::welcome::Kind;
    match proto::Welcome::decode(frame)?.kind {
        Some(Kind::Accepted(hello)) => {
            Ok(Reply::Welcome(Welcome::Accepted(from_proto(&hello)?), Capabilities::from_bits(hello.capabilities)))
        }
        Some(Kind::Refused(reason)) => Ok(Reply::Welcome(Welcome::Refused(reason), Capabilities::REQUIRED)),
        Some(Kind::Challenge(challenge)) => Ok(Reply::Challenge { is_forwarded: challenge.is_forwarded }),
        None => Err(WireError::Malformed("the handshake response neither accepts nor refuses")),
    }
}

/// Returns the reason why the hellos `mine` and `theirs` are incompatible, if they are.
#[must_use]
pub fn mismatch(mine: &Hello, theirs: &Hello) -> Option<String> {
    refusal(mine, theirs, Capabilities::ALL)
}

/// Like [`mismatch`], for a peer that has named these capabilities.
pub fn refusal(mine: &Hello, theirs: &Hello, capabilities: Capabilities) -> Option<String> {
    let (me, them) = match (mine.role, theirs.role) {
        (Role::Client, _) => ("this client", "the node"),
        (Role::Node | Role::Metadata, Role::Client) => ("this node", "the client"),
        (Role::Node | Role::Metadata, Role::Node | Role::Metadata) => ("this node", "the other node"),
    };
    if theirs.version > mine.version {
        let (version, own) = (theirs.version, mine.version);
        return Some(format!("{them} speaks version {version} of the protocol, {me} speaks {own}: update {me}"));
    }
    if theirs.version < mine.version || !capabilities.has(Capabilities::REQUIRED) {
        let step = match theirs.role {
            Role::Client => "upgrade the client, or the program that contains it",
            Role::Node | Role::Metadata => "stop all nodes of the cluster, upgrade them, and start them again",
        };
        return Some(format!("{them} is older than FlexLog 0.1.3, the oldest release that {me} talks to: {step}"));
    }
    if theirs.role != Role::Node && mine.role != Role::Node {
        return Some("neither side is a serving node: check the address".to_owned());
    }
    let any = ClusterId::default();
    if theirs.cluster != any && mine.cluster != any && theirs.cluster != mine.cluster {
        let (cluster, own) = (theirs.cluster, mine.cluster);
        return Some(format!("{them}{OTHER_CLUSTER}{cluster}, {me} of {own}: check the address"));
    }
    None
}

/// Returns the reason for refusing `theirs` on a port that serves only clients; `None` for a client.
#[must_use]
pub fn not_a_client(theirs: &Hello) -> Option<String> {
    let served = theirs.role == Role::Client;
    (!served).then(|| "both sides are nodes, but this port serves clients: check the address".into())
}

impl Hello {
    /// The hello of a client; [`ClusterId::default`] where it does not know the cluster.
    #[must_use]
    pub fn client(cluster: ClusterId) -> Self {
        Self { version: VERSION, cluster, role: Role::Client }
    }

    /// The hello of a node.
    #[must_use]
    pub fn node(cluster: ClusterId) -> Self {
        Self { version: VERSION, cluster, role: Role::Node }
    }

    /// The hello of a node that wants the metadata which another one keeps.
    #[must_use]
    pub fn metadata(cluster: ClusterId) -> Self {
        Self { version: VERSION, cluster, role: Role::Metadata }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn body(out: &BytesMut) -> Bytes {
        assert_eq!(super::super::announced(out), Some(out.len() - 4));
        Bytes::copy_from_slice(&out[4..])
    }

    #[test]
    fn handshake_messages_round_trip() {
        let cluster = ClusterId(Uuid::from_u128(7));
        for hello in [Hello::client(ClusterId::default()), Hello::node(cluster), Hello::metadata(cluster)] {
            let mut out = BytesMut::new();
            encode_hello(&hello, &mut out);
            assert_eq!(decode_hello(body(&out)).unwrap(), hello);
            for welcome in [Welcome::Accepted(hello), Welcome::Refused("no".into())] {
                let mut out = BytesMut::new();
                encode_welcome(&welcome, &mut out);
                assert_eq!(decode_welcome(body(&out)).unwrap(), welcome);
            }
        }
    }

    #[test]
    fn unknown_capabilities_are_ignored_in_both_directions() {
        let plain = to_proto(&Hello::node(ClusterId::default()), Capabilities::REQUIRED);
        let hello = proto::Hello { capabilities: 1 << 63 | plain.capabilities, ..plain };
        assert_eq!(decode_dialer_hello(hello.encode_to_vec().into()).unwrap().1.capabilities, Capabilities::REQUIRED);
        let welcome = proto::Welcome { kind: Some(proto::welcome::Kind::Accepted(hello)), code: 0 };
        assert_eq!(decode_agreement(welcome.encode_to_vec().into()).unwrap().1, Capabilities::REQUIRED);
    }

    #[test]
    fn a_refusal_has_a_code() {
        let [one, two] = [1, 2].map(|id| Hello::node(ClusterId(Uuid::from_u128(id))));
        for (reason, code) in [
            (mismatch(&one, &two).unwrap(), proto::FailureCode::OtherCluster),
            (crate::access::AccessRefusal::Unauthenticated.text("no key"), proto::FailureCode::Unauthenticated),
            (not_a_client(&one).unwrap(), proto::FailureCode::Connection),
        ] {
            let mut out = BytesMut::new();
            encode_welcome(&Welcome::Refused(reason), &mut out);
            assert_eq!(proto::Welcome::decode(body(&out)).unwrap().code(), code);
        }
    }

    #[test]
    fn hello_without_a_role_or_with_a_short_cluster_id_is_malformed() {
        assert_eq!(
            decode_welcome(Bytes::new()),
            Err(WireError::Malformed("the handshake response neither accepts nor refuses"))
        );
        assert_eq!(decode_hello(Bytes::new()), Err(WireError::Malformed("the handshake has no role")));
        let half =
            proto::Hello { version: 1, newest: 0, cluster: Bytes::from_static(&[1; 8]), role: 1, ..Default::default() };
        assert_eq!(decode_hello(half.encode_to_vec().into()), Err(WireError::Malformed("a UUID must have 16 bytes")));
    }

    #[test]
    fn incompatible_peers_get_a_reason() {
        let (one, two) = (ClusterId(Uuid::from_u128(1)), ClusterId(Uuid::from_u128(2)));
        let node = Hello::node(one);
        assert_eq!(mismatch(&node, &Hello::client(one)), None);
        assert_eq!(mismatch(&node, &Hello::client(ClusterId::default())), None);
        let why = mismatch(&node, &Hello { version: 99, ..Hello::client(one) }).unwrap();
        assert!(
            why.contains(&format!("the client speaks version 99 of the protocol, this node speaks {VERSION}")),
            "{why}"
        );
        assert!(mismatch(&node, &Hello::client(two)).unwrap().contains("cluster"));
        assert!(mismatch(&Hello::metadata(one), &Hello::client(one)).unwrap().contains("neither side"));
        for other in [Hello::node(one), Hello::metadata(one)] {
            assert_eq!(mismatch(&node, &other), None);
            assert_eq!(mismatch(&other, &node), None);
            assert!(not_a_client(&other).unwrap().contains("this port serves clients"));
            let old = Hello { version: 0, ..other };
            assert!(mismatch(&node, &old).unwrap().contains("the other node is older"));
        }
        assert_eq!(not_a_client(&Hello::client(one)), None);
    }

    /// The refusal of a peer whose hello has these versions and capabilities.
    fn judge(mine: &Hello, role: proto::Role, (version, newest, capabilities): (u32, u32, u64)) -> Option<String> {
        let hello = proto::Hello { version, newest, capabilities, role: role.into(), ..proto::Hello::default() };
        let (theirs, extras) = decode_dialer_hello(hello.encode_to_vec().into()).unwrap();
        refusal(mine, &theirs, extras.capabilities)
    }

    #[test]
    fn releases_before_0_1_3_are_refused_with_the_upgrade_step() {
        let (node, client) = (Hello::node(ClusterId::default()), Hello::client(ClusterId::default()));
        // Early 0.1.0, 0.1.0, 0.1.1 and 0.1.2.
        for old in [(5, 0, 0), (5, 7, 0), (5, 8, 0), (5, 8, 0x0013_10df)] {
            let why = judge(&node, proto::Role::Client, old).unwrap();
            assert!(why.starts_with("the client is older than FlexLog 0.1.3") && why.contains("upgrade the client"));
            for mine in [&node, &client] {
                assert!(judge(mine, proto::Role::Node, old).unwrap().contains("stop all nodes"));
            }
        }
        // 0.1.3 with and without zstd, and a later release that still speaks this version.
        for current in [(5, 8, 0x0333_11df), (5, 8, 0x0331_11df), (8, 9, u64::MAX)] {
            assert_eq!(judge(&node, proto::Role::Client, current), None);
            assert_eq!(judge(&client, proto::Role::Node, current), None);
        }
    }
}
