//! Commands that run to completion.

use std::io::Write;
use std::process::{Command, Output, Stdio};

/// Runs a command with this standard input, and collects its output.
pub fn run(mut command: Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A command that fails may not read all of its input.
    let writer = std::thread::spawn(move || {
        let _ = stdin.write_all(&input);
    });
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    output
}

/// Runs a command. Returns its standard output, or both output streams as the error if it fails.
pub fn outcome(command: Command, input: &str) -> Result<String, String> {
    let output = run(command, input.as_bytes());
    let stdout = text(&output.stdout);
    if output.status.success() { Ok(stdout) } else { Err(stdout + &text(&output.stderr)) }
}

/// Decodes UTF-8, replacing invalid bytes.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
