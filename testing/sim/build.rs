//! Lists the marks in the sources, so that a search can report those that it did not reach.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

const SOURCES: [&str; 6] = ["replica", "sequencer", "node/engine", "client", "storage-pm", "testing/sim"];

fn collect(path: &Path, marks: &mut Vec<String>) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            collect(&entry?.path(), marks)?;
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = fs::read_to_string(path)?;
        let names = text.split(" mark!(\"").skip(1).filter_map(|rest| rest.split('"').next());
        marks.extend(names.map(str::to_owned));
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let mut marks = Vec::new();
    for source in SOURCES {
        let folder = format!("../../{source}/src");
        writeln!(io::stdout(), "cargo::rerun-if-changed={folder}")?;
        collect(Path::new(&folder), &mut marks)?;
    }
    marks.sort();
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(out.join("marks.rs"), format!("&{marks:?}"))
}
