//! Group commit: requests that arrive while a batch runs form the next one.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep_until};

/// The longest pause after a batch.
const MAX_PAUSE: Duration = Duration::from_millis(20);

type Reply<O, E> = oneshot::Sender<Result<O, E>>;

/// The queue for one kind of request. The caller that is first in line runs each batch.
pub(crate) struct Batcher<I, O, E> {
    /// Bounded by the permits for metadata requests.
    waiting: parking_lot::Mutex<VecDeque<(I, Reply<O, E>)>>,
    /// Held while a batch runs. It has the time before which none begins.
    turn: Mutex<Option<Instant>>,
    max_len: usize,
    pauses: bool,
}

impl<I, O, E: Clone> Batcher<I, O, E> {
    pub(crate) fn new(max_len: usize) -> Self {
        Self { waiting: parking_lot::Mutex::default(), turn: Mutex::default(), max_len, pauses: false }
    }

    /// For batches that rewrite the cluster's record. After a batch of several it pauses for half as long as that took,
    /// or a failover's claim would conflict with one batch after another.
    pub(crate) fn pausing(max_len: usize) -> Self {
        Self { pauses: true, ..Self::new(max_len) }
    }

    /// Returns the outcome of `input`; `None` if `run` gave it none, or was cancelled. `run` returns the outcomes in
    /// the order of its inputs. Its error fails all that wait, since the timeouts of their batches would add up.
    pub(crate) async fn submit(
        &self,
        input: I,
        run: impl AsyncFn(Vec<I>) -> Result<Vec<O>, E>,
    ) -> Result<Option<O>, E> {
        let (reply, mut outcome) = oneshot::channel();
        self.waiting.lock().push_back((input, reply));
        let mut not_before = tokio::select! {
            biased;
            outcome = &mut outcome => return outcome.ok().transpose(),
            turn = self.turn.lock() => turn,
        };
        loop {
            match outcome.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                outcome => return outcome.ok().transpose(),
            }
            if let Some(time) = not_before.take() {
                sleep_until(time).await;
            }
            let begun = Instant::now();
            let len = self.waiting.lock().len().min(self.max_len);
            let (inputs, replies): (Vec<I>, Vec<_>) = self.waiting.lock().drain(..len).unzip();
            // Sending fails only if a caller has stopped waiting.
            match run(inputs).await {
                Ok(outcomes) => {
                    replies.into_iter().zip(outcomes).for_each(|(reply, outcome)| _ = reply.send(Ok(outcome)))
                }
                Err(error) => {
                    let later = std::mem::take(&mut *self.waiting.lock()).into_iter().map(|(_, reply)| reply);
                    replies.into_iter().chain(later).for_each(|reply| _ = reply.send(Err(error.clone())));
                }
            }
            *not_before = (self.pauses && len > 1).then(|| Instant::now() + (begun.elapsed() / 2).min(MAX_PAUSE));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn waiting_requests_share_batches_and_an_error() {
        let batcher = Batcher::new(3);
        let batches = RefCell::new(Vec::new());
        let run = async |inputs: Vec<u32>| {
            tokio::task::yield_now().await;
            batches.borrow_mut().push(inputs.clone());
            if inputs.contains(&5) { Err("away") } else { Ok(inputs.iter().map(|input| input * 10).collect()) }
        };
        let outcomes = join_all((0..9).map(|input| batcher.submit(input, &run))).await;
        assert_eq!(*batches.borrow(), [&[0][..], &[1, 2, 3], &[4, 5, 6]]);
        assert_eq!(outcomes[..4], [0, 10, 20, 30].map(|outcome| Ok(Some(outcome))));
        assert_eq!(outcomes[4..], [Err("away"); 5]);
    }
}
