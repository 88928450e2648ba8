//! The `flexlog` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    // What a fault has left half done must not be served, and the runtime would go on with the other tasks.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    flexlog_node::cli::main_with_version(flexlog_version::with_commit!())
}
