//! Streams between two processes that survive reconnects. Every message arrives once and in order, or the sender learns
//! that some may have been lost.
//!
//! Messages are packed into numbered **parcels**: queued messages share one, and a large message is split over several.
//! [`Outgoing`] keeps each parcel until it is acknowledged, and after a reconnect resumes at the receiver's offset.
//! [`Incoming`] delivers each parcel once. A stream has a uuid. It is **lost** if the receiving process has changed or
//! has forgotten the stream, or if the queue overflows. All unacknowledged messages are then dropped, the caller is
//! notified, and a new stream begins.
//!
//! Both are pure state machines, and the caller supplies the uuids. They rely on a connection that delivers whole
//! [`LinkFrame`]s in order until it ends.
//!
//! ```text
//! dialing side                         dialed side
//!   Open{process, stream, to, first} ->
//!                                    <- Welcome{process, next}      without next: the stream is lost
//!   Data{seq, more, content}         ->
//!                                    <- Ack{upto}
//! ```

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use uuid::Uuid;

use crate::peer::NodeMessage;
use crate::wire::{self, TARGET_FRAME_BYTES};
pub use crate::wire::{LinkFrame, Parcel};

/// The most unacknowledged bytes in a stream, excluding bulk messages: 64 MiB.
pub const MAX_UNACKED_BYTES: usize = 64 << 20;
/// A message above this size is a bulk message, such as the report of a recovery: 8 MiB.
pub const BULK_BYTES: usize = 8 << 20;
/// The largest message, and the most unacknowledged bytes of bulk messages in a stream: 1 GiB.
pub const MAX_BULK_BYTES: usize = 1 << 30;
/// The most content bytes in a parcel.
const PARCEL_BYTES: usize = TARGET_FRAME_BYTES - 64;
/// The most bytes that one [`Outgoing::take`] returns, unless a single parcel is larger.
const WRITE_BYTES: usize = 1 << 20;
/// The byte and parcel counts at which a receiver acknowledges immediately.
const ACK_BYTES: usize = 256 << 10;
const ACK_PARCELS: u64 = 256;
/// The most streams that a process remembers having received.
const MAX_STREAMS: usize = 4096;

/// A stream's queue exceeded its limit, because the peer does not acknowledge. The stream is lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{bytes} bytes are queued for the peer, which exceeds the limit: is it overloaded, or unreachable?")]
pub struct Overflowed {
    /// The bytes that were queued.
    pub bytes: usize,
}

/// A link error that ends the connection. The link continues over a new one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// A parcel arrived out of sequence.
    #[error("parcel {got} of a stream arrived out of order: expected {want}")]
    Gap {
        /// The expected parcel number.
        want: u64,
        /// The received parcel number.
        got: u64,
    },
    /// More was acknowledged than sent.
    #[error("parcels up to {upto} were acknowledged, {sent} were sent")]
    NeverSent {
        /// The exclusive end of the acknowledged parcels.
        upto: u64,
        /// The exclusive end of the sent parcels.
        sent: u64,
    },
    /// The parts of a message exceed the size limit.
    #[error("a message of more than {MAX_BULK_BYTES} bytes")]
    TooLarge,
    /// The stream has moved to another connection.
    #[error("the stream has moved to a newer connection")]
    Superseded,
    /// The limit of open streams is reached.
    #[error("{MAX_STREAMS} streams are open, which is the limit")]
    TooManyStreams,
}

/// The effect of a [`LinkFrame::Welcome`] on the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Welcomed {
    /// The stream resumes.
    Resumed,
    /// The stream is lost. [`Outgoing::restart`] and [`Outgoing::open`] begin another one.
    Restarted,
}

