//! Reads the files that options name, such as tokens, certificates and topologies, so that a wrong path cannot fill the
//! memory. As with `std::fs`, an error gives only the cause: the caller adds the path and a next step.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Far above the largest of these files: a bundle of all public CAs has less than 1 MiB.
const MAX_BYTES: usize = 16 * MIB;
/// The length of the shortest secret that any program accepts.
const MIN_SECRET_BYTES: usize = 16;
/// The last words of paths that are not taken for secrets.
const FILE_ENDINGS: [&str; 7] = ["crt", "json", "key", "pem", "secret", "token", "txt"];

/// The path of a secret's file, for a message. The part that does not exist is left out if it may be the secret itself,
/// given in place of its file.
#[must_use]
pub fn secret_path(path: &Path) -> String {
    let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(Path::new(""));
    let missing = path.strip_prefix(existing).unwrap_or(path).to_string_lossy();
    let ending = missing.rsplit(['.', '/']).next().unwrap_or_default();
    if missing.len() < MIN_SECRET_BYTES || FILE_ENDINGS.contains(&ending) {
        return path.display().to_string();
    }
    existing.join("[hidden: this may be the secret, not its file]").display().to_string()
}

/// Reads a whole file, pipe or device.
///
/// # Errors
/// It is unreadable, or `FileTooLarge` above 16 MiB.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_at_most(path, MAX_BYTES)
}

/// Like [`read`], for content that has a limit of its own.
///
/// # Errors
/// It is unreadable, or `FileTooLarge` above `limit` bytes.
pub fn read_at_most(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > limit as u64 {
        return Err(too_large(limit));
    }
    // Pipes and devices report no size, and a file may grow.
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit { Err(too_large(limit)) } else { Ok(bytes) }
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark. The mark is dropped.
///
/// # Errors
/// The errors of [`read`], or `InvalidData` if the file is not such a text.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = read(path)?;
    let (text, encoding, is_malformed) = UTF_8.decode(&bytes);
    if is_malformed || text.contains('\0') { Err(not_text(encoding)) } else { Ok(text.into_owned()) }
}

/// The error for bytes that are invalid in `encoding`, or that decode to NUL, as those of a wider encoding do.
#[must_use]
pub fn not_text(encoding: &'static Encoding) -> io::Error {
    let why = format!("it is not text in {} (it has invalid bytes, or NUL): save it as UTF-8", encoding.name());
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn too_large(limit: usize) -> io::Error {
    let units = [(MIB, "MiB"), (KIB, "KiB")];
    let (size, unit) = units.into_iter().find(|(size, _)| limit.is_multiple_of(*size)).unwrap_or((1, "bytes"));
    io::Error::new(io::ErrorKind::FileTooLarge, format!("it exceeds the limit of {} {unit}", limit / size))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_secret_in_place_of_its_file_is_not_shown() {
        let folder = tempfile::tempdir().unwrap();
        let secrets = ["flexlog_0123456789abcdef", "/0123456789/abcdef+A==", "{\n\"key\": \"0123456789\"}"];
        for secret in secrets.map(Path::new) {
            for path in [secret, &folder.path().join(secret)] {
                assert!(!secret_path(path).contains("0123"), "{}", secret_path(path));
            }
        }
        let existing = folder.path().join("flexlog_0123456789abcdef");
        File::create(&existing).unwrap();
        for path in [&existing, Path::new("missing"), Path::new("/missing/folder/of/admin.token")] {
            assert_eq!(secret_path(path), path.display().to_string());
        }
    }

    #[test]
    fn files_pipes_and_devices_are_read_up_to_the_limit() {
        for (limit, expected) in [(4, Ok(b"four".to_vec())), (3, Err(io::ErrorKind::FileTooLarge))] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(b"four").unwrap();
            let (pipe, mut writer) = io::pipe().unwrap();
            writer.write_all(b"four").unwrap();
            drop(writer);
            for path in [file.path(), Path::new(&format!("/proc/self/fd/{}", pipe.as_raw_fd()))] {
                assert_eq!(read_at_most(path, limit).map_err(|error| error.kind()), expected, "{path:?}");
            }
        }
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().to_string(), "it exceeds the limit of 16 MiB");
    }
}
