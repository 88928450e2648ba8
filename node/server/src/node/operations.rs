//! Executes the operations on a cluster's nodes.

use std::rc::Rc;

use bytes::Bytes;
use flexlog_admin::node::NodeOperation;
use flexlog_protocol::api::Failure;

use super::LocalNode;

pub(super) async fn operate(_node: &Rc<LocalNode>, _operation: NodeOperation) -> Result<Bytes, Failure> {
    Err(Failure::Unsupported("this operation".to_owned()))
}
