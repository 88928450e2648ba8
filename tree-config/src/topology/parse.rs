//! From the text of a topology file to its parts, each judged alone; [`super::check`] judges them together.
//!
//! A part that cannot be read is reported and left empty (a name), 0 (an id) or out, so that all other rules can be checked
//! all the same. A topology with such a part is never returned.

use core::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use flexlog_protocol::{ReplicaId, ShardId, limits};
use toml::de::DeTable;

use super::check::check;
use super::reader::{Report, Section};
use super::{
    DEFAULT_DATA, DEFAULT_DETECT_MS, DEFAULT_REPLICA_TIMEOUT_MS, DETECT_MS, Device, MAX_LINGER_MICROS, MAX_STANDBYS,
    MetadataPlace, Problems, REPLICA_TIMEOUT_MS, Replica, Sequencer, Shard, Storage, Topology, Transport,
};
use crate::amount::{bytes, memory};
use crate::nearest::nearest;
use crate::record::{MAX_ADDRESS_BYTES, MAX_POSITION_NAME_BYTES, is_word};

const FILE_KEYS: &[&str] =
    &["cluster", "transport", "data", "certificates", "metadata", "failover", "storage", "sequencer", "shard"];
/// The longest prefix of keys in etcd.
pub(crate) const MAX_PREFIX_BYTES: usize = 255;
const METADATA_KEYS: &[&str] = &["backend", "endpoints", "prefix"];
pub(super) const STORAGE_KEYS: &[&str] =
    &["area_limit", "segment", "device", "high_mark", "cache", "aux", "ssd", "scrub_mib_s"];
const FAILOVER_KEYS: &[&str] = &["detect_ms", "replica_timeout_ms"];
const SEQUENCER_KEYS: &[&str] = &["name", "parent", "address", "linger_micros", "standbys"];
const SHARD_KEYS: &[&str] = &["id", "leaf", "min_view", "replica"];
const REPLICA_KEYS: &[&str] = &["id", "address"];

/// The smallest and the largest segment of an area, in bytes: what processes take.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 8 << 20..=1 << 30;
/// Whether segments can have so many bytes.
#[must_use]
pub fn is_segment(bytes: u64) -> bool {
    SEGMENT_BYTES.contains(&bytes) && bytes.is_multiple_of(4096)
}

/// The most that an area has.
const MAX_AREA_BYTES: u64 = 8 << 40;
const ADDRESS_EXAMPLE: &str = "\"127.0.0.1:7400\"";
/// The next replica of the cluster must have a number too.
const LAST_REPLICA: u64 = u32::MAX as u64 - 1;

/// A shard, and where its parts are in the file.
pub(super) struct ParsedShard<'d> {
    pub(super) section: Section<'d>,
    pub(super) shard: Shard,
    /// Of its replicas, in their order.
    pub(super) replicas: Vec<Section<'d>>,
}

