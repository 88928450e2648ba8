//! Transparent huge pages: DAX devices cannot be mapped without them, but they make an idle heap four times as large.
#![allow(unsafe_code)]

use std::ops::Range;

/// Allows huge pages again, which mimalloc's `no_thp` has turned off for the whole process, except in its first arena.
/// That holds the first GiB of the heap. A failure only costs memory.
pub fn allow_outside_heap() {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    // The text itself is on the heap.
    if let Some(arena) = maps.lines().filter_map(addresses).find(|range| range.contains(&maps.as_ptr().addr())) {
        // SAFETY: this advice changes neither the contents nor the protection of any page.
        unsafe { libc::madvise(std::ptr::without_provenance_mut(arena.start), arena.len(), libc::MADV_NOHUGEPAGE) };
    }
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}

/// The range that begins a line of `/proc/self/maps`.
fn addresses(line: &str) -> Option<Range<usize>> {
    let (start, end) = line.split(' ').next()?.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}
