//! The progress bar of `flexlog append`, on standard error. It counts what the log has acknowledged, not what was read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// An append that finishes within this time shows no bar.
const SHOWN_AFTER: Duration = Duration::from_millis(500);
const DRAWN_EVERY: Duration = Duration::from_millis(100);
/// The number of redraws without a reply after which the bar reports a stall.
const STALLED_AFTER: u32 = 20;

/// The progress of an append. Clones share the counters.
#[derive(Clone, Default)]
pub(super) struct Progress(Arc<Counts>);

#[derive(Default)]
struct Counts {
    sent: AtomicU64,
    answered: AtomicU64,
    /// Input bytes of the records that were answered.
    bytes: AtomicU64,
}

/// A bar that leaves nothing on the terminal.
struct Bar(ProgressBar);

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

impl Progress {
    /// Counts a record as in flight.
    pub(super) fn sent(&self) {
        self.0.sent.fetch_add(1, Relaxed);
    }

    /// Counts a record as answered, with its size in the input.
    pub(super) fn answered(&self, bytes: u64) {
        self.0.answered.fetch_add(1, Relaxed);
        self.0.bytes.fetch_add(bytes, Relaxed);
    }

    /// Draws the bar until it is dropped. `size` is that of the input, where it is known.
    pub(super) async fn draw(self, size: Option<u64>) -> ! {
        sleep(SHOWN_AFTER).await;
        let (bar, template) = match size {
            Some(size) => (ProgressBar::new(size), "[{wide_bar}] {percent}% of {total_bytes}, {eta} left, {msg}"),
            None => (ProgressBar::no_length(), "{spinner} {bytes}, {bytes_per_sec}, {elapsed}, {msg}"),
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        let (bar, mut before, mut stalled) = (Bar(bar), 0, 0_u32);
        loop {
            let answered = self.0.answered.load(Relaxed);
            let waits = answered == before && answered < self.0.sent.load(Relaxed);
            (before, stalled) = (answered, if waits { stalled.saturating_add(1) } else { 0 });
            let plural = if answered == 1 { "" } else { "s" };
            let stall = if stalled >= STALLED_AFTER { ", waiting for the cluster" } else { "" };
            bar.0.set_position(self.0.bytes.load(Relaxed));
            bar.0.set_message(format!("{} record{plural}{stall}", HumanCount(answered)));
            sleep(DRAWN_EVERY).await;
        }
    }
}
