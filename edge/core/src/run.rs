//! One run of a function: what it sees, what it may do, and what comes of it. Edges and primaries share this, so a run that is
//! repeated on the same versions gives the same bytes.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_planted::planted_bug;

use crate::call::{Input, Reply};
use crate::data::{Data, Key, Keys, Value, Versioned, Versions, Writes, bytes_of};
use crate::limits::{KEY_BYTES, KEYS, KEYS_OF_CALL, READ_BYTES, REPLY_BYTES, VALUE_BYTES, WRITE_BYTES};
use crate::system::{self, CODE, Code, Once};

/// What a run reads from: an edge's cache, or a primary's snapshot.
pub trait Source {
    /// What a key has; `None` where that is not known here.
    fn get(&mut self, key: &Key) -> Option<Versioned>;

    /// The run has read all that it will, and writes none but `keys`. Returns whether it is to go on.
    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool;
}

/// A primary's [`Source`].
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The domain as of the moment at which the call happens.
    pub data: Data,
    /// The keys that the call holds; `None` for all.
    pub(crate) held: Option<Keys>,
}

impl Source for Snapshot {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        Some(self.data.get(key))
    }

    fn declare(&mut self, _: &Versions, keys: &Keys) -> bool {
        self.held.as_ref().is_none_or(|held| keys.is_subset(held))
    }
}

/// Why a run ends before its function does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// The call has failed with this reply, and writes nothing.
    Failed(Reply),
    /// The run cannot go on here and now, which says nothing of the call.
    Incomplete,
}

impl Stop {
    /// A trap, or a limit that was passed.
    pub fn trap(why: impl std::fmt::Display) -> Self {
        Self::Failed(Reply::error(500, format_args!("the function {why}; nothing was written")))
    }
}

/// What a run has come to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// What it has read, but for its own writes.
    pub reads: BTreeMap<Key, Versioned>,
    /// Empty unless it ended well.
    pub writes: Writes,
    /// The keys that it wrote or meant to, however it ended.
    pub keys: Keys,
    /// Its reply, or why it has none of its own.
    pub end: Result<Reply, Stop>,
}

impl Outcome {
    /// Of a run that has not begun.
    #[must_use]
    pub fn incomplete() -> Self {
        Self { reads: BTreeMap::new(), writes: Writes::new(), keys: Keys::new(), end: Err(Stop::Incomplete) }
    }

    /// What the user is told if the run counts.
    #[must_use]
    pub fn reply(&self) -> Option<&Reply> {
        match &self.end {
            Ok(reply) | Err(Stop::Failed(reply)) => Some(reply),
            Err(Stop::Incomplete) => None,
        }
    }

    pub(crate) fn versions(&self) -> Versions {
        versions(&self.reads)
    }

    /// What an edge that has read `known` lacks, once the run counts. The values are those of `data`, since the run's own may be
    /// older than what was pushed meanwhile; if they have outgrown what a call may touch, some are left out.
    pub(crate) fn fresh(&self, known: &Versions, data: &Data) -> Vec<(Key, Versioned)> {
        let is_stale = |key: &&Key| known.get(*key) != Some(&data.get(key).version);
        let keys: BTreeSet<_> = self.reads.keys().filter(is_stale).chain(self.writes.keys()).collect();
        data.within(keys.into_iter().cloned(), &mut (READ_BYTES + WRITE_BYTES + 2 * KEYS_OF_CALL * KEY_BYTES))
    }
}

fn versions(reads: &BTreeMap<Key, Versioned>) -> Versions {
    reads.iter().map(|(key, read)| (key.clone(), read.version)).collect()
}

/// The data as a function sees it. After an error the function must end.
#[derive(Debug)]
pub struct Run<S> {
    source: S,
    /// A key's first read pins its version and value.
    reads: BTreeMap<Key, Versioned>,
    writes: Writes,
    /// What was written or declared.
    keys: Keys,
    is_declared: bool,
    touched: Keys,
    read_bytes: usize,
    write_bytes: usize,
}

impl<S: Source> Run<S> {
    /// What it reads from.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// The value of a key: the same all through the run, but for its own writes.
    ///
    /// # Errors
    /// A rule or limit is broken, or the source does not have the key.
    pub fn get(&mut self, key: &str) -> Result<Option<Value>, Stop> {
        let key = self.touch(key)?;
        self.read(key)
    }

