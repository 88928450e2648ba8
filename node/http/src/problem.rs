//! Error responses in `application/problem+json` (RFC 9457), each with a code and a next step.

use std::fmt::Display;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flexlog_client::{
    AccessRefusal, AppendError, AppendRefusal, ColorError, ConnectError, Failure, Labels, ReadError, RecordError,
    SeqNum, StatusError, TrimError,
};
use serde_json::{Value, json};

/// The machine-readable kind of a problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Code {
    name: &'static str,
    pub(crate) status: StatusCode,
    /// The default advice, which a problem may override.
    next_step: &'static str,
}

macro_rules! codes {
    ($($constant:ident = $name:literal, $status:ident, $next_step:literal;)+) => {
        impl Code {
            $(pub(crate) const $constant: Self =
                Self { name: $name, status: StatusCode::$status, next_step: $next_step };)+
            pub(crate) const ALL: &[Self] = &[$(Self::$constant),+];
        }
    };
}

codes! {
    BAD_REQUEST = "bad_request", BAD_REQUEST, "Correct the request: /v1/openapi.json describes it.";
    UNAUTHENTICATED = "unauthenticated", UNAUTHORIZED,
        "Send `Authorization: Bearer TOKEN`, with a token from `flexlog token create`.";
    DENIED = "denied", FORBIDDEN, "Use a token that has this right, or have it granted with `flexlog role`.";
    CROSS_ORIGIN = "cross_origin", FORBIDDEN,
        "Start the node with --http-origin ORIGIN, or serve your page and the API from one origin.";
    UNKNOWN_HOST = "unknown_host", FORBIDDEN, "Use localhost or an address, or start the node with --http-host NAME.";
    NO_ROUTE = "no_route", NOT_FOUND, "See /v1/openapi.json for the routes. A slash in a color's name is written %2F.";
    NO_SUCH_COLOR = "no_such_color", NOT_FOUND, "GET /v1/colors lists the colors. An append creates one.";
    HOLE = "hole", NOT_FOUND, "Continue with GET …/records?from=NUMBER, which skips holes.";
    NOT_YET = "not_yet", NOT_FOUND, "Wait for it with GET …/follow?from=NUMBER.";
    METHOD_NOT_ALLOWED = "method_not_allowed", METHOD_NOT_ALLOWED, "Use a method that the header Allow names.";
    BODY_TIMEOUT = "body_timeout", REQUEST_TIMEOUT, "Send the request again, faster or in smaller parts.";
    COLOR_EXISTS = "color_exists", CONFLICT,
        "Use PATCH for its retention, and POST …/labels for labels. For another owner or width, choose another name.";
    BEYOND_TAIL = "beyond_tail", CONFLICT, "Name a number below `tail`.";
    TRIMMED = "trimmed", GONE, "GET …/records begins with the first record that is left.";
    CONDITION_FAILED = "condition_failed", PRECONDITION_FAILED,
        "Read the newer records, then append again on the condition that holds now.";
    TOO_LARGE = "too_large", PAYLOAD_TOO_LARGE,
        "Split it: a record has up to 1 MiB with its headers, and an append up to 4096 records and 4 MiB.";
    UNSUPPORTED_ENCODING = "unsupported_encoding", UNSUPPORTED_MEDIA_TYPE, "Send it uncompressed, or with gzip.";
    KEY_REUSED = "key_reused", UNPROCESSABLE_ENTITY,
        "Use a new Idempotency-Key for each append, and the same one only for its retries.";
    UNSUPPORTED = "unsupported", UNPROCESSABLE_ENTITY, "Omit the option, or use a color and nodes that support it.";
    OVER_LIMIT = "over_limit", TOO_MANY_REQUESTS, "Wait, and try again with less at once.";
    FAILED = "failed", INTERNAL_SERVER_ERROR, "See `flexlog status` and the node's log.";
    UNAVAILABLE = "unavailable", SERVICE_UNAVAILABLE,
        "Try again, here or at another node. If it persists, see `flexlog status`.";
    TIMEOUT = "timeout", GATEWAY_TIMEOUT, "Try again, here or at another node. If it persists, see `flexlog status`.";
    FULL = "full", INSUFFICIENT_STORAGE, "Trim colors, or give the replicas more space: `flexlog status` says where.";
}

