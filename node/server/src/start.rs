//! The lifecycle of a process, in a single-process or multi-process cluster: bind the address, open the metadata and
//! the stores, start the server, wait until it serves, and stop it.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;

use flexlog_tree_config::record::StoreState;
use flexlog_tree_config::{operations, served};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::LocalSet;

use crate::context::Context;
use crate::error::StartError;
use crate::logging;
use crate::options::Options;
use crate::server::{Opened, Server};
use crate::transport::{Listener, Transport};

/// Runs a process until `stopped` completes, and calls `ready` once it serves. Its files are closed when this returns.
pub(crate) async fn run(
    options: &Options,
    context: &Context,
    transport: &Transport,
    open: impl AsyncFnOnce(Option<&Listener>) -> Result<Opened, StartError>,
    ready: impl FnOnce(&Rc<Server>, Option<SocketAddr>),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let start = async {
        let _opening = context.monitoring.begin_opening();
        // Bind first, so that a wrong address is reported before the stores are read.
        let listener = match &options.listen {
            Some(address) => Some(transport.listen(address).await?),
            None => None,
        };
        let address = listener.as_ref().and_then(Listener::local_addr);
        let opened = open(listener.as_ref()).await?;
        Ok::<_, StartError>((Server::start(options, context, opened, listener)?, address))
    };
    let lifecycle = async {
        let mut stopped = pin!(stopped);
        let (server, address) = tokio::select! {
            started = Box::pin(start) => started?,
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
    with_local_tasks(lifecycle).await
}

/// Runs `main` and the tasks that it spawns. A [`LocalSet`] alone would poll `main` whenever any task wakes, so several
/// times for each append. `main` is boxed at once, since an unoptimized build would copy it into each frame.
pub(crate) fn with_local_tasks<T>(main: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut main = FuturesUnordered::from_iter([Box::pin(main)]);
    async move { LocalSet::new().run_until(main.select_next_some()).await }
}

/// Completes when another process proves that the metadata stored here is an older copy, or belongs to a new cluster.
async fn disputed(server: &Server) -> StartError {
    let Some(mut disputes) = server.host().and_then(|host| host.disputes()) else {
        return std::future::pending().await;
    };
    let metadata_name = server.metadata().describe();
    let name = server.name();
    loop {
        let dispute = disputes.borrow_and_update().clone();
        if let Some(served::Dispute { peer, is_ours }) = dispute {
            if is_ours {
                return StartError::Disputed(format!(
                    "{metadata_name} is an earlier copy: the process at {peer} has seen a newer version. Put its \
                     newest copy back, then start '{name}' again. If it is the newest that is left, stop all other \
                     processes too, and run `flexlog metadata forward`, or start each replica once with \
                     --rebuild-metadata"
                ));
            }
            // A process that dials the wrong address must not stop a cluster that has records.
            let tree = operations::tree(server.metadata()).await;
            if tree.is_ok_and(|tree| tree.replicas.iter().all(|replica| replica.store == StoreState::Fresh)) {
                return StartError::NewCluster(format!(
                    "{metadata_name} belongs to a new cluster, but the process at {peer} belongs to an existing one: \
                     '{name}' was started with another folder, or lost its own. Put the newest copy of the cluster's \
                     metadata there, or start '{name}' with the right folder. For a new cluster, stop the processes \
                     of the other one first"
                ));
            }
            logging::error!(
                peer,
                "a process of another cluster asked for this metadata; check its topology file and this folder"
            );
        }
        if disputes.changed().await.is_err() {
            // The metadata is replicated now, so there are no more disputes.
            return std::future::pending().await;
        }
    }
}