pub(super) fn parse(file: &Path, text: &str) -> Result<Topology, Problems> {
    let mut report = Report::new(text);
    let (document, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        let line = error.span().map_or(1, |span| report.line_of(&span));
        let hint = misspelled(text.lines().nth(line - 1).unwrap_or_default());
        report.add(line, format!("this is no TOML: {}{hint}", error.message()));
    }
    // What else is said of a file that is torn would be about what is not in it.
    if !errors.is_empty() {
        return Err(problems(file, report));
    }
    let all = Section::open("the file", 1, document.get_ref(), FILE_KEYS, &mut report);
    let folder = file.parent().unwrap_or(Path::new(""));

    let cluster = all.text("cluster", "\"demo\"", &mut report).map(str::to_owned);
    if let Some(name) = cluster.as_deref().filter(|name| !is_word(name)) {
        report.add(all.line_of("cluster"), no_word("cluster", name));
    }
    let data = path(&all, "data", DEFAULT_DATA, &mut report).unwrap_or_else(|| DEFAULT_DATA.into());
    let metadata = metadata(&all, cluster.as_deref().unwrap_or("default"), &mut report);
    let storage = storage(&all, &mut report);
    let failover = all.table("failover", "[failover]", FAILOVER_KEYS, &mut report);
    let mut wait =
        |key, bounds, example| failover.as_ref().and_then(|section| section.number(key, bounds, example, &mut report));
    let detect_ms = wait("detect_ms", DETECT_MS, "300");
    let replica_timeout_ms = wait("replica_timeout_ms", REPLICA_TIMEOUT_MS, "1000");
    let transport = transport(&all, folder, &mut report);

    let sequencers: Vec<(Section<'_>, Sequencer)> = all
        .tables("sequencer", "[[sequencer]]", SEQUENCER_KEYS, &mut report)
        .into_iter()
        .map(|section| {
            let sequencer = sequencer(&section, &mut report);
            (section, sequencer)
        })
        .collect();
    let shards: Vec<ParsedShard<'_>> = all
        .tables("shard", "[[shard]]", SHARD_KEYS, &mut report)
        .into_iter()
        .map(|section| shard(section, &mut report))
        .collect();
    check(&sequencers, &shards, &metadata, &mut report);

    if !report.problems.is_empty() {
        return Err(problems(file, report));
    }
    Ok(Topology {
        file: file.to_owned(),
        cluster,
        transport,
        data: folder.join(data),
        metadata,
        storage,
        detect_ms: detect_ms.unwrap_or(DEFAULT_DETECT_MS),
        replica_timeout_ms: replica_timeout_ms.unwrap_or(DEFAULT_REPLICA_TIMEOUT_MS),
        sequencers: sequencers.into_iter().map(|(_, sequencer)| sequencer).collect(),
        shards: shards.into_iter().map(|parsed| parsed.shard).collect(),
    })
}

fn problems(file: &Path, report: Report) -> Problems {
    let mut problems = report.problems;
    problems.sort();
    problems.dedup();
    Problems { file: file.to_owned(), problems }
}

/// What to do about a line that TOML does not know, as far as it shows. The library's own words are about the character that
/// it did not expect.
fn misspelled(line: &str) -> String {
    let is_odd = |c: &char| !c.is_ascii() && (c.is_whitespace() || "“”„‟‘’‚‛«»".contains(*c));
    let (_, value) = line.split_once('=').unwrap_or_default();
    match line.chars().find(is_odd) {
        Some(c) if c.is_whitespace() => {
            format!(". It has a space that is none to TOML (U+{:04X}), as web pages have: type it again", u32::from(c))
        }
        Some(c) => format!(". It has the quotation mark {c}, as word processors make it: write \""),
        None if value.trim().starts_with(char::is_alphabetic) => ". Text is written in quotes: \"text\"".to_owned(),
        None => String::new(),
    }
}

fn no_word(key: &str, name: &str) -> String {
    format!(
        "{key} = '{name}' is no name: write 1 to {MAX_POSITION_NAME_BYTES} letters (a to z), digits, '-' and '_', such as \
         {key} = \"left-1\""
    )
}

/// One of a few words, in either case.
fn choice<T: Copy>(section: &Section<'_>, key: &str, words: &[(&str, T)], report: &mut Report) -> Option<T> {
    let all = words.iter().map(|(word, _)| format!("{key} = \"{word}\"")).collect::<Vec<_>>().join(" or ");
    let text = section.text(key, &format!("\"{}\"", words.first()?.0), report)?;
    let found = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(text.trim())).map(|(_, meant)| *meant);
    if found.is_none() {
        let guess = nearest(text, words.iter().map(|(word, _)| *word));
        let guess = guess.map(|guess| format!(" (did you mean {guess}?)")).unwrap_or_default();
        report.add(section.line_of(key), format!("{key} = '{text}' is not known{guess}: write {all}"));
    }
    found
}

/// A folder, not the empty text.
fn path(section: &Section<'_>, key: &str, example: &str, report: &mut Report) -> Option<PathBuf> {
    let example = format!("\"{example}\"");
    let text = section.text(key, &example, report)?;
    if text.is_empty() {
        report.add(section.line_of(key), format!("{key} is empty: write the name of a folder, {key} = {example}"));
    }
    Some(text.into())
}

fn transport(all: &Section<'_>, folder: &Path, report: &mut Report) -> Transport {
    #[derive(Clone, Copy)]
    enum Word {
        Tcp,
        Quic,
    }
    let word = choice(all, "transport", &[("tcp", Word::Tcp), ("quic", Word::Quic)], report);
    let section = all.table("certificates", "[certificates]", &["directory"], report);
    if let Some(section) = &section {
        section.must_have("directory", "\"certs\"", report);
    }
    let directory = section.and_then(|section| path(&section, "directory", "certs", report));
    match word {
        None | Some(Word::Tcp) => Transport::Tcp,
        Some(Word::Quic) => {
            if !all.has("certificates") {
                report.add(
                    all.line_of("transport"),
                    "transport = \"quic\" needs certificates: write [certificates] with directory = \"certs\", a folder with \
                     ca.pem, and NAME.pem and NAME.key of each process",
                );
            }
            Transport::Quic { certificates: folder.join(directory.unwrap_or_default()) }
        }
    }
}

