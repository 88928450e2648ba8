//! Dead letters: the records of a consumer's failed calls, in another color.
//!
//! The append that ends such a call also starts a call of [`DEAD_LETTER`], which appends the records exactly once.
//! Its id is among the consumer's, so a color that takes no records holds the consumer up.

use std::ops::RangeInclusive;
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::backoff::Backoff;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::consumer::Consumer;
use super::definition::{Setting, prefix, random_id};
use super::input::{parse_records, to_outgoing};
use crate::core::calling::NewCall;
use crate::core::journal::{BARRIER, Journal, Stop};
use crate::core::json::{decode, encode};
use crate::core::record::{Answer, Caller, Entry, Event, Id, Init, Signature, preview};
use crate::core::request::MAX_APPENDED;
use crate::{Ctx, Error};

/// The built-in function, and its version.
pub(crate) const DEAD_LETTER: &str = "flexlog.dead-letter";
pub(crate) const DEAD_LETTER_VERSION: u32 = 1;
/// No call has this version. Workers of the previous release send no messages while one does not announce it.
pub(crate) const MESSAGES_VERSION: u32 = 2;
/// Likewise, no call is seeded while a worker does not announce this one.
pub(crate) const SEEDS_VERSION: u32 = 3;
/// About 50 s with the default pauses.
const DEFAULT_ATTEMPTS: u32 = 10;
const ERROR_BYTES: usize = 512;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// What a consumer does with its failed calls.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    pub ids: RangeInclusive<Id>,
    /// The tries of an effect that has no limit of its own.
    pub attempts: u32,
    consumer: String,
    color: String,
}

impl Policy {
    /// The policy in a setting, if that defines a consumer with one.
    pub fn parse(name: &str, json: &str) -> Option<Self> {
        let consumer = name.strip_prefix(&prefix::<Consumer>())?.to_owned();
        let setting: Setting<Consumer> = serde_json::from_str(json).ok()?;
        let attempts = setting.definition.attempts.unwrap_or(DEFAULT_ATTEMPTS);
        Some(Self { ids: setting.ids(), attempts, consumer, color: setting.definition.dead_letter? })
    }

    /// The current policy for a call.
    pub(in crate::core) fn of(journal: &Journal) -> Result<Option<Self>, Stop> {
        let init = &journal.head.init;
        if !init.options.is_triggered || init.function == DEAD_LETTER {
            return Ok(None);
        }
        journal.engine.with_whole_index(|index| index.dead_letter_policy(journal.id).cloned()).ok_or(Stop::Taken)
    }
}

/// The input of [`DEAD_LETTER`].
#[derive(Serialize, Deserialize)]
struct Letter {
    color: String,
    consumer: String,
    call: String,
    error: String,
    /// One record, or an array.
    records: Box<RawValue>,
}

/// The first record of the call that moves a failed call's records, if its consumer wants that.
pub(in crate::core) fn start(journal: &Journal, error: &Error) -> Result<Option<Entry>, Stop> {
    planted_bug!(DropsDeadLetters => return Ok(None));
    let Some(Policy { ids, consumer, color, .. }) = Policy::of(journal)? else { return Ok(None) };
    // JSON takes six bytes for a control character.
    let error = preview(&error.to_string(), ERROR_BYTES).replace(char::is_control, " ");
    let failed = &journal.head.init;
    // So that the dead letters of a key keep their order.
    let key = failed.key.as_ref().map(|key| format!("{consumer}/{key}"));
    let call = journal.id.to_string();
    let input = decode(&journal.body.input)
        .and_then(|records| encode(&Letter { color, consumer, call, error, records }))
        .map_err(|error| Stop::Stuck(error.to_string()))?;
    let id = random_id(&ids, &journal.engine);
    let call = NewCall { id, function: DEAD_LETTER.into(), key, input, trace: failed.options.trace };
    let signature = Signature::of_runtime("dead letter");
    let caller = Some(Caller { id: journal.id, position: BARRIER, waits: false, signature });
    let mut init = Init { caller, ..journal.engine.init(call, None, false) };
    init.options.is_triggered = true;
    Ok(Some(Entry { id, ..journal.entry(Event::Init(init)) }))
}

/// The code of [`DEAD_LETTER`].
pub(in crate::core) async fn run(ctx: Ctx, input: String) -> Answer {
    let letter: Letter = decode(&input)?;
    let records = parse_records(letter.records.get())?;
    let mut letters = Vec::new();
    for record in &records {
        let mut outgoing = to_outgoing(record);
        let mut add = |name: &str, value: &str| outgoing.headers.push((format!("flexlog.{name}"), Some(value.into())));
        add("error", &letter.error);
        add("consumer", &letter.consumer);
        add("call", &letter.call);
        add("color", &record.color);
        add("number", &record.number);
        if let Some(bytes) = record.omitted {
            add("omitted", &bytes.to_string());
        }
        letters.push(outgoing);
    }
    let ctx = ctx.shielded();
    for chunk in letters.chunks(MAX_APPENDED) {
        let mut failures = 0;
        while let Err(error) = ctx.append(&letter.color, chunk.to_vec()).await {
            tracing::error!(consumer = letter.consumer, %error, "dead letters are refused, and will be appended again");
            ctx.set_note(Some(format!("color '{}' refuses its dead letters: {error}", letter.color)));
            ctx.sleep(BACKOFF.delay(failures)).await?;
            failures += 1;
        }
    }
    Ok("null".to_owned())
}
