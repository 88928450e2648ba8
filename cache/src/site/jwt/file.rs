//! A file of keys. Like a TLS certificate, it is checked for changes when it is needed, at most once a second.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flexlog_net::watcher::{Check, Watcher};
use flexlog_protocol::small_file;
use parking_lot::Mutex;

use super::key::{KeyError, KeySet, parse_secret_or_pem};
use super::source::Loaded;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Parser = fn(&[u8]) -> Result<KeySet, String>;

pub(super) struct KeyFile {
    path: PathBuf,
    parse: Parser,
    state: Mutex<State>,
}

struct State {
    watcher: Watcher,
    loaded: Loaded,
}

fn read(path: &Path, parse: Parser) -> Result<KeySet, String> {
    let bytes = small_file::read(path).map_err(|error| format!("cannot read the key: {error}; check the path"))?;
    parse(&bytes)
}

impl KeyFile {
    /// A secret, or public keys in PEM, which may all be unusable.
    pub(super) fn of_keys(path: &Path) -> Result<Self, KeyError> {
        Self::open(path, |bytes| parse_secret_or_pem(bytes).map_err(|error| error.to_string()))
    }

    /// A JSON Web Key Set.
    pub(super) fn of_set(path: &Path) -> Result<Self, KeyError> {
        let file = Self::open(path, KeySet::parse)?;
        file.inspect(Loaded::require_key)?;
        Ok(file)
    }

    fn open(path: &Path, parse: Parser) -> Result<Self, KeyError> {
        let name = small_file::secret_path(path);
        let watcher = Watcher::new(&[path], CHECK_INTERVAL);
        let set = read(path, parse).map_err(|why| KeyError::Source { name: name.clone(), why })?;
        let mut loaded = Loaded::new(name);
        loaded.update(Ok(set));
        let state = Mutex::new(State { watcher, loaded });
        Ok(Self { path: path.to_owned(), parse, state })
    }

    pub(super) fn inspect<T>(&self, view: impl FnOnce(&Loaded) -> T) -> T {
        let mut state = self.state.lock();
        match state.watcher.check(Instant::now()) {
            Check::Skipped => {}
            Check::Unchanged => state.loaded.count_refresh(),
            Check::Changed => state.loaded.update(read(&self.path, self.parse)),
        }
        view(&state.loaded)
    }
}
