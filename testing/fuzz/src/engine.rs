//! Runs a target under libFuzzer, with caps on time and memory.
//!
//! The crates `libfuzzer-sys` and `bolero` would link a program for each target or each crate. Neither caps single
//! allocations without a sanitizer, which the stable toolchain lacks.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CString, c_char, c_int, c_uint};
use std::sync::OnceLock;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use crate::mutate::mutate;
use crate::targets::Target;

/// The bytes and seconds of one input, and the memory of the process. Later arguments override them.
const CAPS: [&str; 3] = ["-max_len=16384", "-timeout=10", "-rss_limit_mb=1024"];
/// The most that one of libFuzzer's mutations adds. Short inputs run faster.
const MAX_GROWTH_BYTES: usize = 64;

/// Neither libFuzzer's callback nor the allocator takes a context.
static TARGET: OnceLock<&Target> = OnceLock::new();

#[global_allocator]
static ALLOCATOR: Capped = Capped;

/// Fails an allocation above the target's cap, which aborts the process. Resident memory would not show one that is
/// never touched.
struct Capped;

// SAFETY: every block comes from `System` and returns to it. The provided methods call these two.
unsafe impl GlobalAlloc for Capped {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if TARGET.get().is_some_and(|target| layout.size() > target.max_allocation) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(block, layout) }
    }
}

type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(argc: *mut c_int, argv: *mut *mut *mut c_char, callback: Callback) -> c_int;
    fn LLVMFuzzerMutate(data: *mut u8, len: usize, max_len: usize) -> usize;
}

fn mutate_plainly(input: &mut Vec<u8>) {
    let len = input.len();
    input.resize(len + MAX_GROWTH_BYTES, 0);
    // SAFETY: it writes within the vector's length.
    let len = unsafe { LLVMFuzzerMutate(input.as_mut_ptr(), len, input.len()) };
    input.truncate(len);
}

/// libFuzzer finds this by its name.
#[unsafe(no_mangle)]
unsafe extern "C" fn LLVMFuzzerCustomMutator(data: *mut u8, len: usize, max_len: usize, seed: c_uint) -> usize {
    // SAFETY: `data` has `len` bytes of input.
    let mut input = unsafe { std::slice::from_raw_parts(data, len) }.to_vec();
    mutate(&mut input, &mut SmallRng::seed_from_u64(seed.into()), mutate_plainly);
    input.truncate(max_len);
    // SAFETY: `data` has space for `max_len` bytes.
    unsafe { data.copy_from_nonoverlapping(input.as_ptr(), input.len()) };
    input.len()
}

unsafe extern "C" fn check_input(data: *const u8, len: usize) -> c_int {
    // SAFETY: libFuzzer passes an allocation of `len` bytes, also if that is 0, and keeps it during the call.
    let input = unsafe { std::slice::from_raw_parts(data, len) };
    (TARGET.get().unwrap().check)(input);
    0
}

/// Passes `options` to libFuzzer, which saves the current input if the process aborts.
pub fn run(target: &'static Target, options: &[&str]) -> ! {
    TARGET.get_or_init(|| target);
    // A runtime would otherwise catch the panic of a task.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    let arguments = [&["flexlog-fuzz"][..], &CAPS, options].concat();
    let mut argc = arguments.len() as c_int;
    let mut argv = Vec::from_iter(arguments.into_iter().map(|text| CString::new(text).unwrap().into_raw()));
    argv.push(std::ptr::null_mut());
    // SAFETY: `argv` has `argc` strings, which are never freed.
    let code = unsafe { LLVMFuzzerRunDriver(&mut argc, &mut argv.as_mut_ptr(), check_input) };
    std::process::exit(code)
}
