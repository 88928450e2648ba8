//! Fields that follow an entry in its payload. Older programs stop reading before them, and are correct without them.
//!
//! ```text
//! format | Entry | Trailer, unless all its fields have their defaults
//! ```

use serde::{Deserialize, Serialize};

use super::{Entry, Event, Parked};

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Trailer {
    fingerprint: u32,
    is_dropped: bool,
    parked: Option<Parked>,
}

pub(super) fn append(event: &Event, payload: Vec<u8>) -> postcard::Result<Vec<u8>> {
    let mut trailer = Trailer::default();
    match event {
        Event::Step { signature, .. } => trailer.fingerprint = signature.fingerprint,
        Event::Progress { signature, is_dropped, .. } => {
            trailer.fingerprint = signature.fingerprint;
            trailer.is_dropped = *is_dropped;
        }
        Event::Pin(pin) => trailer.parked.clone_from(&pin.parked),
        _ => {}
    }
    if trailer == Trailer::default() { Ok(payload) } else { postcard::to_extend(&trailer, payload) }
}

/// Decodes an entry, and its trailer if it has one.
pub(super) fn decode(bytes: &[u8]) -> postcard::Result<Entry> {
    let (mut entry, rest) = postcard::take_from_bytes::<Entry>(bytes)?;
    if rest.is_empty() {
        return Ok(entry);
    }
    let trailer: Trailer = postcard::from_bytes(rest)?;
    match &mut entry.event {
        Event::Step { signature, .. } => signature.fingerprint = trailer.fingerprint,
        Event::Progress { signature, is_dropped, .. } => {
            signature.fingerprint = trailer.fingerprint;
            *is_dropped = trailer.is_dropped;
        }
        Event::Pin(pin) => pin.parked = trailer.parked,
        _ => {}
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{Id, Signature};

    #[test]
    fn an_older_program_reads_an_entry_without_its_trailer() {
        let step = |fingerprint| {
            let signature = Signature { what: "f".to_owned(), arguments: 0, fingerprint };
            Entry { at: 9, id: Id(7), event: Event::Step { position: 1, signature, answer: Ok("5".to_owned()) } }
        };
        let payload = step(6).record(false).payload;
        assert_eq!(&*payload, [3, 9, 7, 2, 1, 1, b'f', 0, 0, 1, b'5', 6, 0, 0]);
        assert_eq!(step(0).record(false).payload, payload.slice(..11));
        assert_eq!(Entry::of(&payload), Ok(step(6)));
        assert_eq!(postcard::from_bytes::<Entry>(&payload[1..]).unwrap(), step(0));
    }
}
