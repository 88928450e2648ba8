//! A partial report, which is a [`ToParent::Sealed`] that names missing shards.
//!
//! ```text
//! nth      the number of the seal, with bit 31 set
//! colors   the ends of the colors, then for each missing shard: color 0, with the shard's id as the counter of `end`
//! ```

use std::collections::BTreeSet;

use crate::peer::{ColorEnd, ToParent};
use crate::wire::convert::Wire;
use crate::wire::{WireError, proto};
use crate::{Color, Epoch, Incarnation, SeqNum, ShardId};

const PARTIAL: u32 = 1 << 31;
const NO_COLOR: Color = Color(0);

pub(in crate::wire) fn encode(
    by: &Incarnation,
    nth: u32,
    colors: &[ColorEnd],
    missing: &BTreeSet<ShardId>,
) -> proto::SealedBelow {
    let markers = missing.iter().map(|shard| ColorEnd::narrow(NO_COLOR, SeqNum::new(Epoch(0), shard.0), false));
    let colors: Vec<_> = colors.iter().cloned().chain(markers).collect();
    let nth = if missing.is_empty() { nth } else { nth | PARTIAL };
    proto::SealedBelow { by: by.to_wire(), nth, colors: colors.to_wire() }
}

pub(in crate::wire) fn decode(
    proto::SealedBelow { by, nth, colors }: proto::SealedBelow,
) -> Result<ToParent, WireError> {
    let mut colors: Vec<ColorEnd> = Wire::from_wire(colors)?;
    let markers = colors.extract_if(.., |end| nth & PARTIAL != 0 && end.color == NO_COLOR);
    let missing = markers.map(|marker| ShardId(marker.end.counter())).collect();
    Ok(ToParent::Sealed { by: Wire::from_wire(by)?, nth: nth & !PARTIAL, colors, missing })
}
