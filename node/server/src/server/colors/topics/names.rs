//! Reads many colors without a round trip for each: from the mirror, or from a single process's own metadata.

use std::rc::Rc;

use flexlog_protocol::api::Failure;
use flexlog_tree_config::{ColorName, ColorRecord, Revision, operations};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::mirror::LATE_AFTER;
use crate::server::cluster::follow::revision;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::operations::failure;

pub(super) struct Names(pub(super) Rc<Catalog>);

impl Names {
    /// Waits until reads have all changes up to `revision`.
    pub(super) async fn wait_for(&self, revision: Revision) -> Result<(), Failure> {
        let Some(mirror) = self.0.finder().mirror() else { return Ok(()) };
        mirror.wait_for(revision).await.map_err(|error| failure(error.into()))
    }

    /// Waits until reads have all earlier changes. Returns `false` if the metadata is late.
    pub(super) async fn catch_up(&self) -> Result<bool, Failure> {
        let Some(mirror) = self.0.finder().mirror() else { return Ok(true) };
        if mirror.is_late() {
            return Ok(false);
        }
        // In a task of its own, like the finder's reads.
        let catalog = Rc::clone(&self.0);
        let reading = spawn_local(async move { revision(catalog.metadata()).await });
        let Ok(Ok(current)) = timeout(LATE_AFTER, reading).await else {
            mirror.mark_late();
            return Ok(false);
        };
        let current = current.map_err(|error| failure(error.into()))?;
        Ok(timeout(LATE_AFTER, mirror.wait_for(current)).await.is_ok())
    }

    pub(super) async fn get(&self, name: &ColorName) -> Result<Option<ColorRecord>, Failure> {
        match self.0.finder().mirror() {
            Some(mirror) => Ok(mirror.named(name)),
            None => operations::find_color(self.0.metadata(), name).await.map_err(failure),
        }
    }

    /// The colors after a name. Only the last page has fewer than `limit`.
    pub(super) async fn page(&self, after: Option<&ColorName>, limit: usize) -> Result<Vec<ColorRecord>, Failure> {
        match self.0.finder().mirror() {
            Some(mirror) => Ok(mirror.page(after, limit)),
            None => operations::colors_by_name(self.0.metadata(), after, limit).await.map_err(failure),
        }
    }
}