/// The reason why a request failed.
#[derive(Clone, Debug)]
pub struct Problem {
    pub(crate) code: Code,
    detail: String,
    pub(crate) is_retryable: bool,
    pub(crate) is_outcome_unknown: bool,
    /// An extra field of the response: its name and value.
    extra: Option<Box<(&'static str, Value)>>,
    progress: Option<Progress>,
}

/// How far a request with several records got.
#[derive(Clone, Copy, Debug)]
enum Progress {
    /// The record at this position, counted from 1, was refused. Nothing was appended.
    Refused(u32),
    /// This many records of a split request are in the log.
    Appended(u32),
}

impl Problem {
    pub(crate) fn new(code: Code, detail: impl Display) -> Self {
        let is_retryable = [Code::BODY_TIMEOUT, Code::OVER_LIMIT, Code::UNAVAILABLE, Code::TIMEOUT].contains(&code);
        Self { code, detail: detail.to_string(), is_retryable, is_outcome_unknown: false, extra: None, progress: None }
    }

    /// A retryable problem with status 503: the log is currently unreachable.
    pub fn unavailable(detail: impl Display) -> Self {
        Self::new(Code::UNAVAILABLE, detail)
    }

    /// What went wrong, without the next step.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.detail
    }

    pub(crate) fn unauthenticated(detail: impl Display) -> Self {
        Self::new(Code::UNAUTHENTICATED, detail)
    }

    fn refused(refusal: AccessRefusal, detail: impl Display) -> Self {
        match refusal {
            AccessRefusal::Unauthenticated => Self::unauthenticated(detail),
            AccessRefusal::OverLimit => Self::new(Code::OVER_LIMIT, detail),
            _ => Self::new(Code::DENIED, detail),
        }
    }

    pub(crate) fn bad_request(detail: impl Display) -> Self {
        Self::new(Code::BAD_REQUEST, detail)
    }

    pub(crate) fn next_step(self, next_step: &'static str) -> Self {
        Self { code: Code { next_step, ..self.code }, ..self }
    }

    pub(crate) fn with(self, field: &'static str, number: SeqNum) -> Self {
        Self { extra: Some(Box::new((field, number.to_string().into()))), ..self }
    }

    pub(crate) fn with_labels(self, labels: &Labels) -> Self {
        Self { extra: Some(Box::new(("labels", json!(labels)))), ..self }
    }

    /// Prefixes the detail with the part of the request that it concerns.
    pub(crate) fn within(self, place: impl Display) -> Self {
        Self { detail: format!("{place}: {}", self.detail), ..self }
    }

    /// Names the refused line or record. `position` counts from 1.
    pub(crate) fn at(self, noun: &str, position: u32) -> Self {
        Self { progress: Some(Progress::Refused(position)), ..self.within(format_args!("{noun} {position}")) }
    }

    /// Marks the failure of a split request whose first `count` records are in the log.
    pub(crate) fn after_appending(self, count: u32) -> Self {
        let problem = self.within(format_args!("the first {count} records were appended, and then"));
        Self { progress: Some(Progress::Appended(count)), is_retryable: false, is_outcome_unknown: true, ..problem }
    }

    pub(crate) fn is(&self, code: Code) -> bool {
        self.code.name == code.name
    }

