//! What a server tells the service manager that started it (`sd_notify`). Without `NOTIFY_SOCKET` nothing is sent.

use sd_notify::NotifyState;

/// Names the service manager's socket. Processes that a server starts must not inherit it.
pub(super) const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The process serves.
pub(super) fn ready() {
    notify(NotifyState::Ready);
}

/// What to call for each of so many `parts` of a process when it serves: the process is ready with the last.
pub(super) fn ready_after(mut parts: usize) -> impl FnMut() {
    move || {
        parts = parts.saturating_sub(1);
        if parts == 0 {
            ready();
        }
    }
}

/// The process has begun to stop.
pub(super) fn stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        super::note(&format!(
            "cannot tell the service manager {state}: {error}. Set {SOCKET_VARIABLE} to the path of its socket, or unset it"
        ));
    }
}
