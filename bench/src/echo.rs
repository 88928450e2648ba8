//! The baseline for a round trip: a process that sends back what it gets, blocking or on tokio.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use clap::{Args, ValueEnum};
use flexlog_testkit::process::Process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Outcome;
use crate::measure::{Latencies, runtime};
use crate::servers::{self, ready};

/// Arguments of the echo server.
#[derive(Args)]
pub(crate) struct EchoArgs {
    kind: Kind,
    size: usize,
}

/// How both ends wait for bytes.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Kind {
    /// In a system call.
    Blocking,
    /// On a current-thread runtime.
    Tokio,
}

/// Serves one client until it leaves.
pub(crate) fn serve(args: &EchoArgs) -> Outcome<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    ready(&listener.local_addr()?.to_string());
    let (mut stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    let mut bytes = vec![0; args.size];
    match args.kind {
        Kind::Blocking => {
            while stream.read_exact(&mut bytes).is_ok() {
                stream.write_all(&bytes)?;
            }
            Ok(())
        }
        Kind::Tokio => runtime()?.block_on(async {
            stream.set_nonblocking(true)?;
            let mut stream = tokio::net::TcpStream::from_std(stream)?;
            while stream.read_exact(&mut bytes).await.is_ok() {
                stream.write_all(&bytes).await?;
            }
            Ok(())
        }),
    }
}

/// A client of echo servers in other processes.
pub(crate) struct Echo {
    pub(crate) servers: Vec<Process>,
    bytes: Vec<u8>,
    streams: Streams,
}

enum Streams {
    Blocking(Vec<TcpStream>),
    Tokio(tokio::runtime::Runtime, tokio::net::TcpStream),
}

fn connect(kind: &str, size: usize) -> Outcome<(Process, TcpStream)> {
    let server = servers::start(&["echo", kind, &size.to_string()])?;
    let stream = dial(server.address())?;
    Ok((server, stream))
}

fn dial(address: &str) -> Outcome<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Echo {
    /// So many servers that are asked at once: what waiting for as many replicas takes at the least.
    pub(crate) fn blocking(servers: usize, size: usize) -> Outcome<Self> {
        let (servers, streams) = (0..servers).map(|_| connect("blocking", size)).collect::<Outcome<_>>()?;
        Ok(Self { servers, bytes: vec![7; size], streams: Streams::Blocking(streams) })
    }

    /// One blocking server, reached at the address that `proxy` returns for the server's own.
    #[cfg(feature = "peers")]
    pub(crate) fn behind(size: usize, proxy: impl FnOnce(&str) -> Outcome<String>) -> Outcome<Self> {
        let server = servers::start(&["echo", "blocking", &size.to_string()])?;
        let stream = dial(&proxy(server.address())?)?;
        Ok(Self { servers: vec![server], bytes: vec![7; size], streams: Streams::Blocking(vec![stream]) })
    }

    /// One server, with both ends on tokio.
    pub(crate) fn tokio(size: usize) -> Outcome<Self> {
        let ((server, stream), runtime) = (connect("tokio", size)?, runtime()?);
        stream.set_nonblocking(true)?;
        let stream = runtime.block_on(async { tokio::net::TcpStream::from_std(stream) })?;
        Ok(Self { servers: vec![server], bytes: vec![7; size], streams: Streams::Tokio(runtime, stream) })
    }

    /// Adds `rounds` round trips to `to`: each sends to all servers and waits for all answers.
    pub(crate) fn measure(&mut self, rounds: usize, to: &mut Latencies) -> Outcome<()> {
        let bytes = &mut self.bytes;
        match &mut self.streams {
            Streams::Blocking(streams) => (0..rounds).try_for_each(|_| {
                to.time(|| {
                    streams.iter_mut().try_for_each(|stream| stream.write_all(bytes))?;
                    Ok(streams.iter_mut().try_for_each(|stream| stream.read_exact(bytes))?)
                })
            }),
            Streams::Tokio(runtime, stream) => runtime.block_on(async {
                for _ in 0..rounds {
                    let start = Instant::now();
                    stream.write_all(bytes).await?;
                    stream.read_exact(bytes).await?;
                    to.add(start.elapsed());
                }
                Ok(())
            }),
        }
    }
}
