//! The frames that carry a stream between two processes; `crate::link` has the state machines that use them.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use uuid::Uuid;

use super::convert::{Wire, ensure};
use super::{MAX_MESSAGES_PER_FRAME, Message, WireError, encode_frames, for_each_message, proto, scan};

/// The longest name of a link's addressee, in bytes.
pub const MAX_PEER_NAME_BYTES: usize = 256;
/// The largest seq of a parcel. It is unreachable in practice, and leaves headroom against overflow.
const MAX_PARCEL_SEQ: u64 = super::MAX_SEQ;

/// A numbered piece of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parcel {
    /// The parcel's index in the stream, from 0 up.
    pub seq: u64,
    /// Set if the content continues in the next parcel. Otherwise a message ends here.
    pub more: bool,
    /// Encoded messages, or a part of one.
    pub content: Bytes,
}

/// A frame on a connection between two processes. Messages go one way: from the sender, which dialed, to the receiver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinkFrame {
    /// The sender's first frame; sent again after it learned that the stream is lost.
    Open {
        /// The sending process's id, chosen at random when it starts.
        process: Uuid,
        /// The stream's id, chosen at random when the stream begins.
        stream: Uuid,
        /// The addressee's name, so that both sides can check that they agree on it.
        to: String,
        /// The first parcel that is not known to be received; `None` until the stream is welcomed.
        first: Option<u64>,
    },
    /// The receiver's answer.
    Welcome {
        /// The receiving process.
        process: Uuid,
        /// The next parcel expected: all earlier ones are received. `None` if the stream had begun but is unknown here.
        next: Option<u64>,
    },
    /// A piece of the stream.
    Data(Parcel),
    /// From the receiver: acknowledges every parcel below `upto`.
    Ack {
        /// The exclusive end of the received parcels.
        upto: u64,
    },
    /// The receiver's last frame.
    Refused {
        /// The human-readable reason.
        reason: String,
    },
}

impl Message for LinkFrame {
    fn encode(batch: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        encode_frames(batch, out, |frame| Ok(proto::LinkFrame { kind: frame.to_wire() }))
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        for_each_message(&frame, MAX_MESSAGES_PER_FRAME, |message| {
            into.push(Self::from_wire(proto::LinkFrame::decode(scan::share(&frame, message))?.kind)?);
            Ok(())
        })
    }
}

wire! {
    LinkFrame as proto::link_frame::Kind,
    required: "unknown link frame type", check: check_frame;
    Self::Open { process, stream, to, first } <=> Proto::Open(proto::LinkOpen { process, stream, to, first });
    Self::Welcome { process, next } <=> Proto::Welcome(proto::LinkWelcome { process, next });
    Self::Data(Parcel { seq, more, content }) <=> Proto::Data(proto::LinkData { seq, more, content });
    Self::Ack { upto } <=> Proto::Ack(upto);
    Self::Refused { reason } <=> Proto::Refused(reason);
}

fn check_frame(frame: &LinkFrame) -> Result<(), WireError> {
    let seq = match frame {
        LinkFrame::Open { to, first, .. } => {
            ensure(to.len() <= MAX_PEER_NAME_BYTES, "the destination name is too long")?;
            *first
        }
        LinkFrame::Welcome { next, .. } => *next,
        LinkFrame::Data(Parcel { seq, .. }) | LinkFrame::Ack { upto: seq } => Some(*seq),
        LinkFrame::Refused { .. } => None,
    };
    ensure(seq.is_none_or(|seq| seq <= MAX_PARCEL_SEQ), "a stream sequence number must be at most 2^63 - 1")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::limits::MAX_FRAME_BYTES;
    use crate::wire::split_frame;

    fn frame() -> impl Strategy<Value = LinkFrame> {
        let uuid = || any::<u128>().prop_map(Uuid::from_u128);
        let any_seq = || 0..=MAX_PARCEL_SEQ;
        prop_oneof![
            (uuid(), uuid(), "[a-z0-9 ]{0,40}", proptest::option::of(any_seq()))
                .prop_map(|(process, stream, to, first)| LinkFrame::Open { process, stream, to, first }),
            (uuid(), proptest::option::of(any_seq())).prop_map(|(process, next)| LinkFrame::Welcome { process, next }),
            (any_seq(), any::<bool>(), vec(any::<u8>(), 0..300))
                .prop_map(|(seq, more, content)| { LinkFrame::Data(Parcel { seq, more, content: content.into() }) }),
            any_seq().prop_map(|upto| LinkFrame::Ack { upto }),
            ".*".prop_map(|reason| LinkFrame::Refused { reason }),
        ]
    }

    proptest! {
        #[test]
        fn frames_round_trip(batch in vec(frame(), 0..20)) {
            let (mut out, mut back) = (BytesMut::new(), Vec::new());
            LinkFrame::encode(&batch, &mut out).unwrap();
            while let Some(frame) = split_frame(&mut out, MAX_FRAME_BYTES).unwrap() {
                LinkFrame::decode(frame, &mut back).unwrap();
            }
            prop_assert_eq!(back, batch);
        }

        #[test]
        fn random_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..200)) {
            let _ = LinkFrame::decode(bytes.into(), &mut Vec::new());
        }
    }

    #[test]
    fn contents_are_parts_of_their_frame() {
        let mut out = BytesMut::new();
        let parcel = Parcel { seq: 7, more: false, content: vec![1; 1000].into() };
        LinkFrame::encode(&[LinkFrame::Data(parcel)], &mut out).unwrap();
        let frame = split_frame(&mut out, MAX_FRAME_BYTES).unwrap().unwrap();
        let mut back = Vec::new();
        LinkFrame::decode(frame.clone(), &mut back).unwrap();
        let LinkFrame::Data(parcel) = &back[0] else { panic!("{back:?}") };
        assert!(frame.as_ptr_range().contains(&parcel.content.as_ptr()));
    }

    #[test]
    fn long_names_and_out_of_range_seqs_are_refused() {
        let open = LinkFrame::Open { process: Uuid::nil(), stream: Uuid::nil(), to: "x".repeat(257), first: None };
        for frame in [open, LinkFrame::Ack { upto: MAX_PARCEL_SEQ + 1 }] {
            let mut out = BytesMut::new();
            LinkFrame::encode(&[frame], &mut out).unwrap();
            let frame = split_frame(&mut out, MAX_FRAME_BYTES).unwrap().unwrap();
            assert!(matches!(LinkFrame::decode(frame, &mut Vec::new()), Err(WireError::Malformed(_))));
        }
    }
}
