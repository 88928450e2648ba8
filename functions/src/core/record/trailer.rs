//! Fields that follow an entry in its payload. Older programs stop reading before them, and are correct without them.
//!
//! ```text
//! format | Entry | Trailer, unless it has only defaults and nothing follows | the memo, if there is one
//! format | Entry | Trailer | the memo, even if empty | an effect's failure, a pin's stack, or an end's diagnosis
//! format | Entry of a message | unless it was sent to an id: a default Trailer, an empty memo, and its route
//! format | Entry of a heartbeat | if a call fails: a default Trailer, an empty memo, and the failure of each wait
//! ```

use serde::{Deserialize, Serialize};

use super::{DecodeError, EncodeError, Entry, Event, Parked, Pin, Route, Signature};

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Trailer {
    fingerprint: u32,
    is_dropped: bool,
    parked: Option<Parked>,
}

pub(super) fn append(event: &Event, payload: &mut Vec<u8>) -> Result<(), EncodeError> {
    let mut trailer = Trailer::default();
    let mut memo = "";
    match event {
        Event::Step { signature, .. } => {
            trailer.fingerprint = signature.fingerprint;
            memo = &signature.memo;
        }
        Event::Progress { signature, is_dropped, .. } => {
            trailer.fingerprint = signature.fingerprint;
            trailer.is_dropped = *is_dropped;
            memo = &signature.memo;
        }
        Event::Pin(pin) => trailer.parked.clone_from(&pin.parked),
        Event::Message(message) if message.route != Route::Call => {
            return postcard::to_extend(&(Trailer::default(), "", message.route), payload);
        }
        Event::Beat(beat) if beat.waits.iter().any(|(_, waiting)| waiting.failure.is_some()) => {
            let failures: Vec<_> = beat.waits.iter().map(|(_, waiting)| &waiting.failure).collect();
            return postcard::to_extend(&(Trailer::default(), "", failures), payload);
        }
        _ => {}
    }
    match event {
        Event::Step { signature: Signature { failure: Some(failure), .. }, .. }
        | Event::Progress { signature: Signature { failure: Some(failure), .. }, .. } => {
            return postcard::to_extend(&(trailer, memo, failure), payload);
        }
        Event::Pin(Pin { stack: Some(stack), .. }) => return postcard::to_extend(&(trailer, memo, stack), payload),
        Event::End { summary: Some(summary), .. } if !summary.diagnosis.is_empty() => {
            return postcard::to_extend(&(trailer, memo, &summary.diagnosis), payload);
        }
        _ => {}
    }
    if !memo.is_empty() {
        return postcard::to_extend(&(trailer, memo), payload);
    }
    if trailer == Trailer::default() { Ok(()) } else { postcard::to_extend(&trailer, payload) }
}

