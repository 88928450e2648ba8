//! The HTTP requests of users, and how their retries differ.

use flexlog_edge::Input;
use flexlog_edge::callers::Callers;
use flexlog_edge::http::{HttpRequest, IDEMPOTENCY_KEY};
use flexlog_testkit::simulation::Dice;

use crate::Planted;
use crate::world::World;

/// Without its name in the deployment, this header is ignored.
const CALLER_HEADER: &str = "x-forwarded-uid";

pub(crate) fn named_callers() -> Callers {
    Callers::new(&[CALLER_HEADER], &["sid"]).unwrap_or_else(|why| unreachable!("{why}"))
}

/// The content of a request, independent of its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestContent {
    pub(crate) idempotency_key: Option<usize>,
    caller: &'static str,
    form_field: &'static str,
}

impl RequestContent {
    pub(crate) fn new(idempotency_key: Option<usize>) -> Self {
        Self { idempotency_key, caller: "ann", form_field: "1" }
    }

    /// Usually the same; otherwise another caller or another body under the same key.
    pub(crate) fn generate_retry(self, rng: &mut Dice) -> Self {
        rng.pick(&[self, self, self, self, Self { caller: "bob", ..self }, Self { form_field: "2", ..self }])
    }
}

impl World {
    /// Encodes a request, with a new trace id and often a new boundary.
    pub(crate) fn input(&mut self, content: RequestContent) -> Input {
        let boundary = self.rng.pick(&["p", "q"]);
        let content_type = format!("multipart/form-data; boundary={boundary}");
        let body = format!("--{boundary}\r\n\r\n{}\r\n--{boundary}--", content.form_field);
        let key = content.idempotency_key.map(|key| key.to_string());
        let trace = self.rng.number().to_string();
        let cookies = format!("_ga={trace}; sid={}", content.caller);
        let uses_format_3 = self.setup.workload.uses_format_3;
        let mut request = HttpRequest::default();
        if uses_format_3 {
            request.random = Some(std::array::from_fn(|_| self.rng.number() as u8));
        }
        request.headers.push(("traceparent", &trace));
        if let Some(key) = &key {
            request.body = body.as_bytes();
            request.headers.extend([(IDEMPOTENCY_KEY, key.as_str()), ("content-type", &content_type)]);
            if !self.injector.has(Planted::OtherCaller) {
                request.headers.push(match content.idempotency_key {
                    _ if !uses_format_3 => ("authorization", content.caller),
                    Some(key) if key.is_multiple_of(2) => (CALLER_HEADER, content.caller),
                    _ => ("cookie", cookies.as_str()),
                });
            }
        }
        let Some(input) = request.input("function", key.as_deref().map(str::as_bytes)) else {
            unreachable!("the request is small")
        };
        input
    }
}
