//! Output of the commands that run or administer a cluster.

use std::io::{self, Write};
use std::path::Path;

pub(super) use flexlog_console::output::Output;

/// A JSON object: first the fields of `source` that are printed under their own names, then other entries. `source` is an
/// `Option` of a reference; without it those fields are `null`.
macro_rules! object {
    ($source:expr => $($field:ident),+; $($key:literal: $value:expr),* $(,)?) => {
        serde_json::Value::from_iter([
            $((stringify!($field), serde_json::json!($source.map(|source| &source.$field))),)+
            $(($key, serde_json::json!($value)),)*
        ])
    };
}
pub(super) use object;

/// Prints a server's announcement. Ignores write errors: a closed output must not stop the server.
pub(super) fn announce(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(format!("{text}\n").as_bytes()).and_then(|()| out.flush());
}

/// Says so if this build is too slow to measure or to operate. A log of JSON lines gets a warning instead.
pub(super) fn note_if_unoptimized(has_json_log: bool) {
    const NOTE: &str = "this build is not optimized: for full speed, use `cargo run --release`";
    match (cfg!(unoptimized), has_json_log) {
        (false, _) => {}
        (true, true) => tracing::warn!("{NOTE}"),
        // A closed standard error must not stop the server.
        (true, false) => _ = writeln!(io::stderr(), "{}", super::terminal::remark(NOTE)),
    }
}

/// Commands for a newcomer to try. `address` is `None` for the default one.
pub(super) fn things_to_try(address: Option<&str>, data: &Path, certificates: Option<&Path>) -> String {
    // The key is created when rights are turned on, and no other token may exist yet.
    let key = Some(data.join("node.key")).filter(|key| key.exists());
    let flags = [
        address.map(|address| format!(" --cluster {address}")),
        certificates.map(|folder| {
            if key.is_some() && !folder.join("client.pem").exists() {
                format!(" --ca {}", shell_word(&folder.join("ca.pem")))
            } else {
                format!(" --certs {}", shell_word(folder))
            }
        }),
        key.map(|key| format!(" --token-file {}", shell_word(&key))),
    ];
    let flags: String = flags.into_iter().flatten().collect();
    let commands = ["echo hello | flexlog append orders", "flexlog tail orders --follow", "flexlog status"];
    format!("try:{}", commands.map(|command| format!("\n  {command}{flags}")).concat())
}

/// A path, quoted if a shell would not take it as it is.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "/._-".contains(it));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
