//! The users' functions. What one writes and replies is a digest of all that it has seen, so two runs that differ show it.

use flexlog_edge::run::{self, Outcome, Run, Source, Stop};
use flexlog_edge::system::Code;
use flexlog_edge::{Input, Reply, Value};
use flexlog_testkit::simulation::Dice;

/// The status of a run that has seen two values of a key.
pub(crate) const TORN: u16 = 599;

pub(crate) const KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

/// One of [`KEYS`]; `None` for one that depends on what was read before.
type Target = Option<usize>;

/// What a call does.
#[derive(Debug, Clone, Default)]
pub(crate) struct Program {
    keys: usize,
    reads: Vec<Target>,
    writes: Vec<Target>,
    deletes: bool,
    /// On half of all data it writes nothing.
    may_refuse: bool,
    /// It calls `will_write`.
    declares: bool,
    /// It reads what it is about to write, which is against the rules if it has only named that.
    peeks: bool,
    /// It needs so much stack that it traps on some machines.
    is_heavy: bool,
}

/// Where a run has too little stack for a heavy program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trap {
    Never,
    Early,
    Late,
}

impl Trap {
    pub(crate) fn draw(dice: &mut Dice) -> Self {
        dice.pick(&[Self::Never, Self::Never, Self::Early, Self::Late])
    }
}

fn mix(digest: u64, bytes: &[u8]) -> u64 {
    let digest = bytes.iter().fold(!digest, |digest, byte| (digest ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
    digest ^ (digest >> 29)
}

impl Program {
    pub(crate) fn draw(dice: &mut Dice, keys: usize, writers: u64) -> Self {
        let target = |dice: &mut Dice| dice.percent(80).then(|| dice.below(keys));
        let reads: Vec<_> = (0..dice.pick(&[0, 1, 1, 1, 2, 2, 3])).map(|_| target(dice)).collect();
        let count = if dice.percent(writers) { dice.pick(&[1, 1, 2]) } else { 0 };
        let write = |_| if !reads.is_empty() && dice.percent(50) { dice.pick(&reads) } else { target(dice) };
        Self {
            keys,
            writes: (0..count).map(write).collect(),
            reads,
            deletes: dice.percent(20),
            may_refuse: dice.percent(30),
            declares: dice.percent(60),
            peeks: dice.percent(5),
            is_heavy: dice.percent(10),
        }
    }

    pub(crate) fn reading_all(keys: usize) -> Self {
        Self { keys, reads: (0..keys).map(Some).collect(), ..Self::default() }
    }

    #[cfg(test)]
    pub(crate) fn declaring_a_write() -> Self {
        Self { keys: 1, writes: vec![Some(0)], declares: true, ..Self::default() }
    }

    /// Runs a call of this program, or of the system. `has_module` says whether this machine can run the code.
    pub(crate) fn execute<S: Source>(
        &self,
        source: S,
        input: &Input,
        trap: Trap,
        has_module: impl FnOnce(&Code) -> bool,
    ) -> Outcome {
        run::execute(source, input, |mut run, code| {
            let seed = mix(mix(mix(0, &code.hash), &input.bytes), &input.time.as_millis().to_le_bytes());
            let trap = if self.is_heavy { trap } else { Trap::Never };
            let end = if has_module(code) { self.call(&mut run, seed, trap) } else { Err(Stop::Incomplete) };
            (run, end)
        })
    }

    fn call<S: Source>(&self, run: &mut Run<S>, mut digest: u64, trap: Trap) -> Result<Reply, Stop> {
        let key = |target: &Target, digest: u64| KEYS[target.unwrap_or((digest >> 8) as usize % self.keys)];
        let overflow = |at| if trap == at { Err(Stop::trap("ran out of stack")) } else { Ok(()) };
        let mut first = None;
        for target in &self.reads {
            let key = key(target, digest);
            let value = run.get(key)?;
            digest = mix(digest, value.as_deref().unwrap_or_default());
            first.get_or_insert((key, value));
        }
        overflow(Trap::Early)?;
        let is_refused = self.may_refuse && digest.is_multiple_of(2);
        let writes: Vec<_> = self.writes.iter().filter(|_| !is_refused).map(|target| key(target, digest)).collect();
        if self.declares {
            run.will_write(writes.iter().copied())?;
        }
        overflow(Trap::Late)?;
        if let Some((key, value)) = first
            && run.get(key)? != value
        {
            return Ok(Reply::new(TORN, Value::default()));
        }
        for (nth, key) in writes.into_iter().enumerate() {
            if self.peeks {
                digest = mix(digest, run.get(key)?.as_deref().unwrap_or_default());
            }
            let value = format!("{digest:x}{}", ".".repeat(digest as usize % 16)).into_bytes();
            run.put(key, (!self.deletes || nth > 0).then(|| value.into()))?;
        }
        Ok(Reply::new(if is_refused { 409 } else { 200 }, format!("{digest:x}").into_bytes()))
    }
}
