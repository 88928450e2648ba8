//! A headless Chromium, driven by its DevTools protocol.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};

use flexlog_testkit::process::Guard;
use flexlog_testkit::until;
use serde_json::{Value, json};
use tempfile::TempDir;

const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync --no-proxy-server \
                     --disable-background-networking --disable-component-update --remote-debugging-pipe \
                     --window-size=1280,800";

pub struct Browser {
    process: Guard,
    replies: BufReader<ChildStdout>,
    /// The connection to its one tab.
    session: Option<Value>,
    last_id: u64,
    _profile: TempDir,
}

impl Browser {
    pub fn start() -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        // The protocol uses the descriptors 3 and 4.
        command.args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", "sh"]);
        command.args(FLAGS.split_whitespace()).arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
        command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        let mut process = Guard::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let replies = BufReader::new(process.stdout.take().unwrap());
        let mut browser = Self { process, replies, session: None, last_id: 0, _profile: profile };
        let tab = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let session = browser.call("Target.attachToTarget", &json!({ "targetId": tab["targetId"], "flatten": true }));
        browser.session = Some(session["sessionId"].clone());
        browser
    }

    /// The result of a method; `null` if it fails, as it may during a navigation.
    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.last_id += 1;
        let mut message = json!({ "id": self.last_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone();
        }
        write!(self.process.stdin.as_mut().unwrap(), "{message}\0").unwrap();
        loop {
            let mut bytes = Vec::new();
            self.replies.read_until(0, &mut bytes).unwrap();
            assert_eq!(bytes.pop(), Some(0), "Chromium has exited");
            let reply: Value = serde_json::from_slice(&bytes).unwrap();
            if reply["id"] == self.last_id {
                return reply["result"].clone();
            }
        }
    }

    pub fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({ "expression": expression, "returnByValue": true });
        self.call("Runtime.evaluate", &parameters)["result"]["value"].clone()
    }

    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", &json!({ "url": url }));
    }

    /// The page's visible text, once it has loaded and has `part`.
    pub fn text_with(&mut self, part: &str) -> String {
        until(part, || {
            let text = self.evaluate("document.readyState == 'complete' && document.body.innerText");
            text.as_str().filter(|text| text.contains(part)).map(str::to_owned).ok_or_else(|| text.to_string())
        })
    }

    /// Clicks the first button or link whose text ends with `label`.
    pub fn click(&mut self, label: &str) {
        let all = "[...document.querySelectorAll('button, a')]";
        let found = format!("{all}.find((it) => it.textContent.endsWith({}))", json!(label));
        assert_eq!(self.evaluate(&format!("!!{found}")), true, "there is no '{label}'");
        self.evaluate(&format!("{found}.click()"));
    }

    pub fn fill(&mut self, name: &str, value: &str) {
        self.evaluate(&format!("document.querySelector('main [name={name}]').value = {}", json!(value)));
    }
}
