//! Start-up and shutdown of a server process: signals, systemd notifications and the limit on open files.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The variable that names systemd's socket. Without it no notification is sent. A child process that is a server
/// itself must not inherit it.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Installs handlers for SIGTERM and SIGINT, and returns a future that completes at the first of them, after telling
/// systemd that the process is stopping.
///
/// Call this before announcing readiness: a signal that arrives between the call and the first poll is not lost.
///
/// # Errors
/// A handler cannot be installed.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(first_signal(terminate, async move { _ = interrupt.recv().await }))
}

/// As [`shutdown_signal`], but until the future is first polled, SIGINT ends the process at once. So Ctrl-C can
/// interrupt a long recovery.
///
/// # Errors
/// The handler for SIGTERM cannot be installed.
pub fn shutdown_signal_after_recovery() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let terminate = signal(SignalKind::terminate())?;
    Ok(async { first_signal(terminate, async { _ = tokio::signal::ctrl_c().await }).await })
}

fn first_signal(
    mut terminate: Signal,
    interrupt: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = ()> + Send + 'static {
    // A separate task, so that the signals are not polled each time the caller's task wakes.
    let signalled = tokio::spawn(async move {
        let name = tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            () = interrupt => "SIGINT",
        };
        tracing::info!(signal = name, "shutting down");
        notify(NotifyState::Stopping);
    });
    // The task fails only if the runtime shuts down.
    async { _ = signalled.await }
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
