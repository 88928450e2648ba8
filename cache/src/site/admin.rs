//! Operators' commands. They use only the logs, so the logs' rights decide who may run them.
//!
//! `name` is the color of the histories, and `address` is where other sites reach a log.

mod document;
mod erase;
mod objects;
mod replay;

use std::time::{Duration, SystemTime};

use flexlog_cache_core::limits::MAX_SITES;
use flexlog_cache_core::site::{Beginning, Mark, Position, Record};
use flexlog_cache_core::{Secret, SiteId};
use flexlog_client::{Client, Event};
use serde::Serialize;

pub use self::erase::{Erased, erase};
pub use self::objects::{Object, Objects, objects};
use super::SiteError;
use super::colors::{Colors, failed};

/// How long a site's writer may take to confirm an operator's record: a takeover, plus a margin.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// A site whose newest mark is older has no writer.
const MAX_MARK_AGE: Duration = Duration::from_secs(5);

fn cluster(log: &Client) -> u128 {
    log.cluster().0.as_u128()
}

/// Whether a history is still in the cluster and the color that its newest mark was written to.
async fn is_original(log: &Client, colors: &Colors, newest: &Mark) -> Result<bool, SiteError> {
    Ok(newest.cluster == cluster(log) && !colors.is_restored().await?)
}

/// The newest mark of the site in these colors, if there is one.
async fn existing_site(colors: &Colors) -> Result<Option<Mark>, SiteError> {
    match colors.first(Position::default()).await {
        Err(SiteError::NoSite { .. }) => Ok(None),
        Err(error) => Err(error),
        Ok(_) => colors.newest().await.map(|(mark, _)| Some(mark)),
    }
}

fn site_exists_error(log: &Client, name: &str, site: SiteId) -> SiteError {
    SiteError::Refused(format!(
        "the log at {} has site {site} in color '{name}' already: start it with `flexlog-cache-site up`, or for a \
         new one delete the colors '{name}' and '{name}.snap' first",
        log.address()
    ))
}

/// Creates the first site of a new group.
///
/// # Errors
/// [`SiteError::Refused`] if the log already has a site.
pub async fn init(log: &Client, name: &str, address: &str) -> Result<SiteId, SiteError> {
    let colors = Colors::create(log, name).await?;
    let tail = colors.history.tail().await.map_err(failed)?;
    if let Some(mark) = existing_site(&colors).await? {
        return Err(site_exists_error(log, name, mark.site));
    }
    let site = SiteId(rand::random());
    colors.begin(Beginning::of_group(site, cluster(log), address.to_owned(), Secret(rand::random())), tail).await?;
    Ok(site)
}

/// Appends an operator's record, and waits for a mark that shows its effect.
async fn append_and_confirm(
    colors: &Colors,
    record: Record,
    is_done: impl Fn(&Mark) -> bool,
) -> Result<Option<Mark>, SiteError> {
    let mut marks = colors.history.subscribe(colors.history.append(record.encode()).await.map_err(failed)?);
    let done = async {
        while let Some(event) = marks.next().await {
            if let Event::Record { record, .. } = event.map_err(failed)?
                && let Ok(Record::Mark(mark)) = Record::decode(record.payload())
                && is_done(&mark)
            {
                return Ok(Some(*mark));
            }
        }
        Ok(None)
    };
    tokio::time::timeout(CONFIRM_TIMEOUT, done).await.unwrap_or(Ok(None))
}

/// Adds a site in `log` to the group of the site in `source`, which must be running. The new site serves once it is
/// started and has read all others. If `log` already has a site of that group, this changes its address.
///
/// # Errors
/// [`SiteError::Refused`] for a ninth site, a log with another site in it, or a source that is not running.
pub async fn add(log: &Client, name: &str, address: &str, source: &Client) -> Result<SiteId, SiteError> {
    let source_colors = Colors::open(source, name).await?;
    let colors = Colors::create(log, name).await?;
    let known = source_colors.newest().await?.0.group;
    let tail = colors.history.tail().await.map_err(failed)?;
    let existing_site = existing_site(&colors).await?;
    let site = match &existing_site {
        Some(mark) if known.members.contains_key(&mark.site) && is_original(log, &colors, mark).await? => mark.site,
        Some(mark) => return Err(site_exists_error(log, name, mark.site)),
        None if known.members.len() >= MAX_SITES => {
            return Err(SiteError::Refused(format!(
                "there are {MAX_SITES} sites, which is the limit: remove one first"
            )));
        }
        None => SiteId(rand::random()),
    };
    let is_named = |mark: &Mark| mark.group.members.get(&site).is_some_and(|member| member.address.1 == address);
    let joining = async {
        let Some(newest) = append_and_confirm(&source_colors, Record::Add(site, address.to_owned()), is_named).await?
        else {
            let address = source.address();
            return Err(SiteError::Refused(format!("the site at {address} does not answer: start it, and try again")));
        };
        if existing_site.is_none() {
            let ((_, first), ledger) = source_colors.load_from(newest.start).await?;
            colors.begin(Beginning::of_member(site, cluster(log), &newest, (first, ledger)), tail).await?;
        }
        Ok(site)
    };
    let outcome = joining.await;
    // The others would wait for a site that never begins.
    if outcome.is_err()
        && existing_site.is_none()
        && let Err(error) = source_colors.history.append(Record::Remove(site).encode()).await
    {
        tracing::warn!(
            "site {site} may have been added without a history: remove it with `flexlog-cache-site remove` ({error})"
        );
    }
    outcome
}