/// Decodes an entry, and its trailer if it has one.
pub(super) fn decode(bytes: &[u8]) -> Result<Entry, DecodeError> {
    let (mut entry, rest) = postcard::take_from_bytes::<Entry>(bytes)?;
    if rest.is_empty() {
        return Ok(entry);
    }
    if let Event::Beat(beat) = &mut entry.event {
        let (_, _, failures) = postcard::from_bytes::<(Trailer, &str, Vec<_>)>(rest)?;
        for ((_, waiting), failure) in beat.waits.iter_mut().zip(failures) {
            waiting.failure = failure;
        }
        return Ok(entry);
    }
    let (trailer, rest) = postcard::take_from_bytes::<Trailer>(rest)?;
    let (memo, rest) = if rest.is_empty() { ("", rest) } else { postcard::take_from_bytes::<&str>(rest)? };
    match &mut entry.event {
        _ if rest.is_empty() => {}
        Event::Step { signature, .. } | Event::Progress { signature, .. } => {
            signature.failure = Some(postcard::from_bytes(rest)?);
        }
        Event::Message(message) => message.route = postcard::from_bytes(rest)?,
        Event::Pin(pin) => pin.stack = Some(postcard::from_bytes(rest)?),
        Event::End { summary: Some(summary), .. } => summary.diagnosis = postcard::from_bytes(rest)?,
        _ => {}
    }
    match &mut entry.event {
        Event::Step { signature, .. } => {
            signature.fingerprint = trailer.fingerprint;
            signature.memo = memo.into();
        }
        Event::Progress { signature, is_dropped, .. } => {
            signature.fingerprint = trailer.fingerprint;
            signature.memo = memo.into();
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
    use crate::core::diagnosis::Failure;
    use crate::core::record::Id;

    #[test]
    fn an_older_program_reads_an_entry_without_its_trailer() {
        let step = |fingerprint| {
            let signature = Signature { fingerprint, ..Signature::of_runtime("f") };
            Entry { at: 9, id: Id(7), event: Event::Step { position: 1, signature, answer: Ok("5".to_owned()) } }
        };
        let payload = step(6).record(false).payload;
        assert_eq!(&*payload, [3, 9, 7, 2, 1, 1, b'f', 0, 0, 1, b'5', 6, 0, 0]);
        assert_eq!(step(0).record(false).payload, payload.slice(..11));
        assert_eq!(Entry::of(&payload), Ok(step(6)));
        assert_eq!(postcard::from_bytes::<Entry>(&payload[1..]).unwrap(), step(0));
    }

    #[test]
    fn failures_follow_a_heartbeat() {
        use crate::CallFailure;
        use crate::core::record::{Beat, Phase, Waiting, WorkerId};

        let beat = |failure| {
            let waits = vec![(Id(1), Waiting::default()), (Id(2), Waiting { failure, ..Waiting::default() })];
            let (worker, phase, serves, usage) = (WorkerId(1), Phase::Serving, Vec::new(), Vec::new());
            let event = Event::Beat(Beat { worker, nth: 0, alone: false, serves, floor: 0, waits, phase, usage });
            Entry { at: 9, id: Id(0), event }
        };
        let (operation, error) = ("f".to_owned(), "e".to_owned());
        let failure = CallFailure { position: Some(4), operation, error, attempts: 5, next_attempt: 6 };
        let failing = beat(Some(Box::new(failure)));
        let payload = failing.record(false).payload;
        let trailer = [0, 0, 0, 0, 2, 0, 1, 1, 4, 1, b'f', 1, b'e', 5, 6];
        assert_eq!(payload, [&*beat(None).record(false).payload, &trailer].concat());
        assert_eq!(Entry::of(&payload), Ok(failing));
    }

    #[test]
    fn a_memo_follows_the_trailer() {
        let step = || {
            let signature = Signature { memo: "m".into(), ..Signature::of_runtime("f") };
            Entry { at: 9, id: Id(7), event: Event::Step { position: 1, signature, answer: Ok("5".to_owned()) } }
        };
        let payload = step().record(false).payload;
        assert_eq!(&*payload, [3, 9, 7, 2, 1, 1, b'f', 0, 0, 1, b'5', 0, 0, 0, 1, b'm']);
        assert_eq!(Entry::of(&payload), Ok(step()));
    }

    #[test]
    fn a_failure_follows_the_memo() {
        let failure = Some(Box::new(Failure::new("e", Some("s"))));
        let signature = Signature { failure, ..Signature::of_runtime("f") };
        let step =
            Entry { at: 9, id: Id(7), event: Event::Step { position: 1, signature, answer: Ok("5".to_owned()) } };
        let payload = step.record(false).payload;
        assert_eq!(&*payload, [3, 9, 7, 2, 1, 1, b'f', 0, 0, 1, b'5', 0, 0, 0, 0, 1, b'e', 1, 1, b's']);
        assert_eq!(Entry::of(&payload), Ok(step));
    }

    #[test]
    fn an_older_program_finds_another_operation_where_the_result_is_an_envelope() {
        let sign = |json: &str| Signature::of_runtime("run f").for_answer(&Ok(json.to_owned()));
        assert_eq!(sign("5").what, "run f");
        let marked = sign(r#"{"flexlog.python":["bytes",""]}"#);
        assert_eq!(marked.what, "run f (its result has a newer format: upgrade this worker)");
        assert_eq!(marked.name(), "run f");
    }
}
