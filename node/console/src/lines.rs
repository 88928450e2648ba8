//! Tracks which lines of an `append` are in the log, so that the user can resume after a partial failure.

use flexlog_client::AppendError;
use flexlog_protocol::SeqNum;

/// Whether a line is in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    In,
    Out,
    Unknown,
}

/// The outcomes of the lines so far, in their order.
#[derive(Debug, Default)]
pub(super) struct Lines {
    /// Runs of lines with the same outcome, each with its first and last line.
    runs: Vec<(Outcome, u64, u64)>,
    /// The record number of the last line of the first appended run.
    last: Option<SeqNum>,
    /// The first failure.
    failed: Option<AppendError>,
}

impl Lines {
    /// Records the outcome of `line`, which follows all lines added so far. Lines in between have no record.
    pub(super) fn add(&mut self, line: u64, outcome: Result<SeqNum, AppendError>) {
        let fate = match &outcome {
            Ok(_) => Outcome::In,
            Err(error) if error.is_outcome_unknown() => Outcome::Unknown,
            Err(_) => Outcome::Out,
        };
        match self.runs.last_mut() {
            Some((same, _, last)) if *same == fate => *last = line,
            _ => self.runs.push((fate, line, line)),
        }
        match outcome {
            Ok(number) if self.failed.is_none() => self.last = Some(number),
            Ok(_) => {}
            Err(error) => _ = self.failed.get_or_insert(error),
        }
    }

    /// Whether any line has failed so far.
    pub(super) fn have_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Describes the failure and how to resume; `None` if no line has failed.
    pub(super) fn trouble(&self, color: Option<&str>) -> Option<String> {
        let failed = self.failed.as_ref()?;
        if matches!(self.runs.as_slice(), [(_, 1, 1)]) {
            return Some(failed.to_string());
        }
        Some(format!("{} {}", sentence(&why(failed)), self.where_to_go_on(color)))
    }

    /// Describes which lines were appended and how to resume. Without a `color`, each line named its own.
    pub(super) fn where_to_go_on(&self, color: Option<&str>) -> String {
        let mut text = match self.list(Outcome::In) {
            None => "No line was appended".to_owned(),
            Some((lines, true)) => format!("Line {lines} was appended"),
            Some((lines, false)) => format!("Lines {lines} were appended"),
        };
        if let Some(last) = self.last.filter(|_| self.runs.iter().filter(|run| run.0 == Outcome::In).count() == 1) {
            text += &format!(", the last as {last}");
        }
        if let Some((lines, is_one)) = self.list(Outcome::Unknown) {
            let look = match (color, self.last.and_then(|last| last.plus(1))) {
                (Some(color), Some(from)) => format!("read {color} --from {from}"),
                (color, _) => format!("tail {}", color.unwrap_or("COLOR")),
            };
            let lines = format!("{} {lines}", if is_one { "line" } else { "lines" });
            return format!(
                "{text}. The outcome of {lines} is unknown, and may still change: check `flexlog {look}` before you \
                 resume"
            );
        }
        let last = self.runs.last().map_or(0, |(_, _, last)| *last);
        match self.runs.as_slice() {
            [(Outcome::In, ..)] | [] => format!("{text}: resume from line {}", last + 1),
            [(Outcome::Out, from, _)] | [(Outcome::In, ..), (Outcome::Out, from, _)] => {
                format!("{text}: resume from line {from}")
            }
            _ => format!("{text}: retry only the other lines, then resume after line {last}"),
        }
    }

    /// The lines with this outcome, and whether there is only one.
    fn list(&self, fate: Outcome) -> Option<(String, bool)> {
        let runs: Vec<_> = self.runs.iter().filter(|run| run.0 == fate).collect();
        let one = |(_, first, last): &&(Outcome, u64, u64)| match first == last {
            true => first.to_string(),
            false => format!("{first} to {last}"),
        };
        let lines = runs.iter().map(one).collect::<Vec<_>>().join(" and ");
        let is_one = matches!(runs.as_slice(), [(_, first, last)] if first == last);
        (!runs.is_empty()).then_some((lines, is_one))
    }
}

/// The cause of a failure, without any claim about which lines were appended.
fn why(error: &AppendError) -> String {
    match error {
        AppendError::Full { color, .. } => {
            format!(
                "color '{color}' takes no appends: its storage is full. Trim colors, or add space: \
                 see `flexlog status`"
            )
        }
        AppendError::Refused { color, why, .. } | AppendError::RefusedLater { color, why, .. } => {
            format!("color '{color}' refused some lines: {why}")
        }
        AppendError::NoSession { color, why, .. } => format!("cannot append to color '{color}': {why}"),
        AppendError::NotSent { source, .. } | AppendError::OutcomeUnknown { source, .. } => source.to_string(),
        AppendError::SessionExpired { color, .. } => format!("the session at color '{color}' expired"),
        other => other.to_string(),
    }
}

/// Adds a full stop, unless the text already ends a sentence.
pub(super) fn sentence(text: &str) -> String {
    if text.ends_with(['.', '?', '!']) { text.to_owned() } else { format!("{text}.") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_client::NoAnswer;
    use flexlog_protocol::Epoch;
    use std::time::Duration;

    fn number(counter: u32) -> Result<SeqNum, AppendError> {
        Ok(SeqNum::new(Epoch(3), counter))
    }

    fn full() -> Result<SeqNum, AppendError> {
        Err(AppendError::Full { color: "logs".into(), address: "a".into() })
    }

    fn unknown() -> Result<SeqNum, AppendError> {
        let source =
            NoAnswer { address: "a".into(), after: Duration::from_secs(30), trouble: Some("it is away".into()) };
        Err(AppendError::OutcomeUnknown { color: "logs".into(), source })
    }

    fn trouble(outcomes: impl IntoIterator<Item = Result<SeqNum, AppendError>>) -> String {
        let mut lines = Lines::default();
        (1..).zip(outcomes).for_each(|(line, outcome)| lines.add(line, outcome));
        lines.trouble(Some("logs")).unwrap_or_default()
    }

    #[test]
    fn it_says_which_lines_are_in_and_where_to_go_on() {
        let room = "color 'logs' takes no appends: its storage is full. Trim colors, or add space: \
                 see `flexlog status`.";
        assert_eq!(trouble([number(0), number(1)]), "");
        let said = trouble([number(0), number(1), full(), full()]);
        assert_eq!(said, format!("{room} Lines 1 to 2 were appended, the last as 3.1: resume from line 3"));
        assert_eq!(
            trouble([number(0), full()]),
            format!("{room} Line 1 was appended, the last as 3.0: resume from line 2")
        );
        assert_eq!(trouble([full(), full()]), format!("{room} No line was appended: resume from line 1"));
        let said = trouble([number(0), full(), number(1), full()]);
        assert_eq!(
            said,
            format!("{room} Lines 1 and 3 were appended: retry only the other lines, then resume after line 4")
        );
    }

    #[test]
    fn it_says_how_to_find_out_what_is_not_known() {
        let said = trouble([number(0), number(1), unknown(), unknown(), full()]);
        let expected = "a did not answer within 30000 ms: it is away. Lines 1 to 2 were appended, the last as 3.1. \
                        The outcome of lines 3 to 4 is unknown, and may still change: check `flexlog read logs --from \
                        3.2` before you resume";
        assert_eq!(said, expected);
        assert!(trouble([unknown(), full()]).contains(
            "No line was appended. The outcome of line 1 is unknown, and may still change: check `flexlog tail logs`"
        ));
    }
}
