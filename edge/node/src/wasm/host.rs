//! The imports of a module, and one call of it.

use std::time::Duration;

use flexlog_edge::limits::{KEY_BYTES, KEYS, REPLY_BYTES};
use flexlog_edge::run::{Run, Source, Stop};
use flexlog_edge::{Input, Key, Keys, Reply, Value, Versioned, Versions};
use wasmtime::{Caller, Extern, Linker, ResourceLimiter, Store, Trap, UpdateDeadline};

use super::engine::{EXPORT, MEMORY_BYTES, Module, TABLE_ELEMENTS};
use super::{Cancel, abi};

/// What a run may log: bytes, and lines.
const LOG: (usize, usize) = (16 << 10, 100);
/// What an import costs, beside a unit for each byte that it copies.
const IMPORT_FUEL: u64 = 1000;

pub(super) struct AnySource(pub(super) Box<dyn Source + Send>);

impl Source for AnySource {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.get(key)
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        self.0.declare(reads, keys)
    }
}

pub(super) struct Context {
    run: Run<AnySource>,
    input: Value,
    /// What `take` copies.
    found: Value,
    reply: Option<Reply>,
    /// Why an import or a limit has ended the run.
    stop: Option<Stop>,
    lines: Vec<String>,
    logged: usize,
}

impl Context {
    fn stop(&mut self, stop: Stop) -> wasmtime::Error {
        self.stop = Some(stop);
        wasmtime::Error::msg("stopped")
    }

    fn log(&mut self, line: &[u8]) {
        let was_full = self.logged > LOG.0 || self.lines.len() > LOG.1;
        self.logged = self.logged.saturating_add(line.len());
        if self.logged <= LOG.0 && self.lines.len() < LOG.1 {
            self.lines.push(String::from_utf8_lossy(line).into_owned());
        } else if !was_full {
            self.lines.push(format!("the rest is left out: a run logs {} bytes in {} lines at most", LOG.0, LOG.1));
        }
    }
}

impl ResourceLimiter for Context {
    fn memory_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        if desired > MEMORY_BYTES {
            return Err(self.stop(Stop::trap(format_args!("needed more than {} MiB of memory", MEMORY_BYTES >> 20))));
        }
        Ok(true)
    }

    fn table_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        Ok(desired <= TABLE_ELEMENTS)
    }
}

fn span(memory: &mut [u8], at: u32, length: usize) -> Result<&mut [u8], Stop> {
    let span = memory.get_mut(at as usize..).and_then(|rest| rest.get_mut(..length));
    span.ok_or_else(|| Stop::trap("named bytes outside its memory"))
}

fn key(memory: &mut [u8], at: u32, length: u32) -> Result<String, Stop> {
    let key = str::from_utf8(span(memory, at, length as usize)?);
    key.map(str::to_owned).map_err(|_| Stop::trap("used a key that is not UTF-8"))
}

/// Does an import's work, which handles so many bytes.
fn import<T>(
    caller: &mut Caller<'_, Context>,
    bytes: u64,
    work: impl FnOnce(&mut [u8], &mut Context) -> Result<T, Stop>,
) -> wasmtime::Result<T> {
    let left = caller.get_fuel()?.checked_sub(IMPORT_FUEL + bytes).ok_or(Trap::OutOfFuel)?;
    caller.set_fuel(left)?;
    let memory = caller.get_export("memory").and_then(Extern::into_memory).ok_or(Trap::MemoryOutOfBounds)?;
    let (memory, context) = memory.data_and_store_mut(caller);
    work(memory, context).map_err(|stop| context.stop(stop))
}

