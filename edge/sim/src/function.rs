//! The users' functions. Their writes and replies are digests of all that they have read, so two runs that differ show
//! it.

use std::time::Duration;

use flexlog_edge::alarm::Alarm;
use flexlog_edge::listing::Listing;
use flexlog_edge::run::{self, Outcome, Run, Source, Stop};
use flexlog_edge::system::Code;
use flexlog_edge::{Input, Reply, Value, http};
use flexlog_testkit::simulation::Dice;

/// The status of a run that has seen two values of a key.
pub(crate) const TORN: u16 = 599;

pub(crate) const KEYS: [&str; 12] = ["a", "b", "ab", "ba", "c", "ac", "bb", "d", "aa", "bc", "e", "f"];
const PREFIXES: [&str; 4] = ["", "", "a", "b"];
pub(crate) const ALARMS: [&str; 3] = ["x", "y", "z"];

/// An index into [`KEYS`]; `None` for a key that depends on what was read before.
type Target = Option<usize>;

/// The kinds of calls in a seed. Probabilities are in percent.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Workload {
    /// The number of [`KEYS`] that are used.
    pub(crate) keys: usize,
    pub(crate) writers: u64,
    pub(crate) listings: u64,
    pub(crate) expiries: u64,
    pub(crate) alarms: u64,
    /// Whether deployments name callers, functions use random bits, and operators retry alarms.
    pub(crate) uses_format_3: bool,
}

#[derive(Debug, Clone, Copy)]
enum AlarmStep {
    /// The alarm's function will fail `failures` times.
    Set {
        delay: Duration,
        failures: u8,
    },
    Cancel,
    Read,
}

/// The operations of one call.
#[derive(Debug, Clone, Default)]
pub(crate) struct Program {
    workload: Workload,
    reads: Vec<Target>,
    listing: Option<Listing<'static>>,
    alarm: Option<(&'static str, AlarmStep)>,
    writes: Vec<Target>,
    time_to_live: Option<Duration>,
    deletes: bool,
    /// Whether the call writes nothing for half of all values that it may read.
    may_refuse: bool,
    /// Whether the function calls `will_write`.
    declares: bool,
    /// Whether the function reads each key before writing it, which is invalid if only `will_write` has named the key.
    reads_before_write: bool,
    /// Whether the function needs so much stack that it traps on some machines.
    needs_deep_stack: bool,
}

/// The point at which a run overflows its stack, if its program needs a deep one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StackOverflow {
    Never,
    Early,
    Late,
}

impl StackOverflow {
    pub(crate) fn generate(rng: &mut Dice) -> Self {
        rng.pick(&[Self::Never, Self::Never, Self::Early, Self::Late])
    }
}

