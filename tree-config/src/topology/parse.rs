//! Parses a topology file and validates each part; [`super::check`] validates the parts against each other.
//!
//! An invalid part is reported and replaced by an empty name or the id 0, or omitted, so that the other rules can still
//! be checked. A topology with such a part is never returned.

use core::net::Ipv4Addr;
use std::path::Path;

use flexlog_protocol::{ReplicaId, ShardId, limits};
use flexlog_text::amount::{bytes, memory};
use flexlog_text::spelling::nearest;
use toml::de::DeTable;

use super::check::check;
use super::reader::{Report, Section};
use super::voters::voters;
use super::{
    DEFAULT_DATA, DEFAULT_DETECT_MS, DEFAULT_REPLICA_TIMEOUT_MS, DETECT_MS, Device, MAX_LINGER_MICROS, MAX_STANDBYS,
    MetadataPlace, Problems, REPLICA_TIMEOUT_MS, Replica, Sequencer, Shard, Storage, Topology, Transport,
};
use crate::access::AccessMode;
use crate::record::{MAX_ADDRESS_BYTES, MAX_POSITION_NAME_BYTES, is_word};

const FILE_KEYS: &[&str] = &[
    "cluster",
    "transport",
    "access",
    "data",
    "certificates",
    "metadata",
    "failover",
    "storage",
    "sequencer",
    "shard",
    "revision",
];
/// The longest prefix of keys in etcd.
pub(crate) const MAX_PREFIX_BYTES: usize = 255;
const METADATA_KEYS: &[&str] = &["backend", "endpoints", "prefix", "voters"];
pub(super) const STORAGE_KEYS: &[&str] =
    &["area_limit", "segment", "device", "high_mark", "cache", "aux", "ssd", "archive", "ssd_limit", "scrub_mib_s"];
const ARCHIVE: &str = "\"s3://bucket/prefix\"";
const FAILOVER_KEYS: &[&str] = &["detect_ms", "replica_timeout_ms"];
const SEQUENCER_KEYS: &[&str] = &["name", "parent", "address", "linger_micros", "standbys"];
const SHARD_KEYS: &[&str] = &["id", "leaf", "min_view", "replica"];
const REPLICA_KEYS: &[&str] = &["id", "address"];

/// The supported segment sizes, in bytes.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 8 << 20..=1 << 30;
/// Whether `bytes` is a valid segment size.
#[must_use]
pub fn is_segment(bytes: u64) -> bool {
    SEGMENT_BYTES.contains(&bytes) && bytes.is_multiple_of(4096)
}

/// The maximum size of an area.
const MAX_AREA_BYTES: u64 = 8 << 40;
const ADDRESS_EXAMPLE: &str = "\"127.0.0.1:7400\"";
/// The highest replica id. The cluster's next free id must still fit.
const LAST_REPLICA: u32 = u32::MAX - 1;

/// A sequencer, and where its keys are in the file.
pub(super) type ParsedSequencer<'d> = (Section<'d>, Sequencer);

/// A shard, and where its parts are in the file.
pub(super) struct ParsedShard<'d> {
    pub(super) section: Section<'d>,
    pub(super) shard: Shard,
    /// The sections of its replicas, in order.
    pub(super) replicas: Vec<Section<'d>>,
}

