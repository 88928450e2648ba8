//! A request as its route sees it: the caller, the color, the query and the body.
//!
//! Unknown query parameters are refused, so that a misspelled condition cannot become an unconditional append.

use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{FromRequest, FromRequestParts as _, Path, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flexlog_client::{Log, SeqNum, Tag};
use flexlog_service::freeze::Receipt;
use flexlog_service::http::server::Connection;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::caller::Caller;
use crate::problem::{Code, Problem};
use crate::share::{Buffer, Reservation};
use crate::{late, precondition};

/// The UTF-8 byte order mark, which some programs write before text.
pub(crate) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The caller and body of a request that has passed the shared checks.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) caller: Arc<Caller>,
    pub(crate) connection: Arc<Connection>,
    /// The interval between the heartbeats of an idle follower.
    pub(crate) heartbeat: Duration,
    pub(crate) body: Bytes,
    /// The request's slot, unless it is a follower, and the memory reserved for its body.
    pub(crate) _reserved: Arc<(Option<Reservation>, Option<Reservation>)>,
}

pub(crate) struct Call {
    admitted: Admitted,
    pub(crate) receipt: Receipt,
    head: Parts,
    /// The path parameters.
    path: Vec<String>,
}

impl Deref for Call {
    type Target = Admitted;

    fn deref(&self) -> &Admitted {
        &self.admitted
    }
}

impl<S: Sync + Send> FromRequest<S> for Call {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let (mut head, _) = request.into_parts();
        let path = Path::from_request_parts(&mut head, state).await;
        let Path(path) = path.map_err(|_| Problem::bad_request("the path is not UTF-8 when it is percent-decoded"))?;
        let parts = head.extensions.remove().zip(head.extensions.remove());
        let (admitted, receipt) = parts.ok_or_else(|| Problem::new(Code::FAILED, "the route is outside of /v1"))?;
        let call = Self { admitted, receipt, head, path };
        precondition::check(&call, &call.head.method).await?;
        if !call.head.method.is_safe() {
            late::check(&call)?;
        }
        Ok(call)
    }
}

impl Call {
    pub(crate) fn color(&self) -> &str {
        match self.path.first().map_or("", String::as_str) {
            // Clients remove `.` and `..` from a path, even if encoded. No valid name ends with a space.
            dots @ (". " | ".. ") => dots.trim_end(),
            name => name,
        }
    }

    pub(crate) fn number(&self) -> Result<SeqNum, Problem> {
        number("the path", self.path.get(1).map_or("", String::as_str).as_bytes())
    }

    pub(crate) fn header(&self, name: &str) -> Option<&[u8]> {
        self.head.headers.get(name).map(HeaderValue::as_bytes)
    }

    /// Parses the query, and refuses parameters that are not `known`.
    pub(crate) fn query(&self, known: &[&'static str]) -> Result<Query, Problem> {
        let parse = |(name, value): (&str, &str)| {
            let name = known.iter().find(|known| **known == name).ok_or_else(|| {
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                Problem::bad_request(format!("unknown parameter '{name}': this route takes {known}"))
            })?;
            Ok((*name, decode(value)))
        };
        pairs(&self.head.uri).map(parse).collect::<Result<_, _>>().map(Query)
    }

    /// Parses the body as JSON regardless of its Content-Type, since `curl -d` labels everything as a form.
    pub(crate) fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Problem> {
        serde_json::from_slice(self.body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.body))
            .map_err(|error| Problem::bad_request(format!("invalid JSON body for this route: {error}")))
    }

    pub(crate) fn answer(&self, value: &impl Serialize) -> Result<Response, Problem> {
        let mut bytes = serde_json::to_vec(value).map_err(|error| Problem::new(Code::FAILED, error))?;
        bytes.push(b'\n');
        self.answer_with("application/json", bytes)
    }

    pub(crate) fn answer_with(&self, media_type: &'static str, bytes: Vec<u8>) -> Result<Response, Problem> {
        let body = axum::body::Body::from(Buffer::of(bytes, &self.caller.shares.answers)?);
        Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(media_type))], body).into_response())
    }
}

