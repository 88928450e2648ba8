//! Access tokens and the node key, the secret shared by everyone who can read a cluster's folder.
//!
//! Both are 256 random bits, so a fast hash protects them as well as a slow one, and the timing of a hash comparison
//! reveals nothing. In place of a generated node key, the operator may provide a shared secret, which is never stored.

use std::fmt::{self, Write as _};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::access::MAX_TOKEN_SECRET_BYTES;
use flexlog_protocol::disk::PendingFile;
use flexlog_protocol::small_file;
use flexlog_text::encoding::read_secret;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::peers::Peers;

/// Prefixes of tokens and node keys, so that people and secret scanners recognise them.
const TOKEN_PREFIX: &str = "flexlog_";
const KEY_PREFIX: &str = "flexlog_node_";
/// The size limits of a shared secret's file.
const MIN_SHARED_BYTES: usize = 16;
const MAX_SHARED_BYTES: usize = 64 << 10;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

pub(crate) fn random_bits() -> io::Result<[u8; 32]> {
    let mut bits = [0; 32];
    SystemRandom::new().fill(&mut bits).map_err(|_| io::Error::other("the system's random number generator failed"))?;
    Ok(bits)
}

fn generate(prefix: &str) -> io::Result<String> {
    Ok(format!("{prefix}{}", hex(&random_bits()?)))
}

/// Generates an access token.
pub fn new_token() -> io::Result<String> {
    generate(TOKEN_PREFIX)
}

/// The SHA-256 hash of a token in hexadecimal, as stored in the metadata.
pub fn hash(secret: &[u8]) -> String {
    hex(digest(&SHA256, secret).as_ref())
}

/// A 64-bit hash of `bytes`.
pub(crate) fn fingerprint(bytes: &[u8]) -> u64 {
    digest(&SHA256, bytes).as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Atomically creates a file with a secret, readable only by its owner. Fails if the file exists.
pub fn write_new(path: &Path, secret: &str) -> io::Result<()> {
    let pending = PendingFile::unique(path)?;
    writeln!(pending.file(), "{secret}")?;
    pending.create()
}

/// Reads a shared secret, and returns it as the token that proves it.
///
/// A file with one line of text gives that line, so it also works as a token file. Any other content, such as random
/// bytes, gives its SHA-256 hash in hexadecimal.
///
/// # Errors
/// The file is unreadable, or the secret has fewer than 16 bytes or more than 64 KiB.
pub fn read_shared_secret(path: &Path) -> Result<String, String> {
    let invalid = |why: &str| {
        let path = small_file::secret_path(path);
        format!("cannot use {path} as the secret: {why}. Give all nodes one file, as from `openssl rand -hex 32`")
    };
    // The secret is read again for each connection, which a pipe or a device would not allow.
    if !fs::metadata(path).map_err(|error| invalid(&error.to_string()))?.is_file() {
        return Err(invalid("it is not a regular file"));
    }
    let bytes = small_file::read_at_most(path, MAX_SHARED_BYTES).map_err(|error| invalid(&error.to_string()))?;
    let line = read_secret(path).ok();
    // Binary secrets keep their whitespace bytes. A file with only comments, as in a template, has no secret.
    let secret = line.as_ref().map_or(bytes.as_slice(), String::as_bytes);
    if secret.len() < MIN_SHARED_BYTES {
        let why = format!("it has {} bytes without comment lines (#), and needs {MIN_SHARED_BYTES}", secret.len());
        return Err(invalid(&why));
    }
    match &line {
        Some(line) if line.len() <= MAX_TOKEN_SECRET_BYTES => Ok(line.clone()),
        _ => Ok(hash(secret.trim_ascii_end())),
    }
}

/// The node key's file. It is read on every use, so a key that is copied there takes effect at once.
#[derive(Clone, Debug)]
pub(crate) struct NodeKey {
    path: PathBuf,
    /// Whether the file is the operator's shared secret rather than a generated key.
    is_shared: bool,
    peers: Arc<Peers>,
}

impl NodeKey {
    /// The key of the cluster whose process folders are inside `folder`.
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self { path: folder.join("node.key"), is_shared: false, peers: Arc::default() }
    }

    /// The key in a [shared secret's](read_shared_secret) file, which must be valid now.
    pub(crate) fn from_secret_file(path: &Path) -> Result<Self, String> {
        read_shared_secret(path)?;
        Ok(Self { path: path.to_owned(), is_shared: true, peers: Arc::default() })
    }

    /// The key as the process with this folder uses it. `has_cluster`: the folder has been used in a cluster.
    pub(crate) fn of_process(self, folder: &Path, has_cluster: bool) -> Self {
        Self { peers: Arc::new(Peers::of_process(folder, has_cluster)), ..self }
    }

    /// Whether a node that this one dials must prove the key.
    pub(crate) fn is_required(&self) -> bool {
        self.is_shared || self.peers.must_prove()
    }

    /// Whether a node that this one dials may run 0.1.3, and is then sent the key.
    pub(crate) fn may_be_sent(&self) -> bool {
        self.peers.may_be_previous_release()
    }

    /// Learns whether the cluster checks rights. While it does not, its processes may have different generated keys.
    pub(crate) fn observe_rights(&self, are_on: bool) {
        self.peers.require_proofs(are_on);
    }

    /// Learns the cluster's level.
    pub(crate) fn observe_level(&self, level: u32) {
        self.peers.observe_level(level, || !self.read().is_empty());
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// The key; empty if the file is missing or invalid.
    pub(crate) fn read(&self) -> Bytes {
        let key = if self.is_shared {
            read_shared_secret(&self.path).ok()
        } else {
            read_secret(&self.path).ok().filter(|key| key.starts_with(KEY_PREFIX) && key.len() == KEY_PREFIX.len() + 64)
        };
        key.unwrap_or_default().into()
    }

    /// Whether `secret` is the key.
    pub(crate) fn is(&self, secret: &[u8]) -> bool {
        let may_be_key = if self.is_shared { !secret.is_empty() } else { secret.starts_with(KEY_PREFIX.as_bytes()) };
        may_be_key && hash(secret) == hash(&self.read())
    }

    /// Creates the key unless it exists. Processes that share the folder may call this concurrently.
    pub(crate) fn create(&self) -> Result<(), String> {
        if self.is_shared {
            return read_shared_secret(&self.path).map(drop);
        }
        if !self.read().is_empty() {
            return Ok(());
        }
        match generate(KEY_PREFIX).and_then(|key| write_new(&self.path, &key)) {
            _ if !self.read().is_empty() => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(format!("cannot write the node key {self}: {error}. Make its folder writable"))
            }
            _ => Err(format!("{self} holds no node key, or cannot be read: copy it from another node, or remove it")),
        }
    }
}

impl fmt::Display for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_secret_is_any_file_of_16_bytes_or_more() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            NodeKey::from_secret_file(file.path())
        };
        let key = load(b"# production\r\n0123456789abcdef\r\n").unwrap();
        assert!(key.is(b"0123456789abcdef") && !key.is(b"0123456789abcdeF"));
        for other in [&[0xf5; 16][..], b"first line of two\nsecond line", &[b'x'; 300]] {
            assert!(load(other).unwrap().is(hash(other).as_bytes()));
        }
        for short in [&b""[..], b"0123456789abcde\n", b"# write the secret here\n", &[0xf5; 15]] {
            assert!(load(short).unwrap_err().contains("needs 16"));
        }
        assert!(!key.is(b""), "an invalid file admits nobody");
        assert!(key.create().is_err());
    }
}