    /// Sets the value of a key, or deletes it.
    ///
    /// # Errors
    /// A rule or limit is broken.
    pub fn put(&mut self, key: &str, value: Option<Value>) -> Result<(), Stop> {
        let key = self.touch(key)?;
        if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES) {
            return Err(Stop::trap(format_args!("put more than {VALUE_BYTES} bytes into one value: split it")));
        }
        self.write(key, value)
    }

    /// Says that no other key will be read, and none written but these and those written so far.
    ///
    /// # Errors
    /// A rule or limit is broken, or the source ends the run.
    pub fn will_write<'a>(&mut self, keys: impl IntoIterator<Item = &'a str>) -> Result<(), Stop> {
        if std::mem::replace(&mut self.is_declared, true) {
            return Err(Stop::trap("called will_write twice: name all keys in one call"));
        }
        for key in keys {
            let key = self.touch(key)?;
            self.keys.insert(key);
        }
        if self.source.declare(&versions(&self.reads), &self.keys) { Ok(()) } else { Err(Stop::Incomplete) }
    }

    fn touch(&mut self, key: &str) -> Result<Key, Stop> {
        if let Some(key) = self.touched.get(key) {
            return Ok(key.clone());
        }
        if key.is_empty() || key.len() > KEY_BYTES {
            return Err(Stop::trap(format_args!("used a key of {} bytes: a key has 1 to {KEY_BYTES}", key.len())));
        }
        if key.starts_with('~') {
            return Err(Stop::trap("used a key that begins with ~, as only the system's do: put a prefix before it"));
        }
        if self.touched.len() == KEYS {
            return Err(Stop::trap(format_args!("touched more than {KEYS} keys: split the work into several calls")));
        }
        let key = Key::from(key);
        self.touched.insert(key.clone());
        Ok(key)
    }

    /// As [`Run::get`], of any key.
    pub(crate) fn read(&mut self, key: Key) -> Result<Option<Value>, Stop> {
        planted_bug!(TornRead => if self.reads.contains_key(&key) && !self.writes.contains_key(&key) {
            return self.source.get(&key).map(|read| read.value).ok_or(Stop::Incomplete);
        });
        if let Some(value) = self.writes.get(&key).or_else(|| self.reads.get(&key).map(|read| &read.value)) {
            return Ok(value.clone());
        }
        planted_bug!(UnreadKey => if self.is_declared && self.keys.contains(&key) { return self.read_new(key) });
        if self.is_declared {
            return Err(Stop::trap("read a new key after will_write: read all keys before it"));
        }
        self.read_new(key)
    }

    /// Reads a key from the source, which pins its version and value.
    fn read_new(&mut self, key: Key) -> Result<Option<Value>, Stop> {
        let read = self.source.get(&key).ok_or(Stop::Incomplete)?;
        let value = read.value.clone();
        self.read_bytes += value.as_ref().map_or(0, |value| value.len());
        self.reads.insert(key, read);
        planted_bug!(EndlessAnswer => return Ok(value));
        if self.read_bytes > READ_BYTES {
            return Err(Stop::trap(format_args!(
                "read more than {READ_BYTES} bytes: split the work into several calls"
            )));
        }
        Ok(value)
    }

    /// As [`Run::put`], of any key.
    pub(crate) fn write(&mut self, key: Key, value: Option<Value>) -> Result<(), Stop> {
        if self.is_declared && !self.keys.contains(&key) {
            return Err(Stop::trap("wrote a key that will_write did not name: name it there"));
        }
        self.keys.insert(key.clone());
        self.write_bytes += bytes_of(&key, value.as_ref());
        if let Some(before) = self.writes.insert(key.clone(), value) {
            self.write_bytes -= bytes_of(&key, before.as_ref());
        }
        if self.write_bytes > WRITE_BYTES {
            return Err(Stop::trap(format_args!(
                "wrote more than {WRITE_BYTES} bytes: split the work into several calls"
            )));
        }
        Ok(())
    }
}

/// Runs a call. `function` stands for the domain's module; it hands the run back with what came of it.
pub fn execute<S: Source>(
    source: S,
    input: &Input,
    function: impl FnOnce(Run<S>, &Code) -> (Run<S>, Result<Reply, Stop>),
) -> Outcome {
    let mut run = Run {
        source,
        reads: BTreeMap::new(),
        writes: Writes::new(),
        keys: Keys::new(),
        is_declared: false,
        touched: Keys::new(),
        read_bytes: 0,
        write_bytes: 0,
    };
    let end = match begin(&mut run, input) {
        Ok(Begun::Function(code)) => {
            let end;
            (run, end) = function(run, &code);
            end.and_then(|reply| finish(&mut run, input, reply))
        }
        Ok(Begun::Answered(reply)) => Ok(reply),
        Err(stop) => Err(stop),
    };
    Outcome { reads: run.reads, writes: if end.is_ok() { run.writes } else { Writes::new() }, keys: run.keys, end }
}

enum Begun {
    Answered(Reply),
    Function(Code),
}

fn begin<S: Source>(run: &mut Run<S>, input: &Input) -> Result<Begun, Stop> {
    if input.is_system() {
        return system::execute(run, input).map(Begun::Answered);
    }
    if let Some(once) = &input.once {
        if let Some(kept) = run.read(once.clone())? {
            return system::decode::<Once>(&kept).map(|kept| Begun::Answered(kept.reply));
        }
        run.keys.insert(once.clone());
    }
    match run.read(CODE.into())? {
        Some(code) => system::decode(&code).map(Begun::Function),
        None => Err(Stop::Failed(Reply::error(404, "this domain has no module: `flexlog-edge deploy` gives it one"))),
    }
}

fn finish<S: Source>(run: &mut Run<S>, input: &Input, reply: Reply) -> Result<Reply, Stop> {
    if reply.bytes() > REPLY_BYTES {
        return Err(Stop::trap(format_args!("replied with more than {REPLY_BYTES} bytes: reply in pages")));
    }
    if let Some(once) = &input.once {
        run.write(once.clone(), Some(system::encode(&Once { time: input.time, reply: reply.clone() })))?;
    }
    Ok(reply)
}
