//! `flexlog completions` and `flexlog man`. Both are made from the definition of the command, so they have all its options.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::help::examples;
use super::output::Output;
use super::{Cli, Stop};

/// Arguments of `flexlog completions`.
#[derive(Args)]
pub(crate) struct CompletionsArgs {
    /// The shell. For bash, put `source <(flexlog completions bash)` into ~/.bashrc.
    #[arg(ignore_case = true)]
    shell: Shell,
}

/// Arguments of `flexlog man`.
#[derive(Args)]
pub(crate) struct ManArgs {
    /// The command whose page to print, such as `color create`. Read it with `flexlog man tail | man -l -`.
    #[arg(value_name = "COMMAND")]
    words: Vec<String>,
    /// Write the pages of the command and its subcommands to this folder; created if necessary.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn run_completions(args: &CompletionsArgs) -> Result<(), Stop> {
    // The generator panics where it cannot write, as into a pipe that is closed.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "flexlog", &mut script);
    print(&script)
}

pub(crate) fn run_man(args: &ManArgs) -> Result<(), Stop> {
    let mut all = Cli::command().disable_help_subcommand(true);
    all.build();
    let unknown =
        || Stop::Usage(format!("there is no command `flexlog {}`: `flexlog help` lists them", args.words.join(" ")));
    let command = args.words.iter().try_fold(&all, Command::find_subcommand).ok_or_else(unknown)?;
    let Some(dir) = &args.dir else {
        return print(&render(command)?);
    };
    fs::create_dir_all(dir).and_then(|()| write_pages(command, dir)).map_err(|error| {
        Stop::Failed(format!("cannot write the manual to {}: {error}. Name another folder", dir.display()))
    })
}

fn page(command: &Command) -> Man {
    // roff drops an empty argument of the title line, and would take the next for the date.
    let man = Man::new(command.clone()).date("\"\"");
    man.source(concat!("flexlog ", env!("CARGO_PKG_VERSION"))).manual("FlexLog Manual")
}

/// The page with its examples. The generator would join them into one paragraph.
fn render(command: &Command) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    page(command).render(&mut text)?;
    let mut section = Roff::new();
    section.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples::of(command.get_bin_name().unwrap_or_default()) {
        section.text([roman(line)]);
    }
    section.control("fi", []).to_writer(&mut text)?;
    Ok(text)
}

fn write_pages(command: &Command, dir: &Path) -> std::io::Result<()> {
    fs::write(dir.join(page(command).get_filename()), render(command)?)?;
    command.get_subcommands().filter(|below| !below.is_hide_set()).try_for_each(|below| write_pages(below, dir))
}

fn print(bytes: &[u8]) -> Result<(), Stop> {
    let mut output = Output::new(false);
    output.bytes(bytes)?;
    output.flush()
}
