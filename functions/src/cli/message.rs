//! The command that sends a message to a call.

use axum::http::Method;
use clap::Args;
use serde_json::{Value, json};

use crate::Outcome;
use crate::admin::Admin;
use crate::calls::print;

#[derive(Args)]
pub(crate) struct Message {
    /// The call's id, or FUNCTION/KEY for the oldest unfinished call with that key.
    call: String,
    /// The message's name.
    name: String,
    /// Its value.
    #[arg(value_name = "JSON", default_value = "null", allow_negative_numbers = true)]
    value: String,
    /// Makes the command safe to repeat: those with the same text send one message.
    #[arg(long, value_name = "TEXT")]
    idempotency_key: Option<String>,
}

impl Message {
    pub async fn run(&self, admin: &Admin) -> Outcome<()> {
        let mut body = json!({ "name": self.name, "value": self.value, "idempotency_key": self.idempotency_key });
        match self.call.split_once('/') {
            Some((function, key)) => {
                body["function"] = function.into();
                body["key"] = key.into();
            }
            None => body["id"] = self.call.as_str().into(),
        }
        let reply = admin.ask(Method::POST, "messages", body).await?;
        print(admin, reply, |reply: Value| vec![format!("sent to {}", reply["id"].as_str().unwrap_or(&self.call))])
    }
}