impl Topology {
    /// Parses the text of a file. `file` appears in messages, and is the base of relative folders.
    ///
    /// # Errors
    /// All errors in the file.
    pub fn parse(file: &Path, text: &str) -> Result<Self, Problems> {
        let report = Report::new(text);
        let (document, errors) = DeTable::parse_recoverable(text);
        for error in &errors {
            let line = error.span().map_or(1, |span| report.line_of(&span));
            let hint = misspelled(text.lines().nth(line - 1).unwrap_or_default());
            report.add(line, format!("invalid TOML: {}{hint}", error.message()));
        }
        // After a syntax error, further errors would only be about the parts that were not parsed.
        report.result(file)?;
        let all = Section::open("the file", 1, document.get_ref(), FILE_KEYS, &report);
        let folder = file.parent().unwrap_or(Path::new(""));

        let cluster = all.text("cluster", "\"demo\"");
        if let Some(name) = cluster.filter(|name| !is_word(name)) {
            all.report("cluster", no_word("cluster", name));
        }
        let revision = all.number("revision", (1, i64::MAX.cast_unsigned()), "1");
        let data = folder.join(path(&all, "data", DEFAULT_DATA).unwrap_or(DEFAULT_DATA));
        let section = all.table("metadata", "[metadata]", METADATA_KEYS);
        let metadata = section.as_ref().and_then(|section| metadata(section, cluster.unwrap_or("default")));
        let metadata = metadata.unwrap_or(MetadataPlace::Embedded);
        let storage = storage(&all).unwrap_or_default();
        let failover = all.table("failover", "[failover]", FAILOVER_KEYS);
        let wait = |key, bounds, default: u64| {
            failover.as_ref().and_then(|section| section.number(key, bounds, &default.to_string())).unwrap_or(default)
        };
        let detect_ms = wait("detect_ms", DETECT_MS, DEFAULT_DETECT_MS);
        let replica_timeout_ms = wait("replica_timeout_ms", REPLICA_TIMEOUT_MS, DEFAULT_REPLICA_TIMEOUT_MS);
        let protocol = choice(&all, "transport", &["tcp", "quic", "tls"].map(|name| (name, name))).unwrap_or("tcp");
        let transport = transport(&all, protocol, folder);
        let access = choice(&all, "access", &[("rights", AccessMode::Rights), ("open", AccessMode::Open)]);
        let sequencers: Vec<_> =
            all.tables("sequencer", "[[sequencer]]", SEQUENCER_KEYS).into_iter().map(sequencer).collect();
        let shards: Vec<_> = all.tables("shard", "[[shard]]", SHARD_KEYS).into_iter().map(shard).collect();
        check(&all, &sequencers, &shards);

        report.result(file)?;
        let topology = Self {
            file: file.to_owned(),
            cluster: cluster.map(str::to_owned),
            transport,
            data,
            metadata,
            storage,
            detect_ms,
            replica_timeout_ms,
            is_tls_over_tcp: protocol == "tls",
            revision,
            access,
            voters: Vec::new(),
            sequencers: sequencers.into_iter().map(|(_, sequencer)| sequencer).collect(),
            shards: shards.into_iter().map(|parsed| parsed.shard).collect(),
        };
        let voters = voters(&topology, section.as_ref());
        report.result(file)?;
        Ok(Self { voters, ..topology })
    }
}

/// A hint for a line with a syntax error, if the cause is recognizable. The parser names only the unexpected character.
fn misspelled(line: &str) -> String {
    let is_odd = |c: &char| !c.is_ascii() && (c.is_whitespace() || "“”„‟‘’‚‛«»".contains(*c));
    let (_, value) = line.split_once('=').unwrap_or_default();
    match line.chars().find(is_odd) {
        Some(c) if c.is_whitespace() => {
            format!(
                ". It has a space character that TOML rejects (U+{:04X}), often copied from web pages: retype it",
                u32::from(c)
            )
        }
        Some(c) => format!(". It has the quotation mark {c}, often inserted by word processors: write \""),
        None if value.trim().starts_with(char::is_alphabetic) => ". Text is written in quotes: \"text\"".to_owned(),
        None => String::new(),
    }
}

fn no_word(key: &str, name: &str) -> String {
    format!(
        "invalid {key} '{name}': expected 1 to {MAX_POSITION_NAME_BYTES} letters (a to z), digits, '-' and '_', \
         such as {key} = \"left-1\""
    )
}

