//! Moves a color: copies it while it is in use, closes it, copies the rest, and transfers its name to the copy.
//!
//! The mover may be interrupted at any point, and two may run concurrently. The transfer in the metadata names the
//! attempt that may complete the move, and shards refuse commands of earlier attempts. The color is closed only for the
//! last steps, and is reopened if one fails.

use std::time::{Duration, Instant};

use flexlog_client::ColorInfo;
use flexlog_protocol::transfer::{ColorImage, Phase, Scope};
use flexlog_protocol::{Color, Epoch, Note, SeqNum, ShardId, Token};
use flexlog_tree_config::operations::MAX_REASON_CHARS;
use tokio::time::{sleep, timeout};

use crate::cluster::shards_of;
use crate::control::Control;
use crate::import::Import;
use crate::operation::{Outcome, Survey, Target, Transfer};
use crate::snapshot::Snapshot;
use crate::space::{RECORD_OVERHEAD, Space};
use crate::{Cluster, Error, lost};

/// The color is closed after a pass that took no longer than this, or that was not much shorter than the one before.
const SHORT_PASS: Duration = Duration::from_millis(10);
/// The longest that the color stays closed for an attempt, and the additional time for comparing each of its tags.
const MAX_CLOSED: Duration = Duration::from_secs(20);
const CLOSED_PER_TAG: Duration = Duration::from_micros(5);
/// How long the client of an atomic append has to decide it once the color is closed.
const DECIDE_WITHIN: Duration = Duration::from_millis(50);
/// How long attempts may fail without progress, and the delay after each.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// How long [`wait`] waits for an aborted move to reopen its color.
const REOPEN_WITHIN: Duration = Duration::from_secs(5);

/// Starts a move. Returns `None` if the color is already at the target.
///
/// # Errors
/// [`Error::Late`] if a shard of the color or of the target is unreachable; those of the operation.
pub async fn request(cluster: &Cluster, name: &str, target: Target) -> Result<Option<Transfer>, Error> {
    // The operation reports a color that does not exist.
    if let Ok(source) = cluster.client().color_info(name).await
        && let Err(error @ Error::Late(_)) =
            lost::require(cluster, &[shards_of(&source), target.shards.clone()].concat()).await
    {
        return Err(error);
    }
    cluster.control(&Control::Move { name: name.to_owned(), target }).await
}

/// Waits until a move has ended. Tolerates outages of the cluster of up to a minute.
///
/// # Errors
/// [`Error::Impossible`] if it was aborted; [`Error::Late`] if the abort waits for an unreachable shard; those of the
/// operation.
pub async fn wait(cluster: &Cluster, transfer: &Transfer) -> Result<(), Error> {
    let begun = Instant::now();
    let mut heard = begun;
    loop {
        match cluster.control(&Control::Await(transfer.clone())).await {
            Ok(Outcome::Moved) => return Ok(()),
            Ok(Outcome::Failed(why)) => {
                return Err(Error::Impossible(format!("'{}' was not moved: {why}", transfer.name)));
            }
            Ok(Outcome::UnderWay) => {
                heard = Instant::now();
                if begun.elapsed() > REOPEN_WITHIN
                    && is_aborted(cluster, transfer.to).await
                    && let Ok(Some(source)) = source_of(cluster, transfer).await
                    && let Err(Error::Late(why)) = lost::require(cluster, &shards_of(&source)).await
                {
                    return Err(Error::Late(format!("the move of '{}' is aborted, but {why}", transfer.name)));
                }
            }
            Err(error) if error.is_transient() && heard.elapsed() < GIVE_UP_AFTER => sleep(RETRY_AFTER).await,
            Err(error) => return Err(error),
        }
    }
}

