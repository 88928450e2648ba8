//! What `--json` prints is what docs/reference/json.md says: its commands are run as they stand there. Programs rely on each field, so
//! none of them goes, from there or from the output.

use std::fs;
use std::path::Path;
use std::process::Command;

use flexlog_testkit::{On, Server, binary, folder, run, text, turn};
use serde_json::{Deserializer, Value};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/json.md");

/// The commands of the page, each with the objects that it prints there.
fn examples(page: &str) -> Vec<(&str, Vec<Value>)> {
    let blocks = page.split("```\n").skip(1).step_by(2);
    let commands = blocks.flat_map(|block| block.split("$ ").skip(1));
    commands.map(example).collect()
}

fn example(text: &str) -> (&str, Vec<Value>) {
    let (command, output) = text.split_once('\n').unwrap();
    // What follows `  # ` is a comment.
    let json: String = output.lines().map(|line| line.split("  # ").next().unwrap()).collect();
    let objects =
        Deserializer::from_str(&json).into_iter().map(|object| object.unwrap_or_else(|e| panic!("{command}: {e}")));
    (command, objects.collect())
}

/// Whether `found` has the same fields as `told`, of the same types. Anything may be null, and a list may be empty.
fn compare(at: &str, told: &Value, found: &Value) {
    match (told, found) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Object(told), Value::Object(found)) => {
            for (name, told) in told {
                let found = found.get(name).unwrap_or_else(|| panic!("{at}.{name} is gone, and programs rely on it"));
                compare(&format!("{at}.{name}"), told, found);
            }
            let new = found.keys().find(|name| !told.contains_key(*name));
            assert_eq!(new, None, "docs/reference/json.md does not say it of {at}");
        }
        (Value::Array(told), Value::Array(found)) => {
            if let Some(told) = told.first() {
                found.iter().for_each(|found| compare(&format!("{at}[]"), told, found));
            }
        }
        _ => {
            let kind = |value: &Value| (value.is_string(), value.is_number(), value.is_boolean());
            assert_eq!(kind(told), kind(found), "{at} is of another type: {found}");
        }
    }
}

fn shell(command: &str, folder: &Path, address: &str) -> String {
    let path = std::env::join_paths([Path::new(binary()).parent().unwrap(), Path::new("/usr/bin"), Path::new("/bin")]);
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).current_dir(folder).env("PATH", path.unwrap()).env("FLEXLOG_CLUSTER", address);
    let output = run(shell, b"");
    assert!(!output.stdout.is_empty(), "{command}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn every_command_prints_the_fields_that_are_documented() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/cluster.toml"), folder.path().join("cluster.toml"))
        .unwrap();
    let mut server = Some(Server::start(&folder.path().join("flexlog-data")));
    let address = server.as_ref().unwrap().address.clone();
    let page = fs::read_to_string(PAGE).unwrap();
    let examples = examples(&page);
    assert!(examples.len() > 15, "{examples:?}");
    for (command, told) in examples {
        if command.contains("flexlog verify") {
            server.take().unwrap().terminate();
        }
        if command.contains("flexlog cert") {
            shell("flexlog cert init --dir certs && flexlog cert issue client --dir certs", folder.path(), &address);
        }
        let printed = shell(command, folder.path(), &address);
        let found: Vec<Value> = Deserializer::from_str(&printed).into_iter().collect::<Result<_, _>>().unwrap();
        assert!(found.len() >= told.len(), "{command}: {printed}");
        for (nth, found) in found.iter().enumerate() {
            compare(command, told.get(nth).or(told.last()).unwrap(), found);
        }
    }
}
