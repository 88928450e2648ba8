//! The imports of a module, and one call of it.

use std::time::Duration;

use flexlog_edge::http::{self, Origin};
use flexlog_edge::limits::{KEY_BYTES, KEYS, REPLY_BYTES};
use flexlog_edge::run::{Run, Source, Stop};
use flexlog_edge::{Input, Key, Keys, Reply, Value, Versioned, Versions, alarm};
use wasmtime::{Caller, Extern, ExternType, InstancePre, Linker, ResourceLimiter, Store, Trap, UpdateDeadline};

use super::engine::{EXPORT, MEMORY_BYTES, Module, TABLE_ELEMENTS, one_line};
use super::{Cancel, abi};

/// The limits on a run's log output.
const LOG_BYTES: usize = 16 << 10;
const LOG_LINES: usize = 100;
/// The start of the line that a Rust module logs when it panics, and how much of that line is retained.
const PANIC_PREFIX: &[u8] = b"panicked at ";
const PANIC_BYTES: usize = 450;
/// The fuel of an import, in addition to a unit for each byte that it copies.
const IMPORT_FUEL: u64 = 1000;
/// The further fuel of a listing, which merges a page with the run's writes.
const LIST_FUEL: u64 = 50_000;
/// The prefix of the exports of alarm functions. No request can name one, since a function's export has another.
const ALARM_EXPORT: &str = "edge1-alarm:";
/// The imports whose intents need format 2.
const FORMAT_2_IMPORTS: [&str; 7] = ["list", "put_for", "set_alarm", "get_alarm", "cancel_alarm", "target", "client"];
/// The import whose intents need format 3.
const RANDOM_IMPORT: &str = "random";

pub(super) struct AnySource(pub(super) Box<dyn Source + Send>);

impl Source for AnySource {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.0.get(key)
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        self.0.declare(reads, keys)
    }

    fn finishes_intent(&self) -> bool {
        self.0.finishes_intent()
    }
}

pub(super) struct Context {
    run: Run<AnySource>,
    module: wasmtime::Module,
    /// The bytes that the import `input` provides.
    input: Value,
    /// The request's encoded [`Origin`]; `None` for an alarm.
    origin: Option<Value>,
    time: Duration,
    /// The call's random bits, if the module imports them.
    random: Option<Value>,
    /// The bytes that `take` copies.
    found: Value,
    reply: Option<Reply>,
    /// The reason, if an import or a limit has ended the run.
    stop: Option<Stop>,
    lines: Vec<String>,
    logged: usize,
    /// The message of the module's panic, even if its log is full.
    panic: Option<String>,
}

impl Context {
    fn stop(&mut self, stop: Stop) -> wasmtime::Error {
        self.stop = Some(stop);
        wasmtime::Error::msg("stopped")
    }

    /// Keeps bytes for `take`. Returns their length, or -1 without any.
    fn find(&mut self, bytes: Option<Value>) -> i32 {
        let length = bytes.as_ref().map_or(-1, |bytes| bytes.len() as i32);
        self.found = bytes.unwrap_or_default();
        length
    }

    fn origin(&self) -> Result<Origin<'_>, Stop> {
        self.origin.as_deref().map(Origin::decode).ok_or_else(|| Stop::trap("asked for the request of an alarm"))
    }

    fn log(&mut self, line: &[u8]) {
        if line.starts_with(PANIC_PREFIX) {
            self.panic = Some(one_line(&String::from_utf8_lossy(&line[..line.len().min(PANIC_BYTES)])));
        }
        let was_full = self.logged > LOG_BYTES || self.lines.len() > LOG_LINES;
        self.logged = self.logged.saturating_add(line.len());
        if self.logged <= LOG_BYTES && self.lines.len() < LOG_LINES {
            self.lines.push(String::from_utf8_lossy(line).into_owned());
        } else if !was_full {
            self.lines.push(format!("the rest is left out: a run logs {LOG_BYTES} bytes in {LOG_LINES} lines at most"));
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

/// Charges the fuel for an import that handles `bytes` bytes, and does its work.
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

type HostCaller<'a> = Caller<'a, Context>;

pub(super) fn linker(engine: &wasmtime::Engine, allow_pause: bool) -> wasmtime::Result<Linker<Context>> {
    let mut linker = Linker::new(engine);
    link_call(&mut linker)?;
    link_values(&mut linker)?;
    link_alarms(&mut linker)?;
    if allow_pause {
        linker.func_wrap("edge1_bench", "chance", rand::random::<u64>)?;
        linker.func_wrap("edge1_bench", "pause", |millis: u32| {
            std::thread::sleep(Duration::from_millis(millis.into()))
        })?;
    }
    Ok(linker)
}

/// The imports for the request, the reply and the log.
fn link_call(linker: &mut Linker<Context>) -> wasmtime::Result<()> {
    linker.func_wrap("edge1", "input", |mut caller: HostCaller<'_>| {
        import(&mut caller, 0, |_, context| Ok(context.find(Some(context.input.clone()))))
    })?;
    linker.func_wrap("edge1", "target", |mut caller: HostCaller<'_>| {
        let length = caller.data().origin.as_ref().map_or(0, |origin| origin.len());
        import(&mut caller, length as u64, |_, context| {
            let unknown =
                || Stop::trap("needs the raw path, which was not stored with this call: send the request again");
            let target = context.origin()?.target.ok_or_else(unknown)?.as_bytes().into();
            Ok(context.find(Some(target)))
        })
    })?;
    linker.func_wrap("edge1", "client", |mut caller: HostCaller<'_>| {
        import(&mut caller, 0, |_, context| {
            let client = context.origin()?.client.map(|client| client.as_bytes().into());
            Ok(context.find(client))
        })
    })?;
    linker.func_wrap("edge1", RANDOM_IMPORT, |mut caller: HostCaller<'_>| {
        import(&mut caller, 0, |_, context| Ok(context.find(context.random.clone())))
    })?;
    linker.func_wrap("edge1", "take", |mut caller: HostCaller<'_>, at: u32| {
        let length = caller.data().found.len();
        import(&mut caller, length as u64, |memory, context| {
            span(memory, at, length).map(|span| span.copy_from_slice(&context.found))
        })
    })?;
    linker.func_wrap("edge1", "reply", |mut caller: HostCaller<'_>, at: u32, length: u32| {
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
    linker.func_wrap("edge1", "log", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            span(memory, at, length as usize).map(|line| context.log(line))
        })
    })?;
    Ok(())
}

