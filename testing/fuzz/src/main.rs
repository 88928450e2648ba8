//! Coverage-guided fuzzing of FlexLog's parsers. `docs/internals/fuzzing.md` describes it.
//!
//! Only `ci/fuzz` and clippy compile the targets. Those of private parsers are in a module `fuzz` of their own crate.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test program")]

#[cfg(any(flexlog_fuzz, clippy))]
mod engine;
#[cfg(any(flexlog_fuzz, clippy))]
mod mutate;
#[cfg(any(flexlog_fuzz, clippy))]
mod planted;
#[cfg(any(flexlog_fuzz, clippy))]
mod targets;
#[cfg(any(flexlog_fuzz, clippy))]
mod wire;

#[cfg(any(flexlog_fuzz, clippy))]
fn main() -> Result<(), String> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [] => return Err("usage: flexlog-fuzz --list | TARGET --seeds FOLDER | TARGET LIBFUZZER_ARGUMENT...".into()),
        ["--list"] => println!("{}", targets::names().join("\n")),
        [name, "--seeds", folder] => {
            let written = targets::find(name)?.write_seeds(folder.as_ref());
            written.map_err(|error| format!("cannot write to {folder}: {error}"))?;
        }
        [name, ref options @ ..] => engine::run(targets::find(name)?, options),
    }
    Ok(())
}

#[cfg(not(any(flexlog_fuzz, clippy)))]
fn main() -> Result<(), &'static str> {
    Err("this build is not instrumented: run ci/fuzz")
}