/// Completes or aborts the move into `to`.
///
/// # Errors
/// The abort failed too, and the caller must retry.
pub(crate) async fn carry_out(cluster: &Cluster, to: Color) -> Result<(), Error> {
    let mut progress = Instant::now();
    let mut copied = SeqNum::MIN;
    let transfer = loop {
        let Some(transfer) = cluster.control::<Option<Transfer>>(&Control::Claim(to)).await? else { return Ok(()) };
        if transfer.failure.is_some() {
            break transfer;
        }
        let mut attempt = Attempt { cluster, transfer: &transfer, copied, has_closed: false, allowance: 0 };
        let ended = tokio::select! {
            ended = attempt.run() => ended,
            () = cancelled(cluster, to) => continue,
        };
        let Err(error) = ended else { return Ok(()) };
        if attempt.copied > copied {
            progress = Instant::now();
            copied = attempt.copied;
        }
        tracing::warn!(color = %transfer.name, %error, "an attempt to move a color has failed");
        if attempt.has_closed || !error.is_transient() || progress.elapsed() > GIVE_UP_AFTER {
            let fail = Control::Fail {
                to,
                attempt: transfer.attempt,
                why: error.to_string().chars().take(MAX_REASON_CHARS).collect(),
            };
            match cluster.control::<Option<Transfer>>(&fail).await? {
                Some(transfer) if transfer.failure.is_some() => break transfer,
                // The move has completed after all, or another process has taken it over.
                _ => return Ok(()),
            }
        }
        sleep(RETRY_AFTER).await;
    };
    if let Some(source) = source_of(cluster, &transfer).await?
        && let Err(error) = cluster.enter(&source, transfer.attempt, Phase::Open).await
    {
        // The transfer stays until the source is open again, but its copy is of no use any more.
        if let Some(copy) = cluster.locate(to).await? {
            cluster.enter(&copy, transfer.attempt, Phase::Dropped).await?;
        }
        return Err(error);
    }
    cluster.control(&Control::Abandon(to)).await
}

/// Resolves once the move into `to` is aborted.
async fn cancelled(cluster: &Cluster, to: Color) {
    loop {
        sleep(RETRY_AFTER).await;
        if is_aborted(cluster, to).await {
            return;
        }
    }
}

async fn is_aborted(cluster: &Cluster, to: Color) -> bool {
    let survey = cluster.control::<Survey>(&Control::Survey).await;
    survey.is_ok_and(|survey| survey.transfers.iter().any(|it| it.to == to && it.failure.is_some()))
}

/// The source of a move; `None` if it was deleted.
async fn source_of(cluster: &Cluster, transfer: &Transfer) -> Result<Option<ColorInfo>, Error> {
    let Some(from) = transfer.from else { return Ok(None) };
    Ok(cluster.locate(from).await?.filter(|info| info.color == from))
}

struct Attempt<'a> {
    cluster: &'a Cluster,
    transfer: &'a Transfer,
    /// All records below this number were sent, by this attempt or an earlier one.
    copied: SeqNum,
    /// Whether the color may be closed.
    has_closed: bool,
    /// Bytes that may be copied before the space on the target is checked again.
    allowance: u64,
}

