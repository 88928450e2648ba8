//! Copies bytes into mapped memory and flushes them from the caches, with instructions that Rust cannot express.
//!
//! [`Persist::stream`] and [`Persist::write_back`] leave whole cache lines either streamed (non-temporal) or copied and
//! written back; on persistent memory they are durable once [`Persist::fence`] returns. The write-back instruction is
//! chosen once, at run time: the best that the processor has, or the one that `FLEXLOG_FLUSH` names.
#![allow(unsafe_code)]

use std::io;

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::{
    __cpuid, __cpuid_count, __m128i, _mm_loadu_si128, _mm_sfence, _mm_stream_si128, _mm256_loadu_si256,
    _mm256_stream_si256,
};

/// Bytes of a cache line.
pub(super) const LINE: usize = 64;

/// Prefetches all cache lines of `bytes` at once, before the caller waits for the first.
#[inline]
pub(crate) fn prefetch(bytes: &[u8]) {
    #[cfg(target_arch = "x86_64")]
    for line in bytes.chunks(LINE) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch is a hint that neither reads nor faults, and every x86_64 processor has SSE.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(line.as_ptr().cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = bytes;
}

/// The environment variable that overrides the flush method.
const FLUSH_VARIABLE: &str = "FLEXLOG_FLUSH";

/// A method of writing cache lines back to memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flush {
    /// `clwb`: the line may stay in the cache.
    Clwb,
    /// `clflushopt`: the line leaves the cache.
    ClflushOpt,
    /// `clflush`: lines leave the cache, one after the other.
    Clflush,
    /// No instruction: the mapping's owner calls msync at each memory fence.
    Msync,
}

impl Flush {
    const ALL: [Self; 4] = [Self::Clwb, Self::ClflushOpt, Self::Clflush, Self::Msync];

    /// Its name in `FLEXLOG_FLUSH`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Clwb => "clwb",
            Self::ClflushOpt => "clflushopt",
            Self::Clflush => "clflush",
            Self::Msync => "msync",
        }
    }

    /// The methods that this processor supports, best first. Always includes [`Flush::Msync`].
    #[cfg(target_arch = "x86_64")]
    #[must_use]
    #[allow(unused_unsafe)] // whether `__cpuid` is unsafe depends on the compiler's version
    pub fn here() -> Vec<Self> {
        // SAFETY: every x86_64 processor has `cpuid`, and leaf 7 is queried only if leaf 0 reports that it exists.
        let ebx = unsafe { if __cpuid(0).eax >= 7 { __cpuid_count(7, 0).ebx } else { 0 } };
        let mut methods = Vec::from(Self::ALL);
        methods.retain(|method| match method {
            Self::Clwb => ebx & 1 << 24 != 0,
            Self::ClflushOpt => ebx & 1 << 23 != 0,
            Self::Clflush | Self::Msync => true,
        });
        methods
    }

    /// The methods that this processor supports, best first. Always includes [`Flush::Msync`].
    #[cfg(not(target_arch = "x86_64"))]
    #[must_use]
    pub fn here() -> Vec<Self> {
        vec![Self::Msync]
    }

    /// The method that `FLEXLOG_FLUSH` names, or else this processor's best.
    pub(super) fn from_env() -> io::Result<Self> {
        let requested = std::env::var_os(FLUSH_VARIABLE);
        choose(requested.as_ref().map(|requested| requested.to_string_lossy()).as_deref(), &Self::here())
    }
}

fn names(methods: &[Flush]) -> String {
    methods.iter().map(|method| method.name()).collect::<Vec<_>>().join(", ")
}

/// Selects the method `requested`, or else the first of `supported`.
fn choose(requested: Option<&str>, supported: &[Flush]) -> io::Result<Flush> {
    let Some(requested) = requested.filter(|name| !name.trim().is_empty()) else {
        return Ok(supported.first().copied().unwrap_or(Flush::Msync));
    };
    let Some(method) = Flush::ALL.into_iter().find(|method| method.name() == requested) else {
        let what = format!(
            "{FLUSH_VARIABLE} is `{requested}`, which is not one of {}: correct or unset it",
            names(&Flush::ALL)
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    };
    if supported.contains(&method) {
        return Ok(method);
    }
    let what = format!("{FLUSH_VARIABLE} is `{requested}`, which this processor lacks: it has {}", names(supported));
    Err(io::Error::new(io::ErrorKind::Unsupported, what))
}

/// A flush method that this processor is known to support.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Persist {
    /// Set only by [`Persist::new`], because an unsupported instruction would kill the process.
    flush: Flush,
}

impl Persist {
    /// # Errors
    /// `Unsupported` if the processor lacks the method.
    pub(super) fn new(flush: Flush) -> io::Result<Self> {
        choose(Some(flush.name()), &Flush::here()).map(|flush| Self { flush })
    }

    pub(super) fn flush(self) -> Flush {
        self.flush
    }

