//! Compacts texts in a process of its own. Whatever users' edits make `yrs` do, it is not done to the site.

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
/// What a compaction may take: a second, and one more for so many bytes. Other texts wait meanwhile.
const BYTES_PER_SECOND: usize = 100_000;

pub(crate) async fn in_child(updates: Vec<Arc<[u8]>>) -> Option<Vec<u8>> {
    let input = frame::encode(&updates.into_iter().map(Blob).collect::<Vec<_>>());
    // This very program, also where an update has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    let mut child =
        command.arg(COMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().ok()?;
    // A busy machine is slow, so the child's processor time is what counts.
    let patience = Duration::from_secs(30 + 4 * seconds_for(&input));
    let merging = async {
        child.stdin.take()?.write_all(&input).await.ok()?;
        child.wait_with_output().await.ok()
    };
    let output = tokio::time::timeout(patience, merging).await.ok()??;
    output.status.success().then_some(output.stdout)
}

fn seconds_for(input: &[u8]) -> u64 {
    (1 + input.len() / BYTES_PER_SECOND) as u64
}

/// The child's side.
pub(crate) fn serve() -> Outcome<ExitCode> {
    let mut input = Vec::new();
    std::io::stdin().read_to_end(&mut input)?;
    let limit = |most| Rlimit { current: Some(most), maximum: Some(most) };
    setrlimit(Resource::Cpu, limit(seconds_for(&input)))?;
    setrlimit(Resource::Core, limit(0))?;
    let updates = frame::decode::<Vec<Blob>>(&input).ok_or("this command is for the site itself")?;
    let updates: Vec<Arc<[u8]>> = updates.into_iter().map(|update| update.0).collect();
    let Some(merged) = flexlog_cache::site::compact(&updates) else { return Ok(ExitCode::FAILURE) };
    std::io::stdout().write_all(&merged)?;
    std::io::stdout().flush()?;
    Ok(ExitCode::SUCCESS)
}
