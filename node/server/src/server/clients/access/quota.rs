//! Enforces shares of tag slots, and reports on tag slots and rate limits.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::api::{Answer, Failure, RequestId};
use flexlog_protocol::quota::QuotaRequest;
use flexlog_protocol::{Append, Color, Record};
use flexlog_replica::Replica;
use tokio::time::{Instant, timeout_at};

use super::Rights;
use crate::access::audit::Outcome;
use crate::access::buckets::{Cost, Demand, Kind};
use crate::access::caller::{Action, Caller};
use crate::access::tag_shares::TagShares;
use crate::engine::Engine;
use crate::server::clients::requests::Client;

/// The most colors that the warning about tag slots names, and how long it waits for their names.
const MAX_NAMED: usize = 3;
const NAMES_TIMEOUT: Duration = Duration::from_millis(300);
/// The most colors whose writers the shares know, and the interval between updates.
const MAX_ATTRIBUTED: usize = 1024;
const ATTRIBUTE_EVERY: Duration = Duration::from_secs(5);

/// The member whose tag slots count.
fn member_of(engine: &Engine) -> Option<&Replica> {
    engine.current_member().or_else(|| engine.replicas().next())
}

/// Whether half of the slots are occupied. No share is exhausted before that.
fn is_crowded(member: &Replica) -> bool {
    member.tag_slots() >= member.max_tag_slots() / 2
}

/// Up to `count` colors with their slots, the largest first.
fn largest_colors(member: &Replica, count: usize) -> Vec<(usize, Color)> {
    let mut colors: Vec<_> = member.tagged_colors().map(|(color, slots)| (slots, color)).collect();
    if count < colors.len() {
        colors.select_nth_unstable_by_key(count, |entry| Reverse(*entry));
        colors.truncate(count);
    }
    colors.sort_unstable_by_key(|entry| Reverse(*entry));
    colors
}

/// The principals' shares of the shard's tag slots.
#[derive(Default)]
pub(super) struct TagQuota {
    shares: RefCell<TagShares>,
    /// When the shares next learn the writers of colors. Locked while they do.
    writers_due: tokio::sync::Mutex<Duration>,
}

impl Rights {
    /// Prepares [`Self::admit_tags`] for these appends, if the shares may refuse them.
    pub(super) async fn prepare_tags(&self, appends: &[Arc<Append>]) {
        let tags =
            || appends.iter().flat_map(|it| it.records().iter().flat_map(Record::tags).map(|tag| (it.color(), tag)));
        if !member_of(&self.driver.engine()).is_some_and(is_crowded) || tags().next().is_none() {
            return;
        }
        self.attribute_tags().await;
        let miss = |(color, tag)| member_of(&self.driver.engine())?.is_new_tag(color, tag).err();
        let misses = Vec::from_iter(tags().filter_map(miss));
        if !misses.is_empty() {
            self.driver.wait_for_pages(&misses).await;
        }
    }

    /// Tells the shares who may have added the tags that they have not counted.
    async fn attribute_tags(&self) {
        let mut due = self.tags.writers_due.lock().await;
        if self.access.now() < *due {
            return;
        }
        let colors = member_of(&self.driver.engine()).map(|member| largest_colors(member, MAX_ATTRIBUTED));
        let deadline = Instant::now() + NAMES_TIMEOUT;
        let mut named = Vec::new();
        for (_, color) in colors.unwrap_or_default() {
            // Names are cached, so the next update gets further.
            let Ok(Ok(name)) = timeout_at(deadline, self.name_of(color)).await else { break };
            named.extend(name.map(|name| (color, name)));
        }
        if let Some(member) = member_of(&self.driver.engine()) {
            self.tags.shares.borrow_mut().set_writers(member, &self.access.policy(), &named);
        }
        *due = self.access.now() + ATTRIBUTE_EVERY;
    }