fn pairs(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn decode(value: &str) -> Vec<u8> {
    percent_decode_str(&value.replace('+', " ")).collect()
}

/// Parameters and their values, which may be any bytes.
pub(crate) struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    /// Extracts one parameter before the route is known, and ignores the others.
    pub(crate) fn only(uri: &Uri, name: &'static str) -> Self {
        Self(pairs(uri).filter(|(key, _)| *key == name).map(|(_, value)| (name, decode(value))).collect())
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.0.iter().filter(move |(key, _)| *key == name).map(|(_, value)| value.as_slice())
    }

    fn one(&self, name: &str) -> Result<Option<&[u8]>, Problem> {
        let mut values = self.all(name);
        let first = values.next();
        values.next().map_or(Ok(first), |_| Err(Problem::bad_request(format!("'{name}' is given more than once"))))
    }

    /// Drops a parameter that has its default value. Generated clients send defaults even with a parameter that
    /// excludes them.
    pub(crate) fn without_default(mut self, name: &str, default: usize) -> Self {
        self.0.retain(|(key, value)| *key != name || value != default.to_string().as_bytes());
        self
    }

    /// Refuses a query with more than one of these parameters.
    pub(crate) fn either(&self, names: &[&str]) -> Result<(), Problem> {
        match names.iter().filter(|name| self.all(name).next().is_some()).collect::<Vec<_>>()[..] {
            [one, other, ..] => Err(Problem::bad_request(format!("'{one}' and '{other}' exclude each other"))),
            _ => Ok(()),
        }
    }

    /// Parses a text parameter. If `parse` fails, the error asks the caller to write `what`.
    pub(crate) fn parsed<T>(
        &self,
        name: &str,
        what: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Problem> {
        let parse = |bytes| {
            let wrong =
                || Problem::bad_request(format!("{name} is '{}': write {what}", String::from_utf8_lossy(bytes)));
            std::str::from_utf8(bytes).ok().and_then(parse).ok_or_else(wrong)
        };
        self.one(name)?.map(parse).transpose()
    }

    pub(crate) fn number(&self, name: &str) -> Result<Option<SeqNum>, Problem> {
        self.one(name)?.map(|text| number(name, text)).transpose()
    }

    pub(crate) fn count(&self, name: &str, range: RangeInclusive<usize>) -> Result<Option<usize>, Problem> {
        let what = format!("a count from {} to {}", range.start(), range.end());
        self.parsed(name, &what, |text| text.parse().ok().filter(|count| range.contains(count)))
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool, Problem> {
        Ok(self.optional_flag(name)? == Some(true))
    }

    pub(crate) fn optional_flag(&self, name: &str) -> Result<Option<bool>, Problem> {
        self.parsed(name, "true or false", |text| text.to_ascii_lowercase().parse().ok())
    }

    pub(crate) fn time(&self, name: &str) -> Result<Option<SystemTime>, Problem> {
        self.parsed(name, "a time such as 2026-01-31T12:00:00Z, and the + of an offset as %2B", |text| {
            text.parse::<jiff::Timestamp>().and_then(SystemTime::try_from).ok()
        })
    }

    pub(crate) fn tag(&self) -> Result<Option<Tag>, Problem> {
        self.one("tag")?.map(tag).transpose()
    }

    pub(crate) fn isolation(&self) -> Result<Isolation, Problem> {
        match (self.flag("uncommitted")?, self.optional_flag("committed")?) {
            (true, Some(true)) => Err(Problem::bad_request("'committed' and 'uncommitted' exclude each other")),
            (true, _) | (_, Some(false)) => Ok(Isolation::Uncommitted),
            (false, _) => Ok(Isolation::Committed),
        }
    }
}

/// Which records of Kafka's transactions a request reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    Uncommitted,
    Committed,
}

impl Isolation {
    pub(crate) fn apply(self, log: Log) -> Log {
        match self {
            Self::Uncommitted => log.uncommitted(),
            Self::Committed => log,
        }
    }
}

pub(crate) fn number(place: &str, text: &[u8]) -> Result<SeqNum, Problem> {
    String::from_utf8_lossy(text).parse().map_err(|error| Problem::bad_request(format!("in {place}: {error}")))
}

pub(crate) fn tag(bytes: &[u8]) -> Result<Tag, Problem> {
    if bytes.is_empty() {
        return Err(Problem::bad_request("a tag is empty: is a variable not set?"));
    }
    Ok(Tag::new(bytes.to_vec())?)
}
