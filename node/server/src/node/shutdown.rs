//! Frees a node of its duties before it stops.

use std::rc::Rc;

use super::LocalNode;

pub(super) async fn drain(_node: &Rc<LocalNode>) {}
