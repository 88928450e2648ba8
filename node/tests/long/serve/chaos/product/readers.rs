//! Reads through each port, and their comparison with the model.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Instant;

use flexlog_client::{Event, FeedOptions, NextOutcome, SeqNum};
use flexlog_testkit::{Seeded, text};
use kafka_protocol::records::RecordBatchDecoder;
use serde_json::Value;

use super::cluster::kafka_result;
use super::features::Feature;
use super::model::{Observation, Place};
use super::records::{Item, TAGS, is_json_marker, is_marker, tag};
use super::{Color, Round, describe, one_in, pick};
use crate::kafka::client::{EARLIEST, LATEST, fetch_request, list_offsets_request};

/// Larger colors are mostly read natively, which costs least.
pub const SMALL_BYTES: usize = 3 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reader {
    Feed,
    Command,
    Pages,
    PagesBackwards,
    Kafka,
    CommittedFeed,
    CommittedKafka,
}

impl Reader {
    fn is_committed(self) -> bool {
        matches!(self, Self::CommittedFeed | Self::CommittedKafka)
    }
}

pub const READERS: [Reader; 7] = [
    Reader::Feed,
    Reader::Command,
    Reader::Pages,
    Reader::PagesBackwards,
    Reader::Kafka,
    Reader::CommittedFeed,
    Reader::CommittedKafka,
];

#[derive(Debug)]
pub struct Read {
    pub reader: Reader,
    pub tag: Option<&'static str>,
    /// Only for a feed.
    pub from: SeqNum,
}

impl Read {
    pub fn all(reader: Reader) -> Self {
        Self { reader, tag: None, from: SeqNum::MIN }
    }

    pub fn draw(color: &Color, random: &mut Seeded) -> Self {
        let reader = pick(random, &READERS);
        if !one_in(random, 4) && color.model().bytes() > SMALL_BYTES {
            return Self::all(if reader.is_committed() { Reader::CommittedFeed } else { Reader::Feed });
        }
        let has_tag = !matches!(reader, Reader::Kafka | Reader::CommittedKafka) && one_in(random, 4);
        Self { tag: has_tag.then(|| pick(random, &TAGS)), ..Self::all(reader) }
    }
}

pub fn number(value: &Value) -> Option<SeqNum> {
    value.as_str().map(|number| number.parse().unwrap())
}

/// What a reader has got so far.
struct Output<'a> {
    records: Vec<(Place, Item)>,
    trimmed: Option<SeqNum>,
    after_first: &'a mut dyn FnMut(),
    /// The previous release shows markers to a reader of open transactions.
    skips_markers: bool,
}

impl Output<'_> {
    fn push(&mut self, place: Place, item: Item) {
        self.records.push((place, item));
        if self.records.len() == 1 {
            (self.after_first)();
        }
    }

    /// Takes a record or a trim point.
    fn push_json(&mut self, line: &Value) {
        self.trimmed = self.trimmed.max(number(&line["trimmed"]));
        if let Some(number) = number(&line["number"]) {
            if is_json_marker(line) {
                return self.skip_marker(number);
            }
            self.push(Place::Number(number), Item::from_json(line));
        }
    }

    fn skip_marker(&self, number: SeqNum) {
        assert!(self.skips_markers, "a reader gets the marker {number}");
    }
}

