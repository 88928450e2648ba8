//! [`Attachment`] keeps a forked child away from its parent's client.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::shared::Shared;
use crate::core::NodeId;
use crate::fork::Process;

/// A handle's reference to its client. In a forked child it refers to a stopped client instead, because the original
/// may be locked forever, and waking its tasks would wake the parent's runtime.
pub(super) struct Attachment {
    shared: Arc<Shared>,
    process: Process,
    stopped: OnceLock<Box<Self>>,
}

impl Attachment {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, process: Process::current(), stopped: OnceLock::new() }
    }

    pub(super) fn is_inherited(&self) -> bool {
        self.process.is_ancestor()
    }

    #[cold]
    fn stopped(&self) -> &Self {
        self.stopped.get_or_init(|| {
            // The child may have no runtime yet. Nothing is spawned on this one.
            let _entered = self.shared.runtime.enter();
            let stopped = Shared::new(self.shared.config.clone(), NodeId::HOME);
            stopped.stop();
            Box::new(Self::new(Arc::new(stopped)))
        })
    }
}

impl Deref for Attachment {
    type Target = Arc<Shared>;

    fn deref(&self) -> &Arc<Shared> {
        if self.is_inherited() { self.stopped() } else { &self.shared }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        if self.is_inherited() {
            // The fork may have interrupted a change of the state, so its destructor must not run.
            std::mem::forget(Arc::clone(&self.shared));
        }
    }
}
