//! A copy of a store in memory, which its owner keeps current from a watch, and which can be watched in turn.

use std::path::Path;
use std::sync::Arc;

use super::state::{State, writes_of};
use super::{Inner, Shared};
use crate::metadata::{Changes, ReadError, Revision, Watch};

/// The copy. It is empty at first.
#[derive(Debug)]
pub struct LocalCopy(Arc<Shared>);

impl Default for LocalCopy {
    fn default() -> Self {
        Self(Arc::new(Shared::new(Path::new("memory"), State::default())))
    }
}

impl LocalCopy {
    /// Its records as of now.
    #[must_use]
    pub fn state(&self) -> State {
        self.0.read().state.clone()
    }

    /// Applies the next transaction.
    pub fn follow(&self, changes: &Changes) {
        let writes = writes_of(changes);
        self.0.write().write(changes.revision, writes);
        self.0.wake.send_replace(());
    }

    /// Replaces all records. Its watchers lag.
    pub fn replace(&self, state: State) {
        // The old records are freed after the lock is released.
        let _old = std::mem::replace(&mut *self.0.write(), Inner::new(state));
        self.0.wake.send_replace(());
    }

    /// Shares the memory of another copy of the same store, if both are at the same revision.
    pub fn share(&self, mut other: State) {
        let mut inner = self.0.write();
        if inner.state.revision() == other.revision() {
            std::mem::swap(&mut inner.state, &mut other);
        }
    }

    /// See [`crate::Metadata::watch`].
    ///
    /// # Errors
    /// [`ReadError::TooManyWatchers`].
    pub fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        self.0.watch(after)
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Color;

    use super::*;
    use crate::{Change, ColorName, Event, Key, Value};

    fn put(revision: u64) -> Changes {
        let key = Key::ColorName(ColorName::new("a").unwrap());
        let changes = vec![Change { key, value: Some(Value::ColorName(Color(revision))) }];
        Changes { revision: Revision(revision), changes }
    }

    #[tokio::test]
    async fn watchers_pass_gaps_in_the_revisions_and_lag_after_a_replacement() {
        let copy = LocalCopy::default();
        copy.replace(State::at(Revision(10)));
        copy.follow(&put(13));
        copy.follow(&put(20));
        let lagged = |revision| Event::Lagged { revision: Revision(revision) };
        let changed = |revision| Event::Changes(Arc::new(put(revision)));
        for (after, next) in
            [(9, lagged(20)), (10, changed(13)), (13, changed(20)), (15, changed(20)), (21, lagged(20))]
        {
            assert_eq!(copy.watch(Revision(after)).unwrap().next().await.unwrap(), next, "after {after}");
        }
        let mut watch = copy.watch(Revision(20)).unwrap();
        copy.share(State::at(Revision(19)));
        assert_eq!(copy.state().len(), 1, "a copy at another revision is not taken");
        copy.replace(State::at(Revision(30)));
        assert_eq!(watch.next().await.unwrap(), lagged(30));
    }
}
