//! Merges texts in a child process, so that a merge that exhausts memory or time does not crash the site.
//!
//! The child reads the updates from its standard input, encoded by [`frame::encode`], and prints the merged update.

use std::io::{Read, Write};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use flexlog_cache_core::{Blob, frame};
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::Outcome;

pub(crate) const COMMAND: &str = "compact-text";
/// A merge gets one second of processor time, and one more per this many bytes. Other texts wait meanwhile.
const BYTES_PER_SECOND: usize = 100_000;

pub(crate) async fn in_child(updates: Vec<Arc<[u8]>>) -> Option<Vec<u8>> {
    let input = frame::encode(&updates.into_iter().map(Blob).collect::<Vec<_>>());
    // The running program, even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    let mut child =
        command.arg(COMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().ok()?;
    // The real bound is the child's processor time. This one is generous, since the machine may be busy.
    let timeout = Duration::from_secs(30 + 4 * cpu_seconds(&input));
    let merging = async {
        child.stdin.take()?.write_all(&input).await.ok()?;
        child.wait_with_output().await.ok()
    };
    let output = tokio::time::timeout(timeout, merging).await.ok()??;
    output.status.success().then_some(output.stdout)
}

fn cpu_seconds(input: &[u8]) -> u64 {
    (1 + input.len() / BYTES_PER_SECOND) as u64
}

/// Runs in the child.
pub(crate) fn serve() -> Outcome<ExitCode> {
    let mut input = Vec::new();
    std::io::stdin().read_to_end(&mut input)?;
    let limit = |value| Rlimit { current: Some(value), maximum: Some(value) };
    setrlimit(Resource::Cpu, limit(cpu_seconds(&input)))?;
    setrlimit(Resource::Core, limit(0))?;
    let updates = frame::decode::<Vec<Blob>>(&input).ok_or("this command is internal: only a site runs it")?;
    let updates: Vec<Arc<[u8]>> = updates.into_iter().map(|update| update.0).collect();
    let Some(merged) = flexlog_cache::site::compact(&updates) else { return Ok(ExitCode::FAILURE) };
    std::io::stdout().write_all(&merged)?;
    std::io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}
