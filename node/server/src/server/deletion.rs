//! Deleting colors: the tombstone in the metadata, and what a process does once it knows of one.

use std::rc::Rc;

use flexlog_protocol::Color;
use flexlog_protocol::api::{Failure, Retention};
use flexlog_tree_config::{ColorRecord, operations};

use super::Server;
use super::catalog::{NotServed, metadata_failure};

impl Server {
    /// Deletes a color and its cursors. Where the outcome is in doubt, they are served until that is known.
    pub(super) async fn delete_color(self: &Rc<Self>, color: Color) -> Result<(), Failure> {
        let tombstones = operations::delete_color(&*self.metadata, color).await.map_err(metadata_failure)?;
        if tombstones.is_empty() {
            return Err(NotServed::NoSuchColor.failure(color));
        }
        tombstones.iter().for_each(|tombstone| self.color_deleted(tombstone));
        Ok(())
    }

    /// Refuses a color from now on, and has its room given back. Returns whether that is news to replicas here.
    pub(super) fn note_deleted(&self, tombstone: &ColorRecord) -> bool {
        let is_news = self.catalog.mark_deleted(tombstone) && self.engine.borrow().has_members();
        if is_news {
            self.retention.enforcer().reaper.add(tombstone.color);
        }
        is_news
    }

    /// The same in a server that runs, which also ends the color's readers and its retention.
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
