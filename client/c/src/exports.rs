//! The functions of the C API. Their comments are those of the header.
//!
//! Each decodes its arguments and calls safe code, within [`guarded`]. For pointers, all rely on the one contract at
//! the top of the header: a pointer is NULL, or valid for its size until the function returns.

#![allow(unsafe_code, reason = "exports symbols, and passes the caller's pointers on")]

use std::ffi::{CStr, c_char, c_void};
use std::time::Duration;

use flexlog_client::{Record, SeqNum};

use crate::batch::Batch;
use crate::call::{Call, Callback};
use crate::client::Client;
use crate::error::Error;
use crate::log::Log;
use crate::pointers;
use crate::process::guarded;
use crate::result::{ResultView, Status};

const NO_CALL: &ResultView = &ResultView::new(Status::Invalid, c"the argument 'call' is NULL: pass a request's call");

fn required<'a, T>(argument: &str, handle: Option<&'a T>) -> Result<&'a T, Error> {
    handle.ok_or_else(|| Error::null(argument))
}

fn on_log(log: Option<&Log>, request: impl FnOnce(&Log) -> Result<Call, Error>) -> Box<Call> {
    Call::start(|| {
        let log = required("log", log)?;
        log.check_open()?;
        request(log)
    })
}

/// A NULL batch is reported by the append that gets it.
fn on_batch(batch: Option<&mut Batch>, change: impl FnOnce(&mut Batch) -> Result<(), Error>) {
    if let Some(batch) = batch
        && let Err(error) = guarded(|| change(batch)).flatten()
    {
        batch.fail(error);
    }
}

/// Leaks a handle that was inherited through a fork, since its destructor would wait for threads that the child lacks.
fn release<T>(handle: Option<Box<T>>, is_inherited: impl FnOnce(&T) -> bool) {
    if handle.as_deref().is_some_and(is_inherited) {
        std::mem::forget(handle);
    } else {
        // A destructor has no result. A panic was printed, and the handle is gone either way.
        let _ = guarded(|| drop(handle));
    }
}

/// Returns the library's version, such as "1.2.3".
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_version() -> *const c_char {
    CStr::from_bytes_with_nul(concat!(env!("CARGO_PKG_VERSION"), "\0").as_bytes()).unwrap_or_default().as_ptr()
}

/// Waits for the call's next result, for at most `timeout_ms`, or without a limit if that is negative. After the
/// timeout the status is `FLEXLOG_PENDING`, and the call continues. A call's last result is returned again and again.
/// Never returns NULL.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_wait(call: Option<&mut Call>, timeout_ms: i64) -> *const ResultView {
    let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
    call.map_or(NO_CALL, |call| call.wait(timeout))
}

/// Like `flexlog_wait`, but never blocks. After `FLEXLOG_PENDING`, `wake(context)` runs once when the call should be
/// polled again, unless `wake` is NULL.
///
/// `wake` may run on any thread, also before this function returns, and also if there is no result yet. It must return
/// promptly, and must not call this library. It no longer runs once the call is waited for, polled again or freed.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_poll(
    call: Option<&mut Call>,
    wake: Option<extern "C" fn(context: *mut c_void)>,
    context: *mut c_void,
) -> *const ResultView {
    let context = context.expose_provenance();
    call.map_or(NO_CALL, |call| call.poll(wake.map(|function| Callback { function, context })))
}

/// Frees a call and its result, and ends a subscription. An unfinished append or trim may still take effect.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_call_free(call: Option<Box<Call>>) {
    release(call, Call::is_inherited);
}

/// Connects to a cluster. `addresses` is a comma-separated list of its nodes, each "HOST:PORT" or "HOST". The result
/// has `client`, which from then on reconnects automatically.
///
/// `options` is NULL, or names and values in turn, ended by NULL:
///
///   token               an access token
///   ca                  a PEM file with the cluster's CA, which turns on encryption
///   cert, key           the PEM files of a client certificate; they need ca
///   connect_timeout_ms  for one attempt to connect; 5000 by default
///   request_timeout_ms  for any request but an append; 10000 by default
///   append_timeout_ms   for an append, including retries and backpressure; 30000 by default
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_connect(addresses: *const c_char, options: *const *const c_char) -> Box<Call> {
    // SAFETY: the header's contract.
    Call::start(|| unsafe { Client::connect(pointers::text("addresses", addresses)?, &pointers::settings(options)?) })
}

