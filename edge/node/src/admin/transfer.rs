//! Exporting a domain to a file, and importing one.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;
use std::time::Duration;

use flexlog_edge::Value;
use flexlog_edge::admin::AdminCall;
use flexlog_edge::callers::Callers;
use flexlog_edge::system::{Code, SystemCall};
use flexlog_protocol::disk::PendingFile;
use futures::stream::{FuturesUnordered, TryStreamExt};
use tokio::time::Instant;

use super::archive::{Item, Reader, Writer};
use super::session::Session;
use crate::edge::Primaries;
use crate::net::{AdminRequest, ExportPart, Frame, FromPrimary, Selection, ToPrimary, entry_bytes};
use crate::{Result, wasm};

/// The time for finding a leader, and for each of its messages. The first waits for the calls in flight.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limits of one call of an import, unless it has a single entry.
const BATCH_ENTRIES: usize = 64;
const BATCH_BYTES: usize = 200_000;
const BATCHES_IN_FLIGHT: usize = 16;

/// Passes the parts of one snapshot of a domain to `consume`, and succeeds only if it is complete.
pub(super) async fn fetch(
    primaries: &Primaries,
    domain: &str,
    selection: Selection,
    mut consume: impl FnMut(ExportPart) -> io::Result<()>,
) -> Result {
    let session = Session::open(primaries.clone(), domain).await?;
    let deadline = Instant::now() + EXPORT_TIMEOUT;
    'attempts: while Instant::now() < deadline {
        let address = session.find_leader().await?;
        let request = ToPrimary::Export { domain: domain.to_owned(), selection };
        let mut connection = primaries.transport.dial(&address, request).await?;
        let mut frames = Vec::new();
        while let Ok(Ok(true)) = tokio::time::timeout(EXPORT_TIMEOUT, connection.receiver.recv(&mut frames)).await {
            for Frame(message) in frames.drain(..) {
                match message {
                    FromPrimary::Export(ExportPart::End) => return Ok(()),
                    FromPrimary::Export(part) => consume(part).map_err(|error| format!("cannot write: {error}"))?,
                    FromPrimary::Refused(why) => return Err(format!("{domain}: {why}").into()),
                    // It comes only instead of the first part.
                    FromPrimary::Elsewhere(_) => {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        continue 'attempts;
                    }
                    _ => {}
                }
            }
        }
        break;
    }
    Err(format!("{domain}: the leader has not sent everything: see `flexlog-edge status`, and try again").into())
}

pub(super) async fn export(primaries: &Primaries, domain: &str, file: &Path) -> Result {
    if file == "-" {
        return export_to(primaries, domain, io::stdout()).await;
    }
    let failed = |error: io::Error| format!("cannot write {}: {error}. Choose another file", file.display());
    // A pipe or a device must not be replaced.
    if file.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return export_to(primaries, domain, File::options().write(true).open(file).map_err(failed)?).await;
    }
    let file = &file.canonicalize().or_else(|_| std::path::absolute(file)).map_err(failed)?;
    let pending = PendingFile::unique(file).map_err(failed)?;
    export_to(primaries, domain, pending.file()).await?;
    Ok(pending.replace().map_err(failed)?)
}

async fn export_to(primaries: &Primaries, domain: &str, output: impl Write) -> Result {
    let mut writer = Writer::new(BufWriter::new(output), domain)?;
    let write = |part| match part {
        ExportPart::Module { fuel, bytes } => writer.module(fuel, &bytes),
        ExportPart::Entries(entries) => entries.into_iter().try_for_each(|entry| writer.entry(entry)),
        ExportPart::End => Ok(()),
    };
    fetch(primaries, domain, Selection::Everything, write).await?;
    Ok(writer.finish().map_err(|error| format!("cannot write: {error}"))?)
}

/// An export that has been checked from its first byte to its last.
struct Checked {
    name: String,
    file: File,
    hash: blake3::Hash,
    /// The fuel and the bytes.
    module: Option<(u64, Value)>,
    entries: u64,
}

