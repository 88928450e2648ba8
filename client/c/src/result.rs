//! A result as C sees it. The layouts and values here are the ABI: add fields at the end, and never reuse a value.

use std::ffi::{CStr, CString, c_char};
use std::ptr;
use std::time::UNIX_EPOCH;

use flexlog_client::SeqNum;

use crate::client::Client;
use crate::error::Error;
use crate::log::Log;
use crate::outcome::Content;

/// The kind of a result. Errors are negative. Later versions may add errors: treat an unknown one as `FLEXLOG_FAILED`.
#[repr(i32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The request succeeded, or a subscription delivers a record.
    Ok = 0,
    /// There is no result yet. The call continues.
    Pending = 1,
    /// A pipelined append has its place in the order of submission. The call's next result has its number.
    Submitted = 2,
    /// There is no such record or auxiliary value. After a read by number or forwards, `number` is the color's tail.
    NotFound = 3,
    /// The number will never have a record.
    Hole = 4,
    /// The records up to and including `number` were trimmed, in the color or under the reader's tag.
    Trimmed = 5,
    /// A subscription has delivered every record below `number`.
    Progress = 6,
    /// An error without a status of its own.
    Failed = -1,
    /// An argument is invalid or exceeds a limit, or the color or a node does not support the request.
    Invalid = -2,
    /// A condition was false. `number` is the tag's last number or the tail that it met, or 0 if none is known.
    ConditionFailed = -3,
    /// The color does not exist, or was deleted.
    NoSuchColor = -4,
    /// The token is missing, unknown, revoked or expired.
    Unauthenticated = -5,
    /// The principal lacks a role.
    Denied = -6,
    /// A limit of the principal, the color, the connection or the cluster is exceeded.
    OverLimit = -7,
    /// The shard is out of storage, of tag slots, or of space for false conditions.
    Full = -8,
    /// The cluster is unreachable or busy, or did not answer within the client's timeout.
    Unavailable = -9,
    /// The client was closed.
    Closed = -10,
    /// The handle was inherited through a fork. The child needs a client of its own.
    Forked = -11,
    /// A bug in the library.
    Internal = -12,
}

/// A tag of a record. It is not NUL-terminated.
#[repr(C)]
pub struct TagView {
    /// The tag's bytes.
    pub data: *const c_char,
    /// The length of `data`.
    pub size: usize,
}

/// A header of a record. Its name and value are not NUL-terminated.
#[repr(C)]
pub struct HeaderView {
    /// The name, in UTF-8.
    pub name: *const c_char,
    /// The length of `name`.
    pub name_size: usize,
    /// The value's bytes; NULL if the value is null.
    pub value: *const c_char,
    /// The length of `value`.
    pub value_size: usize,
}

/// A result of a call. It and its buffers are valid until the call is next waited for, polled or freed. Fields that do
/// not apply are zero. Later versions may add fields at the end.
#[repr(C)]
pub struct ResultView {
    /// The kind of result; negative for an error.
    pub status: Status,
    /// Whether the same request may succeed later, and is safe to repeat.
    pub retryable: bool,
    /// Whether the request may have taken effect, or still may, in spite of the error.
    pub outcome_unknown: bool,
    /// For an error, what failed and what to do next; otherwise empty. UTF-8, and never NULL.
    pub message: *const c_char,
    /// A record's number, an append's first number, a tail or a trim point.
    pub number: u64,
    /// A record's payload or an auxiliary value. It is not NUL-terminated.
    pub data: *const c_char,
    /// The length of `data`.
    pub size: usize,
    /// A record's tags.
    pub tags: *const TagView,
    /// The length of `tags`.
    pub tag_count: usize,
    /// A record's time by its writer's clock, in nanoseconds since 1970; 0 if it has none.
    pub time_ns: u64,
    /// The first number of each part of an atomic append.
    pub numbers: *const u64,
    /// The new client of `flexlog_connect`. It outlives the call: pass it to `flexlog_close` once.
    pub client: *mut Client,
    /// The new log of `flexlog_color`. It outlives the call: pass it to `flexlog_log_free` once.
    pub log: *mut Log,
    /// A record's headers, in the order in which they were added.
    pub headers: *const HeaderView,
    /// The length of `headers`.
    pub header_count: usize,
    /// A color's labels: names and values in turn, ended by NULL.
    pub labels: *const *const c_char,
    /// The number of labels, which is half the number of strings in `labels`.
    pub label_count: usize,
}