/// Reads one of `words`, ignoring case.
fn choice<T: Copy>(section: &Section<'_>, key: &str, words: &[(&str, T)]) -> Option<T> {
    let all = words.iter().map(|(word, _)| format!("{key} = \"{word}\"")).collect::<Vec<_>>().join(" or ");
    let text = section.text(key, &format!("\"{}\"", words.first()?.0))?;
    let found = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(text.trim())).map(|(_, meant)| *meant);
    if found.is_none() {
        let guess = nearest(text, words.iter().map(|(word, _)| *word));
        let guess = guess.map(|guess| format!(" (did you mean {guess}?)")).unwrap_or_default();
        section.report(key, format!("{key} = '{text}' is not known{guess}: write {all}"));
    }
    found
}

/// Reads a non-empty folder name.
fn path<'d>(section: &Section<'d>, key: &str, example: &str) -> Option<&'d str> {
    let example = format!("\"{example}\"");
    let text = section.text(key, &example)?;
    if text.is_empty() {
        section.report(key, format!("{key} is empty: write the name of a folder, {key} = {example}"));
    }
    Some(text)
}

fn transport(all: &Section<'_>, protocol: &str, folder: &Path) -> Transport {
    let directory = all.table("certificates", "[certificates]", &["directory"]).and_then(|section| {
        section.must_have("directory", "\"certs\"");
        path(&section, "directory", "certs")
    });
    if protocol == "tcp" {
        return Transport::Tcp;
    }
    if !all.has("certificates") {
        all.report(
            "transport",
            format!(
                "transport = \"{protocol}\" needs certificates: write [certificates] with directory = \"certs\", a \
                 folder with ca.pem, and NAME.pem and NAME.key of each process"
            ),
        );
    }
    Transport::Quic { certificates: folder.join(directory.unwrap_or_default()) }
}

/// `None` if the backend is unknown.
fn metadata(section: &Section<'_>, cluster: &str) -> Option<MetadataPlace> {
    let endpoints = section.texts("endpoints", "[\"http://127.0.0.1:2379\"]");
    let prefix = section.text("prefix", "\"flexlog/demo\"");
    // A backend that is not known is reported; its other keys may be right.
    let is_etcd = section.has("backend") && choice(section, "backend", &[("embedded", false), ("etcd", true)])?;
    if !is_etcd {
        for key in ["endpoints", "prefix"].into_iter().filter(|key| section.has(key)) {
            section.report(key, format!("{key} applies only to etcd: write backend = \"etcd\", or leave {key} out"));
        }
        return Some(MetadataPlace::Embedded);
    }
    let example = "endpoints = [\"http://127.0.0.1:2379\"]";
    if !section.has("endpoints") {
        section.report("backend", format!("backend = \"etcd\" needs its servers: write {example}"));
    } else if endpoints.is_empty() && !section.is_reported("endpoints") {
        section.report("endpoints", format!("endpoints names no server: write {example}"));
    }
    for endpoint in &endpoints {
        let server = match (endpoint.strip_prefix("http://"), endpoint.starts_with("https://")) {
            (Some(server), _) => Ok(server),
            (None, true) => Err("TLS to etcd is not supported yet".to_owned()),
            (None, false) => Err("it does not begin with http://".to_owned()),
        };
        if let Err(why) = server.and_then(address) {
            section.report("endpoints", format!("invalid etcd endpoint '{endpoint}', {why}: write {example}"));
        }
    }
    let prefix = prefix.map_or_else(|| format!("flexlog/{cluster}"), str::to_owned);
    if !prefix.split('/').all(is_word) || prefix.len() > MAX_PREFIX_BYTES {
        let message = format!(
            "prefix = '{prefix}' is not a valid key prefix: write words with / between them, at most \
             {MAX_PREFIX_BYTES} bytes, prefix = \"flexlog/demo\""
        );
        section.report("prefix", message);
    }
    Some(MetadataPlace::Etcd { endpoints, prefix })
}

