//! Pointers from C, as slices and strings. Every error that can be detected is refused.

#![allow(unsafe_code, reason = "reads the caller's memory")]

use std::ffi::{CStr, c_char, c_void};
use std::slice;

use flexlog_client::{Bytes, Labels, Tag};

use crate::error::Error;
use crate::options::Setting;

/// Borrows an array. NULL is an empty one.
///
/// # Safety
/// `start` is NULL, or points to `count` values that do not change during `'a`.
pub(crate) unsafe fn array<'a, T>(argument: &str, start: *const T, count: usize) -> Result<&'a [T], Error> {
    if count == 0 {
        return Ok(&[]);
    }
    if start.is_null() {
        return Err(Error::null(argument));
    }
    if count > isize::MAX.unsigned_abs() / size_of::<T>() {
        return Err(Error::invalid(format_args!("the size of '{argument}' is {count}: check for a negative value")));
    }
    // SAFETY: the caller's promise, and the checks above.
    Ok(unsafe { slice::from_raw_parts(start, count) })
}

/// Copies a buffer.
///
/// # Safety
/// As [`array()`].
pub(crate) unsafe fn bytes(argument: &str, start: *const c_void, size: usize) -> Result<Bytes, Error> {
    // SAFETY: the caller's promise.
    unsafe { array(argument, start.cast(), size) }.map(Bytes::copy_from_slice)
}

/// Copies a tag. NULL is refused: reads take it for the whole color, so it must not mean the empty tag here.
///
/// # Safety
/// As [`array()`].
pub(crate) unsafe fn tag(start: *const c_void, size: usize) -> Result<Tag, Error> {
    if start.is_null() {
        return Err(Error::invalid("the argument 'tag' is NULL: pass a tag, or \"\" for the empty one"));
    }
    // SAFETY: the caller's promise.
    Ok(Tag::new(unsafe { bytes("tag", start, size) }?)?)
}

/// Copies a tag. NULL with the size 0 selects the whole color.
///
/// # Safety
/// As [`array()`].
pub(crate) unsafe fn optional_tag(start: *const c_void, size: usize) -> Result<Option<Tag>, Error> {
    if start.is_null() && size == 0 {
        return Ok(None);
    }
    // SAFETY: the caller's promise.
    unsafe { tag(start, size) }.map(Some)
}

/// Borrows a string.
///
/// # Safety
/// `start` is NULL, or points to a NUL-terminated string that does not change during `'a`.
pub(crate) unsafe fn text<'a>(argument: &str, start: *const c_char) -> Result<&'a str, Error> {
    if start.is_null() {
        return Err(Error::null(argument));
    }
    // SAFETY: the caller's promise.
    let text = unsafe { CStr::from_ptr(start) };
    text.to_str().map_err(|_| Error::invalid(format_args!("'{argument}' is not UTF-8: convert it")))
}

/// Borrows a list of options.
///
/// # Safety
/// `list` is NULL, or a NULL-terminated array of strings as for [`text`].
pub(crate) unsafe fn settings<'a>(list: *const *const c_char) -> Result<Vec<Setting<'a>>, Error> {
    // SAFETY: the caller's promise.
    unsafe { pairs("options", "option", list) }
}

/// Copies a list of labels.
///
/// # Safety
/// As [`settings`].
pub(crate) unsafe fn labels(argument: &str, list: *const *const c_char) -> Result<Labels, Error> {
    // SAFETY: the caller's promise.
    let pairs = unsafe { pairs(argument, "label", list) }?;
    Ok(pairs.iter().map(|label| (label.name.to_owned(), label.value.to_owned())).collect())
}

/// Borrows a list of names and values. `noun` says what a pair is.
///
/// # Safety
/// As [`settings`].
unsafe fn pairs<'a>(argument: &str, noun: &str, list: *const *const c_char) -> Result<Vec<Setting<'a>>, Error> {
    let mut settings = Vec::new();
    if list.is_null() {
        return Ok(settings);
    }
    let strings: Vec<&str> = (0..)
        // SAFETY: the iteration ends at the first NULL, which is within the array.
        .map(|index| unsafe { *list.add(index) })
        .take_while(|string| !string.is_null())
        // SAFETY: the caller's promise.
        .map(|string| unsafe { text(argument, string) })
        .collect::<Result<_, _>>()?;
    for pair in strings.chunks(2) {
        let &[name, value] = pair else {
            let name = pair[0];
            return Err(Error::invalid(format_args!("the value of the {noun} '{name}' is NULL: set it, or omit both")));
        };
        settings.push(Setting { name, value });
    }
    Ok(settings)
}