/// The sending end of a stream.
#[derive(Debug)]
pub struct Outgoing {
    stream: Uuid,
    /// The process at the other end; `None` before the first welcome.
    receiver: Option<Uuid>,
    phase: Phase,
    /// Messages not yet packed into a parcel.
    waiting: BytesMut,
    /// The unacknowledged parcels, in order.
    parcels: VecDeque<(Parcel, Kind)>,
    /// The number of the first unacknowledged parcel, or of the next parcel if there is none.
    first: u64,
    /// Set once a receiver has accepted the stream.
    begun: bool,
    /// The number of unacknowledged parcels that were written to the current connection.
    written: usize,
    bytes: usize,
    bulk: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Not connected, or not welcomed yet.
    Waiting,
    Welcomed,
    /// The stream is lost: nothing is queued or sent until [`Outgoing::restart`].
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Small,
    Bulk,
}

impl Outgoing {
    /// Creates a stream. `stream` must be a fresh uuid.
    #[must_use]
    pub fn new(stream: Uuid) -> Self {
        Self {
            stream,
            receiver: None,
            phase: Phase::Waiting,
            waiting: BytesMut::new(),
            parcels: VecDeque::new(),
            first: 0,
            begun: false,
            written: 0,
            bytes: 0,
            bulk: 0,
        }
    }

    /// Queues one message, which `write` appends to the given buffer.
    ///
    /// # Errors
    /// `Overflowed`: the stream is lost, this message included.
    pub fn send(&mut self, write: impl FnOnce(&mut BytesMut)) -> Result<(), Overflowed> {
        if self.phase == Phase::Lost {
            return Err(Overflowed { bytes: 0 });
        }
        let before = self.waiting.len();
        write(&mut self.waiting);
        let len = self.waiting.len() - before;
        let kind = if len > BULK_BYTES { Kind::Bulk } else { Kind::Small };
        *self.count(kind) += len;
        if self.bytes > MAX_UNACKED_BYTES || self.bulk > MAX_BULK_BYTES {
            let bytes = self.unacked_bytes();
            self.drop_all();
            return Err(Overflowed { bytes });
        }
        if self.waiting.len() > PARCEL_BYTES {
            let message = self.waiting.split_off(before);
            self.pack();
            self.waiting = message;
            if len > PARCEL_BYTES {
                self.split_into_parcels(kind);
            }
        }
        Ok(())
    }

    /// Encodes and queues messages.
    ///
    /// # Errors
    /// `Overflowed`: the stream is lost, these messages included.
    pub fn send_messages(&mut self, mut messages: &[NodeMessage]) -> Result<(), Overflowed> {
        while !messages.is_empty() {
            self.send(|out| messages = &messages[wire::encode_run(messages, out)..])?;
        }
        Ok(())
    }

    fn count(&mut self, kind: Kind) -> &mut usize {
        match kind {
            Kind::Small => &mut self.bytes,
            Kind::Bulk => &mut self.bulk,
        }
    }

    /// Packs the queued messages into a parcel.
    fn pack(&mut self) {
        if !self.waiting.is_empty() {
            let content = self.waiting.split().freeze();
            self.push(content, false, Kind::Small);
        }
    }

    /// Splits the single queued message into parcels.
    fn split_into_parcels(&mut self, kind: Kind) {
        let mut message = self.waiting.split().freeze();
        while message.len() > PARCEL_BYTES {
            let content = message.split_to(PARCEL_BYTES);
            self.push(content, true, kind);
        }
        self.push(message, false, kind);
    }

    fn push(&mut self, content: Bytes, more: bool, kind: Kind) {
        let seq = self.first + self.parcels.len() as u64;
        self.parcels.push_back((Parcel { seq, more, content }, kind));
    }

    fn drop_all(&mut self) {
        self.phase = Phase::Lost;
        self.waiting = BytesMut::new();
        self.parcels = VecDeque::new();
        self.written = 0;
        self.bytes = 0;
        self.bulk = 0;
    }

    /// Begins another stream in place of a lost one.
    pub fn restart(&mut self, stream: Uuid) {
        *self = Self { receiver: self.receiver, ..Self::new(stream) };
    }

    /// The first frame on a new connection, or on the same one after [`Outgoing::restart`].
    pub fn open(&mut self, process: Uuid, to: &str) -> LinkFrame {
        self.disconnected();
        let first = self.begun.then_some(self.first);
        LinkFrame::Open { process, stream: self.stream, to: to.to_owned(), first }
    }

