//! The options of `flexlog append` that give keys to the records of a compacted color.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use flexlog_client::Log;
use flexlog_protocol::{Compaction, Labels, topic};

use crate::printed::Header;
use crate::{Stop, note};

#[derive(Args, Clone)]
#[group(multiple = false, requires = "color")]
pub(crate) struct KeyArgs {
    /// For a compacted color: give every record this key.
    #[arg(long, value_name = "KEY")]
    record_key: Option<String>,
    /// For a compacted color: each line is a key, this text, and a value.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// For a compacted color: each line is a key to delete. With --input json, it is a record whose key to delete.
    #[arg(long)]
    tombstones: bool,
}

/// Where records get their keys, and the names of the headers for them.
pub(crate) struct Keys {
    args: KeyArgs,
    /// The color's policy, and Kafka's if its consumers need other headers.
    policies: Vec<Compaction>,
}

impl Keys {
    /// `None` if no option asks for keys. `log` is the color, if it exists.
    pub(crate) async fn new(args: &KeyArgs, log: Option<&Log>) -> Result<Option<Self>, Stop> {
        if args.record_key.is_none() && args.key_separator.is_none() && !args.tombstones {
            return Ok(None);
        }
        let labels = match log {
            Some(log) => log.labels().await?,
            None => Labels::new(),
        };
        let name = log.map_or("", Log::name);
        if topic::partitions(&labels) > 1 || topic::is_partition(name, &labels) {
            return Err(Stop::Failed(format!(
                "'{name}' is one of several partitions of a Kafka topic, and producers differ in which one they give a \
                 key: write keys with a Kafka client that has your producers' partitioner"
            )));
        }
        let policy = Compaction::of(&labels)?;
        if policy.is_none() {
            note("the color is not compacted, so all records stay: run `flexlog color set COLOR --compact`");
        }
        let kafka = Compaction::with_headers("kafka.key", "kafka.null");
        let is_topic =
            labels.contains_key("kafka.id") || policy.as_ref().is_some_and(|it| it.key_header == kafka.key_header);
        let policies =
            if is_topic { policy.into_iter().chain([kafka]).collect() } else { vec![policy.unwrap_or_default()] };
        Ok(Some(Self { args: args.clone(), policies }))
    }

    /// Whether a line should have a key, but is blank.
    pub(super) fn is_blank(&self, line: &[u8], keeps_bytes: bool) -> bool {
        let text = if keeps_bytes { line } else { line.trim_ascii() };
        self.args.record_key.is_none() && text.is_empty()
    }

    /// The headers for a payload. A key in it is taken out. `own` are the headers of a record that was given as JSON.
    pub(super) fn take(&self, payload: &mut Vec<u8>, own: Option<&[Header]>) -> Result<Vec<Header>, String> {
        let key = self.take_key(payload, own)?;
        let mut headers: Vec<Header> =
            self.policies.iter().map(|it| (it.key_header.clone(), Some(key.clone()))).collect();
        if self.args.tombstones {
            headers.extend(self.policies.iter().map(|it| (it.tombstone_header.clone(), None)));
        }
        headers.dedup();
        Ok(headers)
    }

    fn take_key(&self, payload: &mut Vec<u8>, own: Option<&[Header]>) -> Result<Vec<u8>, String> {
        if let Some(key) = &self.args.record_key {
            return Ok(key.clone().into_bytes());
        }
        if let Some(separator) = &self.args.key_separator {
            let at = payload.windows(separator.len()).position(|part| part == separator.as_bytes());
            let at = at.ok_or_else(|| format!("it has no {separator:?}: write KEY{separator}VALUE"))?;
            let key = payload[..at].to_vec();
            payload.drain(..at + separator.len());
            return Ok(key);
        }
        let line = std::mem::take(payload);
        let Some(own) = own else { return Ok(line) };
        let header = &self.policies[0].key_header;
        let key = own.iter().rfind(|(name, _)| name == header).and_then(|(_, key)| key.clone());
        key.ok_or_else(|| format!("it has no key in the header {header:?}: add one, or give one key a line as text"))
    }
}
