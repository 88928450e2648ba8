//! Verifies every object that a backup needs.

use futures::{StreamExt, stream};

use super::{Error, Repository, Summary};

/// Packs that are read at once.
const PACKS: usize = 4;

/// The result of [`verify`].
#[derive(Debug)]
pub struct Verified {
    /// The backup.
    pub summary: Summary,
    /// How many packs it needs.
    pub packs: u64,
    /// The number of intact records in its chunks, including trimmed ones.
    pub records: u64,
    /// One for each pack that is missing or damaged.
    pub faults: Vec<Error>,
}

/// Checks the backup of this id, or the newest.
///
/// # Errors
/// Its manifest cannot be used, or the repository does not answer.
pub async fn verify(repository: &Repository, id: Option<u64>) -> Result<Verified, Error> {
    let manifest = repository.chosen(id).await?;
    let packs = manifest.packs();
    let mut found = Verified { summary: manifest.summary, packs: packs.len() as u64, records: 0, faults: Vec::new() };
    let mut checks = stream::iter(packs).map(|(pack, chunks)| repository.check(pack, chunks)).buffered(PACKS);
    while let Some(checked) = checks.next().await {
        match checked {
            Ok(records) => found.records += records,
            Err(error) if error.is_fault() => found.faults.push(error),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}
