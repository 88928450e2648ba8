//! The command that runs failed calls again.

use axum::http::Method;
use clap::Args;
use flexlog_functions::{EndedCall, EndedCalls, Id, Search};
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::calls::{encode, print};
use crate::{Outcome, say};

#[derive(Args)]
pub(crate) struct Rerun {
    #[arg(required_unless_present = "function", conflicts_with_all = ["function", "since"])]
    id: Option<Id>,
    /// Instead of an id: the calls of this function that failed or were killed in the last day, oldest first.
    #[arg(long)]
    function: Option<String>,
    /// Only those that ended at or after this time: an age such as 15m, or 2030-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Confirm the action for all calls that match.
    #[arg(long)]
    yes: bool,
}

async fn rerun(admin: &Admin, id: Id) -> Outcome<Value> {
    admin.ask(Method::POST, &format!("calls/{id}"), json!("rerun")).await
}

fn describe(id: Id, reply: &Value) -> String {
    match reply["id"].as_str() {
        Some(new) if reply["started"] == true => format!("{id} runs again as {new}"),
        Some(new) => format!("{id} was already run again, as {new}"),
        None => format!("{id}  {}", reply["error"].as_str().unwrap_or_default()),
    }
}

impl Rerun {
    pub async fn run(&self, admin: &Admin) -> Outcome<()> {
        if let Some(id) = self.id {
            return print(admin, rerun(admin, id).await?, |reply: Value| vec![describe(id, &reply)]);
        }
        let calls = self.failed_calls(admin).await?;
        let matched = calls.len();
        if !self.yes && matched > 0 {
            return Err(format!("matching calls: {matched}. Nothing was changed: add --yes to confirm").into());
        }
        let mut replies = serde_json::Map::new();
        // One at a time, so that the calls of a key keep their order.
        for EndedCall { id, .. } in calls {
            let reply = rerun(admin, id).await.unwrap_or_else(|error| json!({ "error": error.to_string() }));
            if !admin.json {
                say(&describe(id, &reply))?;
            }
            replies.insert(id.to_string(), reply);
        }
        let refused = replies.values().filter(|reply| reply["id"].is_null()).count();
        print(admin, Value::Object(replies), |_: Value| vec![format!("matching calls: {matched}")])?;
        if refused == 0 {
            return Ok(());
        }
        Err(format!("it failed for {refused} of {matched} calls; the output has the reasons").into())
    }

    async fn failed_calls(&self, admin: &Admin) -> Outcome<Vec<EndedCall>> {
        let function =
            self.function.as_deref().filter(|name| !name.is_empty()).ok_or("--function is empty: name one")?;
        let since = self.since.as_deref().unwrap_or_default();
        let query = format!("outcome=failed&function={}&since={}", encode(function), encode(since));
        let mut calls = Vec::new();
        let mut cursor = Some(String::new());
        while let Some(from) = cursor {
            let path = format!("ended?limit={}&cursor={}&{query}", Search::MAX_LIMIT, encode(&from));
            let page: EndedCalls = serde_json::from_value(admin.ask(Method::GET, &path, Value::Null).await?)?;
            calls.extend(page.calls);
            cursor = page.next.map(|next| next.to_string());
        }
        calls.reverse();
        calls.sort_by_key(|call| call.began);
        Ok(calls)
    }
}
