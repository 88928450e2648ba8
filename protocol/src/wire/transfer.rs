//! [`crate::transfer`] on the wire. A store keeps a command in these bytes too.

use bytes::Bytes;
use prost::Message as _;

use super::convert::{Wire, ensure};
use super::{WireError, proto};
use crate::ages::{Age, ClockReading};
use crate::peer::Range;
use crate::transfer::{Ask, ColorImage, Command, Finish, Image, Phase, PhaseChange, Scope, ShardRequest, TagState};

const NO_KIND: &str = "unknown command type";

impl Wire<u32> for Phase {
    fn to_wire(&self) -> u32 {
        *self as u32
    }

    fn from_wire(wire: u32) -> Result<Self, WireError> {
        let all = [Self::Importing, Self::Open, Self::Closing, Self::Closed, Self::Dropped];
        all.get(wire as usize).copied().ok_or(WireError::Malformed("unknown color phase"))
    }
}

wire! { PhaseChange { color, attempt, phase } }
wire! { TagState { tag, last, trim } }
wire! { ClockReading { clock, millis } }
wire! { Age { end, millis } }
wire! { Finish { color, attempt, own_end, end, next, trim }, check: check_finish }

fn check_finish(finish: &Finish) -> Result<(), WireError> {
    ensure(finish.is_valid(), "an imported color must continue in a later epoch than all of its numbers")
}

wire! {
    Scope as proto::snapshot::Scope, required: NO_KIND;
    Self::All <=> Proto::All(set), with set = true;
    Self::Color(color) <=> Proto::Color(color);
    Self::Ends <=> Proto::Ends(set), with set = true;
}

wire! {
    Command as proto::command::Kind, required: NO_KIND;
    Self::Enter(change) <=> Proto::Enter(change);
    Self::SetTags { color, attempt, tags } <=> Proto::SetTags(proto::TagStates { color, attempt, tags });
    Self::Finish(finish) <=> Proto::Finish(finish);
    Self::Hold(id) <=> Proto::Hold(id);
    Self::Snapshot { id, scope, is_held } <=> Proto::Snapshot(proto::Snapshot { id, scope, is_held });
    Self::Clock(reading) <=> Proto::Clock(reading);
    Self::ReadClock(id) <=> Proto::ReadClock(id);
    Self::SetAges { color, ages } <=> Proto::SetAges(proto::ColorAges { color, ages });
}

impl Wire<proto::Command> for Command {
    fn to_wire(&self) -> proto::Command {
        proto::Command { kind: self.to_wire() }
    }

    fn from_wire(wire: proto::Command) -> Result<Self, WireError> {
        Wire::from_wire(wire.kind)
    }
}

impl Command {
    /// Returns the command's encoding.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        Wire::<proto::Command>::to_wire(self).encode_to_vec()
    }

    /// Decodes the output of [`Command::to_vec`].
    ///
    /// # Errors
    /// The bytes are not a valid encoding.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, WireError> {
        Self::from_wire(proto::Command::decode(bytes)?)
    }
}

wire! {
    Ask as proto::shard_request::Ask, required: NO_KIND;
    Self::Command(command) <=> Proto::Command(command);
    Self::Image { id, offset } <=> Proto::Image(proto::ImageRead { id, offset });
    Self::Records { id, color, from, upto } <=> Proto::Records(proto::RecordsRead { id, color, from, upto });
    Self::Release(id) <=> Proto::Release(id);
}
wire! { ShardRequest { shard, ask } }

wire! {
    Range as proto::Range, required: "numbers are missing";
    Self { first, count } <=> Proto { first, count };
}

wire! {
    (Range, crate::Token) as proto::Undecided;
    (numbers, decision) <=> Proto { numbers, decision };
}

wire! { ColorImage { color, phase, end, stable, trim, epochs, holes, tags, undecided, ages } }
wire! { Image { colors, commits } }

impl ColorImage {
    /// Returns the encoding that it has within an [`Image`].
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        Wire::<proto::ColorImage>::to_wire(self).encode_to_vec()
    }
}

impl Image {
    /// Returns the image's encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_wire().encode_to_vec().into()
    }

    /// Decodes the output of [`Image::to_bytes`].
    ///
    /// # Errors
    /// The bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, WireError> {
        Self::from_wire(proto::Image::decode(bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Request;
    use crate::limits::MAX_TAG_BYTES;
    use crate::{Color, Epoch, SeqNum, ShardId, Tag, Token};

    #[test]
    fn largest_command_fits_into_a_request_and_all_round_trip() {
        let (color, attempt, last) = (Color(u64::MAX), u64::MAX, Some(SeqNum::MAX));
        let state = TagState { tag: Tag::new(vec![7; MAX_TAG_BYTES]).unwrap(), last, trim: last };
        let end = SeqNum::new(Epoch(3), 4);
        let finish = Finish { color, attempt, own_end: SeqNum::MIN, end, next: Epoch(4), trim: Some(end) };
        let commands = [
            Command::SetTags { color, attempt, tags: vec![state.clone(); Command::MAX_TAGS] },
            Command::Enter(PhaseChange { color, attempt, phase: Phase::Dropped }),
            Command::Finish(finish),
            Command::Hold(0),
            Command::Clock(ClockReading { clock: u64::MAX, millis: 5 }),
            Command::ReadClock(0),
            Command::SetAges { color, ages: vec![Age { end: SeqNum::MAX, millis: u64::MAX }; Command::MAX_AGES] },
            Command::Snapshot { id: 1, scope: Scope::Ends, is_held: true },
        ];
        for command in commands {
            assert_eq!(Command::from_bytes(&command.to_vec()).unwrap(), command);
            let asked = ShardRequest { shard: ShardId(u32::MAX), ask: Ask::Command(command) };
            let request = Request::Shard { id: 1, request: Box::new(asked) };
            // Decoding checks the size.
            assert_eq!(Request::from_wire(request.to_wire()), Ok(request));
        }
        assert!(Command::from_bytes(&Command::Finish(Finish { next: Epoch(3), ..finish }).to_vec()).is_err());

        let undecided = vec![(Range { first: end, count: 2 }, Token::default())];
        let colors = vec![ColorImage { color, end, tags: vec![state], undecided, ..ColorImage::default() }];
        let image = Image { colors, commits: vec![Token::default()] };
        assert_eq!(Image::from_bytes(image.to_bytes()).unwrap(), image);
    }
}