    /// Counts an append's new tags towards its principal's share, or returns false if they exceed it.
    pub(super) fn admit_tags(&self, caller: &Caller, append: &Append) -> bool {
        let mut tags = append.records().iter().flat_map(Record::tags).peekable();
        // Admins restore and move whole colors.
        if tags.peek().is_none() || caller.is_admin() {
            return true;
        }
        let engine = self.driver.engine();
        let Some(member) = member_of(&engine) else { return true };
        if member.has_append(append.token()) {
            return true;
        }
        let color = append.color();
        // A tag whose page is not in memory counts as known. In a crowded shard, `prepare_tags` has read the page.
        let mut new: Vec<_> = tags.filter(|tag| member.is_new_tag(color, tag).is_ok_and(|is_new| is_new)).collect();
        new.sort_unstable();
        new.dedup();
        let mut shares = self.tags.shares.borrow_mut();
        new.is_empty() || shares.admit(self.access.now(), member, &caller.principal, color, new.len())
    }

    /// Names the colors with the most tags, once half of the shard's slots are occupied.
    pub(in crate::server) async fn tag_warning(&self) -> Option<String> {
        let (shard, occupied, limit, colors) = {
            let engine = self.driver.engine();
            let member = self
                .mode
                .trimmed_shard(&self.catalog.tree())
                .and(engine.current_member())
                .filter(|member| is_crowded(member))?;
            (member.shard(), member.tag_slots(), member.max_tag_slots(), largest_colors(member, MAX_NAMED))
        };
        let deadline = Instant::now() + NAMES_TIMEOUT;
        let mut largest = Vec::new();
        for (slots, color) in colors {
            largest.push(match timeout_at(deadline, self.name_of(color)).await {
                Ok(Ok(Some(name))) => format!("color '{name}' has {slots}"),
                _ => format!("the color with id {color} has {slots}"),
            });
        }
        Some(format!(
            "shard {shard} has {occupied} of at most {limit} tags: {}. Trim the color and run `flexlog forget \
             COLOR`, give its idempotency keys a lifetime with `flexlog color set COLOR --key-lifetime AGE`, or move it \
             to another shard. You can also release tags with `flexlog forget COLOR TAG --keep-records`, or raise \
             `--tag-memory`",
            largest.join(", ")
        ))
    }

    /// Answers a request that has passed authorization.
    pub(in crate::server) async fn answer_quota(
        &self,
        client: &Client,
        id: RequestId,
        color: Color,
        request: QuotaRequest,
    ) {
        let count = match request {
            QuotaRequest::Tags => self.count_tags(color),
            _ => self.announce(client, color, request).await,
        };
        client.outbox.send([count.map_or_else(|why| Answer::failed(id, why), |count| Answer::Quota { id, count })]);
    }

    fn count_tags(&self, color: Color) -> Result<u64, Failure> {
        let engine = self.driver.engine();
        let member = engine.current_member().ok_or_else(Failure::no_replica)?;
        Ok(member.tag_slots_of(color) as u64)
    }

    async fn announce(&self, client: &Client, color: Color, request: QuotaRequest) -> Result<u64, Failure> {
        if !self.access.is_on() {
            return Ok(0);
        }
        // Only members are sent appends, so only their buckets know the rate.
        if self.driver.engine().current_member().is_none() {
            return Err(Failure::no_replica());
        }
        let (cost, is_forced) = match request {
            QuotaRequest::Announce { records, bytes, is_forced } => {
                (Cost { records: records.into(), bytes: bytes.into() }, is_forced)
            }
            _ => (Cost { records: 1, bytes: 1 }, false),
        };
        let caller = self.caller(client);
        let color = self.name_of(color).await?;
        let demand = Demand { principal: Arc::clone(&caller.principal), color, cost, kind: Kind::Write };
        let now = self.access.now();
        let mut buckets = self.access.buckets();
        if let Some(delay) = buckets.long_delay(now, &demand).filter(|_| !is_forced) {
            self.audit(client, &caller, Action::Append.name(), demand.color, Outcome::OverLimit, None);
            return Err(delay.refusal().into());
        }
        if request == QuotaRequest::Peek {
            return Ok(buckets.announced_delay(now, &demand).map_or(0, |delay| delay.time.as_micros() as u64));
        }
        buckets.announce(now, &demand);
        Ok(0)
    }
}
