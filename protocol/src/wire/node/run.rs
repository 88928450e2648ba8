//! Runs: consecutive orders, or grants, between the same two incarnations travel as one message that names these once.

use super::NO_KIND;
use super::flat::{Flat, Grant, Order};
use crate::ids::{Incarnation, Position};
use crate::peer::{FromParent, NodeMessage, PositionEnvelope, Range, ToParent};
use crate::wire::WireError;
use crate::wire::convert::{Wire, ensure};
use crate::wire::proto::from_parent::Kind::Grants;
use crate::wire::proto::to_parent::Kind::Orders;
use crate::wire::proto::{self, node_message::Kind};

/// The most messages of one run.
const MAX_RUN: usize = 4096;

/// What the messages of a run share: the position that they go to, the sender, and the addressee.
type Route<'a> = (Position, &'a Incarnation, &'a Option<Incarnation>);

/// Fills `first`, the wire form of the first of `messages`, if it is a run. Returns how many messages it represents.
pub(super) fn fill(first: &mut Kind, messages: &[NodeMessage]) -> usize {
    match first {
        Kind::Up(proto::ToParent { kind: Some(Orders(run)), .. }) => pack(messages, as_order, &mut run.numbers),
        Kind::Down(proto::FromParent { kind: Some(Grants(run)), .. }) => pack(messages, as_grant, &mut run.numbers),
        _ => 1,
    }
}

fn as_order(message: &NodeMessage) -> Option<(Route<'_>, Order)> {
    let NodeMessage::Up { to, message } = message else { return None };
    let ToParent::Order { batch, color, count } = message.message else { return None };
    Some(((*to, &message.from, &message.to), Order { batch, color, count }))
}

fn as_grant(message: &NodeMessage) -> Option<(Route<'_>, Grant)> {
    let NodeMessage::Down { to, message } = message else { return None };
    let FromParent::Grant { batch, color, first, count, ends } = message.message else { return None };
    Some(((*to, &message.from, &message.to), Grant { batch, color, range: Range { first, count }, ends }))
}

fn pack<T: Flat>(
    messages: &[NodeMessage],
    as_item: impl Fn(&NodeMessage) -> Option<(Route<'_>, T)>,
    numbers: &mut Vec<u64>,
) -> usize {
    let Some((first, _)) = messages.first().and_then(&as_item) else { return 0 };
    let mut count = 0;
    for (_, item) in messages.iter().take(MAX_RUN).map_while(&as_item).take_while(|(route, _)| *route == first) {
        numbers.reserve(T::LEN);
        item.put(numbers);
        count += 1;
    }
    count
}

/// Appends the single message or the run in `wire` to `into`.
#[inline]
pub(super) fn expand(wire: proto::NodeMessage, into: &mut Vec<NodeMessage>) -> Result<(), WireError> {
    match wire.kind {
        Some(Kind::Up(proto::ToParent { to, from, addressed, kind: Some(Orders(run)) })) => {
            let (from, addressed) = (Wire::from_wire(from)?, Wire::from_wire(addressed)?);
            unpack(&run.numbers, into, |Order { batch, color, count }| {
                let message = ToParent::Order { batch, color, count };
                NodeMessage::Up { to: Position(to), message: PositionEnvelope { from, to: addressed, message } }
            })
        }
        Some(Kind::Down(proto::FromParent { to, from, addressed, kind: Some(Grants(run)) })) => {
            let (from, addressed) = (Wire::from_wire(from)?, Wire::from_wire(addressed)?);
            unpack(&run.numbers, into, |Grant { batch, color, range: Range { first, count }, ends }| {
                let message = FromParent::Grant { batch, color, first, count, ends };
                NodeMessage::Down { to: Position(to), message: PositionEnvelope { from, to: addressed, message } }
            })
        }
        Some(one) => {
            into.push(NodeMessage::from_wire(one)?);
            Ok(())
        }
        None => Err(WireError::Malformed(NO_KIND)),
    }
}

fn unpack<T: Flat>(
    mut numbers: &[u64],
    into: &mut Vec<NodeMessage>,
    as_message: impl Fn(T) -> NodeMessage,
) -> Result<(), WireError> {
    let limit = into.len() + MAX_RUN;
    while !numbers.is_empty() {
        ensure(into.len() < limit, "a run of messages between positions has more than 4096")?;
        into.push(as_message(T::take(&mut numbers)?));
    }
    Ok(())
}