fn metadata(all: &Section<'_>, cluster: &str, report: &mut Report) -> MetadataPlace {
    let Some(section) = all.table("metadata", "[metadata]", METADATA_KEYS, report) else {
        return MetadataPlace::Embedded;
    };
    let is_etcd = choice(&section, "backend", &[("embedded", false), ("etcd", true)], report);
    let endpoints = section.texts("endpoints", "[\"http://127.0.0.1:2379\"]", report);
    let prefix = section.text("prefix", "\"flexlog/demo\"", report).map(str::to_owned);
    match is_etcd {
        Some(true) => {}
        Some(false) | None => {
            // A backend that is not known was reported; its other keys may be right.
            for key in ["endpoints", "prefix"].into_iter().filter(|key| section.has(key)) {
                if is_etcd.is_some() || !section.has("backend") {
                    report.add(
                        section.line_of(key),
                        format!("{key} is for etcd alone: write backend = \"etcd\", or leave {key} out"),
                    );
                }
            }
            return MetadataPlace::Embedded;
        }
    }
    let example = "endpoints = [\"http://127.0.0.1:2379\"]";
    if !section.has("endpoints") {
        report.add(section.line_of("backend"), format!("backend = \"etcd\" needs its servers: write {example}"));
    } else if endpoints.is_empty() && !report.problems.iter().any(|p| p.line == section.line_of("endpoints")) {
        report.add(section.line_of("endpoints"), format!("endpoints names no server: write {example}"));
    }
    for endpoint in &endpoints {
        let server = match (endpoint.strip_prefix("http://"), endpoint.starts_with("https://")) {
            (Some(server), _) => Ok(server),
            (None, true) => Err("TLS to etcd is not supported yet".to_owned()),
            (None, false) => Err("it does not begin with http://".to_owned()),
        };
        if let Err(why) = server.and_then(address) {
            let message = format!("endpoint '{endpoint}' is no address of etcd, {why}: write {example}");
            report.add(section.line_of("endpoints"), message);
        }
    }
    let prefix = prefix.unwrap_or_else(|| format!("flexlog/{cluster}"));
    if !prefix.split('/').all(is_word) || prefix.len() > MAX_PREFIX_BYTES {
        report.add(
            section.line_of("prefix"),
            format!(
                "prefix = '{prefix}' cannot begin a key: write words with / between them, at most {MAX_PREFIX_BYTES} bytes, \
                 prefix = \"flexlog/demo\""
            ),
        );
    }
    MetadataPlace::Etcd { endpoints, prefix }
}

fn storage(all: &Section<'_>, report: &mut Report) -> Storage {
    let Some(section) = all.table("storage", "[storage]", STORAGE_KEYS, report) else {
        return Storage::default();
    };
    let devices = [("mmap", Device::Mmap), ("file", Device::File), ("pmem2", Device::Pmem2)];
    let segment = section.size("segment", "\"16MiB\"", report, bytes);
    if segment.is_some_and(|bytes| !is_segment(bytes)) {
        let line = section.line_of("segment");
        report.add(line, "segment must be a multiple of 4KiB from 8MiB to 1GiB: write segment = \"16MiB\"");
    }
    let area_limit = section.size("area_limit", "\"1GiB\"", report, bytes);
    let least = limits::AREA_HEAD_BYTES + limits::MIN_AREA_SEGMENTS * segment.unwrap_or(limits::SEGMENT_BYTES);
    if area_limit.is_some_and(|bytes| !(least..=MAX_AREA_BYTES).contains(&bytes)) {
        let (count, mib) = (limits::MIN_AREA_SEGMENTS, least.div_ceil(1 << 20));
        let message = format!(
            "area_limit must be from {mib}MiB, which have room for {count} segments, to 8TiB: write area_limit = \"1GiB\""
        );
        report.add(section.line_of("area_limit"), message);
    }
    Storage {
        area_limit,
        segment,
        device: choice(&section, "device", &devices, report),
        high_mark: section.number("high_mark", (1, 99), "75", report).and_then(|percent| percent.try_into().ok()),
        cache: section.size("cache", "\"64MiB\"", report, memory),
        aux: section.size("aux", "\"8MiB\"", report, memory),
        ssd: section.flag("ssd", report),
        scrub_mib_s: section.number("scrub_mib_s", (0, 100_000), "8", report).and_then(|rate| rate.try_into().ok()),
    }
}

fn sequencer(section: &Section<'_>, report: &mut Report) -> Sequencer {
    section.must_have("name", "\"root\"", report);
    let name = section.text("name", "\"root\"", report);
    if let Some(name) = name {
        if !is_word(name) {
            report.add(section.line_of("name"), no_word("name", name));
        } else if name.strip_prefix("replica-").is_some_and(|id| id.bytes().all(|b| b.is_ascii_digit())) {
            let message = format!("name = '{name}' is what the folder of a replica is called: write another name");
            report.add(section.line_of("name"), message);
        } else if name.rsplit_once("-standby-").is_some_and(|(_, number)| number.bytes().all(|b| b.is_ascii_digit())) {
            let message = format!("name = '{name}' is what the folder of a standby is called: write another name");
            report.add(section.line_of("name"), message);
        }
    }
    // One that cannot be read is a parent all the same: its child is not the root.
    let parent = section.text("parent", "\"root\"", report).or_else(|| section.has("parent").then_some(""));
    Sequencer {
        line: section.line,
        name: name.unwrap_or_default().to_owned(),
        parent: parent.map(str::to_owned),
        address: listen_address(section, report),
        standbys: standbys(section, name.unwrap_or_default(), report),
        linger_micros: section.number("linger_micros", (0, MAX_LINGER_MICROS), "50", report).unwrap_or(0),
    }
}

