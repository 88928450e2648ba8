//! Storing a module in parts, deploying it, and keeping the last deployments for a rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::callers::{Callers, decode_after};
use crate::data::{Data, Key, Value};
use crate::limits::MODULE_BYTES;
use crate::run::{Run, Source, Stop};
use crate::system::{CODE, Code, PART_BYTES, PARTS, decode, encode, failed, read_as};

const HISTORY: &str = "~deployments";
/// The number of modules that are kept, including the current one.
const HISTORY_LENGTH: usize = 4;
/// The maximum number of stored parts: those of the history, and of three deployments in progress.
const MAX_PARTS: usize = (HISTORY_LENGTH + 3) * MODULE_BYTES / PART_BYTES;

/// An entry of a domain's deployment history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Deployment {
    /// The module and its fuel.
    pub code: Code,
    /// The time of the deployment, since 1970; zero if it was not recorded.
    pub time: Duration,
}

/// Whether the key may be written even in a full domain. Parts are bounded, and a new module may be what frees space.
pub(crate) fn is_deployment_key(key: &str) -> bool {
    key.starts_with("~part") || key == CODE || key == HISTORY
}

/// The history, with the current module first. Stored deployments of format 1 are not in it, and deleted parts.
fn repair(mut history: Vec<Deployment>, current: Option<Code>, parts: &[Key]) -> Vec<Deployment> {
    if let Some(code) = current
        && history.first().is_none_or(|first| first.code != code)
    {
        put_first(&mut history, Deployment { code, time: Duration::ZERO });
    }
    history.retain(|deployment| deployment.code.parts().all(|part| parts.contains(&part)));
    history
}

/// Keeps the last deployment of each module. The previous one stays even if only its fuel differs, for a rollback.
fn put_first(history: &mut Vec<Deployment>, deployment: Deployment) {
    let mut modules = BTreeSet::from([deployment.code.hash]);
    let earlier = std::mem::replace(history, vec![deployment]);
    for other in earlier.into_iter().filter(|other| other.code != deployment.code) {
        let is_previous = history.len() == 1;
        let is_another_module = modules.insert(other.code.hash);
        if (is_previous || is_another_module) && modules.len() <= HISTORY_LENGTH {
            history.push(other);
        }
    }
}

fn stored<T: Default + for<'a> Deserialize<'a>>(data: &Data, key: &str) -> T {
    data.get(key).value.and_then(|value| decode(&value).ok()).unwrap_or_default()
}

/// The last deployments whose modules are stored, the newest first. Deploying the code of one is a rollback.
#[must_use]
pub fn deployments(data: &Data) -> Vec<Deployment> {
    repair(stored(data, HISTORY), Code::in_data(data), &stored::<Vec<Key>>(data, PARTS))
}

/// The module whose part was stored last, if it is complete and not in the history. Its fuel is not known yet, and is
/// 0.
#[must_use]
pub fn staged(data: &Data) -> Option<Code> {
    let last = stored::<Vec<Key>>(data, PARTS).pop()?;
    if parts_of(&deployments(data)).contains(&last) {
        return None;
    }
    let (prefix, _) = last.rsplit_once('/')?;
    let parts: Vec<Value> = (0..).map_while(|nth: u32| data.get(&format!("{prefix}/{nth}")).value).collect();
    let module = parts.iter().map(|part| &**part).collect::<Vec<_>>().concat();
    let code = Code::of(&module, 0);
    prefix.ends_with(&code.name()).then_some(code)
}

fn parts_of(history: &[Deployment]) -> Vec<Key> {
    let modules = history.chunk_by(|one, next| one.code.hash == next.code.hash);
    modules.flat_map(|deployments| deployments[0].code.parts()).collect()
}

/// The history, and the keys of all stored parts.
fn read_history<S: Source>(run: &mut Run<S>) -> Result<(Vec<Deployment>, Vec<Key>), Stop> {
    let current = read_as(run, CODE)?;
    let parts: Vec<Key> = read_as(run, PARTS)?.unwrap_or_default();
    let history = read_as(run, HISTORY)?.unwrap_or_default();
    Ok((repair(history, current, &parts), parts))
}

