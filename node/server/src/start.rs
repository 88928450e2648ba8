//! The life of a process, the same for a cluster of one process and for each process of a larger one: take the address, open
//! the metadata and the stores, start the server, wait until it serves, and stop it.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;

use flexlog_tree_config::record::StoreState;
use flexlog_tree_config::{operations, served};
use tokio::task::LocalSet;

use crate::error::StartError;
use crate::logging;
use crate::options::Options;
use crate::server::{Opened, Server};
use crate::transport::{Listener, Transport};

/// Runs a process until `stopped` is done, and calls `ready` once it serves. Its files are closed when this returns.
pub(crate) async fn run(
    options: &Options,
    transport: &Transport,
    open: impl AsyncFnOnce(Option<&Listener>) -> Result<Opened, StartError>,
    ready: impl FnOnce(&Rc<Server>, Option<SocketAddr>),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let start = async {
        let _opening = crate::metrics::Opening::begin();
        // The address is taken first: a wrong one shows before the stores are read.
        let listener = match &options.listen {
            Some(address) => Some(transport.listen(address).await?),
            None => None,
        };
        let address = listener.as_ref().and_then(Listener::local_addr);
        let opened = open(listener.as_ref()).await?;
        Ok::<_, StartError>((Server::start(options, opened, listener)?, address))
    };
    let life = async {
        let mut stopped = pin!(stopped);
        let (server, address) = tokio::select! {
            started = start => started?,
            () = &mut stopped => return Ok(()),
        };
        let serve = async {
            server.serves().await.map_err(|why| StartError::Shard { path: options.directory.clone(), why })?;
            if let Some(host) = server.host() {
                host.wait_until_voting().await;
            }
            ready(&server, address);
            std::future::pending().await
        };
        let ended = tokio::select! {
            failed = serve => failed,
            error = disputed(&server) => Err(error),
            () = stopped => Ok(()),
        };
        server.stop().await;
        ended
    };
    LocalSet::new().run_until(life).await
}

/// Done when another process shows that the metadata which this one stores is an earlier copy, or a new one.
async fn disputed(server: &Server) -> StartError {
    let Some(mut disputes) = server.host().and_then(|host| host.disputes()) else {
        return std::future::pending().await;
    };
    let (what, name) = (server.metadata.describe(), &server.name);
    loop {
        let dispute = disputes.borrow_and_update().clone();
        if let Some(served::Dispute { peer, is_ours }) = dispute {
            if is_ours {
                return StartError::Disputed(format!(
                    "{what} is an earlier copy: the process at {peer} has seen it know more. Put its newest copy back, then start \
                     '{name}' again. If it is the newest that is left, stop all other processes too, and run \
                     `flexlog metadata forward`, or start each replica once with --rebuild-metadata"
                ));
            }
            // A process that dials the wrong address does not end a cluster that has records.
            let tree = operations::tree(&*server.metadata).await;
            if tree.is_ok_and(|tree| tree.replicas.iter().all(|replica| replica.store == StoreState::Fresh)) {
                return StartError::NewCluster(format!(
                    "{what} is that of a new cluster, but the process at {peer} is of one that is there: '{name}' was started with \
                     another folder, or lost its own. Put the newest copy of the cluster's metadata there, or start '{name}' with the \
                     right folder. For a new cluster, stop the processes of the other one first"
                ));
            }
            logging::error!(
                peer,
                "a process of another cluster takes this one's metadata for its own: is its file right, or this folder?"
            );
        }
        if disputes.changed().await.is_err() {
            // It is replicated now.
            return std::future::pending().await;
        }
    }
}