pub(super) fn linker(engine: &wasmtime::Engine, allow_pause: bool) -> wasmtime::Result<Linker<Context>> {
    type Of<'a> = Caller<'a, Context>;
    let mut linker = Linker::new(engine);
    linker.func_wrap("edge1", "input", |mut caller: Of<'_>| {
        import(&mut caller, 0, |_, context| {
            context.found = context.input.clone();
            Ok(context.found.len() as i32)
        })
    })?;
    linker.func_wrap("edge1", "get", |mut caller: Of<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            let value = context.run.get(&key(memory, at, length)?)?;
            let length = value.as_ref().map_or(-1, |value| value.len() as i32);
            context.found = value.unwrap_or_default();
            Ok(length)
        })
    })?;
    linker.func_wrap("edge1", "take", |mut caller: Of<'_>, at: u32| {
        let length = caller.data().found.len();
        import(&mut caller, length as u64, |memory, context| {
            span(memory, at, length).map(|span| span.copy_from_slice(&context.found))
        })
    })?;
    linker.func_wrap("edge1", "will_write", |mut caller: Of<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            let list = &*span(memory, at, length as usize)?;
            let keys = Some(list).filter(|list| list.len() <= 4 * KEYS * KEY_BYTES);
            let keys = keys.and_then(|mut list| abi::take_list(&mut list));
            context.run.will_write(keys.ok_or_else(|| Stop::trap("gave will_write too many keys, or no list"))?)
        })
    })?;
    linker.func_wrap("edge1", "put", |mut caller: Of<'_>, key_at: u32, key_length: u32, at: u32, length: u32| {
        import(&mut caller, u64::from(key_length) + u64::from(length), |memory, context| {
            let value = Value::from(&*span(memory, at, length as usize)?);
            context.run.put(&key(memory, key_at, key_length)?, Some(value))
        })
    })?;
    linker.func_wrap("edge1", "delete", |mut caller: Of<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| context.run.put(&key(memory, at, length)?, None))
    })?;
    linker.func_wrap("edge1", "reply", |mut caller: Of<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            if length as usize > 2 * REPLY_BYTES {
                return Err(Stop::trap(format_args!("replied with more than {REPLY_BYTES} bytes: reply in pages")));
            }
            let reply = abi::reply(span(memory, at, length as usize)?);
            context.reply =
                Some(reply.ok_or_else(|| Stop::trap("replied with a status or header that HTTP does not have"))?);
            Ok(())
        })
    })?;
    linker.func_wrap("edge1", "log", |mut caller: Of<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            span(memory, at, length as usize).map(|line| context.log(line))
        })
    })?;
    if allow_pause {
        linker.func_wrap("edge1_bench", "chance", rand::random::<u64>)?;
        linker.func_wrap("edge1_bench", "pause", |millis: u32| {
            std::thread::sleep(Duration::from_millis(millis.into()))
        })?;
    }
    Ok(linker)
}

pub(super) struct Ended {
    pub(super) run: Run<AnySource>,
    pub(super) end: Result<Reply, Stop>,
    pub(super) lines: Vec<String>,
    /// What was used.
    pub(super) fuel: u64,
}

pub(super) fn call(module: &Module, run: Run<AnySource>, input: &Input, fuel: u64, cancel: Cancel) -> Ended {
    if !module.has(&input.function) {
        let why = format!("the module has no function '{}', only: {}", input.function, module.functions().join(", "));
        let why = &why[..why.floor_char_boundary(1024)];
        return Ended { run, end: Err(Stop::Failed(Reply::error(404, why))), lines: Vec::new(), fuel: 0 };
    }
    let (found, lines) = (Value::default(), Vec::new());
    let context = Context { run, input: input.bytes.clone(), found, reply: None, stop: None, lines, logged: 0 };
    let mut store = Store::new(module.linked.module().engine(), context);
    store.limiter(|context| context);
    store.set_epoch_deadline(0);
    store.epoch_deadline_callback(move |mut store| {
        if cancel.is_set() { Err(store.data_mut().stop(Stop::Incomplete)) } else { Ok(UpdateDeadline::Continue(1)) }
    });
    let called = store.set_fuel(fuel).and_then(|()| {
        let instance = module.linked.instantiate(&mut store)?;
        instance.get_typed_func::<(), ()>(&mut store, &format!("{EXPORT}{}", input.function))?.call(&mut store, ())
    });
    let used = fuel.saturating_sub(store.get_fuel().unwrap_or(0));
    let Context { run, reply, stop, mut lines, .. } = store.into_data();
    let end = match called {
        Ok(()) => reply.ok_or_else(|| Stop::trap("ended without a reply")),
        Err(error) => Err(stop.unwrap_or_else(|| stop_of(&error))),
    };
    if let Err(Stop::Failed(reply)) = &end {
        lines.push(String::from_utf8_lossy(&reply.body).trim_end().to_owned());
    }
    Ended { run, end, lines, fuel: used }
}

fn stop_of(error: &wasmtime::Error) -> Stop {
    match error.downcast_ref() {
        Some(Trap::OutOfFuel) => Stop::trap("ran out of fuel: do less in one call, or deploy with more --fuel"),
        Some(Trap::StackOverflow) => Stop::trap("ran out of stack: recurse less deeply"),
        Some(Trap::UnreachableCodeReached) => Stop::trap("panicked: the node's log says why"),
        Some(trap) => Stop::trap(format_args!("ended by a {trap}")),
        // What this machine lacks says nothing of the call.
        None => {
            tracing::error!("cannot run a function: {error:#}; give this node more memory");
            Stop::Incomplete
        }
    }
}
