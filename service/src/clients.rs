//! The gateways' pool of clients of the log. Each token has its own, so that the log checks its rights.

use std::sync::Arc;

use tokio::sync::{Mutex, OnceCell};

/// The key of a token's clients. It is a hash, so that the timing of a lookup reveals nothing about tokens.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenKey(Option<blake3::Hash>);

impl TokenKey {
    /// All requests without a token have one key.
    #[must_use]
    pub fn new(token: Option<&str>) -> Self {
        Self(token.map(|token| blake3::hash(token.as_bytes())))
    }
}

/// One token's clients, each with what its gateway caches for it. They connect on first use.
pub struct Clients<T> {
    /// A separate client, so that acknowledgements do not queue behind records being read.
    writer: OnceCell<T>,
    /// Each subscription holds one reference to its client.
    readers: Mutex<Vec<Arc<T>>>,
    subscriptions_per_reader: usize,
}

impl<T> Clients<T> {
    /// A pool whose readers each take up to this many subscriptions.
    #[must_use]
    pub fn new(subscriptions_per_reader: usize) -> Self {
        Self { writer: OnceCell::new(), readers: Mutex::default(), subscriptions_per_reader }
    }

    /// The client for appends.
    ///
    /// # Errors
    /// That of `connect`, which runs only if there is no such client yet.
    pub async fn writer<E>(&self, connect: impl Future<Output = Result<T, E>>) -> Result<&T, E> {
        self.writer.get_or_try_init(|| connect).await
    }

    /// The client for appends, if it has connected.
    pub fn connected_writer(&self) -> Option<&T> {
        self.writer.get()
    }

    /// A client with space for one more subscription, which must keep the reference while it runs.
    ///
    /// # Errors
    /// That of `connect`, which runs only if all readers are full.
    pub async fn reader<E>(&self, connect: impl Future<Output = Result<T, E>>) -> Result<Arc<T>, E> {
        let mut readers = self.readers.lock().await;
        if let Some(reader) = readers.iter().find(|it| Arc::strong_count(it) <= self.subscriptions_per_reader) {
            return Ok(Arc::clone(reader));
        }
        let reader = Arc::new(connect.await?);
        readers.push(Arc::clone(&reader));
        Ok(reader)
    }

    /// Disconnects the readers without a subscription, because a principal's connections are limited, and shows the
    /// remaining clients to `visit`. Does nothing while a reader is connecting.
    pub fn close_unused(&self, mut visit: impl FnMut(&T)) {
        let Ok(mut readers) = self.readers.try_lock() else { return };
        readers.retain(|reader| Arc::strong_count(reader) > 1);
        for client in readers.iter().map(Arc::as_ref).chain(self.writer.get()) {
            visit(client);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn readers_are_filled_before_another_connects_and_closed_when_unused() {
        let clients = Clients::new(2);
        let mut subscriptions = Vec::new();
        for name in 0..5 {
            subscriptions.push(clients.reader(ready(Ok::<_, ()>(name))).await.unwrap());
        }
        assert_eq!(Vec::from_iter(subscriptions.iter().map(|reader| **reader)), [0, 0, 2, 2, 4]);
        subscriptions.drain(1..4);
        assert_eq!(clients.writer(ready(Err("refused"))).await, Err("refused"));
        assert_eq!(clients.writer(ready(Ok::<_, ()>(9))).await, Ok(&9));
        let mut left = Vec::new();
        clients.close_unused(|client| left.push(*client));
        assert_eq!(left, [0, 4, 9]);
    }
}