/// Waits until the appends in flight have finished or timed out, disconnects, and frees the client. Appends that still
/// wait under backpressure are not sent. They fail with `FLEXLOG_CLOSED`, as do subscriptions and new requests.
///
/// The client's logs and calls must still be freed. Its thread ends with the last of these handles.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_close(client: Option<Box<Client>>) {
    flexlog_shutdown(client.as_deref(), -1);
    release(client, Client::is_inherited);
}

/// Like `flexlog_close`, but waits for at most `timeout_ms` unless that is negative, and does not free the client: call
/// `flexlog_close` next, which then does not wait. If several threads call this, the earliest deadline holds.
///
/// Returns false if appends were still in flight at the deadline. They fail with `FLEXLOG_CLOSED` and
/// `outcome_unknown`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_shutdown(client: Option<&Client>, timeout_ms: i64) -> bool {
    let timeout = u64::try_from(timeout_ms).map_or(Duration::MAX, Duration::from_millis);
    client.is_none_or(|client| client.is_inherited() || guarded(|| client.shut_down(timeout)).unwrap_or(false))
}

/// Looks up the color `name`. The result has `log`. `options` has the form of those of `flexlog_connect`:
///
///   create      whether a missing color is created: "true", the default, or "false"
///   label       "NAME=VALUE": a label that the color gets if it is created; may be repeated
///   compaction  a new color keeps only the last record of each key: "" for the defaults, or "key_header=id,..."
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_color(
    client: Option<&Client>,
    name: *const c_char,
    options: *const *const c_char,
) -> Box<Call> {
    Call::start(|| {
        // SAFETY: the header's contract.
        let (name, settings) = unsafe { (pointers::text("name", name)?, pointers::settings(options)?) };
        required("client", client)?.color(name, &settings)
    })
}

/// Reads the color's labels. The result has `labels`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_labels(log: Option<&Log>) -> Box<Call> {
    on_log(log, |log| Ok(log.labels()))
}

/// Replaces the color's labels if they equal `expected`. Both lists have names and values in turn, ended by NULL; NULL
/// is an empty list. Otherwise the result is `FLEXLOG_CONDITION_FAILED`, and has the current `labels`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_replace_labels(
    log: Option<&Log>,
    expected: *const *const c_char,
    labels: *const *const c_char,
) -> Box<Call> {
    on_log(log, |log| {
        // SAFETY: the header's contract.
        let (expected, labels) =
            unsafe { (pointers::labels("expected", expected)?, pointers::labels("labels", labels)?) };
        Ok(log.replace_labels(expected, labels))
    })
}

/// Returns another log of the same color, which also reads the records of open Kafka transactions. An abort may turn
/// them into holes. For any other log's reads, subscriptions and tail, the color ends before the oldest open
/// transaction. It is NULL if `log` is. Otherwise it outlives `log`: pass it to `flexlog_log_free` once.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_log_uncommitted(log: Option<&Log>) -> Option<Box<Log>> {
    guarded(|| log.map(|log| Box::new(log.uncommitted()))).ok().flatten()
}

/// Like `flexlog_log_uncommitted`, but the new log reads only committed records, as logs do by default.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_log_committed(log: Option<&Log>) -> Option<Box<Log>> {
    guarded(|| log.map(|log| Box::new(log.committed()))).ok().flatten()
}

/// Frees a log. Its calls continue.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_log_free(log: Option<Box<Log>>) {
    release(log, Log::is_inherited);
}

/// Returns an empty batch. The functions that fill it return nothing: an append of the batch reports their first error.
/// An append does not consume the batch, so it can be appended again, or freed at once.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_batch_new() -> Box<Batch> {
    Box::default()
}

/// Adds a record with this payload.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_batch_add(batch: Option<&mut Batch>, data: *const c_void, size: usize) {
    // SAFETY: the header's contract.
    on_batch(batch, |batch| unsafe { pointers::bytes("data", data, size) }.map(|payload| batch.add(payload)));
}

/// Adds a tag to the record that was added last.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_batch_tag(batch: Option<&mut Batch>, tag: *const c_void, tag_size: usize) {
    // SAFETY: the header's contract.
    on_batch(batch, |batch| batch.tag(unsafe { pointers::tag(tag, tag_size) }?));
}

