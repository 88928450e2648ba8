//! Warns the operator when a store is nearly full or full.

use flexlog_protocol::Time;
use flexlog_protocol::media::{LogStore, Room, Usage};

use crate::Member;

/// Intervals between checks of free space and between repeats of the same warning, in microseconds.
const CHECK_INTERVAL_MICROS: u64 = 1_000_000;
const REPEAT_INTERVAL_MICROS: u64 = 600_000_000;

/// A store's lack of space.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    /// The store refuses appends.
    pub(crate) full: bool,
    /// The problem and its remedy, for the operator.
    pub(crate) message: String,
}

/// When a member's space was last checked, and the time of the last warning with whether the store was full then.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct SpaceWarning {
    checked_at: Time,
    last_logged: Option<(Time, bool)>,
}

impl SpaceWarning {
    /// Makes the next check due at once, so that the operator learns immediately that appends are refused.
    pub(crate) fn make_due(&mut self) {
        self.checked_at = Time::default();
    }
}

/// A store's remaining capacity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Remaining {
    /// Bytes of appends that still fit.
    pub(crate) bytes: u64,
    /// Bytes of appends that fit when the store is empty.
    capacity: u64,
    /// The area's limit exceeds what its file system can provide.
    is_limited_by_disk: bool,
}

impl Remaining {
    /// `free` is the free bytes of the area's file system. That file system and the one of the SSD files are shared by
    /// `stores` stores.
    pub(crate) fn new(usage: &Usage, free: Option<u64>, stores: u64) -> Self {
        let growth = usage.limit_bytes.saturating_sub(usage.area_bytes);
        let lacking = free.map_or(0, |free| growth.saturating_sub(free / stores));
        // A store counts on growing to its limit until its file system has refused that.
        let counts_growth = usage.free_bytes > usage.area_bytes.saturating_sub(usage.used_bytes);
        let mut bytes = usage.free_bytes.saturating_sub(if counts_growth { lacking } else { 0 });
        let mut capacity = usage.limit_bytes - lacking;
        if let Some((free, all)) = usage.ssd_room.filter(|_| usage.ssd_refusal.is_none()) {
            // A move frees nothing unless a whole segment fits.
            let segment_bytes = usage.used_bytes.checked_div(usage.segments).unwrap_or(0);
            let share = free / stores;
            bytes += share - share.checked_rem(segment_bytes).unwrap_or(0);
            capacity += all / stores;
        }
        Self { bytes, capacity, is_limited_by_disk: lacking > 0 }
    }

    /// Whether less than a tenth of the capacity remains, and also less than four areas.
    fn is_low(self, usage: &Usage) -> bool {
        self.bytes < (self.capacity / 10).min(4 * usage.limit_bytes)
    }
}

/// The warning for a store that is full or nearly full.
pub(crate) fn shortage(usage: &Usage, remaining: Remaining) -> Option<Shortage> {
    const ADVICE: &str = "Trim colors (`flexlog trim COLOR N`), or start it with a larger area (`--area-limit`, or \
         `area_limit` in the cluster's file)";
    const SHARED_SEGMENTS: &str = "Without them, a segment is freed only when all colors in it are trimmed";
    let full = usage.room == Room::None;
    let state = match full {
        true => "it refuses appends".to_owned(),
        false => format!("it takes about {} MiB more", remaining.bytes >> 20),
    };
    let message = match (&usage.ssd_refusal, usage.ssd_room) {
        (Some(why), _) => format!("{state}, since no records can move to SSD files: {why}"),
        _ if !full && !remaining.is_low(usage) => return None,
        (None, Some(_)) => {
            format!("{state}. Trim colors (`flexlog trim COLOR N`), or free space on the file system of its SSD files")
        }
        (None, None) if remaining.is_limited_by_disk => {
            format!("{state}. Trim colors (`flexlog trim COLOR N`), or free space on the file system of its area")
        }
        (None, None) => format!("{state}. {ADVICE}, or with SSD files. {SHARED_SEGMENTS}"),
    };
    Some(Shortage { full, message })
}

impl<S: LogStore> Member<S> {
    /// The remaining capacity of the store, and its shortage if any, as one of `all` members. Queries the file system.
    pub(crate) fn shortage(&self, all: &[Self]) -> (Remaining, Option<Shortage>) {
        let mut usage = self.store.usage();
        // A store that has no space for its next checkpoint is full too.
        usage.room = usage.room.min(self.room());
        let remaining = Remaining::new(&usage, (self.free_bytes)(&self.path), all.len() as u64);
        let own = shortage(&usage, remaining);
        if own.as_ref().is_some_and(|own| own.full) || !self.takes_appends() {
            return (remaining, own);
        }
        // The members of one engine refuse appends together: see `Intake::announce`.
        let shared = all.iter().find(|other| other.room() == Room::None).map(|full| {
            let message = format!(
                "it refuses appends, since replica {} is full. Trim colors (`flexlog trim COLOR N`), or give that \
                 replica more space",
                full.id
            );
            Shortage { full: true, message }
        });
        (remaining, shared.or(own))
    }
}

/// Periodically logs a warning for each store that is full or nearly full.
pub(crate) fn check_space(now: Time, members: &mut [Member<impl LogStore>]) {
    for index in 0..members.len() {
        let warning = members[index].space_warning;
        if now < warning.checked_at.after(CHECK_INTERVAL_MICROS) || members[index].failed.is_some() {
            continue;
        }
        let (_, shortage) = members[index].shortage(members);
        let member = &mut members[index];
        member.space_warning.checked_at = now;
        let Some(Shortage { full, message }) = shortage else { continue };
        if warning
            .last_logged
            .is_none_or(|(when, was_full)| (full && !was_full) || now >= when.after(REPEAT_INTERVAL_MICROS))
        {
            member.space_warning.last_logged = Some((now, full));
            let state = if full { "full" } else { "nearly full" };
            // Operators' log filters name this target.
            tracing::warn!(target: "flexlog_engine::room", replica = %member.id, "its storage is {state}: {message}");
        }
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_that_appends_cannot_use_is_not_counted() {
        // In MiB. The store keeps its two free segments for itself.
        for (in_store, for_area, for_files, expected) in
            [(4016, 0, 15, 0), (4016, 32, 47, 64), (4016, 5000, 0, 4016), (5, 0, 0, 5)]
        {
            let usage = Usage {
                segments: 2,
                used_bytes: 32 << 20,
                area_bytes: 64 << 20,
                limit_bytes: 4080 << 20,
                free_bytes: in_store << 20,
                ssd_room: Some((for_files << 20, 200 << 20)),
                ..Usage::default()
            };
            assert_eq!(Remaining::new(&usage, Some(for_area << 20), 1).bytes >> 20, expected);
        }
    }

    #[test]
    fn an_area_limit_beyond_the_volume_does_not_make_it_nearly_full() {
        // In MiB, on a volume of 200.
        for (limit, free, is_low) in [(4080, 100, false), (40_800, 100, false), (4080, 20, true)] {
            let usage = Usage {
                segments: 1,
                used_bytes: 16 << 20,
                area_bytes: 48 << 20,
                limit_bytes: limit << 20,
                free_bytes: (limit - 64) << 20,
                ssd_room: Some((free << 20, 200 << 20)),
                ..Usage::default()
            };
            assert_eq!(Remaining::new(&usage, Some(free << 20), 1).is_low(&usage), is_low);
        }
    }
}
