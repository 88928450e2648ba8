//! Start-up and shutdown of a server process: signals, systemd notifications and the limit on open files.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The variable that names systemd's socket. Without it no notification is sent. A child process that is a server
/// itself must not inherit it.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Installs handlers for SIGTERM and SIGINT, and returns a future that completes at the first of them, after telling
/// systemd that the process is stopping. A second signal ends the process at once, with the exit code 1, so only a
/// program may call this, never a library.
///
/// Call this before announcing readiness: a signal that arrives between the call and the first poll is not lost.
///
/// # Errors
/// A handler cannot be installed.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    Ok(watch(Signals::install()?))
}

/// As [`shutdown_signal`], but until the future is first polled, SIGINT ends the process at once. So Ctrl-C can
/// interrupt a long recovery.
///
/// # Errors
/// The handler for SIGTERM cannot be installed.
pub fn shutdown_signal_after_recovery() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        // Without a handler, SIGINT still ends the process.
        let interrupt = signal(SignalKind::interrupt()).ok();
        watch(Signals { terminate, interrupt }).await;
    })
}

/// As [`shutdown_signal`], but further signals are ignored: a supervisor must outlive its children.
///
/// # Errors
/// A handler cannot be installed.
pub fn supervisor_shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut signals = Signals::install()?;
    Ok(async move { announce_shutdown(signals.recv().await) })
}

/// The handlers for SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Option<Signal>,
}

impl Signals {
    fn install() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt: Some(interrupt) })
    }

    /// Waits for the next signal, and returns its name.
    async fn recv(&mut self) -> &'static str {
        let Self { terminate, interrupt } = self;
        let interrupted = async { interrupt.as_mut()?.recv().await };
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            Some(()) = interrupted => "SIGINT",
        }
    }
}

/// Completes at the first signal, and ends the process at the second.
fn watch(mut signals: Signals) -> impl Future<Output = ()> + Send + 'static {
    // A separate task, so that the signals are not polled each time the caller's task wakes.
    let signalled = tokio::spawn(async move {
        announce_shutdown(signals.recv().await);
        tokio::spawn(exit_at_next(signals));
    });
    // The task fails only if the runtime shuts down.
    async { _ = signalled.await }
}

fn announce_shutdown(name: &str) {
    tracing::info!(signal = name, "shutting down");
    notify(NotifyState::Stopping);
}

async fn exit_at_next(mut signals: Signals) {
    let name = signals.recv().await;
    tracing::warn!(signal = name, "second signal: exiting without finishing the shutdown");
    std::process::exit(1);
}

/// Tells systemd that the process is serving.
pub fn notify_ready() {
    notify(NotifyState::Ready);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(
            "cannot tell the service manager {state}: {error}. Set {NOTIFY_SOCKET} to the path of its socket, or unset it"
        );
    }
}

/// Raises the soft limit on open files to the hard limit. Each connection takes one, and the usual soft limit is 1024.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the error of a later `accept` or `open` names the limit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use flexlog_testkit::process::{Process, Signal};
    use flexlog_testkit::until;

    use super::{shutdown_signal, shutdown_signal_after_recovery};

    /// A program whose shutdown never completes.
    async fn hang_in_shutdown(stopped: impl Future<Output = ()>) {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
        tracing::info!("the program serves");
        stopped.await;
        tracing::info!("the program drains");
        std::future::pending::<()>().await;
    }

    /// Runs itself as the program, since signal handlers belong to a whole process.
    #[tokio::test]
    async fn a_second_signal_ends_the_process_with_1() {
        const NAME: &str = "lifecycle::tests::a_second_signal_ends_the_process_with_1";
        const ROLE: &str = "FLEXLOG_TEST_SECOND_SIGNAL";
        match std::env::var(ROLE).as_deref() {
            Ok("recovers") => return hang_in_shutdown(shutdown_signal_after_recovery().unwrap()).await,
            Ok(_) => return hang_in_shutdown(shutdown_signal().unwrap()).await,
            Err(_) => {}
        }
        for (role, first, second) in [
            ("serves", Signal::TERM, Signal::TERM),
            ("serves", Signal::INT, Signal::INT),
            ("recovers", Signal::TERM, Signal::INT),
        ] {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args([NAME, "--exact", "--nocapture"]).env(ROLE, role);
            let mut program = Process::launch(command);
            assert!(program.logs(|line| line.contains("the program serves")));
            program.signal(first);
            assert!(program.logs(|line| line.contains("the program drains")));
            program.signal(second);
            until("the exit after the second signal", || !program.is_running());
            let (status, log) = program.wait();
            assert_eq!(status.code(), Some(1), "{role}: {log}");
            assert!(log.contains("second signal: exiting"), "{role}: {log}");
        }
    }
}