/// Adds a header to the record that was added last. The name is UTF-8, and may repeat. A NULL value with the size 0 is
/// null, which differs from an empty value.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_batch_header(
    batch: Option<&mut Batch>,
    name: *const c_char,
    name_size: usize,
    value: *const c_void,
    value_size: usize,
) {
    on_batch(batch, |batch| {
        // SAFETY: the header's contract.
        let (name, bytes) =
            unsafe { (pointers::array("name", name.cast(), name_size)?, pointers::bytes("value", value, value_size)?) };
        batch.header(name, (!value.is_null()).then_some(bytes))
    });
}

/// Sets the time of the record that was added last, in nanoseconds since 1970. By default it is that of the append.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_batch_time(batch: Option<&mut Batch>, time_ns: u64) {
    on_batch(batch, |batch| batch.time(time_ns));
}

/// Adds the condition that the tag's last number is `last`, or with 0 that the tag never had a record.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_batch_if_last(
    batch: Option<&mut Batch>,
    tag: *const c_void,
    tag_size: usize,
    last: u64,
) {
    on_batch(batch, |batch| {
        // SAFETY: the header's contract.
        batch.require_last(unsafe { pointers::tag(tag, tag_size) }?, SeqNum::from_raw(last));
        Ok(())
    });
}

/// Adds the condition that the batch's first number is `tail`: nothing was appended since `flexlog_tail` returned it.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_batch_if_tail(batch: Option<&mut Batch>, tail: u64) {
    on_batch(batch, |batch| {
        batch.require_tail(SeqNum::from_raw(tail));
        Ok(())
    });
}

/// Frees a batch.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_batch_free(batch: Option<Box<Batch>>) {
    release(batch, |_| false);
}

/// Appends one record without tags. The result has its `number`, once it is on all replicas.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_append(log: Option<&Log>, data: *const c_void, size: usize) -> Box<Call> {
    // SAFETY: the header's contract.
    on_log(log, |log| Ok(log.append(vec![Record::new(unsafe { pointers::bytes("data", data, size) }?)?], &[])))
}

/// Appends all records of the batch with consecutive numbers if its conditions hold, and otherwise none. The result has
/// the first `number`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_append_batch(log: Option<&Log>, batch: Option<&Batch>) -> Box<Call> {
    on_log(log, |log| {
        let batch = required("batch", batch)?;
        Ok(log.append(batch.records()?, batch.conditions()))
    })
}

/// Like `flexlog_append_batch`, for pipelining, and with at most one condition. The call has two results.
///
/// The first is `FLEXLOG_SUBMITTED`, and takes time only under backpressure. Wait for it before submitting the next
/// batch: a color on one shard then stores the batches in order. The second has the first `number`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_submit(log: Option<&Log>, batch: Option<&Batch>) -> Box<Call> {
    on_log(log, |log| {
        let batch = required("batch", batch)?;
        log.submit(|| batch.records(), batch.conditions())
    })
}

/// Like `flexlog_submit`, for one record without tags. It saves the cost of a batch.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_submit_data(log: Option<&Log>, data: *const c_void, size: usize) -> Box<Call> {
    // SAFETY: the header's contract.
    let records = || Ok(vec![Record::new(unsafe { pointers::bytes("data", data, size) }?)?]);
    on_log(log, |log| log.submit(records, &[]))
}

/// Appends `batches[i]` to `logs[i]` for each `i` below `count`: all or nothing. Each color must be on one shard, and
/// no batch may have a condition. The result has `count` `numbers`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_append_atomic(
    client: Option<&Client>,
    logs: *const *mut Log,
    batches: *const *mut Batch,
    count: usize,
) -> Box<Call> {
    Call::start(|| {
        // SAFETY: the header's contract.
        let (logs, batches) =
            unsafe { (pointers::array("logs", logs, count)?, pointers::array("batches", batches, count)?) };
        let mut parts = Vec::new();
        for (log, batch) in logs.iter().zip(batches) {
            // SAFETY: the contract covers the handles in the arrays too.
            let (log, batch) = unsafe { (log.as_ref(), batch.as_ref()) };
            parts.push((required("logs[i]", log)?, required("batches[i]", batch)?));
        }
        required("client", client)?.append_atomic(&parts)
    })
}