impl Round<'_> {
    pub fn check(&self, color: &Color, read: &Read) {
        self.cluster.retry("a read", || self.try_check(color, read, &mut || ()));
    }

    /// Reads a color and its statistics, and calls `after_first` after the first record. Returns an error if the
    /// product reports one, and panics if its answer is wrong.
    pub fn try_check(&self, color: &Color, read: &Read, after_first: &mut dyn FnMut()) -> Result<(), String> {
        let cluster = &self.cluster;
        let (settled, began) = (cluster.settled(), Instant::now());
        // A consumer of Kafka chooses its own end.
        let has_all_keys = match read.reader {
            Reader::Feed | Reader::CommittedFeed | Reader::Command | Reader::Pages => true,
            Reader::PagesBackwards | Reader::Kafka | Reader::CommittedKafka => false,
        };
        let was_wide = color.log.color().is_wide();
        let stats = cluster.block_on(color.log.stats()).map_err(describe)?;
        let is_wide = was_wide || color.log.color().is_wide();
        let skips_markers = self.cluster.previous.is_some() && !read.reader.is_committed();
        let mut output = Output { records: Vec::new(), trimmed: None, after_first, skips_markers };
        let outcome = match read.reader {
            Reader::Feed | Reader::CommittedFeed => self.read_feed(color, read, &mut output),
            Reader::Command => self.read_command(color, read, &mut output),
            Reader::Pages | Reader::PagesBackwards => self.read_pages(color, read, &mut output),
            Reader::Kafka | Reader::CommittedKafka => self.read_kafka(color, read, &mut output),
        };
        let Output { records, trimmed, .. } = output;
        let ends = [records.first(), records.last()].map(|record| record.map(|(place, _)| place));
        let (name, count, time) = (color.name, records.len(), began.elapsed());
        cluster
            .note(format!("{name}: {read:?} gets {count} in {time:.1?}, {ends:?}, trimmed {trimmed:?}: {outcome:?}"));
        outcome?;

        // A reader of a tag may have met the trim point of that tag instead. Retention may have overtaken any reader.
        let mut trimmed = if read.tag.is_some() { None } else { trimmed };
        if let NextOutcome::Trimmed { point } = cluster.block_on(color.log.read_next(SeqNum::MIN)).map_err(describe)? {
            trimmed = trimmed.max(Some(point));
        }
        let mut model = color.model();
        if let Some(point) = trimmed {
            model.check_trim(point);
        }
        let is_whole_table = has_all_keys && read.tag.is_none() && read.from == SeqNum::MIN;
        let (from, is_committed) = (read.from, read.reader.is_committed());
        model.check_read(&Observation { began, settled, from, tag: read.tag, is_whole_table, is_committed, records });
        model.check_stats(began, is_wide, stats.count as usize, stats.bytes as usize);
        if read.tag.is_some() && count > 0 {
            color.set(Feature::Tags, true);
        }
        Ok(())
    }

    fn read_feed(&self, color: &Color, read: &Read, output: &mut Output<'_>) -> Result<(), String> {
        let mut options = FeedOptions::from(read.from);
        if let Some(name) = read.tag {
            options = options.tag(tag(name));
        }
        let log = if read.reader.is_committed() { color.log.committed() } else { color.log.clone() };
        let mut feed = self.cluster.block_on(log.feed(options)).map_err(describe)?;
        loop {
            match self.cluster.block_on(feed.next()).map_err(describe)? {
                Event::Record { number, record } if is_marker(&record) => output.skip_marker(number),
                Event::Record { number, record } => output.push(Place::Number(number), Item::from_native(&record)),
                Event::Trimmed { point } => output.trimmed = Some(point),
                Event::Progress { .. } => return Ok(()),
            }
        }
    }

    fn read_command(&self, color: &Color, read: &Read, output: &mut Output<'_>) -> Result<(), String> {
        let mut command =
            self.cluster.command(&["read", color.name, "--json", "--text", "--uncommitted", "--skip-trimmed"]);
        command.args(read.tag.map(|tag| format!("--tag={tag}")));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            output.push_json(&line.unwrap().parse().unwrap());
        }
        let ended = child.wait_with_output().unwrap();
        if ended.status.success() { Ok(()) } else { Err(text(&ended.stderr)) }
    }

    fn read_pages(&self, color: &Color, read: &Read, output: &mut Output<'_>) -> Result<(), String> {
        let is_backwards = read.reader == Reader::PagesBackwards;
        let (size, bound, link) = if is_backwards { ("last", "to", "previous") } else { ("limit", "from", "next") };
        let tag = read.tag.map(|tag| format!("&tag={tag}")).unwrap_or_default();
        let (http, mut position) = (self.cluster.http()?, String::new());
        loop {
            let line = format!("GET /v1/colors/{}/records?{size}=100{tag}{position}", color.name);
            let page = match http.call(&format!("{line}&uncommitted=true"), "", "").map_err(describe) {
                // The previous release reads open transactions by default.
                Err(why) if self.cluster.previous.is_some() && why.contains("unknown parameter 'uncommitted'") => {
                    http.call(&line, "", "").map_err(describe)?
                }
                page => page?,
            };
            let (records, earlier) = (page["records"].as_array().unwrap(), output.records.len());
            for line in records.iter().chain([&page]) {
                output.push_json(line);
            }
            if is_backwards {
                output.records.rotate_left(earlier);
            }
            if page["more"] == false {
                return Ok(());
            }
            position = format!("&{bound}={}", number(&page[link]).expect("a link to the further page"));
        }
    }

    fn read_kafka(&self, color: &Color, read: &Read, output: &mut Output<'_>) -> Result<(), String> {
        let mut kafka = self.cluster.kafka(color.name, false)?;
        let isolation = i8::from(read.reader.is_committed());
        let mut offset = |which| {
            let request = list_offsets_request(color.name, which).with_isolation_level(isolation);
            let response = kafka.try_call(7, &request).ok_or("no response")?;
            let partition = &response.topics[0].partitions[0];
            kafka_result(partition.error_code, partition.offset)
        };
        let (mut next, end) = (offset(EARLIEST)?, offset(LATEST)?);
        while next < end {
            let from = next;
            let request = fetch_request(color.name, from).with_max_wait_ms(10_000).with_isolation_level(isolation);
            let response = kafka.try_call(12, &request).ok_or("no response")?;
            let partition = &response.responses[0].partitions[0];
            let mut bytes = kafka_result(partition.error_code, partition.records.clone().unwrap_or_default())?;
            for record in RecordBatchDecoder::decode_all(&mut bytes).unwrap().iter().flat_map(|batch| &batch.records) {
                next = next.max(record.offset + 1);
                if !record.control && record.offset >= from {
                    output.push(Place::Offset(record.offset), Item::from_kafka(record));
                }
            }
            if next == from {
                return Err(format!("no progress at the offset {from} of {end}"));
            }
        }
        Ok(())
    }
}