fn storage(all: &Section<'_>) -> Option<Storage> {
    let section = all.table("storage", "[storage]", STORAGE_KEYS)?;
    let devices = [("mmap", Device::Mmap), ("file", Device::File), ("pmem2", Device::Pmem2)];
    let segment = section.size("segment", "\"16MiB\"", bytes);
    if segment.is_some_and(|bytes| !is_segment(bytes)) {
        section.report("segment", "segment must be a multiple of 4KiB from 8MiB to 1GiB: write segment = \"16MiB\"");
    }
    let area_limit = section.size("area_limit", "\"1GiB\"", bytes);
    // Capped, or a huge segment, which was reported, would overflow.
    let segment_bytes = segment.unwrap_or(limits::SEGMENT_BYTES).min(MAX_AREA_BYTES);
    let least = limits::AREA_HEAD_BYTES + limits::MIN_AREA_SEGMENTS * segment_bytes;
    if area_limit.is_some_and(|bytes| !(least..=MAX_AREA_BYTES).contains(&bytes)) {
        let (count, mib) = (limits::MIN_AREA_SEGMENTS, least.div_ceil(1 << 20));
        let message = format!(
            "area_limit must be from {mib}MiB, enough for {count} segments, to 8TiB: write \
             area_limit = \"1GiB\""
        );
        section.report("area_limit", message);
    }
    let (ssd, archive) = (section.flag("ssd"), section.text("archive", ARCHIVE));
    // Unlike `data`, this is not relative to the file: the archive must still be found if the file moves.
    if archive.is_some_and(|archive| !["s3://", "gs://", "az://", "/"].iter().any(|start| archive.starts_with(start))) {
        section.report("archive", format!("archive must be a bucket or an absolute path: write archive = {ARCHIVE}"));
    } else if archive.is_some() && ssd == Some(false) {
        section.report("archive", "only SSD files move to an archive: write ssd = true, or remove archive");
    } else if section.has("ssd_limit") && !section.has("archive") {
        section.report("ssd_limit", format!("ssd_limit needs an archive for the excess: write archive = {ARCHIVE}"));
    }
    Some(Storage {
        area_limit,
        segment,
        device: choice(&section, "device", &devices),
        high_mark: section.number("high_mark", (1, 99), "75"),
        cache: section.size("cache", "\"64MiB\"", memory),
        aux: section.size("aux", "\"8MiB\"", memory),
        ssd,
        archive: archive.map(str::to_owned),
        ssd_limit: section.size("ssd_limit", "\"10GiB\"", bytes),
        scrub_mib_s: section.number("scrub_mib_s", (0, 100_000), "8"),
    })
}

fn sequencer(section: Section<'_>) -> ParsedSequencer<'_> {
    let given = section.required_text("name", "\"root\"");
    if let Some(name) = given.filter(|name| !is_word(name)) {
        section.report("name", no_word("name", name));
    } else if let Some((name, process)) = given.zip(given.and_then(reserved_for)) {
        let message = format!("name = '{name}' is reserved for the folder of a {process}: write another name");
        section.report("name", message);
    }
    let name = given.unwrap_or_default();
    // An invalid parent still counts, so that its child is not taken for the root.
    let parent = section.text("parent", "\"root\"").or_else(|| section.has("parent").then_some(""));
    let sequencer = Sequencer {
        line: section.line,
        name: name.to_owned(),
        parent: parent.map(str::to_owned),
        address: listen_address(&section),
        standbys: standbys(&section, name),
        linger_micros: section.number("linger_micros", (0, MAX_LINGER_MICROS), "50").unwrap_or(0),
    };
    (section, sequencer)
}

/// The kind of process whose folders have names of this form.
fn reserved_for(name: &str) -> Option<&'static str> {
    let (stem, _) = name.rsplit_once('-').filter(|(_, number)| number.bytes().all(|b| b.is_ascii_digit()))?;
    if stem == "replica" { Some("replica") } else { stem.ends_with("-standby").then_some("standby") }
}

