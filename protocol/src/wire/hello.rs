//! The handshake's encoding, and the compatibility check between two peers.
//!
//! The dialer sends its range of protocol versions, and the listener answers with the newest common one. A program of
//! the first release supports one version, and ignores the field that extends the range. [`Capabilities`] are
//! agreed in the same way: the dialer names its own, and the listener answers with the common ones.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::convert::Wire;
use super::legacy::text::{OTHER_CLUSTER, code_of_reason};
use super::{Capabilities, VERSION, VERSIONS, WireError, proto};
use crate::api::{Hello, Role, Welcome};
use crate::ids::ClusterId;
use crate::version::Versions;

/// The versions that a side offers if its newest is `newest`, in a program that supports `known`.
fn offered(known: Versions, newest: u32) -> Versions {
    Versions::new(if known.has(newest) { known.oldest } else { newest }, newest)
}

wire! {
    Role as proto::Role, refuse: Proto::Unspecified => "the handshake has no role";
    Self::Client <=> Proto::Client;
    Self::Node <=> Proto::Node;
    Self::Metadata <=> Proto::Metadata;
}

fn to_proto(hello: &Hello, offered: Versions) -> proto::Hello {
    let role: proto::Role = hello.role.to_wire();
    // Omitted for a single version, which makes this the first release's hello.
    let newest = if offered.newest == offered.oldest { 0 } else { offered.newest };
    proto::Hello {
        version: offered.oldest,
        newest,
        cluster: hello.cluster.to_wire(),
        role: role.into(),
        node_key: None,
        server: None,
        capabilities: 0,
    }
}

/// Decodes the peer's hello. Its version is the newest that both sides support, or else the closest one.
fn from_proto(hello: &proto::Hello, known: Versions) -> Result<Hello, WireError> {
    let role = Role::from_wire(hello.role())?;
    let theirs = Versions::new(hello.version, hello.newest.max(hello.version));
    let closest = if theirs.oldest > known.newest { theirs.oldest } else { theirs.newest };
    let cluster = ClusterId::from_wire(hello.cluster.clone())?;
    Ok(Hello { version: known.common(theirs).unwrap_or(closest), cluster, role })
}

fn frame(message: &impl prost::Message, out: &mut BytesMut) {
    out.put_u32_le(message.encoded_len() as u32);
    out.put_slice(&message.encode_to_vec());
}

/// Puts a frame with the client's hello at the end of `out`.
pub fn encode_hello(hello: &Hello, out: &mut BytesMut) {
    encode_dialer_hello(hello, HelloExtras::default(), out);
}

/// The fields of a dialer's hello that [`Hello`] lacks.
#[derive(Default)]
pub(crate) struct HelloExtras {
    /// The key that a node presents to another.
    pub(crate) node_key: Option<Bytes>,
    /// The server's name in the dialed address. Earlier releases send none.
    pub(crate) server: Option<String>,
    /// The dialer's capabilities. Once decoded, only those that this program has too.
    pub(crate) capabilities: Capabilities,
}

/// Like [`encode_hello`], with the dialer's fields.
pub(crate) fn encode_dialer_hello(hello: &Hello, extras: HelloExtras, out: &mut BytesMut) {
    let HelloExtras { node_key, server, capabilities } = extras;
    let capabilities = capabilities.bits();
    frame(&proto::Hello { node_key, server, capabilities, ..to_proto(hello, offered(VERSIONS, hello.version)) }, out);
}

/// The hello in a frame without its header.
///
/// # Errors
/// `NotProtobuf` and `Malformed`.
pub fn decode_hello(frame: Bytes) -> Result<Hello, WireError> {
    Ok(decode_dialer_hello(frame)?.0)
}

/// Like [`decode_hello`], with the dialer's fields.
pub(crate) fn decode_dialer_hello(frame: Bytes) -> Result<(Hello, HelloExtras), WireError> {
    let hello = proto::Hello::decode(frame)?;
    let capabilities = Capabilities::from_bits(hello.capabilities);
    Ok((from_proto(&hello, VERSIONS)?, HelloExtras { node_key: hello.node_key, server: hello.server, capabilities }))
}

/// Appends a frame with the node's answer to `out`. Its version must be the negotiated one, from the decoded hello that
/// it answers.
pub fn encode_welcome(welcome: &Welcome, out: &mut BytesMut) {
    encode_agreement(welcome, Capabilities::NONE, out);
}