/// Where the standbys of a sequencer listen.
fn standbys(section: &Section<'_>, name: &str, report: &mut Report) -> Vec<String> {
    let example = format!("[{ADDRESS_EXAMPLE}]");
    let standbys = section.texts("standbys", &example, report);
    let line = section.line_of("standbys");
    for text in &standbys {
        if let Err(why) = address(text) {
            report.add(line, format!("standbys: '{text}' is no address, {why}: write standbys = {example}"));
        }
    }
    if standbys.len() > MAX_STANDBYS {
        let message = format!("standbys names {}, and there may be {MAX_STANDBYS}: leave some out", standbys.len());
        report.add(line, message);
    }
    let longest = MAX_POSITION_NAME_BYTES - Topology::standby_name("", MAX_STANDBYS).len();
    if !standbys.is_empty() && is_word(name) && name.len() > longest {
        let message =
            format!("name = '{name}' is too long for one with standbys: write at most {longest} letters and digits");
        report.add(section.line_of("name"), message);
    }
    standbys
}

fn shard<'d>(section: Section<'d>, report: &mut Report) -> ParsedShard<'d> {
    section.must_have("id", "1", report);
    section.must_have("leaf", "\"left\"", report);
    let replicas = section.tables("replica", "[[shard.replica]]", REPLICA_KEYS, report);
    let most = u64::from(u32::MAX);
    let members: Vec<Replica> = replicas
        .iter()
        .map(|of| {
            of.must_have("id", "1", report);
            let id = of.number("id", (1, LAST_REPLICA), "1", report);
            let address = listen_address(of, report);
            Replica { line: of.line, id: ReplicaId(id_of(id)), address }
        })
        .collect();
    let shard = Shard {
        line: section.line,
        id: ShardId(id_of(section.number("id", (1, most), "1", report))),
        leaf: section.text("leaf", "\"left\"", report).unwrap_or_default().to_owned(),
        // More than its replicas is reported where they are counted.
        min_view: match section.number("min_view", (1, most), "2", report) {
            None => members.len().min(2) as u32,
            given => id_of(given),
        },
        replicas: members,
    };
    ParsedShard { section, shard, replicas }
}

fn id_of(number: Option<u64>) -> u32 {
    number.and_then(|number| number.try_into().ok()).unwrap_or(0)
}

/// Where a process listens.
fn listen_address(section: &Section<'_>, report: &mut Report) -> String {
    section.must_have("address", ADDRESS_EXAMPLE, report);
    let Some(text) = section.text("address", ADDRESS_EXAMPLE, report) else { return String::new() };
    match address(text) {
        Ok(()) => text.to_owned(),
        Err(why) => {
            let line = section.line_of("address");
            report.add(line, format!("address = '{text}' is no address, {why}: write address = {ADDRESS_EXAMPLE}"));
            String::new()
        }
    }
}

/// Whether a text is `host:port`, and else why not.
fn address(text: &str) -> Result<(), String> {
    if text.len() > MAX_ADDRESS_BYTES {
        return Err(format!("it has more than {MAX_ADDRESS_BYTES} bytes"));
    }
    let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
    let is_host = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
        Some(inner) => {
            inner.is_some_and(|ip| ip.contains(':') && ip.bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b)))
        }
        // What looks like an IPv4 address is one.
        None if host.split('.').count() == 4 && host.bytes().all(|b| b.is_ascii_digit() || b == b'.') => {
            host.parse::<Ipv4Addr>().is_ok()
        }
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    if !is_host {
        return Err(format!("'{host}' is no host (an IPv6 address is written in brackets)"));
    }
    let digits = !port.starts_with('0') && port.bytes().all(|b| b.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(_) if digits => Ok(()),
        _ => Err(format!("the port '{port}' is none from 1 to 65535")),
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
            (":7400", "'' is no host"),
            ("a b:1", "'a b' is no host"),
            ("256.0.0.1:1", "'256.0.0.1' is no host"),
            ("::1:7400", "brackets"),
            ("[::1:7400", "no host"),
            ("[a]:1", "no host"),
            ("http://a:1", "no host"),
            ("a:", "the port '' is none"),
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