/// Where the standbys of a sequencer listen.
fn standbys(section: &Section<'_>, name: &str) -> Vec<String> {
    let example = format!("[{ADDRESS_EXAMPLE}]");
    let standbys = section.texts("standbys", &example);
    for text in &standbys {
        if let Err(why) = address(text) {
            section
                .report("standbys", format!("standbys: invalid address '{text}', {why}: write standbys = {example}"));
        }
    }
    if standbys.len() > MAX_STANDBYS {
        let message = format!("standbys names {}, but the limit is {MAX_STANDBYS}: remove some", standbys.len());
        section.report("standbys", message);
    }
    let longest = MAX_POSITION_NAME_BYTES - Topology::standby_name("", MAX_STANDBYS).len();
    if !standbys.is_empty() && is_word(name) && name.len() > longest {
        let message = format!(
            "name = '{name}' is too long for a sequencer with standbys: write at most {longest} letters and digits"
        );
        section.report("name", message);
    }
    standbys
}

fn shard(section: Section<'_>) -> ParsedShard<'_> {
    let id = |section: &Section<'_>, last: u32| {
        section.must_have("id", "1");
        section.number("id", (1, last), "1").unwrap_or(0)
    };
    let replica =
        |of: &Section<'_>| Replica { line: of.line, id: ReplicaId(id(of, LAST_REPLICA)), address: listen_address(of) };
    let replicas = section.tables("replica", "[[shard.replica]]", REPLICA_KEYS);
    let shard = Shard {
        line: section.line,
        id: ShardId(id(&section, u32::MAX)),
        leaf: section.required_text("leaf", "\"left\"").unwrap_or_default().to_owned(),
        // `check` reports a value above the number of replicas.
        min_view: section.number("min_view", (1, u32::MAX), "2").unwrap_or(replicas.len().min(2) as u32),
        replicas: replicas.iter().map(replica).collect(),
    };
    ParsedShard { section, shard, replicas }
}

/// Where a process listens.
fn listen_address(section: &Section<'_>) -> String {
    let Some(text) = section.required_text("address", ADDRESS_EXAMPLE) else { return String::new() };
    let Err(why) = address(text) else { return text.to_owned() };
    section.report("address", format!("invalid address '{text}', {why}: write address = {ADDRESS_EXAMPLE}"));
    String::new()
}

/// Checks that `text` is `host:port`.
fn address(text: &str) -> Result<(), String> {
    if text.len() > MAX_ADDRESS_BYTES {
        return Err(format!("it has more than {MAX_ADDRESS_BYTES} bytes"));
    }
    let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
    let is_host = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
        Some(inner) => {
            inner.is_some_and(|ip| ip.contains(':') && ip.bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b)))
        }
        // A host that looks like an IPv4 address must be a valid one.
        None if host.split('.').count() == 4 && host.bytes().all(|b| b.is_ascii_digit() || b == b'.') => {
            host.parse::<Ipv4Addr>().is_ok()
        }
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    if !is_host {
        return Err(format!("'{host}' is not a valid host (an IPv6 address is written in brackets)"));
    }
    let digits = !port.starts_with('0') && port.bytes().all(|b| b.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(_) if digits => Ok(()),
        _ => Err(format!("the port '{port}' is not a number from 1 to 65535")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for good in ["127.0.0.1:7400", "node-1.example:1", "localhost:65535", "[::1]:7400", "[fe80::1]:80"] {
            assert_eq!(address(good), Ok(()), "{good}");
        }
        for (bad, says) in [
            ("", "no port"),
            ("host", "no port"),
            (":7400", "'' is not a valid host"),
            ("a b:1", "'a b' is not a valid host"),
            ("256.0.0.1:1", "'256.0.0.1' is not a valid host"),
            ("::1:7400", "brackets"),
            ("[::1:7400", "not a valid host"),
            ("[a]:1", "not a valid host"),
            ("http://a:1", "not a valid host"),
            ("a:", "the port '' is not a number"),
            ("a:0", "port '0'"),
            ("a:080", "port '080'"),
            ("a:+1", "port '+1'"),
            ("a:65536", "port '65536'"),
        ] {
            let why = address(bad).unwrap_err();
            assert!(why.contains(says), "{bad}: {why}");
        }
        assert!(address(&format!("{}:1", "a".repeat(255))).is_err());
    }
}
