//! Requests that need a capability, over a connection that has none.

use async_trait::async_trait;
use flexlog_client::{Client, Failure, ReadError};
use flexlog_protocol::api::{Hello, Request};
use flexlog_protocol::net::{ClientConnection, Connect, ConnectError, NetError, Sender};

use crate::fake::{InProcess, Node};

/// A transport that carries only the released messages.
struct Released<T>(T);

#[async_trait]
impl Connect for Released<InProcess> {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let mut connection = self.0.connect(hello).await?;
        connection.sender = Box::new(Released(connection.sender));
        Ok(connection)
    }

    fn address(&self) -> String {
        self.0.address()
    }
}

#[async_trait]
impl Sender<Request> for Released<Box<dyn Sender<Request>>> {
    async fn send(&mut self, batch: &mut Vec<Request>) -> Result<(), NetError> {
        self.0.send(batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.0.finish().await
    }
}

#[tokio::test]
async fn a_search_by_time_is_unsupported_and_the_client_goes_on() {
    let node = Node::new();
    let client = Client::builder().connect_with(Released(node.serve_in_process())).await.unwrap();
    let log = client.color("events").await.unwrap();
    let error = log.seek_time(None).await.unwrap_err();
    assert!(matches!(error, ReadError::Failed { why: Failure::Unsupported(_), .. }), "{error}");
    log.append("a").await.unwrap();
}