pub(crate) fn put_part<S: Source>(run: &mut Run<S>, code: &Code, nth: u32, bytes: Value) -> Result<(), Stop> {
    let Some(key) = code.parts().nth(nth as usize).filter(|_| bytes.len() <= PART_BYTES) else {
        return Err(failed(413, format_args!("a module has at most {MODULE_BYTES} bytes: build it with --release")));
    };
    let (history, mut parts) = read_history(run)?;
    let in_use = parts_of(&history);
    if in_use.contains(&key) {
        return Ok(());
    }
    parts.retain(|part| *part != key);
    // Abandoned deployments must not pile up.
    if parts.len() >= MAX_PARTS
        && let Some(oldest) = parts.iter().position(|part| !in_use.contains(part))
    {
        run.write(parts.remove(oldest), None)?;
    }
    parts.push(key.clone());
    run.write(key, Some(bytes))?;
    run.write(PARTS.into(), Some(encode(&parts)))
}

/// Unless `may_drop_callers`, a domain that names its callers refuses a module that names none: with guessed callers,
/// one might get another's reply.
pub(crate) fn deploy<S: Source>(
    run: &mut Run<S>,
    code: Code,
    time: Duration,
    may_drop_callers: bool,
) -> Result<(), Stop> {
    let found: Vec<_> = code.parts().map(|key| run.read(key)).collect::<Result<_, _>>()?;
    let Some(module) = code.join(found.into_iter().flatten()) else {
        return Err(failed(409, "a concurrent deployment has deleted parts of this module: deploy again"));
    };
    let callers = Callers::in_module(&module).map_err(|why| failed(422, why))?;
    if callers.is_empty() && !may_drop_callers {
        let problem = "this deployment names none: run `deploy` with --caller-header and --caller-cookie, or give \
                       --guess-callers";
        require_no_callers(run, problem)?;
    }
    let (mut history, parts) = read_history(run)?;
    put_first(&mut history, Deployment { code, time });
    let in_use = parts_of(&history);
    for unused in parts.into_iter().filter(|part| !in_use.contains(part)) {
        run.write(unused, None)?;
    }
    run.write(PARTS.into(), Some(encode(&in_use)))?;
    run.write(HISTORY.into(), Some(encode(&history)))?;
    run.write(CODE.into(), Some(callers.encode_after(&code).into()))
}

fn require_no_callers<S: Source>(run: &mut Run<S>, problem: &str) -> Result<(), Stop> {
    let Some(live) = run.read(CODE.into())? else { return Ok(()) };
    let (_, callers) = decode_after::<Code>(&live)?;
    if callers.is_empty() {
        return Ok(());
    }
    Err(failed(409, format_args!("callers are identified by {callers}, and {problem}")))
}

/// Leaves the domain without a module, for an import. The current one stays in the history.
pub(crate) fn undeploy<S: Source>(run: &mut Run<S>) -> Result<(), Stop> {
    require_no_callers(run, "an import would replace these names: import into a new domain, or delete this one first")?;
    let (history, _) = read_history(run)?;
    run.write(HISTORY.into(), Some(encode(&history)))?;
    run.write(CODE.into(), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_entry_is_what_ran_before_the_last_change() {
        // All sequences of four deployments after a full history, of five modules with two fuels.
        for sequence in 0..10_000 {
            let mut history: Vec<Deployment> = Vec::new();
            let mut previous = None;
            for digit in format!("0246{sequence:04}").bytes() {
                let code = Code { hash: [digit / 2; 32], bytes: 1, fuel: u64::from(digit % 2) };
                if let Some(live) = history.first().filter(|live| live.code != code) {
                    previous = Some(live.code);
                }
                put_first(&mut history, Deployment { code, time: Duration::ZERO });
                assert_eq!((history[0].code, history.get(1).map(|second| second.code)), (code, previous));
            }
            assert_eq!(parts_of(&history).len(), HISTORY_LENGTH);
        }
    }
}