/// Like [`encode_welcome`], with the agreed capabilities.
pub(crate) fn encode_agreement(welcome: &Welcome, agreed: Capabilities, out: &mut BytesMut) {
    use proto::welcome::Kind;
    let (kind, code) = match welcome {
        Welcome::Accepted(hello) => {
            let hello = to_proto(hello, Versions::new(hello.version, hello.version));
            (Kind::Accepted(proto::Hello { capabilities: agreed.bits(), ..hello }), 0)
        }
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
pub(crate) fn decode_agreement(frame: Bytes) -> Result<(Welcome, Capabilities), WireError> {
    match proto::Welcome::decode(frame)?.kind {
        Some(proto::welcome::Kind::Accepted(hello)) => {
            Ok((Welcome::Accepted(from_proto(&hello, VERSIONS)?), Capabilities::from_bits(hello.capabilities)))
        }
        Some(proto::welcome::Kind::Refused(reason)) => Ok((Welcome::Refused(reason), Capabilities::NONE)),
        None => Err(WireError::Malformed("the handshake response neither accepts nor refuses")),
    }
}

/// Returns the reason why the hellos `mine` and `theirs` are incompatible, if they are.
#[must_use]
pub fn mismatch(mine: &Hello, theirs: &Hello) -> Option<String> {
    mismatch_among(VERSIONS, mine, theirs)
}

/// Like [`mismatch`], for a program that supports the versions `known`.
fn mismatch_among(known: Versions, mine: &Hello, theirs: &Hello) -> Option<String> {
    let (me, them) = match (mine.role, theirs.role) {
        (Role::Client, _) => ("this client", "the node"),
        (Role::Node | Role::Metadata, Role::Client) => ("this node", "the client"),
        (Role::Node | Role::Metadata, Role::Node | Role::Metadata) => ("this node", "the other node"),
    };
    let own = offered(known, mine.version);
    if !own.has(theirs.version) {
        let version = theirs.version;
        let older = if version > own.newest { me } else { them };
        return Some(format!("{them} speaks version {version} of the protocol, {me} speaks {own}: update {older}"));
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
        let known = Capabilities::FAILURE_CODES;
        let plain = to_proto(&Hello::node(ClusterId::default()), VERSIONS);
        for (capabilities, agreed) in [(0, Capabilities::NONE), (1 << 63 | known.bits(), known)] {
            let hello = proto::Hello { capabilities, ..plain.clone() };
            assert_eq!(decode_dialer_hello(hello.encode_to_vec().into()).unwrap().1.capabilities, agreed);
            let welcome = proto::Welcome { kind: Some(proto::welcome::Kind::Accepted(hello)), code: 0 };
            assert_eq!(decode_agreement(welcome.encode_to_vec().into()).unwrap().1, agreed);
        }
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
            why.contains(&format!("the client speaks version 99 of the protocol, this node speaks {VERSIONS}")),
            "{why}"
        );
        assert!(mismatch(&node, &Hello::client(two)).unwrap().contains("cluster"));
        assert!(mismatch(&Hello::metadata(one), &Hello::client(one)).unwrap().contains("neither side"));
        for other in [Hello::node(one), Hello::metadata(one)] {
            assert_eq!(mismatch(&node, &other), None);
            assert_eq!(mismatch(&other, &node), None);
            assert!(not_a_client(&other).unwrap().contains("this port serves clients"));
            let old = Hello { version: 0, ..other };
            assert!(mismatch(&node, &old).unwrap().contains("the other node speaks version 0"));
        }
        assert_eq!(not_a_client(&Hello::client(one)), None);
    }

    /// Runs a handshake between programs with these version ranges. Returns each side's version, or the refusal.
    fn negotiate(dialing: Versions, answering: Versions) -> Result<[u32; 2], String> {
        let with_newest = |hello: Hello, known: Versions| Hello { version: known.newest, ..hello };
        let client = with_newest(Hello::client(ClusterId::default()), dialing);
        let node = with_newest(Hello::node(ClusterId::default()), answering);
        let received = from_proto(&to_proto(&client, offered(dialing, client.version)), answering).unwrap();
        if let Some(why) = mismatch_among(answering, &node, &received) {
            return Err(why);
        }
        let chosen = Versions::new(received.version, received.version);
        let answer = from_proto(&to_proto(&node, chosen), dialing).unwrap();
        match mismatch_among(dialing, &client, &answer) {
            Some(why) => Err(why),
            None => Ok([answer.version, received.version]),
        }
    }

    #[test]
    fn two_sides_speak_the_newest_version_that_both_know() {
        let (first, second, both) = (Versions::new(1, 1), Versions::new(2, 2), Versions::new(1, 2));
        for (dialing, answering, version) in
            [(both, first, 1), (first, both, 1), (both, both, 2), (both, second, 2), (Versions::new(1, 9), both, 2)]
        {
            assert_eq!(negotiate(dialing, answering), Ok([version; 2]), "{dialing} with {answering}");
        }
        let refusal = |dialing, answering| negotiate(dialing, answering).unwrap_err();
        let newer = "the client speaks version 3 of the protocol, this node speaks 1 to 2: update this node";
        assert_eq!(refusal(Versions::new(3, 4), both), newer);
        let older = "the client speaks version 1 of the protocol, this node speaks 2: update the client";
        assert_eq!(refusal(first, second), older);
    }

    /// The first release accepts this hello as one of its own version, since it ignores the unknown field.
    #[test]
    fn hello_is_compatible_with_the_first_release() {
        let client = Hello::client(ClusterId::default());
        assert_eq!(to_proto(&client, Versions::new(5, 5)).encode_to_vec(), [8, 5, 24, 1]);
        assert_eq!(to_proto(&client, Versions::new(5, 6)).encode_to_vec(), [8, 5, 24, 1, 32, 6]);
    }
}
