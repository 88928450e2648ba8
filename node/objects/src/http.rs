//! Blocking HTTP requests. They run on a thread of their own, so the caller's may or may not belong to a runtime.

use std::error::Error;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use flexlog_service::http::client::{self, Client};
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The slowest upload that is waited for, in bytes a second.
const SLOWEST: u64 = 128 << 10;

#[derive(Debug)]
pub(crate) struct Http {
    client: Client,
    runtime: Handle,
    patience: Duration,
    /// The thread ends with it.
    _alive: oneshot::Sender<()>,
}

impl Http {
    /// A client for URLs with this scheme.
    pub(crate) fn new(scheme: &str, patience: Duration) -> Result<Self, Box<dyn Error>> {
        let client = client::new(scheme, patience)?;
        let (alive, ended) = oneshot::channel();
        let (tell, told) = sync_channel(1);
        // Made on its thread: a runtime must not be dropped within another, as it would be if the thread did not start.
        std::thread::Builder::new().name("objects".to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = tell.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(ended);
                }
                Err(error) => drop(tell.send(Err(error))),
            }
        })?;
        Ok(Self { client, runtime: told.recv()??, patience, _alive: alive })
    }

    /// The whole answer, or why there is none. That never has the URL in it, which is signed.
    pub(crate) fn send(&self, request: Request<Bytes>) -> Result<Response<Vec<u8>>, String> {
        let (client, patience) = (self.client.clone(), self.patience);
        let first = patience + Duration::from_secs(request.body().len() as u64 / SLOWEST);
        let exchange = async move {
            let answer = timeout(first, client.request(request.map(Full::new))).await;
            let answer = answer.map_err(|_| format!("no answer within {first:?}"))?.map_err(|error| cause(&error))?;
            let (head, mut body) = answer.into_parts();
            let mut bytes = Vec::new();
            let stalled = |_| format!("its answer stopped for {patience:?}");
            while let Some(frame) = timeout(patience, body.frame()).await.map_err(stalled)? {
                if let Some(data) = frame.map_err(|error| cause(&error))?.data_ref() {
                    bytes.extend_from_slice(data);
                }
            }
            Ok(Response::from_parts(head, bytes))
        };
        let (tell, told) = sync_channel(1);
        self.runtime.spawn(async move { tell.send(exchange.await).is_ok() });
        told.recv().unwrap_or_else(|_| Err("the thread for requests has ended".to_owned()))
    }
}

/// The innermost error: the outer ones only say which layer it passed.
fn cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