/// Permanently removes a site, running or lost, by telling the site in `log`. Returns false if that site is not
/// running: it then carries out the removal when it starts.
///
/// # Errors
/// [`SiteError::Refused`] for a site that is not known there, and for the last site.
pub async fn remove(log: &Client, name: &str, site: SiteId) -> Result<bool, SiteError> {
    remove_if(log, name, site, true).await
}

/// As [`remove`], for a site that the one in `log` does not know, because it was added after the backup from which
/// that one was recovered.
///
/// # Errors
/// As [`remove`], except for an unknown site.
pub async fn remove_unknown(log: &Client, name: &str, site: SiteId) -> Result<bool, SiteError> {
    remove_if(log, name, site, false).await
}

async fn remove_if(log: &Client, name: &str, site: SiteId, must_be_known: bool) -> Result<bool, SiteError> {
    let colors = Colors::open(log, name).await?;
    let Mark { group, site: own, .. } = colors.newest().await?.0;
    let refuse = |why: String| Err(SiteError::Refused(why));
    if group.removed.contains(&site) {
        return Ok(true);
    } else if group.removed.contains(&own) {
        return refuse(format!("the site at {} was itself removed: use the log of a remaining site", log.address()));
    } else if must_be_known && !group.members.contains_key(&site) {
        return refuse(format!(
            "site {own} knows no site {site}: `flexlog-cache-site status` lists those that it knows"
        ));
    } else if !group.members.keys().any(|other| *other != site && group.has_begun(*other)) {
        return refuse(format!("site {site} is the last that has all data: add another and start it first"));
    }
    Ok(append_and_confirm(&colors, Record::Remove(site), |mark| mark.group.removed.contains(&site)).await?.is_some())
}

/// Creates a new site from a restored history, and removes all others. Use it only when no site remains: writes after
/// the backup are lost, and caches that have seen them are rewound.
///
/// # Errors
/// [`SiteError::Refused`] if a process is writing the history.
pub async fn recover(log: &Client, name: &str, address: &str) -> Result<SiteId, SiteError> {
    let colors = Colors::open(log, name).await?;
    let (newest, time) = colors.newest().await?;
    if is_original(log, &colors, &newest).await? && is_running(&newest, time) {
        return Err(SiteError::Refused(format!(
            "site {} is running, and needs no recovery: to recover it anyway, stop it",
            newest.site
        )));
    }
    let tail = colors.history.tail().await.map_err(failed)?;
    let state = replay::current_state(&colors).await?;
    let site = SiteId(rand::random());
    colors.trim(colors.begin(state.alone(site, cluster(log), address.to_owned()), tail).await?).await?;
    Ok(site)
}

fn is_running(mark: &Mark, time: Option<SystemTime>) -> bool {
    mark.writer.is_some() && time.is_some_and(|time| time.elapsed().unwrap_or_default() < MAX_MARK_AGE)
}

/// A site's latest view of itself and the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SiteStatus {
    /// The site's id.
    pub site: String,
    /// Whether a process has written its history in the last seconds.
    pub running: bool,
    /// All current sites, the home first.
    pub sites: Vec<MemberStatus>,
    /// The ids of removed sites.
    pub removed: Vec<String>,
    /// Transactions and answers that it does not know to be at two sites.
    pub unstable: u64,
    /// Current problems, each with its remedy.
    pub problems: Vec<String>,
}

/// A site, as another knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The site's id.
    pub site: String,
    /// The address of its log.
    pub address: String,
    /// Whether all others know it, so that it serves caches and its copies make writes durable.
    pub begun: bool,
    /// How many transactions and answers that originated there have been copied.
    pub born: u64,
}

/// Reads the latest status that the site in `log` has written.
///
/// # Errors
/// The log is unreachable, or has no readable site.
pub async fn status(log: &Client, name: &str) -> Result<SiteStatus, SiteError> {
    let colors = Colors::open(log, name).await?;
    let (mark, time) = colors.newest().await?;
    let is_original = is_original(log, &colors, &mark).await?;
    let mut members: Vec<_> = mark.group.members.iter().collect();
    members.sort_by_key(|(site, member)| (member.number, **site));
    let sites = members.into_iter().map(|(site, member)| MemberStatus {
        site: site.to_string(),
        address: member.address.1.clone(),
        begun: member.has_begun,
        born: mark.vector.get(*site),
    });
    let running = is_original && is_running(&mark, time);
    let problems = match running {
        true => mark.problems.clone(),
        false if !is_original => vec![super::End::Restored.to_string()],
        false if mark.group.removed.contains(&mark.site) => vec![super::End::Removed.to_string()],
        false => vec!["no process of this site is running: start one with `flexlog-cache-site up`".to_owned()],
    };
    Ok(SiteStatus {
        site: mark.site.to_string(),
        running,
        sites: sites.collect(),
        removed: mark.group.removed.iter().map(ToString::to_string).collect(),
        unstable: mark.vector.dots().map(|dot| dot.n.saturating_sub(mark.stable.get(dot.site))).sum(),
        problems,
    })
}
