//! The `flexlog` command.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    flexlog_node::huge_pages::allow_outside_heap();
    // A panic may leave inconsistent state, which the runtime's other tasks would go on serving.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    flexlog_node::cli::main(flexlog_version::with_commit!())
}
