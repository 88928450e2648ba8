//! The commands `list`, `print`, `export` and `erase`. They need only the log's credentials.

mod format;

use std::io::{self, BufWriter, Write};

use clap::Subcommand;
use flexlog_cache::site::admin::{self, Object, Objects};
use serde_json::json;

use self::format::{TextForm, printable};
use crate::connect::ConnectArgs;
use crate::{Outcome, print_line, scope};

const EXPORT_FORMAT: &str = "flexlog-cache-export";
const EXPORT_VERSION: u32 = 1;

#[derive(Subcommand)]
pub(crate) enum ObjectCommand {
    /// List objects with their types and sizes.
    List {
        /// A prefix that ends in '/', or a name.
        #[arg(value_name = "PREFIX", default_value = "/", value_parser = scope)]
        scope: String,
        /// Print one JSON object on each line.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        log: ConnectArgs,
    },
    /// Print the values of an object. Exits with 1 if there is none.
    #[command(visible_alias = "get")]
    Print {
        /// A name, or a prefix that ends in '/'.
        #[arg(value_name = "NAME", value_parser = scope)]
        scope: String,
        /// Print one JSON object on each line.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        log: ConnectArgs,
    },
    /// Write one consistent state of the objects to standard output, losslessly, as JSON Lines.
    Export {
        /// A prefix that ends in '/', or a name.
        #[arg(value_name = "PREFIX", default_value = "/", value_parser = scope)]
        scope: String,
        #[command(flatten)]
        log: ConnectArgs,
    },
    /// Delete objects at all sites and in their caches, and trim their content from the logs.
    Erase {
        /// A name, or a prefix that ends in '/'.
        #[arg(value_name = "NAME", value_parser = scope)]
        scope: String,
        /// Confirm the erasure, which cannot be undone. Without this, the objects are only counted.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        log: ConnectArgs,
    },
}

pub(crate) async fn run(command: ObjectCommand) -> Outcome {
    match command {
        ObjectCommand::List { scope, json, log } => {
            let objects = load(&log, &scope).await?;
            if objects.iter().len() == 0 && !scope.ends_with('/') {
                eprintln!("{}", nothing_at(&scope));
            }
            print_each(&objects, if json { format::summary_json } else { format::summary })
        }
        ObjectCommand::Print { scope, json, log } => {
            let objects = load(&log, &scope).await?;
            if objects.iter().len() == 0 {
                return Err(nothing_at(&scope).into());
            }
            print_each(&objects, |object| match json {
                true => format::json(object, TextForm::UpdatesAndContent),
                false => format::readable(object),
            })
        }
        ObjectCommand::Export { scope, log } => export(&load(&log, &scope).await?, &scope)
            .map_err(|error| format!("the export is incomplete: {error}; check its destination, and repeat it").into()),
        ObjectCommand::Erase { scope, yes: false, log } => {
            let found = count(load(&log, &scope).await?.iter().len());
            Err(format!("this would erase {found} at '{}' permanently: add --yes to do it", printable(&scope)).into())
        }
        ObjectCommand::Erase { scope, yes: true, log } => erase(&log, &scope).await,
    }
}

async fn load(log: &ConnectArgs, scope: &str) -> Outcome<Objects> {
    Ok(admin::objects(&log.connect().await?, &log.name, scope).await?)
}

fn count(objects: usize) -> String {
    format!("{objects} object{}", if objects == 1 { "" } else { "s" })
}

fn nothing_at(scope: &str) -> String {
    let hint = if scope.ends_with('/') { "" } else { "a prefix ends in '/', and " };
    format!("there is no object at '{}': {hint}`flexlog-cache-site list` shows the names", printable(scope))
}

/// A reader that stops early, such as `head`, is not a failure.
fn print_each(objects: &Objects, format: impl Fn(&Object) -> String) -> Outcome {
    let mut output = BufWriter::new(io::stdout().lock());
    match write_each(&mut output, objects, format).and_then(|()| output.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("cannot write the output: {error}; check its destination").into())
        }
        _ => Ok(()),
    }
}

fn write_each(output: &mut impl Write, objects: &Objects, format: impl Fn(&Object) -> String) -> io::Result<()> {
    objects.iter().try_for_each(|object| writeln!(output, "{}", format(&object.map_err(io::Error::other)?)))
}

/// The last line shows that the file is complete.
fn export(objects: &Objects, scope: &str) -> io::Result<()> {
    let mut output = BufWriter::new(io::stdout().lock());
    let site = objects.site().to_string();
    let header = json!({ "format": EXPORT_FORMAT, "version": EXPORT_VERSION, "site": site, "prefix": scope });
    writeln!(output, "{}", flexlog_service::escape::json(&header.to_string()))?;
    write_each(&mut output, objects, |object| format::json(object, TextForm::Updates))?;
    writeln!(output, "{}", json!({ "objects": objects.iter().len() }))?;
    output.flush()
}

async fn erase(log: &ConnectArgs, scope: &str) -> Outcome {
    let erased = admin::erase(&log.connect().await?, &log.name, scope).await?;
    print_line(format!("erased {}", count(erased.objects)));
    if erased.objects == 0 {
        eprintln!("{}", nothing_at(scope));
    }
    if !erased.is_trimmed {
        eprintln!(
            "the log keeps the content until all sites are reachable and a snapshot is written: see \
             `flexlog-cache-site status`"
        );
    }
    Ok(())
}