fn mix(digest: u64, bytes: &[u8]) -> u64 {
    let digest = bytes.iter().fold(!digest, |digest, byte| (digest ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
    digest ^ (digest >> 29)
}

fn generate_listing(rng: &mut Dice, keys: usize) -> Listing<'static> {
    let mut listing = Listing::new(rng.pick(&PREFIXES), rng.pick(&[1, 2, 100]));
    listing.after = rng.percent(30).then(|| KEYS[rng.below(keys)]);
    listing.is_reverse = rng.percent(30);
    listing
}

fn generate_alarm_step(rng: &mut Dice) -> AlarmStep {
    let delay = Duration::from_millis(rng.pick(&[0, 30, 200, 900]));
    let set = AlarmStep::Set { delay, failures: rng.pick(&[0, 0, 0, 0, 1, 2]) };
    rng.pick(&[set, set, set, AlarmStep::Cancel, AlarmStep::Read])
}

impl Program {
    pub(crate) fn generate(rng: &mut Dice, workload: Workload) -> Self {
        let target = |rng: &mut Dice| rng.percent(80).then(|| rng.below(workload.keys));
        let reads: Vec<_> = (0..rng.pick(&[0, 1, 1, 1, 2, 2, 3])).map(|_| target(rng)).collect();
        let count = if rng.percent(workload.writers) { rng.pick(&[1, 1, 2]) } else { 0 };
        let write = |_| if !reads.is_empty() && rng.percent(50) { rng.pick(&reads) } else { target(rng) };
        Self {
            workload,
            writes: (0..count).map(write).collect(),
            reads,
            listing: rng.percent(workload.listings).then(|| generate_listing(rng, workload.keys)),
            alarm: rng.percent(workload.alarms).then(|| (rng.pick(&ALARMS), generate_alarm_step(rng))),
            time_to_live: rng.percent(workload.expiries).then(|| Duration::from_millis(rng.pick(&[0, 40, 150, 900]))),
            deletes: rng.percent(20),
            may_refuse: rng.percent(30),
            declares: rng.percent(60),
            reads_before_write: rng.percent(5),
            needs_deep_stack: rng.percent(10),
        }
    }

    /// The program of the leader's own calls. An alarm's function is generated from its payload.
    pub(crate) fn of_leader(workload: Workload) -> Self {
        Self { workload, ..Self::default() }
    }

    pub(crate) fn reading_all(workload: Workload) -> Self {
        let listing = (workload.listings > 0).then(|| Listing::new("", KEYS.len()));
        Self { workload, reads: (0..workload.keys).map(Some).collect(), listing, ..Self::default() }
    }

    #[cfg(test)]
    pub(crate) fn declaring_a_write() -> Self {
        Self { writes: vec![Some(0)], declares: true, ..Self::default() }
    }

    #[cfg(test)]
    pub(crate) fn listing(listing: Listing<'static>) -> Self {
        Self { listing: Some(listing), ..Self::default() }
    }

    /// Lists the keys that begin with `a`, and declares a write of `b`.
    #[cfg(test)]
    pub(crate) fn listing_and_declaring() -> Self {
        Self { writes: vec![Some(1)], declares: true, ..Self::listing(Listing::new("a", 10)) }
    }

    #[cfg(test)]
    pub(crate) fn putting_a_for(time_to_live: Duration) -> Self {
        Self { writes: vec![Some(0)], time_to_live: Some(time_to_live), ..Self::default() }
    }

    #[cfg(test)]
    pub(crate) fn setting_an_alarm(name: &'static str, failures: u8) -> Self {
        Self { alarm: Some((name, AlarmStep::Set { delay: Duration::ZERO, failures })), ..Self::default() }
    }

    /// Runs a call of this program, or a system call. `has_module` says whether this machine can run the code.
    pub(crate) fn execute<S: Source>(
        &self,
        source: S,
        input: &Input,
        trap: StackOverflow,
        has_module: impl FnOnce(&Code) -> bool,
    ) -> Outcome {
        run::execute(source, input, |mut run, code| {
            let mut seed = mix(mix(mix(0, &code.hash), &input.bytes), &input.time.as_millis().to_le_bytes());
            if self.workload.uses_format_3 {
                run.require_format_3();
                seed = mix(mix(0, &code.hash), &http::random_bits(input, &[0; 32]));
            }
            let trap = if self.needs_deep_stack { trap } else { StackOverflow::Never };
            let end = match run.firing().cloned() {
                _ if !has_module(code) => Err(Stop::Incomplete),
                Some(alarm) => self.fire(&mut run, &alarm, input.time, seed),
                None => self.call(&mut run, input.time, seed, trap),
            };
            (run, end)
        })
    }

    /// The payload's first byte is the number of attempts that fail.
    fn fire<S: Source>(&self, run: &mut Run<S>, alarm: &Alarm, time: Duration, seed: u64) -> Result<Reply, Stop> {
        let program = Self::generate(&mut Dice::new(mix(0, &alarm.payload)), self.workload);
        let reply = Self { reads_before_write: false, ..program }.call(run, time, seed, StackOverflow::Never)?;
        let fails = alarm.payload.first().is_some_and(|failures| alarm.failures < u32::from(*failures));
        if fails { Err(Stop::trap("panicked")) } else { Ok(reply) }
    }

    fn call<S: Source>(
        &self,
        run: &mut Run<S>,
        time: Duration,
        mut digest: u64,
        trap: StackOverflow,
    ) -> Result<Reply, Stop> {
        let key =
            |target: &Target, digest: u64| KEYS[target.unwrap_or_else(|| (digest >> 8) as usize % self.workload.keys)];
        let overflow = |at| if trap == at { Err(Stop::trap("ran out of stack")) } else { Ok(()) };
        if self.listing.is_some() || self.alarm.is_some() || self.time_to_live.is_some() {
            run.require_format_2();
        }
        let mut first = None;
        for target in &self.reads {
            let key = key(target, digest);
            let value = run.get(key)?;
            digest = mix(digest, value.as_deref().unwrap_or_default());
            first.get_or_insert((key, value));
        }
        if let Some(listing) = &self.listing {
            digest = mix(digest, format!("{:?}", run.list(listing)?).as_bytes());
        }
        digest = self.use_alarm(run, time, digest)?;
        overflow(StackOverflow::Early)?;
        let is_refused = self.may_refuse && digest.is_multiple_of(2);
        let writes: Vec<_> = self.writes.iter().filter(|_| !is_refused).map(|target| key(target, digest)).collect();
        if self.declares {
            run.will_write(writes.iter().copied())?;
        }
        overflow(StackOverflow::Late)?;
        if let Some((key, value)) = first
            && run.get(key)? != value
        {
            return Ok(Reply::new(TORN, Value::default()));
        }
        for (nth, key) in writes.into_iter().enumerate() {
            if self.reads_before_write {
                digest = mix(digest, run.get(key)?.as_deref().unwrap_or_default());
            }
            let value = Value::from(format!("{digest:x}{}", ".".repeat(digest as usize % 16)).into_bytes());
            match self.time_to_live {
                _ if self.deletes && nth == 0 => run.put(key, None)?,
                Some(time_to_live) => run.put_until(key, value, time + time_to_live)?,
                None => run.put(key, Some(value))?,
            }
        }
        let refusal = if digest.is_multiple_of(8) { 401 } else { 409 };
        Ok(Reply::new(if is_refused { refusal } else { 200 }, format!("{digest:x}").into_bytes()))
    }

    /// Returns the new digest.
    fn use_alarm<S: Source>(&self, run: &mut Run<S>, time: Duration, digest: u64) -> Result<u64, Stop> {
        match self.alarm {
            Some((name, AlarmStep::Set { delay, failures })) => {
                let payload = [&[failures][..], &digest.to_le_bytes()].concat();
                run.set_alarm(name, Some(&Alarm::new("wake".to_owned(), time + delay, payload.into())))?;
            }
            Some((name, AlarmStep::Cancel)) => run.set_alarm(name, None)?,
            Some((name, AlarmStep::Read)) => return Ok(mix(digest, format!("{:?}", run.alarm(name)?).as_bytes())),
            None => {}
        }
        Ok(digest)
    }
}