/// The imports for keys and their values.
fn link_values(linker: &mut Linker<Context>) -> wasmtime::Result<()> {
    linker.func_wrap("edge1", "get", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            let value = context.run.get(&key(memory, at, length)?)?;
            Ok(context.find(value))
        })
    })?;
    linker.func_wrap("edge1", "list", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        let found = import(&mut caller, LIST_FUEL + u64::from(length), |memory, context| {
            let listing = abi::listing(span(memory, at, length as usize)?);
            let page = context.run.list(&listing.ok_or_else(|| Stop::trap("gave list a malformed listing"))?)?;
            Ok(context.find(Some(abi::page(&page).into())))
        })?;
        // The page's size is known only now, and it was copied several times.
        import(&mut caller, 4 * u64::from(found.unsigned_abs()), |_, _| Ok(found))
    })?;
    linker.func_wrap("edge1", "will_write", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            let list = &*span(memory, at, length as usize)?;
            let keys = Some(list).filter(|list| list.len() <= 4 * KEYS * KEY_BYTES);
            let keys = keys.and_then(|mut list| http::take_list(&mut list));
            context.run.will_write(keys.ok_or_else(|| Stop::trap("gave will_write too many keys, or no list"))?)
        })
    })?;
    linker.func_wrap(
        "edge1",
        "put",
        |mut caller: HostCaller<'_>, key_at: u32, key_length: u32, at: u32, length: u32| {
            import(&mut caller, u64::from(key_length) + u64::from(length), |memory, context| {
                let value = Value::from(&*span(memory, at, length as usize)?);
                context.run.put(&key(memory, key_at, key_length)?, Some(value))
            })
        },
    )?;
    let put_for = |mut caller: HostCaller<'_>, key_at: u32, key_length: u32, at: u32, length: u32, millis: u64| {
        import(&mut caller, u64::from(key_length) + u64::from(length), |memory, context| {
            let value = Value::from(&*span(memory, at, length as usize)?);
            let expires = context.time.saturating_add(Duration::from_millis(millis));
            context.run.put_until(&key(memory, key_at, key_length)?, value, expires)
        })
    };
    linker.func_wrap("edge1", "put_for", put_for)?;
    linker.func_wrap("edge1", "delete", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| context.run.put(&key(memory, at, length)?, None))
    })?;
    Ok(())
}

fn link_alarms(linker: &mut Linker<Context>) -> wasmtime::Result<()> {
    linker.func_wrap("edge1", "set_alarm", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| {
            let alarm = abi::new_alarm(span(memory, at, length as usize)?);
            let (name, alarm) = alarm.ok_or_else(|| Stop::trap("gave set_alarm a malformed alarm"))?;
            context.run.set_alarm(name, Some(&alarm))?;
            alarm_export(&context.module, &alarm.function).map(drop)
        })
    })?;
    linker.func_wrap("edge1", "get_alarm", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        let found = import(&mut caller, length.into(), |memory, context| {
            let name = key(memory, at, length)?;
            let alarm = context.run.alarm(&name)?;
            Ok(context.find(alarm.map(|alarm| abi::stored_alarm(&name, &alarm).into())))
        })?;
        import(&mut caller, found.unsigned_abs().into(), |_, _| Ok(found))
    })?;
    linker.func_wrap("edge1", "cancel_alarm", |mut caller: HostCaller<'_>, at: u32, length: u32| {
        import(&mut caller, length.into(), |memory, context| context.run.set_alarm(&key(memory, at, length)?, None))
    })?;
    Ok(())
}

