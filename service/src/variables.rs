//! Parses a command line whose environment may have blank variables, as Compose and templates pass them.
//!
//! A blank variable counts as unset. It is refused if that would turn off TLS or authentication, since it may stand for
//! a secret that failed to arrive. Such variables are recognized by their names, so that a new one is safe by default.

use std::env::VarError;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, Parser};

/// The words that mark a variable of TLS or authentication.
const SECURITY_WORDS: &[&str] =
    &["ACCESS", "AUTH", "CA", "CERT", "CERTS", "JWKS", "KEY", "PASSWORD", "SECRET", "TLS", "TOKEN"];

/// Parses the arguments of this process, and exits after wrong usage.
#[must_use]
pub fn parse<P: Parser>() -> P {
    parse_from(P::command(), std::env::args_os())
}

/// Like [`parse`], with a customized command and the given words.
#[must_use]
pub fn parse_from<P: Parser>(command: Command, words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> P {
    let matches = ignore_all_blank(command.clone()).get_matches_from(words);
    check(&command, &matches).and_then(|()| P::from_arg_matches(&matches)).unwrap_or_else(|error| error.exit())
}

/// Reads a variable that holds a credential, and that no option declares.
///
/// # Errors
/// The variable is blank, or is not UTF-8.
pub fn credential(name: &str) -> Result<Option<String>, String> {
    match std::env::var(name) {
        Ok(value) if value.trim().is_empty() => Err(refusal(name)),
        Ok(value) => Ok(Some(value)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(format!("{name} is not UTF-8: give it a text")),
    }
}

fn refusal(name: &str) -> String {
    format!(
        "{name} is blank, and ignoring it could turn off TLS or authentication: give it a value, or unset the variable"
    )
}

/// Removes an option's variable if it is blank.
fn ignore_blank(option: Arg) -> Arg {
    if blank_variable(&option).is_some() { option.env(None) } else { option }
}

fn ignore_all_blank(command: Command) -> Command {
    command.mut_args(ignore_blank).mut_subcommands(ignore_all_blank)
}

fn blank_variable(option: &Arg) -> Option<&str> {
    let name = option.get_env()?.to_str()?;
    std::env::var(name).ok()?.trim().is_empty().then_some(name)
}

/// Checks the blank variables of `command`, and of the subcommand that was chosen.
fn check(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    let value_of = |variable: &str| {
        let option = command.get_arguments().find(|option| option.get_env().is_some_and(|name| name == variable))?;
        let id = option.get_id().as_str();
        if matches.value_source(id)? == ValueSource::DefaultValue {
            return None;
        }
        Some(matches.get_raw(id)?.next()?.to_string_lossy().trim().to_lowercase())
    };
    for name in command.get_arguments().filter_map(blank_variable) {
        if turns_off_security(name, value_of) {
            return Err(clap::Error::raw(ErrorKind::InvalidValue, refusal(name) + "\n"));
        }
    }
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    command.find_subcommand(name).map_or(Ok(()), |subcommand| check(subcommand, matches))
}

/// Whether it is unsafe to ignore a variable. `value_of` returns what a variable or its option was given.
fn turns_off_security(variable: &str, value_of: impl Fn(&str) -> Option<String>) -> bool {
    let has_value = |name| value_of(name).is_some();
    let has_token = has_value("FLEXLOG_TOKEN") || has_value("FLEXLOG_TOKEN_FILE");
    match variable {
        _ if has_value(variable) => false,
        "FLEXLOG_TOKEN" | "FLEXLOG_TOKEN_FILE" => !has_token,
        "FLEXLOG_AS" => has_value("FLEXLOG_CERTS"),
        "FLEXLOG_CA" => !has_value("FLEXLOG_CERTS"),
        "FLEXLOG_CERTS" => !(has_value("FLEXLOG_CA") && has_token),
        "FLEXLOG_HTTP_CERT" => !matches!(value_of("FLEXLOG_HTTP").as_deref(), Some("none" | "off")),
        "FLEXLOG_KAFKA_CERT" => has_value("FLEXLOG_KAFKA"),
        _ => variable.split('_').any(|word| SECURITY_WORDS.contains(&word)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_credential_is_ignored_only_if_nothing_depends_on_it() {
        for (blank, given, is_refused) in [
            ("TOKEN", "CA", true),
            ("TOKEN", "TOKEN_FILE", false),
            ("TOKEN_FILE", "TOKEN", false),
            ("AS", "CERTS", true),
            ("AS", "TOKEN", false),
            ("CA", "TOKEN", true),
            ("CA", "CERTS", false),
            ("CERTS", "CA", true),
            ("CERTS", "TOKEN", true),
            ("CERTS", "CA TOKEN", false),
            ("KAFKA_CERT", "KAFKA", true),
            ("KAFKA_CERT", "", false),
            ("ACCESS", "ACCESS", false),
            ("ANOTHER_SECRET", "", true),
            ("CACHE", "", false),
        ] {
            let value_of =
                |name: &str| given.split(' ').any(|given| name == format!("FLEXLOG_{given}")).then(String::new);
            assert_eq!(turns_off_security(&format!("FLEXLOG_{blank}"), value_of), is_refused, "{blank} with {given}");
        }
    }
}
