//! `libflexlog`: the FlexLog client as a C library. Its manual is `docs/reference/c.md`.
//!
//! Every request returns a *call* at once, and the caller waits for the call's results or polls for them. So one
//! mechanism serves blocking programs, event loops, pipelined appends and subscriptions.
//!
//! ```text
//! exports     the C functions; cbindgen makes include/flexlog.h from them and from `result`
//! pointers    C's pointers as slices and strings
//! client, log, batch, options     the requests, in safe Rust: each builds a future of an `Outcome`
//! closing     which requests a close has kept from being sent
//! call        polls that future on the caller's thread, and wakes the caller
//! outcome, error, result          what a request yields, and how C sees it
//! runtime, process                the thread of a client; fork, signals and panics
//! ```
//!
//! The ABI grows without a break because the caller allocates no struct: inputs are opaque handles and named options,
//! and the result belongs to the library, which may add fields at its end.

#[cfg(panic = "abort")]
compile_error!("libflexlog turns panics into errors: build it with a profile that has panic = \"unwind\"");

mod batch;
mod call;
mod client;
mod closing;
mod error;
mod exports;
mod log;
mod options;
mod outcome;
mod pointers;
mod process;
mod result;
mod runtime;
