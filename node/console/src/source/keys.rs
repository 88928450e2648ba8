//! The options of `flexlog append` that give keys to the records of a compacted color.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use flexlog_client::Log;
use flexlog_protocol::Compaction;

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
    /// For a compacted color: each line is a key to delete.
    #[arg(long)]
    tombstones: bool,
}

/// Where records get their keys, and the names of the headers for them.
pub(crate) struct Keys {
    args: KeyArgs,
    policy: Compaction,
}

impl Keys {
    /// `None` if no option asks for keys. `log` is the color, if it exists.
    pub(crate) async fn new(args: &KeyArgs, log: Option<&Log>) -> Result<Option<Self>, Stop> {
        if args.record_key.is_none() && args.key_separator.is_none() && !args.tombstones {
            return Ok(None);
        }
        let policy = match log {
            Some(log) => log.compaction().await?,
            None => None,
        };
        if policy.is_none() {
            note("the color is not compacted, so all records stay: run `flexlog color set COLOR --compact`");
        }
        Ok(Some(Self { args: args.clone(), policy: policy.unwrap_or_default() }))
    }

    /// The headers for a line. A key in it is taken out, which leaves the payload.
    pub(super) fn take(&self, line: &mut Vec<u8>) -> Result<Vec<Header>, String> {
        let header = |key| (self.policy.key_header.clone(), Some(key));
        if let Some(key) = &self.args.record_key {
            return Ok(vec![header(key.clone().into_bytes())]);
        }
        let Some(separator) = &self.args.key_separator else {
            return Ok(vec![header(std::mem::take(line)), (self.policy.tombstone_header.clone(), None)]);
        };
        let at = line.windows(separator.len()).position(|part| part == separator.as_bytes());
        let at = at.ok_or_else(|| format!("it has no {separator:?}: write KEY{separator}VALUE"))?;
        let key = line[..at].to_vec();
        line.drain(..at + separator.len());
        Ok(vec![header(key)])
    }
}