    /// Handles the end of the connection. Nothing is written until the next one is welcomed.
    pub fn disconnected(&mut self) {
        if self.phase == Phase::Welcomed {
            self.phase = Phase::Waiting;
        }
        self.written = 0;
    }

    /// Handles a welcome: the receiver `process` has every parcel below `next`, or does not know the stream if `next`
    /// is `None`.
    pub fn welcomed(&mut self, process: Uuid, next: Option<u64>) -> Welcomed {
        let same = self.receiver.replace(process).is_none_or(|before| before == process);
        let sent = self.first..=self.first + self.parcels.len() as u64;
        match next {
            Some(next) if same && self.phase != Phase::Lost && sent.contains(&next) => {
                self.release(next);
                self.begun = true;
                self.phase = Phase::Welcomed;
                Welcomed::Resumed
            }
            _ => {
                self.drop_all();
                Welcomed::Restarted
            }
        }
    }

    /// Handles an acknowledgement of every parcel below `upto`. Returns whether it acknowledges more than before.
    ///
    /// # Errors
    /// `NeverSent` if `upto` is beyond the parcels that were sent.
    pub fn acked(&mut self, upto: u64) -> Result<bool, LinkError> {
        if self.phase != Phase::Welcomed {
            // The acknowledgement is from before the stream was lost.
            return Ok(false);
        }
        let sent = self.first + self.written as u64;
        if upto > sent {
            return Err(LinkError::NeverSent { upto, sent });
        }
        let has_advanced = upto > self.first;
        self.release(upto);
        Ok(has_advanced)
    }

    fn release(&mut self, upto: u64) {
        while self.first < upto
            && let Some((parcel, kind)) = self.parcels.pop_front()
        {
            *self.count(kind) -= parcel.content.len();
            self.first += 1;
            self.written = self.written.saturating_sub(1);
        }
    }

    /// Appends the unwritten parcels to `into`, up to about 1 MiB. Appends nothing before the peer's welcome.
    pub fn take(&mut self, into: &mut Vec<LinkFrame>) {
        if self.phase != Phase::Welcomed {
            return;
        }
        self.pack();
        let mut bytes = 0;
        for (parcel, _) in self.parcels.range(self.written..) {
            if bytes > 0 && bytes + parcel.content.len() > WRITE_BYTES {
                break;
            }
            bytes += parcel.content.len();
            into.push(LinkFrame::Data(parcel.clone()));
            self.written += 1;
        }
    }

    /// Bytes of messages that are not acknowledged.
    #[must_use]
    pub fn unacked_bytes(&self) -> usize {
        self.bytes + self.bulk
    }

    /// Returns whether a written parcel is unacknowledged.
    #[must_use]
    pub fn awaits_ack(&self) -> bool {
        self.written > 0
    }
}

/// Identifies the connection that carries a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Via(u64);

/// The receiving ends of all streams to one process.
#[derive(Debug)]
pub struct Incoming {
    process: Uuid,
    /// The streams, by their latest connection.
    streams: BTreeMap<Via, Stream>,
    last: u64,
}

#[derive(Debug)]
struct Stream {
    sender: Uuid,
    to: String,
    id: Uuid,
    connected: bool,
    /// The next expected parcel number.
    next: u64,
    /// The parts of an incomplete message.
    part: BytesMut,
    /// The exclusive end of the acknowledged parcels, and the bytes received since.
    acked: u64,
    bytes: usize,
}

impl Stream {
    fn new(sender: Uuid, to: &str, id: Uuid) -> Self {
        Self { sender, to: to.to_owned(), id, connected: true, next: 0, part: BytesMut::new(), acked: 0, bytes: 0 }
    }
}

impl Incoming {
    /// Creates the receiving side for `process`, without any streams.
    #[must_use]
    pub fn new(process: Uuid) -> Self {
        Self { process, streams: BTreeMap::new(), last: 0 }
    }

