//! The controller, which runs on the node that leads the metadata.

use std::rc::Rc;

use super::LocalNode;

pub(super) async fn run(_node: Rc<LocalNode>) {}
