//! `If-Match` and `If-None-Match` (RFC 9110, section 13.1): a false condition stops the request.
//!
//! No resource has an entity tag, so only `*` can match. It means that the color exists. [`check`] refuses early, but
//! the color may come or go afterwards. So the routes that change anything keep the condition themselves: with
//! `If-Match` they create no color, and with `If-None-Match` they touch only one that they have created.

use axum::http::Method;
use flexlog_client::{ColorSpec, Creation};

use crate::call::Call;
use crate::problem::{Code, Problem};

/// What a request that changes a color requires of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precondition {
    Nothing,
    Exists,
    Missing,
}

impl Call {
    pub(crate) fn precondition(&self) -> Precondition {
        match (self.header("if-match"), self.header("if-none-match")) {
            (Some(_), _) => Precondition::Exists,
            (None, Some(b"*")) => Precondition::Missing,
            (None, _) => Precondition::Nothing,
        }
    }
}

pub(crate) async fn check(call: &Call, method: &Method) -> Result<(), Problem> {
    match (call.header("if-match"), call.header("if-none-match")) {
        (Some(tags), _) if tags != b"*" => Err(failed("If-Match is false: the API has no entity tags")),
        (Some(_), _) if !exists(call).await? => Err(missing(call)),
        (Some(_), Some(b"*")) if !method.is_safe() => Err(present()),
        (None, Some(b"*")) if !method.is_safe() && exists(call).await? => Err(present()),
        _ => Ok(()),
    }
}

/// For a route that needs an existing color. With `If-None-Match`, [`check`] has just found none.
pub(crate) fn forbid_change(call: &Call) -> Result<(), Problem> {
    if call.precondition() == Precondition::Missing {
        return Err(Problem::new(Code::NO_SUCH_COLOR, format!("there is no color named '{}'", call.color())));
    }
    Ok(())
}

/// For an append. With `If-None-Match`, creates its color or fails.
pub(crate) async fn claim_name(call: &Call) -> Result<(), Problem> {
    if call.precondition() != Precondition::Missing {
        return Ok(());
    }
    call.caller.admits_append(call.color())?;
    match call.caller.reader.client.create_color(ColorSpec::new(call.color())).await? {
        Creation::Created(_) => Ok(()),
        Creation::Exists(_) => Err(present()),
    }
}

pub(crate) fn missing(call: &Call) -> Problem {
    failed(&format!("If-Match is false: there is no color '{}'", call.color()))
}

pub(crate) fn present() -> Problem {
    failed("If-None-Match is false: the resource exists")
}

fn failed(detail: &str) -> Problem {
    Problem::new(Code::CONDITION_FAILED, detail)
        .next_step("Omit the header. For a conditional append, use if_tail, if_last or if_none.")
}

async fn exists(call: &Call) -> Result<bool, Problem> {
    if call.color().is_empty() {
        return Ok(true);
    }
    match call.caller.reader.client.color_info(call.color()).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_no_such_color() => Ok(false),
        Err(error) => Err(error.into()),
    }
}