/// Reads the record at `number`. The result is a record, `FLEXLOG_NOT_FOUND`, `FLEXLOG_HOLE` or `FLEXLOG_TRIMMED`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_read(log: Option<&Log>, number: u64) -> Box<Call> {
    on_log(log, |log| Ok(log.read(SeqNum::from_raw(number))))
}

/// Reads the tag's first record at or after `from`, which may be any value. A NULL tag selects the whole color. The
/// result is a record, `FLEXLOG_NOT_FOUND` or `FLEXLOG_TRIMMED`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_read_next(
    log: Option<&Log>,
    tag: *const c_void,
    tag_size: usize,
    from: u64,
) -> Box<Call> {
    // SAFETY: the header's contract.
    on_log(log, |log| Ok(log.read_next(unsafe { pointers::optional_tag(tag, tag_size) }?, SeqNum::from_raw(from))))
}

/// Like `flexlog_read_next`, for the last record at or before `upto`; with `UINT64_MAX` the last of all.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_read_prev(
    log: Option<&Log>,
    tag: *const c_void,
    tag_size: usize,
    upto: u64,
) -> Box<Call> {
    // SAFETY: the header's contract.
    on_log(log, |log| Ok(log.read_prev(unsafe { pointers::optional_tag(tag, tag_size) }?, SeqNum::from_raw(upto))))
}

/// Reads the color's tail: the next `number` to be assigned.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_tail(log: Option<&Log>) -> Box<Call> {
    on_log(log, |log| Ok(log.tail()))
}

/// Delivers the tag's records from `from` on, in order. A NULL tag selects the whole color, and 0 starts at the first
/// record. Each result is a record, `FLEXLOG_TRIMMED` or `FLEXLOG_PROGRESS`, until an error ends the call. The
/// subscription survives lost connections. If records are trimmed before it has delivered them, `FLEXLOG_FAILED`
/// follows `FLEXLOG_TRIMMED`. Only one from 0 continues after the records that were gone when it began.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_subscribe(
    log: Option<&Log>,
    tag: *const c_void,
    tag_size: usize,
    from: u64,
) -> Box<Call> {
    on_log(log, |log| {
        // SAFETY: the header's contract.
        let tag = unsafe { pointers::optional_tag(tag, tag_size) }?;
        Ok(log.subscribe(tag, SeqNum::from_raw(from), false))
    })
}

/// Like `flexlog_subscribe`, but it continues after each `FLEXLOG_TRIMMED`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_subscribe_skipping(
    log: Option<&Log>,
    tag: *const c_void,
    tag_size: usize,
    from: u64,
) -> Box<Call> {
    on_log(log, |log| {
        // SAFETY: the header's contract.
        let tag = unsafe { pointers::optional_tag(tag, tag_size) }?;
        Ok(log.subscribe(tag, SeqNum::from_raw(from), true))
    })
}

/// Removes all records up to and including `upto`, which must be below the tail. The result's `number` is the trim
/// point, which is higher if an earlier trim went further.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_trim(log: Option<&Log>, upto: u64) -> Box<Call> {
    on_log(log, |log| Ok(log.trim(SeqNum::from_raw(upto))))
}

/// Trims one tag up to and including `upto`. A record is removed once all its tags are trimmed. With `forget`, the
/// tag's last number is forgotten too, unless the tag has a later record. A NULL tag is invalid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_trim_tag(
    log: Option<&Log>,
    tag: *const c_void,
    tag_size: usize,
    upto: u64,
    forget: bool,
) -> Box<Call> {
    // SAFETY: the header's contract.
    on_log(log, |log| Ok(log.trim_tag(unsafe { pointers::tag(tag, tag_size) }?, SeqNum::from_raw(upto), forget)))
}

/// Reads a record's auxiliary value. The result has `data`, or is `FLEXLOG_NOT_FOUND`.
#[unsafe(no_mangle)]
pub extern "C" fn flexlog_aux(log: Option<&Log>, number: u64) -> Box<Call> {
    on_log(log, |log| Ok(log.aux(SeqNum::from_raw(number))))
}

/// Sets a record's auxiliary value. One node caches it in memory, and may evict it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn flexlog_set_aux(
    log: Option<&Log>,
    number: u64,
    data: *const c_void,
    size: usize,
) -> Box<Call> {
    // SAFETY: the header's contract.
    on_log(log, |log| Ok(log.set_aux(SeqNum::from_raw(number), unsafe { pointers::bytes("data", data, size) }?)))
}
