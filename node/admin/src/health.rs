//! What servers and `flexlog status` share to report problems.

use std::collections::BTreeMap;

use flexlog_protocol::address::{join, split};

use crate::control::Control;
use crate::{Cluster, Error};

/// The server name under which a node answers operators while it waits to start. Other clients must find it
/// unreachable then, so that they use another node.
pub const LOBBY: &str = "lobby";

/// The [`LOBBY`] of each node in a comma-separated list of addresses.
#[must_use]
pub fn lobby_of(addresses: &str) -> String {
    Vec::from_iter(addresses.split(',').map(|address| join(split(address.trim()).0, LOBBY))).join(",")
}

impl Cluster {
    /// The alarms of the connected process.
    ///
    /// # Errors
    /// Those of the operation.
    pub async fn alarms(&self) -> Result<Vec<String>, Error> {
        self.control(&Control::Alarms).await
    }

    /// The tag slots of the connected process; `None` if it has no replica.
    ///
    /// # Errors
    /// Those of the operation.
    pub async fn tag_limit(&self) -> Result<Option<u64>, Error> {
        self.control(&Control::TagLimit).await
    }
}

/// Merges the warnings of one node's servers that differ only in the ids of replicas and shards. Of the forecasts of
/// full storage, the earliest stays.
///
/// Takes pairs of a server's name and a text. Returns the index of each warning that stays, and its new text.
#[must_use]
pub fn once_per_node(warnings: &[(&str, &str)]) -> Vec<(usize, String)> {
    let mut firsts: BTreeMap<String, usize> = BTreeMap::new();
    let mut kept: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
    let forecasts =
        warnings.iter().enumerate().filter_map(|(index, (_, text))| Some((seconds_until_full(text)?, index)));
    let earliest = forecasts.min().map(|(_, index)| index);
    for (index, &(server, text)) in warnings.iter().enumerate() {
        if let Some(earliest) = earliest.filter(|_| seconds_until_full(text).is_some()) {
            let others = kept.entry(earliest).or_default();
            others.extend((server != warnings[earliest].0).then_some(server));
            continue;
        }
        let first = *firsts.entry(without_ids(text)).or_insert(index);
        let (first_server, first_text) = warnings[first];
        if server == first_server {
            kept.insert(index, Vec::new());
        } else if text != first_text {
            kept.entry(first).or_default().push(server);
        }
    }
    let merge = |(index, mut others): (usize, Vec<&str>)| {
        others.dedup();
        let text = warnings[index].1;
        (index, if others.is_empty() { text.to_owned() } else { format!("{text} (also at {})", others.join(", ")) })
    };
    kept.into_iter().map(merge).collect()
}

/// Whether a warning is a leader's about a slow replica, which a list of nodes shows at that replica's node.
#[must_use]
pub fn is_about_slow_replica(text: &str) -> bool {
    text.starts_with("replica ") && text.contains(" is slow, and appends to shard ")
}

/// The time in a forecast of full storage. Servers send their warnings only as text.
fn seconds_until_full(text: &str) -> Option<u64> {
    let mut words = text.split_once(" is full in about ")?.1.split(' ');
    let count: u64 = words.next()?.parse().ok()?;
    match words.next()? {
        "s" => Some(count),
        "min" => count.checked_mul(60),
        "h" => count.checked_mul(3600),
        _ => None,
    }
}

fn without_ids(text: &str) -> String {
    let mut kept = String::new();
    for char in text.chars() {
        let is_id = char.is_ascii_digit() && (kept.ends_with("replica ") || kept.ends_with("shard "));
        if !is_id {
            kept.push(char);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_may_differ_between_merged_warnings() {
        for (first, second, expected) in [
            ("replica 1 has waited 20 s", "replica 2 has waited 2 s", 2),
            ("color 'a1' moves", "color 'a2' moves", 2),
            ("replica 1 of shard 1: 2 h", "replica 20 of shard 10: 2 h", 1),
        ] {
            assert_eq!(once_per_node(&[("r1", first), ("r2", second)]).len(), expected, "{second}");
        }
    }

    #[test]
    fn only_the_earliest_forecast_stays() {
        let texts = ["2 h", "100 s", "3 min"].map(|time| format!("replica 1 is full in about {time} at this rate"));
        for (servers, suffix) in [(["r1", "r2", "r3"], " (also at r1, r3)"), (["root"; 3], "")] {
            let warnings = Vec::from_iter(servers.into_iter().zip(texts.iter().map(String::as_str)));
            assert_eq!(once_per_node(&warnings), [(1, format!("{}{suffix}", texts[1]))]);
        }
    }

    #[test]
    fn the_number_of_warnings_does_not_grow_with_the_servers() {
        for servers in [3, 30] {
            let own = Vec::from_iter((1..=servers).map(|id| (format!("r{id}"), format!("replica {id} is full"))));
            let mut warnings = vec![("root", "color 'a1' moves"), ("root", "color 'a2' moves")];
            for (server, text) in &own {
                warnings.extend([(server.as_str(), "the port is open"), (server.as_str(), text.as_str())]);
            }
            let texts = Vec::from_iter(once_per_node(&warnings).into_iter().map(|(_, text)| text));
            assert_eq!(texts.len(), 4);
            assert_eq!(texts[..3], ["color 'a1' moves", "color 'a2' moves", "the port is open"]);
            assert!(texts[3].starts_with("replica 1 is full (also at r2, r3"), "{texts:?}");
        }
    }
}
