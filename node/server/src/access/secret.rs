//! Access tokens and the node key, the secret shared by everyone who can read a cluster's folder.
//!
//! Both are 256 random bits, so a fast hash protects them as well as a slow one, and the timing of a hash comparison
//! reveals nothing.

use std::fmt::{self, Write as _};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flexlog_protocol::disk;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use uuid::Uuid;

/// Prefixes of tokens and node keys, so that people and secret scanners recognise them.
const TOKEN_PREFIX: &str = "flexlog_";
const KEY_PREFIX: &str = "flexlog_node_";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn generate(prefix: &str) -> io::Result<String> {
    let mut bits = [0; 32];
    SystemRandom::new().fill(&mut bits).map_err(|_| io::Error::other("the system's random number generator failed"))?;
    Ok(format!("{prefix}{}", hex(&bits)))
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
    let temporary = path.with_file_name(format!(".{}", Uuid::new_v4()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let linked =
        writeln!(file, "{secret}").and_then(|()| file.sync_all()).and_then(|()| fs::hard_link(&temporary, path));
    linked.and(fs::remove_file(&temporary))?;
    disk::sync_folder(path.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new(".")))
}

/// The node key's file. It is read on every use, so a key that is copied there takes effect at once.
#[derive(Clone, Debug)]
pub(crate) struct NodeKey(PathBuf);

impl NodeKey {
    /// The key of the cluster whose process folders are inside `folder`.
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self(folder.join("node.key"))
    }

    /// The key; empty if the file is missing or invalid.
    pub(crate) fn read(&self) -> Bytes {
        let text = flexlog_tree_config::text::read_secret(&self.0).unwrap_or_default();
        let key = Some(text.as_str()).filter(|key| key.starts_with(KEY_PREFIX) && key.len() == KEY_PREFIX.len() + 64);
        Bytes::copy_from_slice(key.unwrap_or_default().as_bytes())
    }

    /// Whether `secret` is the key.
    pub(crate) fn is(&self, secret: &[u8]) -> bool {
        secret.starts_with(KEY_PREFIX.as_bytes()) && hash(secret) == hash(&self.read())
    }

    /// Creates the key unless it exists. Processes that share the folder may call this concurrently.
    pub(crate) fn create(&self) -> Result<(), String> {
        if !self.read().is_empty() {
            return Ok(());
        }
        match generate(KEY_PREFIX).and_then(|key| write_new(&self.0, &key)) {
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
        self.0.display().fmt(f)
    }
}