    /// Handles a [`LinkFrame::Open`]. Returns the new connection's id, the frame to answer with, and the stream's
    /// previous connection if that is still open. The previous connection is superseded.
    ///
    /// # Errors
    /// `TooManyStreams` if the limit of open streams is reached.
    pub fn open(
        &mut self,
        sender: Uuid,
        stream: Uuid,
        to: &str,
        first: Option<u64>,
    ) -> Result<(Via, LinkFrame, Option<Via>), LinkError> {
        let before = self.streams.iter().find(|(_, known)| known.sender == sender && known.to == to);
        let before = before.map(|(via, _)| *via);
        let known = before.and_then(|via| self.streams.remove(&via));
        let superseded = before.filter(|_| known.as_ref().is_some_and(|known| known.connected));
        let entry = match (known, first) {
            (Some(known), _) if known.id == stream => (known.next >= first.unwrap_or(0)).then_some(known),
            (_, None) => Some(Stream::new(sender, to, stream)),
            // The stream began earlier but is unknown here, so its delivered prefix is unknown too.
            (_, Some(_)) => None,
        };
        self.last += 1;
        let via = Via(self.last);
        let next = entry.as_ref().map(|entry| entry.next);
        if let Some(entry) = entry {
            if self.streams.len() >= MAX_STREAMS {
                let idle = self.streams.iter().filter(|(_, stream)| !stream.connected).map(|(via, _)| *via).min();
                self.streams.remove(&idle.ok_or(LinkError::TooManyStreams)?);
            }
            self.streams.insert(via, Stream { connected: true, acked: entry.next, bytes: 0, ..entry });
        }
        Ok((via, LinkFrame::Welcome { process: self.process, next }, superseded))
    }

    /// Handles a parcel. Returns complete messages if the parcel ends one.
    ///
    /// # Errors
    /// `Superseded`, `Gap` and `TooLarge`: close the connection.
    pub fn data(&mut self, via: Via, parcel: Parcel) -> Result<Option<Bytes>, LinkError> {
        let stream = self.streams.get_mut(&via).ok_or(LinkError::Superseded)?;
        if parcel.seq < stream.next {
            return Ok(None);
        }
        if parcel.seq > stream.next {
            return Err(LinkError::Gap { want: stream.next, got: parcel.seq });
        }
        if stream.part.len() + parcel.content.len() > MAX_BULK_BYTES {
            // Forget the stream, or the sender would resend the message forever.
            self.streams.remove(&via);
            return Err(LinkError::TooLarge);
        }
        stream.next += 1;
        stream.bytes += parcel.content.len();
        if !parcel.more && stream.part.is_empty() {
            return Ok(Some(parcel.content));
        }
        stream.part.extend_from_slice(&parcel.content);
        Ok((!parcel.more).then(|| std::mem::take(&mut stream.part).freeze()))
    }

    /// Whether an [`Incoming::ack`] is due now.
    #[must_use]
    pub fn ack_is_due(&self, via: Via) -> bool {
        self.streams
            .get(&via)
            .is_some_and(|stream| stream.bytes >= ACK_BYTES || stream.next - stream.acked >= ACK_PARCELS)
    }

    /// Returns an acknowledgement of new parcels, if any. Send it when it is due, and at the latest after about 100 ms.
    pub fn ack(&mut self, via: Via) -> Option<LinkFrame> {
        let stream = self.streams.get_mut(&via).filter(|stream| stream.next > stream.acked)?;
        stream.acked = stream.next;
        stream.bytes = 0;
        Some(LinkFrame::Ack { upto: stream.next })
    }

    /// Handles the end of a connection. Its stream may resume on another one.
    pub fn closed(&mut self, via: Via) {
        if let Some(stream) = self.streams.get_mut(&via) {
            stream.connected = false;
        }
    }

    /// Discards a stream whose content cannot be decoded. The sender then learns that it is lost.
    pub fn forget(&mut self, via: Via) {
        self.streams.remove(&via);
    }
}

#[cfg(test)]
mod tests;
