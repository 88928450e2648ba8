//! `If-Match` and `If-None-Match` (RFC 9110, section 13.1): a false condition stops the request.
//!
//! No resource has an entity tag, so only `*` can match. It means that the color exists.

use axum::http::Method;

use crate::call::Call;
use crate::problem::{Code, Problem};

pub(crate) async fn check(call: &Call, method: &Method) -> Result<(), Problem> {
    let detail = match (call.header("if-match"), call.header("if-none-match")) {
        (Some(tags), _) if tags != b"*" => "If-Match is false: the API has no entity tags".to_owned(),
        (Some(_), _) if !exists(call).await? => format!("If-Match is false: there is no color '{}'", call.color()),
        (_, Some(b"*")) if !method.is_safe() && exists(call).await? => {
            "If-None-Match is false: the resource exists".to_owned()
        }
        _ => return Ok(()),
    };
    Err(Problem::new(Code::CONDITION_FAILED, detail)
        .next_step("Omit the header. For a conditional append, use if_tail, if_last or if_none."))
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
