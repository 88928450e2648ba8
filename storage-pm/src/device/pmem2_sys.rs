//! Declarations of the libpmem2 functions that the `pmem2` device calls.
//!
//! Transcribed from `libpmem2.h` 1.12, so that no build needs a C compiler. The library guarantees that these
//! signatures are stable (symbol version `LIBPMEM2_1.0`). Functions that return an `int` return 0 or a negative number:
//! a negated `errno`, or one from [`E_FIRST`] down.
#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_uint, c_void};

/// The first of the library's own error numbers; those of `errno` are above.
pub(super) const E_FIRST: c_int = -100_000;
/// The library cannot map this type of file.
pub(super) const E_INVALID_FILE_TYPE: c_int = -100_005;
/// The file can only be mapped with a coarser granularity than was asked for.
pub(super) const E_GRANULARITY_NOT_SUPPORTED: c_int = -100_009;

/// `enum pmem2_granularity`, with the values 0 to 2: the unit in which writes must be flushed.
pub(super) type Granularity = c_uint;
/// No flush is needed, because the caches survive a power cut.
pub(super) const GRANULARITY_BYTE: Granularity = 0;
/// Each cache line must be written back.
pub(super) const GRANULARITY_CACHE_LINE: Granularity = 1;

/// Do not wait for the writes. A later drain does.
pub(super) const F_MEM_NODRAIN: c_uint = 1 << 0;
/// Bypass the cache.
pub(super) const F_MEM_NONTEMPORAL: c_uint = 1 << 1;

/// The opaque `struct pmem2_config`.
#[repr(C)]
pub(super) struct Config {
    _opaque: [u8; 0],
}

/// The opaque `struct pmem2_source`.
#[repr(C)]
pub(super) struct Source {
    _opaque: [u8; 0],
}

/// The opaque `struct pmem2_map`.
#[repr(C)]
pub(super) struct Map {
    _opaque: [u8; 0],
}

/// Writes back the lines of a range.
pub(super) type FlushFn = unsafe extern "C" fn(at: *const c_void, len: usize);
/// Waits until earlier write-backs and streamed writes have completed.
pub(super) type DrainFn = unsafe extern "C" fn();
/// Copies bytes and writes them back, according to `flags`.
pub(super) type MemcpyFn =
    unsafe extern "C" fn(to: *mut c_void, from: *const c_void, len: usize, flags: c_uint) -> *mut c_void;

unsafe extern "C" {
    pub(super) fn pmem2_config_new(config: *mut *mut Config) -> c_int;
    pub(super) fn pmem2_config_delete(config: *mut *mut Config) -> c_int;
    pub(super) fn pmem2_config_set_required_store_granularity(config: *mut Config, granularity: Granularity) -> c_int;

    pub(super) fn pmem2_source_from_fd(source: *mut *mut Source, fd: c_int) -> c_int;
    pub(super) fn pmem2_source_delete(source: *mut *mut Source) -> c_int;
    pub(super) fn pmem2_source_size(source: *const Source, bytes: *mut usize) -> c_int;

    pub(super) fn pmem2_map_new(map: *mut *mut Map, config: *const Config, source: *const Source) -> c_int;
    pub(super) fn pmem2_map_delete(map: *mut *mut Map) -> c_int;
    pub(super) fn pmem2_map_get_address(map: *mut Map) -> *mut c_void;
    pub(super) fn pmem2_map_get_size(map: *mut Map) -> usize;
    pub(super) fn pmem2_map_get_store_granularity(map: *mut Map) -> Granularity;

    pub(super) fn pmem2_get_flush_fn(map: *mut Map) -> Option<FlushFn>;
    pub(super) fn pmem2_get_drain_fn(map: *mut Map) -> Option<DrainFn>;
    pub(super) fn pmem2_get_memcpy_fn(map: *mut Map) -> Option<MemcpyFn>;

    /// The message of this thread's last failed call, valid until its next call.
    pub(super) fn pmem2_errormsg() -> *const c_char;
}