    /// Copies whole lines past the cache.
    ///
    /// # Safety
    /// `to` must be aligned to 64 bytes. `from` must be readable and `to` writable for `lines` lines, and the two
    /// ranges must not overlap.
    #[inline]
    pub(super) unsafe fn stream(self, to: *mut u8, from: *const u8, lines: usize) {
        #[cfg(target_arch = "x86_64")]
        if lines > 1 && std::arch::is_x86_feature_detected!("avx") {
            // SAFETY: the caller upholds the same contract, and the processor has AVX.
            return unsafe { stream_wide(to, from, lines) };
        }
        #[cfg(target_arch = "x86_64")]
        for part in 0..lines * (LINE / 16) {
            // SAFETY: the part is within the ranges that the caller guarantees; `to` is aligned to 64 bytes, and so to
            // 16. Every x86_64 processor has SSE2.
            unsafe {
                let bytes = _mm_loadu_si128(from.add(part * 16).cast());
                _mm_stream_si128(to.add(part * 16).cast::<__m128i>(), bytes);
            }
        }
        #[cfg(not(target_arch = "x86_64"))]
        // SAFETY: the caller guarantees that the ranges are valid and do not overlap.
        unsafe {
            std::ptr::copy_nonoverlapping(from, to, lines * LINE);
        }
    }

    /// Writes back the lines of `len` bytes from `at`. Does nothing for [`Flush::Msync`].
    ///
    /// # Safety
    /// The range must be readable.
    #[inline]
    pub(super) unsafe fn write_back(self, at: *const u8, len: usize) {
        #[cfg(target_arch = "x86_64")]
        {
            let end = at as usize + len;
            let mut line = at as usize & !(LINE - 1);
            while line < end {
                // SAFETY: the line holds a readable byte, and lines do not cross pages. The instructions modify no
                // memory, and `new` checked that the processor supports the one that is used.
                unsafe {
                    match self.flush {
                        Flush::Clwb => std::arch::asm!("clwb [{}]", in(reg) line, options(nostack, preserves_flags)),
                        Flush::ClflushOpt => {
                            std::arch::asm!("clflushopt [{}]", in(reg) line, options(nostack, preserves_flags));
                        }
                        Flush::Clflush => {
                            std::arch::asm!("clflush [{}]", in(reg) line, options(nostack, preserves_flags));
                        }
                        Flush::Msync => {}
                    }
                }
                line += LINE;
            }
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = (at, len);
    }

    /// The memory fence. On return, everything streamed or written back before has reached memory.
    #[inline]
    pub(super) fn fence(self) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: every x86_64 processor has SSE, and the fence accesses no memory.
        unsafe {
            _mm_sfence();
        }
    }
}

/// [`Persist::stream`] in half as many stores. Whole lines at once (AVX-512) were measured too, and gain nothing more.
///
/// # Safety
/// As [`Persist::stream`].
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx")]
unsafe fn stream_wide(to: *mut u8, from: *const u8, lines: usize) {
    for half in 0..lines * 2 {
        // SAFETY: the half is within the ranges that the caller guarantees; `to` is aligned to 64 bytes, and so to 32.
        unsafe { _mm256_stream_si256(to.add(half * 32).cast(), _mm256_loadu_si256(from.add(half * 32).cast())) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[repr(align(64))]
    struct Lines([u8; 5 * LINE]);

    #[test]
    fn each_method_streams_exactly_the_given_lines() {
        let from: Vec<u8> = (0..4 * LINE as u32 + 1).map(|i| i as u8 | 1).collect();
        for flush in Flush::here() {
            let persist = Persist::new(flush).unwrap();
            for lines in 0..=4 {
                let mut to = Lines([0; 5 * LINE]);
                // SAFETY: `to` is aligned and has 5 lines, and `from` has 4 after its first byte.
                unsafe {
                    persist.stream(to.0.as_mut_ptr(), from.as_ptr().add(1), lines);
                    persist.write_back(to.0.as_ptr(), to.0.len());
                }
                persist.fence();
                assert_eq!(to.0[..lines * LINE], from[1..1 + lines * LINE]);
                assert!(to.0[lines * LINE..].iter().all(|byte| *byte == 0));
            }
        }
    }

    #[test]
    fn the_best_method_is_the_default() {
        assert_eq!(choose(None, &Flush::ALL).unwrap(), Flush::Clwb);
        assert_eq!(choose(None, &[Flush::Clflush, Flush::Msync]).unwrap(), Flush::Clflush);
        assert_eq!(choose(Some(""), &Flush::ALL).unwrap(), Flush::Clwb);
        assert_eq!(choose(None, &[Flush::Msync]).unwrap(), Flush::Msync);
        for method in Flush::ALL {
            assert_eq!(choose(Some(method.name()), &Flush::ALL).unwrap(), method);
        }
    }

    #[test]
    fn an_unknown_or_unsupported_method_is_refused_by_name() {
        for unknown in ["CLWB", "clwb ", "fsync"] {
            let error = choose(Some(unknown), &Flush::ALL).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
            let text = error.to_string();
            assert!(text.contains(&format!("FLEXLOG_FLUSH is `{unknown}`")) && text.contains("clflushopt"), "{text}");
        }
        let error = choose(Some("clwb"), &[Flush::Clflush, Flush::Msync]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert_eq!(error.to_string(), "FLEXLOG_FLUSH is `clwb`, which this processor lacks: it has clflush, msync");
    }

    #[test]
    fn an_unsupported_method_cannot_be_constructed() {
        let here = Flush::here();
        assert_eq!(here.last(), Some(&Flush::Msync));
        for method in Flush::ALL {
            assert_eq!(Persist::new(method).is_ok(), here.contains(&method), "{method:?}");
        }
    }
}