    pub(crate) fn to_json(&self) -> Value {
        let Code { name, status, next_step } = self.code;
        let mut object = json!({
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "code": name,
            "detail": self.detail,
            "next_step": next_step,
            "retryable": self.is_retryable,
            "outcome_unknown": self.is_outcome_unknown,
        });
        if let Some((field, value)) = self.extra.as_deref() {
            object[field] = value.clone();
        }
        match self.progress {
            Some(Progress::Refused(position)) => object["record"] = position.into(),
            Some(Progress::Appended(count)) => object["appended"] = count.into(),
            None => {}
        }
        object
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let media_type = [(header::CONTENT_TYPE, "application/problem+json")];
        let mut response = (self.code.status, media_type, format!("{}\n", self.to_json())).into_response();
        if self.is_retryable {
            let wait = flexlog_protocol::quota::retry_after_secs(&self.detail).filter(|_| self.is(Code::OVER_LIMIT));
            response.headers_mut().insert(header::RETRY_AFTER, wait.unwrap_or(1).into());
        }
        if self.is(Code::UNAUTHENTICATED) {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl From<&Failure> for Problem {
    fn from(why: &Failure) -> Self {
        if let Some(refusal) = why.access_refusal() {
            return Self::refused(refusal, why);
        }
        let of = |code| Self::new(code, why);
        match why {
            _ if why.is_unknown_position() => of(Code::BEYOND_TAIL).next_step("Read again from 0.0."),
            Failure::NoSuchColor(_) => of(Code::NO_SUCH_COLOR),
            Failure::BadName { .. } => of(Code::BAD_REQUEST).next_step("Choose another name."),
            Failure::Placement(_) => of(Code::UNSUPPORTED).next_step("Leave out owner and width, or choose others."),
            Failure::Unsupported(_) => of(Code::UNSUPPORTED),
            Failure::TooManyColors(_) => of(Code::FULL).next_step("Delete colors."),
            Failure::TrimBeyondTail { tail, .. } => of(Code::BEYOND_TAIL).with("tail", *tail),
            Failure::TooMany(_) => of(Code::OVER_LIMIT),
            Failure::TooManySessions | Failure::NotReady(_) | Failure::Metadata(_) => of(Code::UNAVAILABLE),
            Failure::NoSuchShard(_) | Failure::Unreadable(_) | Failure::StorageFailed(_) => of(Code::FAILED),
        }
    }
}

impl From<RecordError> for Problem {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::RecordCount { records: 0 } => Self::bad_request(error).next_step("Send at least one record."),
            RecordError::RecordTooLarge { .. }
            | RecordError::RecordCount { .. }
            | RecordError::AppendTooLarge { .. } => Self::new(Code::TOO_LARGE, error),
            _ => Self::bad_request(error),
        }
    }
}

impl From<AppendError> for Problem {
    fn from(error: AppendError) -> Self {
        let of = |code| Self::new(code, &error);
        if error.is_outcome_unknown() {
            let problem = of(Code::TIMEOUT).next_step(
                "Read the color's end before you append again. With an Idempotency-Key, send the same request again.",
            );
            return Self { is_retryable: false, is_outcome_unknown: true, ..problem };
        }
        if let Some(refusal) = error.access_refusal() {
            return Self::refused(refusal, error);
        }
        match &error {
            AppendError::Invalid { source, .. } => source.clone().into(),
            AppendError::NoSession { why, .. } => why.into(),
            AppendError::ConditionFailed { last: Some(last), .. } => of(Code::CONDITION_FAILED).with("met", *last),
            AppendError::ConditionFailed { last: None, .. } => of(Code::CONDITION_FAILED),
            AppendError::Full { .. } | AppendError::Refused { why: AppendRefusal::Full, .. } => of(Code::FULL),
            AppendError::Refused { why, .. } => match why {
                AppendRefusal::NoSuchColor => of(Code::NO_SUCH_COLOR),
                AppendRefusal::Unsupported => of(Code::UNSUPPORTED),
                AppendRefusal::TagsFull | AppendRefusal::HolesFull => of(Code::FULL).next_step(
                    "Trim the colors that have many tags, keys or conditions, then run `flexlog forget COLOR`. To \
                     let idempotency keys expire, run `flexlog color set COLOR --key-lifetime AGE`.",
                ),
                _ if error.is_retryable() => of(Code::UNAVAILABLE),
                _ => of(Code::FAILED),
            },
            _ => of(Code::UNAVAILABLE),
        }
    }
}

impl From<ConnectError> for Problem {
    fn from(error: ConnectError) -> Self {
        match &error {
            ConnectError::Refused { reason, .. } => match error.access_refusal() {
                Some(refusal) => Self::refused(refusal, reason),
                None => Self::new(Code::DENIED, format!("the node refuses the connection of its HTTP port: {reason}"))
                    .next_step(
                        "A cluster with certificates serves HTTP only with rights: run `flexlog rights enable`.",
                    ),
            },
            _ => Self::unavailable(error),
        }
    }
}

/// Converts the errors of idempotent operations.
macro_rules! operations {
    ($($error:ident),+) => {$(
        impl From<$error> for Problem {
            fn from(error: $error) -> Self {
                let problem = match &error {
                    $error::Failed { why, .. } => why.into(),
                    $error::NoAnswer { .. } => Self::new(Code::TIMEOUT, &error),
                    $error::Unexpected { .. } => Self::new(Code::FAILED, &error),
                    $error::Stopped { .. } => Self::unavailable(&error),
                };
                Self { is_outcome_unknown: problem.code.status.is_server_error() && error.is_outcome_unknown(), ..problem }
            }
        }
    )+};
}

operations!(ColorError, ReadError, StatusError, TrimError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_has_every_code_with_its_status() {
        let description: Value = serde_json::from_str(crate::OPENAPI).unwrap();
        let text = description.pointer("/components/schemas/Problem/properties/code/description").unwrap();
        let groups = text.as_str().unwrap().split_once(": ").unwrap().1.trim_end_matches('.').split("; ");
        let described = groups.flat_map(|group| {
            let (status, names) = group.split_once(' ').unwrap();
            names.split(", ").map(move |name| (status, name))
        });
        let known = Code::ALL.iter().map(|code| (code.status.as_str(), code.name));
        assert_eq!(described.collect::<Vec<_>>(), known.collect::<Vec<_>>());
    }
}
