//! Tokens, and the node key: the secret of those who can read a cluster's folder.
//!
//! Both are 256 random bits, so a fast hash keeps them as well as a slow one would, and comparing hashes tells nothing by its time.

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

/// What tokens and node keys begin with, so that people and scanners know one when they see it.
const TOKEN_MARK: &str = "flexlog_";
const KEY_MARK: &str = "flexlog_node_";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn draw(mark: &str) -> io::Result<String> {
    let mut bits = [0; 32];
    SystemRandom::new().fill(&mut bits).map_err(|_| io::Error::other("the system gives no random numbers"))?;
    Ok(format!("{mark}{}", hex(&bits)))
}

/// A new token.
pub fn new_token() -> io::Result<String> {
    draw(TOKEN_MARK)
}

/// What the metadata keeps of a token.
pub fn hash(secret: &[u8]) -> String {
    hex(digest(&SHA256, secret).as_ref())
}

/// 64 bits that depend on all of `bytes`.
pub(crate) fn fingerprint(bytes: &[u8]) -> u64 {
    digest(&SHA256, bytes).as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Writes a secret to a new file that only its owner can read. The file is whole or not there.
pub fn write_new(path: &Path, secret: &str) -> io::Result<()> {
    let draft = path.with_file_name(format!(".{}", Uuid::new_v4()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    let linked = writeln!(file, "{secret}").and_then(|()| file.sync_all()).and_then(|()| fs::hard_link(&draft, path));
    linked.and(fs::remove_file(&draft))?;
    disk::sync_folder(path.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new(".")))
}

/// The file of the node key. It is read whenever it is needed, so one that is copied there counts at once.
#[derive(Clone, Debug)]
pub(crate) struct NodeKey(PathBuf);

impl NodeKey {
    /// That of the cluster whose processes have their folders in this one.
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self(folder.join("node.key"))
    }

    /// Empty where there is none.
    pub(crate) fn read(&self) -> Bytes {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        let key = Some(text.trim()).filter(|key| key.starts_with(KEY_MARK) && key.len() == KEY_MARK.len() + 64);
        Bytes::copy_from_slice(key.unwrap_or_default().as_bytes())
    }

    /// Whether `secret` is the key.
    pub(crate) fn is(&self, secret: &[u8]) -> bool {
        secret.starts_with(KEY_MARK.as_bytes()) && hash(secret) == hash(&self.read())
    }

    /// Makes one where there is none. Processes that share the folder may do so at once.
    pub(crate) fn create(&self) -> Result<(), String> {
        if !self.read().is_empty() {
            return Ok(());
        }
        match draw(KEY_MARK).and_then(|key| write_new(&self.0, &key)) {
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