impl Attempt<'_> {
    async fn run(&mut self) -> Result<(), Error> {
        let (cluster, Transfer { name, attempt, .. }) = (self.cluster, self.transfer);
        let deleted = || Error::Impossible("it was deleted meanwhile".to_owned());
        let source = source_of(cluster, self.transfer).await?.ok_or_else(deleted)?;
        let mut import = Import::begin(cluster, self.transfer).await?;
        if import.next_number() == SeqNum::MIN
            && let Some(space) = Space::of(cluster, import.info()).await
        {
            space.require_for(cluster, &source, import.info().shards.len() as u64).await?;
            self.allowance = space.bytes / 4;
        }
        if source.color.owner() != import.info().color.owner() {
            // Renew now, to shorten the time for which the color is closed.
            import.renew(Epoch(0), Some(source.color.owner())).await?;
        }
        let mut from = import.next_number();
        let mut last_pass = Duration::MAX;
        let tags = loop {
            let begun = Instant::now();
            let (snapshot, image) = self.snapshot(&source).await?;
            import.check_width(&image)?;
            self.has_closed |= image.phase != Phase::Open;
            if last_pass == Duration::MAX && !image.undecided.is_empty() {
                // The color must not be closed to wait for a lost shard's decision.
                let deciders = Vec::from_iter(image.undecided.iter().map(|(_, decision)| decision.shard));
                lost::require(cluster, &deciders).await?;
            }
            // Records after the first undecided one, or above stable, are not final yet.
            let settled = if source.color.is_wide() { image.stable } else { image.end };
            let upto = image.undecided.first().map_or(settled, |(numbers, _)| numbers.first);
            self.copy(&snapshot, &image, &mut import, from..upto).await?;
            if !image.tags.is_empty() {
                import.copy_tags(&image).await?;
            }
            let pass = begun.elapsed();
            from = from.max(upto);
            if self.has_closed || pass <= SHORT_PASS || pass > std::mem::replace(&mut last_pass, pass) / 4 * 3 {
                break image.tags.len() as u32;
            }
        };
        self.has_closed = true;
        let closed = Instant::now();
        let late = |_| Error::Late("its last records were not copied in time".to_owned());
        timeout(MAX_CLOSED + CLOSED_PER_TAG * tags, self.switch(&source, import, from)).await.map_err(late)??;
        // Clients wait for the drop. If it fails, the replicas drop the color when they see its tombstone.
        let dropped = cluster.enter(&source, *attempt, Phase::Dropped).await;
        tracing::info!(color = %name, closed = ?closed.elapsed(), is_dropped = dropped.is_ok(), "moved");
        Ok(())
    }

    async fn snapshot(&self, source: &ColorInfo) -> Result<(Snapshot, ColorImage), Error> {
        let snapshot = Snapshot::take(self.cluster, &shards_of(source), Scope::Color(source.color), false).await?;
        let image =
            snapshot.color(source.color).unwrap_or_else(|| ColorImage { color: source.color, ..Default::default() });
        Ok((snapshot, image))
    }

    async fn copy(
        &mut self,
        snapshot: &Snapshot,
        source: &ColorImage,
        import: &mut Import,
        numbers: std::ops::Range<SeqNum>,
    ) -> Result<(), Error> {
        import.copy_removals(source, snapshot.compacted(source.color)).await?;
        let mut reader = snapshot.read(source.color, numbers.start, numbers.end);
        while let Some(records) = reader.next().await? {
            let bytes = records.iter().map(|(_, record)| record.encoded_len() as u64 + RECORD_OVERHEAD).sum();
            self.reserve(import, bytes).await?;
            import.push_from(source, records).await?;
            self.copied = self.copied.max(import.next_number());
        }
        import.flush().await
    }

    /// Fails before the copy fills a target shard, on which other colors may grow meanwhile. The short last pass is not
    /// checked, because clients wait for it.
    async fn reserve(&mut self, import: &mut Import, bytes: u64) -> Result<(), Error> {
        if bytes > self.allowance && !self.has_closed {
            import.flush().await?;
            if let Some(space) = Space::of(self.cluster, import.info()).await {
                space.require(bytes)?;
                self.allowance = space.bytes / 4;
            }
        }
        self.allowance = self.allowance.saturating_sub(bytes);
        Ok(())
    }

    async fn switch(&mut self, source: &ColorInfo, mut import: Import, from: SeqNum) -> Result<(), Error> {
        self.cluster.enter(source, self.transfer.attempt, Phase::Closed).await?;
        let closed = Instant::now();
        let (snapshot, image) = loop {
            let (snapshot, image) = self.snapshot(source).await?;
            if image.undecided.is_empty() {
                break (snapshot, image);
            }
            if closed.elapsed() > DECIDE_WITHIN {
                let waiting = snapshot.parts(source.color).flat_map(|(shard, image)| waiting(shard, image));
                resolve(self.cluster, waiting.collect()).await?;
            }
        };
        if image.phase != Phase::Closed {
            return Err(Error::Impossible("it was opened or deleted meanwhile".to_owned()));
        }
        self.copy(&snapshot, &image, &mut import, from..SeqNum::MAX).await?;
        import.finish(&image).await
    }
}

fn waiting(shard: ShardId, image: &ColorImage) -> impl Iterator<Item = (ShardId, Color, Token)> {
    image.undecided.iter().map(move |(_, decision)| (shard, image.color, *decision))
}

/// Records each decision in its color, as a reader would. Aborts the undecided ones.
async fn resolve(cluster: &Cluster, waiting: Vec<(ShardId, Color, Token)>) -> Result<(), Error> {
    let client = cluster.client();
    let shards = client.find_shards().await?;
    for (shard, color, decision) in waiting {
        let abort = Note::Decide { decision, commit: false };
        let commit = shards.contains(&decision.shard) && client.note(decision.shard, abort).await?;
        client.note(shard, Note::Resolve { color, decision, commit }).await?;
    }
    Ok(())
}

/// Resolves all records on `others` that wait for a decision of `shard`, which has no colors left and is about to be
/// removed.
///
/// # Errors
/// Those of the requests.
pub async fn settle_decisions(cluster: &Cluster, shard: ShardId, others: &[ShardId]) -> Result<(), Error> {
    cluster.client().find_shards().await?;
    let snapshot = Snapshot::take(cluster, others, Scope::All, false).await?;
    let all = snapshot.images().flat_map(|(of, image)| image.colors.iter().flat_map(move |color| waiting(of, color)));
    let undecided: Vec<_> = all.filter(|(.., decision)| decision.shard == shard).collect();
    if !undecided.is_empty() {
        lost::require(cluster, &[shard]).await?;
    }
    resolve(cluster, undecided).await
}