/// The name of an alarm function's export, if the module has it.
fn alarm_export(module: &wasmtime::Module, function: &str) -> Result<String, Stop> {
    let export = format!("{ALARM_EXPORT}{function}");
    match module.get_export(&export) {
        Some(ExternType::Func(kind)) if kind.params().len() + kind.results().len() == 0 => Ok(export),
        _ => Err(Stop::trap(format_args!(
            "'{}' of an alarm is not in the module: name it in `edge_fn::export_alarms!`",
            function.escape_debug()
        ))),
    }
}

/// The export that a call runs, and its input.
struct Entry {
    export: String,
    input: Value,
    origin: Option<Value>,
}

fn entry(module: &Module, run: &Run<AnySource>, input: &Input) -> Result<Entry, Stop> {
    if let Some((name, firing)) = alarm::fired_by(input).and_then(|key| alarm::name(key)).zip(run.firing()) {
        let export = alarm_export(module.linked.module(), &input.function)?;
        let input = [&input.bytes[..], &abi::stored_alarm(name, firing)].concat().into();
        return Ok(Entry { export, input, origin: None });
    }
    if !module.has(&input.function) {
        let why = format!("the module has no function '{}', only: {}", input.function, module.functions().join(", "));
        return Err(Stop::Failed(Reply::error(404, &why[..why.floor_char_boundary(1024)])));
    }
    let (request, origin) = http::split(&input.bytes).unwrap_or((&input.bytes, &[]));
    Ok(Entry { export: format!("{EXPORT}{}", input.function), input: request.into(), origin: Some(origin.into()) })
}

pub(super) struct Ended {
    pub(super) run: Run<AnySource>,
    pub(super) end: Result<Reply, Stop>,
    pub(super) lines: Vec<String>,
    /// The fuel that was used.
    pub(super) fuel: u64,
}

/// `linked` is the module in the engine that has a slot for this run.
pub(super) fn call(
    module: &Module,
    linked: &InstancePre<Context>,
    mut run: Run<AnySource>,
    input: &Input,
    secret: &[u8; 32],
    fuel: u64,
    cancel: Cancel,
) -> Ended {
    let Entry { export, input: module_input, origin } = match entry(module, &run, input) {
        Ok(entry) => entry,
        Err(stop) => return Ended { run, end: Err(stop), lines: Vec::new(), fuel: 0 },
    };
    if module.linked.module().imports().any(|import| FORMAT_2_IMPORTS.contains(&import.name())) {
        run.require_format_2();
    }
    let mut random = None;
    if module.linked.module().imports().any(|import| import.name() == RANDOM_IMPORT) {
        run.require_format_3();
        random = Some(Value::from(&http::random_bits(input, secret)[..]));
    }
    let context = Context {
        // An alarm has nobody to reply to.
        reply: run.firing().map(|_| Reply::new(200, Value::default())),
        run,
        module: module.linked.module().clone(),
        input: module_input,
        origin,
        time: input.time,
        random,
        found: Value::default(),
        stop: None,
        lines: Vec::new(),
        logged: 0,
        panic: None,
    };
    let mut store = Store::new(linked.module().engine(), context);
    store.limiter(|context| context);
    store.set_epoch_deadline(0);
    store.epoch_deadline_callback(move |mut store| {
        if cancel.is_set() { Err(store.data_mut().stop(Stop::Incomplete)) } else { Ok(UpdateDeadline::Continue(1)) }
    });
    let called = store.set_fuel(fuel).and_then(|()| {
        let instance = linked.instantiate(&mut store)?;
        instance.get_typed_func::<(), ()>(&mut store, &export)?.call(&mut store, ())
    });
    let used = fuel.saturating_sub(store.get_fuel().unwrap_or(0));
    let Context { run, reply, stop, mut lines, panic, .. } = store.into_data();
    // A panic's message may reveal data, so a request's reply omits it. An alarm's error stays within the domain.
    let panic = if run.firing().is_some() { panic } else { None };
    let end = match called {
        Ok(()) => reply.ok_or_else(|| Stop::trap("ended without a reply")),
        Err(error) => Err(stop.unwrap_or_else(|| stop_reason(&error, panic.as_deref()))),
    };
    if let Err(Stop::Failed(reply)) = &end {
        lines.push(String::from_utf8_lossy(&reply.body).trim_end().to_owned());
    }
    Ended { run, end, lines, fuel: used }
}

fn stop_reason(error: &wasmtime::Error, panic: Option<&str>) -> Stop {
    match error.downcast_ref() {
        Some(Trap::OutOfFuel) => Stop::trap("ran out of fuel: do less in one call, or deploy with more --fuel"),
        Some(Trap::StackOverflow) => Stop::trap("ran out of stack: recurse less deeply"),
        Some(Trap::UnreachableCodeReached) => Stop::trap(panic.unwrap_or("panicked: the node's log says why")),
        Some(trap) => Stop::trap(format_args!("ended by a {trap}")),
        // A shortage on this machine is not a failure of the call.
        None => {
            tracing::error!("cannot run a function: {error:#}; give this node more memory");
            Stop::Incomplete
        }
    }
}