impl Checked {
    fn open(path: &Path) -> Result<Self> {
        let name = if path == "-" { "the input".to_owned() } else { path.display().to_string() };
        let (file, input) =
            open_twice(path).map_err(|error| format!("cannot read {name}: {error}. Name an exported file"))?;
        let invalid = |why| format!("{name} {why}");
        let mut reader = Reader::new(BufReader::new(input)).map_err(invalid)?;
        let mut module = None;
        let mut entries = 0;
        loop {
            match reader.next().map_err(invalid)? {
                Item::Module { fuel, bytes } => module = Some((fuel, bytes)),
                Item::Entry(_) => entries += 1,
                Item::End(hash) => return Ok(Self { name, file, hash, module, entries }),
            }
        }
    }

    /// The same file always has the same id, so that an import can be resumed.
    fn id(&self) -> u128 {
        u128::from_le_bytes(std::array::from_fn(|index| self.hash.as_bytes()[index]))
    }

    async fn send_entries(&mut self, session: &Session) -> Result {
        self.file.rewind()?;
        let changed = |_| format!("{} has changed during the import: import the original again", self.name);
        let mut reader = Reader::new(BufReader::new(&self.file)).map_err(changed)?;
        let send = |entries| session.call(AdminCall::Import(self.id(), entries).input());
        let mut in_flight = FuturesUnordered::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        loop {
            let entry = match reader.next().map_err(changed)? {
                Item::Module { .. } => continue,
                Item::Entry(entry) => entry,
                Item::End(hash) if hash == self.hash => break,
                Item::End(_) => return Err(changed(String::new()).into()),
            };
            if !batch.is_empty() && (batch.len() == BATCH_ENTRIES || bytes + entry_bytes(&entry) > BATCH_BYTES) {
                in_flight.push(send(std::mem::take(&mut batch)));
                bytes = 0;
            }
            if in_flight.len() == BATCHES_IN_FLIGHT {
                in_flight.try_next().await?;
            }
            bytes += entry_bytes(&entry);
            batch.push(entry);
        }
        in_flight.push(send(batch));
        while in_flight.try_next().await?.is_some() {}
        Ok(())
    }
}

/// Returns a file that has the input once that was read to its end, and the input. A pipe is copied only as it is read,
/// so that a wrong one is refused at its first line.
fn open_twice(path: &Path) -> io::Result<(File, Box<dyn Read>)> {
    let pipe: Box<dyn Read> = if path == "-" {
        Box::new(io::stdin())
    } else {
        let file = File::open(path)?;
        if file.metadata()?.is_file() {
            return Ok((file.try_clone()?, Box::new(file)));
        }
        Box::new(file)
    };
    let copy = tempfile::tempfile()?;
    Ok((copy.try_clone()?, Box::new(Tee { pipe, copy })))
}

/// Writes what it reads to a file.
struct Tee {
    pipe: Box<dyn Read>,
    copy: File,
}

impl Read for Tee {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.pipe.read(buffer)?;
        self.copy.write_all(&buffer[..len])?;
        Ok(len)
    }
}

/// Returns a line that says what was imported.
pub(super) async fn import(
    primaries: Primaries,
    domain: &str,
    file: &Path,
    owner: Option<String>,
    allow_pause: bool,
) -> Result<String> {
    let mut export = Checked::open(file)?;
    let mut code = None;
    let mut parts = Vec::new();
    if let Some((fuel, module)) = &export.module {
        wasm::check(module, allow_pause).await.map_err(|why| format!("the module in {} {why}", export.name))?;
        Callers::in_module(module).map_err(|why| format!("the module in {}: {why}", export.name))?;
        code = Some(Code::of(module, *fuel));
        parts = SystemCall::deployment(module, *fuel);
        parts.retain(|step| matches!(step, SystemCall::Part { .. }));
    }
    primaries.admin_request(&AdminRequest::Create { domain: domain.to_owned(), owner }).await?;
    let session = Session::for_deployment(primaries, domain);
    if *session.call(AdminCall::BeginImport(export.id()).input()).await? == *b"done" {
        return Ok(format!("{domain} has imported this export already, and is unchanged"));
    }
    let load = async {
        for part in parts {
            session.call(part.input()).await?;
        }
        export.send_entries(&session).await?;
        Result::<Value>::Ok(session.call(AdminCall::FinishImport(export.id(), code).input()).await?)
    };
    load.await.map_err(|why| format!("{why}. The domain serves no calls until the same import is run again"))?;
    let module = code.map_or_else(|| "has no module".to_owned(), |code| format!("runs module {}", code.name()));
    Ok(format!("{domain} has imported {} entries, and {module}", export.entries))
}
