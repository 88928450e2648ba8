//! Reads around the bad blocks of an area, and replaces those of a file.
//!
//! A bad block outlasts the process. It fails a read with an error, a mapped access with SIGBUS, and every write that
//! covers only a part of it. In a file it ends once it is written as a whole through the driver, or deallocated. On a
//! devdax device only root can end it, so the log avoids it there (`log/bad_segments.rs`).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::persist::LINE;

/// The unit in which the kernel reports and replaces bad blocks.
pub(crate) const BLOCK: u64 = 4096;

/// Whether an error concerns only the blocks that were accessed: the medium or a checksum has rejected them.
pub(super) fn is_bad_block(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::HWPOISON | Errno::NODATA | Errno::ILSEQ | Errno::BADMSG)
    )
}

/// Fills `into` from the offset `at` with `read`. A bad block gives zeros, as it does in a mapping, so that checksums
/// report damage to its entries alone. Returns the ranges that could not be read.
///
/// # Errors
/// Those of `read` that are not about a bad block.
pub(crate) fn read_around(
    at: u64,
    into: &mut [u8],
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<Vec<Range<u64>>> {
    let mut unreadable = Vec::new();
    match read(at, into) {
        Err(error) if is_bad_block(&error) => {}
        result => return result.map(|()| unreadable),
    }
    let end = at + into.len() as u64;
    let mut from = at;
    while from < end {
        let to = (from + 1).next_multiple_of(BLOCK).min(end);
        let piece = &mut into[(from - at) as usize..(to - at) as usize];
        match read(from, piece) {
            Err(error) if is_bad_block(&error) => {
                piece.fill(0);
                unreadable.push(from..to);
            }
            result => result?,
        }
        from = to;
    }
    Ok(unreadable)
}

/// Replaces each bad block of `file` that begins in `range` by zeros, and returns their number. `is_lost` names blocks
/// that are bad even if they can be read. A block that begins earlier has bytes that are still needed, and stays.
///
/// # Errors
/// Those of the file system.
pub(super) fn clear(file: &File, range: Range<u64>, is_lost: impl Fn(Range<u64>) -> bool) -> io::Result<usize> {
    let zeros = [0; BLOCK as usize];
    let read = |at| file.read_at(&mut [0; BLOCK as usize], at).map(drop);
    let rewrite = |at| file.write_all_at(&zeros, at).and_then(|()| read(at));
    let mut cleared = 0;
    for at in (range.start.next_multiple_of(BLOCK)..range.end).step_by(BLOCK as usize) {
        if !is_lost(at..at + BLOCK) && !read(at).is_err_and(|error| is_bad_block(&error)) {
            continue;
        }
        if rewrite(at).is_err() {
            // Older kernels and tmpfs refuse to write to poisoned memory, but give the file another block.
            fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, BLOCK)?;
            rewrite(at)?;
        }
        tracing::warn!(byte = at, "a bad block of an area was replaced: if that recurs, replace the medium");
        cleared += 1;
    }
    Ok(cleared)
}

/// Loads each cache line of a guarded mapping, so that its guard knows the bad blocks. A store would not reveal them.
pub(super) fn probe(mapped: &[u8]) {
    for line in mapped.chunks(LINE) {
        std::hint::black_box(line[0]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bad_block_of_a_read_is_zero() {
        let read_with = |errno: Errno| {
            let mut bytes = vec![1; 10_000];
            let unreadable = read_around(100, &mut bytes, |at, into| {
                into.fill(7);
                if at < 2 * BLOCK && BLOCK < at + into.len() as u64 { Err(errno.into()) } else { Ok(()) }
            });
            unreadable.map(|unreadable| (unreadable, bytes))
        };
        let (unreadable, bytes) = read_with(Errno::IO).unwrap();
        assert_eq!((unreadable.len(), &unreadable[0]), (1, &(BLOCK..2 * BLOCK)));
        assert!((100..).zip(bytes).all(|(at, byte)| byte == if unreadable[0].contains(&at) { 0 } else { 7 }));
        assert!(read_with(Errno::NOMEM).is_err());
    }

    #[test]
    fn a_block_that_begins_before_the_range_is_not_cleared() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[7; 3 * BLOCK as usize], 0).unwrap();
        assert_eq!(clear(&file, 100..BLOCK + 1, |_| true).unwrap(), 1);
        let mut bytes = [1; 3 * BLOCK as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert!(bytes[..] == [7, 0, 7].map(|byte| [byte; BLOCK as usize]).concat());
    }
}
