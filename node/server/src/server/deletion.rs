//! Deletion of colors: writing the tombstone to the metadata, and a server's reaction to one.

use std::rc::Rc;

use flexlog_protocol::Color;
use flexlog_protocol::api::{Failure, Retention};
use flexlog_tree_config::{ColorRecord, operations};

use super::Server;
use super::catalog::{NotServed, metadata_failure};

impl Server {
    /// Deletes a color and its cursors. If the outcome is in doubt, they are served until it is known.
    pub(super) async fn delete_color(self: &Rc<Self>, color: Color) -> Result<(), Failure> {
        let _guard = self.catalog.changing.lock().await;
        let tombstones = operations::delete_color(&*self.metadata, color).await.map_err(metadata_failure)?;
        if tombstones.is_empty() {
            return Err(NotServed::NoSuchColor.failure(color));
        }
        tombstones.iter().for_each(|tombstone| self.color_deleted(tombstone));
        Ok(())
    }

    /// Refuses a color from now on, and schedules the reclamation of its space. Returns whether the deletion is new to
    /// this server's replicas.
    pub(super) fn note_deleted(&self, tombstone: &ColorRecord) -> bool {
        let is_new = self.catalog.mark_deleted(tombstone) && self.engine.borrow().has_members();
        if is_new {
            self.retention.enforcer().reaper.add(tombstone.color);
        }
        is_new
    }

    /// Like [`Server::note_deleted`], for a running server: also ends the color's readers and its retention.
    pub(super) fn color_deleted(self: &Rc<Self>, tombstone: &ColorRecord) {
        let color = tombstone.color;
        if self.note_deleted(tombstone) {
            self.change_bounds(|enforcer, engine| {
                engine.color_deleted(color);
                if !enforcer.bounds(color).is_unlimited() {
                    enforcer.set(engine, color, Retention::default());
                }
            });
        }
    }
}