impl ResultView {
    pub(crate) const fn new(status: Status, message: &'static CStr) -> Self {
        Self {
            status,
            retryable: false,
            outcome_unknown: false,
            message: message.as_ptr(),
            number: 0,
            data: ptr::null(),
            size: 0,
            tags: ptr::null(),
            tag_count: 0,
            time_ns: 0,
            numbers: ptr::null(),
            client: ptr::null_mut(),
            log: ptr::null_mut(),
            headers: ptr::null(),
            header_count: 0,
            labels: ptr::null(),
            label_count: 0,
        }
    }
}

/// A call's latest result, with the buffers that it points into. They are on the heap, so it may move.
pub(crate) struct Published {
    view: ResultView,
    message: Option<CString>,
    content: Content,
    tags: Vec<TagView>,
    headers: Vec<HeaderView>,
    labels: Vec<*const c_char>,
}

impl Published {
    pub(crate) fn new() -> Self {
        Self {
            view: ResultView::new(Status::Pending, c""),
            message: None,
            content: Content::Nothing,
            tags: Vec::new(),
            headers: Vec::new(),
            labels: Vec::new(),
        }
    }

    pub(crate) fn view(&self) -> &ResultView {
        &self.view
    }

    /// Replaces the result. A client or log in `content` belongs to the caller from now on.
    pub(crate) fn set(&mut self, status: Status, number: SeqNum, content: Content) {
        self.view = ResultView { number: number.to_raw(), ..ResultView::new(status, c"") };
        self.content = Content::Nothing;
        match content {
            Content::Client(client) => self.view.client = Box::into_raw(client),
            Content::Log(log) => self.view.log = Box::into_raw(log),
            buffers => self.content = buffers,
        }
        match &self.content {
            Content::Record(record) => {
                let tags = record.tags().iter().map(|tag| tag.as_bytes());
                self.tags.clear();
                self.tags.extend(tags.map(|tag| TagView { data: address_of(tag), size: tag.len() }));
                self.view.tags = if self.tags.is_empty() { ptr::null() } else { self.tags.as_ptr() };
                self.view.tag_count = self.tags.len();
                self.headers.clear();
                self.headers.extend(record.headers().map(|(name, value)| HeaderView {
                    name: address_of(name.as_bytes()),
                    name_size: name.len(),
                    value: value.map_or(ptr::null(), address_of),
                    value_size: value.map_or(0, <[u8]>::len),
                }));
                self.view.headers = if self.headers.is_empty() { ptr::null() } else { self.headers.as_ptr() };
                self.view.header_count = self.headers.len();
                self.view.data = address_of(record.payload());
                self.view.size = record.payload().len();
                let time = record.time().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
                self.view.time_ns = time.and_then(|time| time.as_nanos().try_into().ok()).unwrap_or(0);
            }
            Content::Value(value) => {
                self.view.data = address_of(value);
                self.view.size = value.len();
            }
            Content::Numbers(numbers) => self.view.numbers = numbers.as_ptr(),
            Content::Labels(texts) => {
                self.labels = texts.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect();
                self.view.labels = self.labels.as_ptr();
                self.view.label_count = texts.len() / 2;
            }
            Content::Nothing | Content::Client(_) | Content::Log(_) => {}
        }
    }

    pub(crate) fn set_error(&mut self, error: &Error) {
        let content = error.labels.as_ref().map_or(Content::Nothing, Content::labels);
        self.set(error.status, error.number.unwrap_or(SeqNum::MIN), content);
        let message = CString::new(error.message.replace('\0', "\\0")).unwrap_or_default();
        self.view.message = self.message.insert(message).as_ptr();
        self.view.retryable = error.is_retryable;
        self.view.outcome_unknown = error.is_outcome_unknown;
    }
}

/// An empty slice may have an address such as 1, which Go's runtime rejects as an invalid pointer.
fn address_of(bytes: &[u8]) -> *const c_char {
    if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast() }
}
