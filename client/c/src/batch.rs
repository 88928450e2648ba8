//! [`Batch`]: the records and conditions of one append.

use std::time::{Duration, SystemTime};

use flexlog_client::{Bytes, Condition, Record, SeqNum, Tag};

use crate::error::Error;

/// The records and conditions of one append. One thread at a time may change it.
#[derive(Default)]
pub struct Batch {
    drafts: Vec<Draft>,
    conditions: Vec<Condition>,
    /// The first error of a change. The append reports it, so that the caller checks only one result.
    error: Option<Error>,
}

/// A record that may still get tags, headers and a time.
struct Draft {
    payload: Bytes,
    tags: Vec<Tag>,
    headers: Vec<(String, Option<Bytes>)>,
    time: Option<SystemTime>,
}

impl Draft {
    fn record(&self) -> Result<Record, Error> {
        let mut record = Record::with_tags(self.payload.clone(), self.tags.clone())?;
        if let Some(time) = self.time {
            record = record.with_time(time);
        }
        if self.headers.is_empty() {
            return Ok(record);
        }
        Ok(record.with_headers(self.headers.iter().map(|(name, value)| (name, value.as_ref())))?)
    }
}

impl Batch {
    pub(crate) fn fail(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    pub(crate) fn add(&mut self, payload: Bytes) {
        self.drafts.push(Draft { payload, tags: Vec::new(), headers: Vec::new(), time: None });
    }

    pub(crate) fn tag(&mut self, tag: Tag) -> Result<(), Error> {
        let no_record = || Error::invalid("the batch has no record to tag: call flexlog_batch_add first");
        self.drafts.last_mut().ok_or_else(no_record)?.tags.push(tag);
        Ok(())
    }

    pub(crate) fn header(&mut self, name: &[u8], value: Option<Bytes>) -> Result<(), Error> {
        let name = str::from_utf8(name).map_err(|_| Error::invalid("the name of a header is not UTF-8: convert it"))?;
        let no_record = || Error::invalid("the batch has no record for the header: call flexlog_batch_add first");
        self.drafts.last_mut().ok_or_else(no_record)?.headers.push((name.to_owned(), value));
        Ok(())
    }

    pub(crate) fn time(&mut self, nanos: u64) -> Result<(), Error> {
        let no_record = || Error::invalid("the batch has no record for the time: call flexlog_batch_add first");
        self.drafts.last_mut().ok_or_else(no_record)?.time = Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos));
        Ok(())
    }

    /// No record has the number 0, so it stands for a tag without records.
    pub(crate) fn require_last(&mut self, tag: Tag, last: SeqNum) {
        self.conditions.push(Condition::Tag { tag, last: (last != SeqNum::MIN).then_some(last) });
    }

    pub(crate) fn require_tail(&mut self, tail: SeqNum) {
        self.conditions.push(Condition::Tail(tail));
    }

    /// The records, which share the batch's bytes.
    pub(crate) fn records(&self) -> Result<Vec<Record>, Error> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.drafts.iter().map(Draft::record).collect()
    }

    pub(crate) fn conditions(&self) -> &[Condition] {
        &self.conditions
    }
}
