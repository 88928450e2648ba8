//! Suggestions for mistyped color names. They go to standard error, and change no exit code.

use std::io::{self, IsTerminal as _};

use flexlog_admin::similar;
use flexlog_client::{Client, ColorError, Log};

use crate::{Stop, note};

/// Looks up a color that must exist.
pub async fn existing_color(client: &Client, name: &str) -> Result<Log, Stop> {
    if_missing(client, name, client.existing_color(name).await).await
}

/// Adds a suggestion to `result` if it says that the color `name` does not exist.
pub async fn if_missing<T>(client: &Client, name: &str, result: Result<T, ColorError>) -> Result<T, Stop> {
    match result {
        Err(error) if error.is_no_such_color() => Err(failure(client, name, error.to_string()).await),
        result => Ok(result?),
    }
}

/// A failure with this message, and a suggestion if `name` looks mistyped.
pub async fn failure(client: &Client, name: &str, message: String) -> Stop {
    let hint = similar::hint(similar::color(client, name).await.as_deref());
    Stop::Failed(format!("{message}{hint}"))
}

/// Warns that an append is about to create a color whose name looks mistyped. Only a terminal gets the warning, so that
/// scripts that create many colors do not pay for the search.
pub(crate) async fn before_creating(client: &Client, name: &str) {
    // Numbered colors such as `orders-1` and `orders-2` are similar on purpose.
    let without_digits = |name: &str| name.replace(|character: char| character.is_ascii_digit(), "");
    if io::stderr().is_terminal()
        && let Some(other) = similar::color(client, name).await
        && without_digits(&other) != without_digits(name)
    {
        note(&format!("creating the new color '{name}'{}. --no-create prevents that", similar::hint(Some(&other))));
    }
}
