//! The `flexlog` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    // A panic may leave inconsistent state, which the runtime's other tasks would go on serving.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    flexlog_node::cli::main_with_version(flexlog_version::with_commit!())
}
