//! `flexlog cluster compare` finds wrong and missing records, its remedy works, and it raises no false alarm.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_protocol::{Condition, Record, Tag, Token};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{json_lines, run, text, turn};
use serde_json::{Value, json};

/// Adds the polynomial of CRC32C at an offset, which keeps every checksum over these bytes valid.
fn altered(bytes: &[u8], offset: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for (byte, term) in bytes[offset..].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]) {
        *byte ^= term;
    }
    bytes
}

/// Alters these texts in a node's only replica.
fn plant(nodes: &Nodes, node: usize, texts: &[&str], offset: usize) {
    nodes.stop(&[node]);
    let path = nodes.stores(node)[0].join("area");
    let bytes = fs::read(&path).unwrap();
    let area = fs::File::options().write(true).open(path).unwrap();
    for text in texts {
        let at = bytes.windows(text.len()).rposition(|window| window == text.as_bytes()).unwrap();
        area.write_all_at(&altered(text.as_bytes(), offset), at as u64).unwrap();
    }
    nodes.restart(node);
    nodes.wait_until_settled();
}

fn compare(nodes: &Nodes) -> (i32, Vec<Value>) {
    let output = run(nodes.command(&["cluster", "compare", "--json"]), b"");
    (output.status.code().unwrap(), json_lines(&text(&output.stdout)))
}

fn replica_of(nodes: &Nodes, node: usize) -> u32 {
    nodes.stores(node)[0].to_str().unwrap().rsplit('-').next().unwrap().parse().unwrap()
}

/// Follows the printed steps.
fn replace(nodes: &Nodes, wrong: &[usize], remedy: &Value) {
    nodes.stop(wrong);
    for &node in wrong {
        let folder = format!("replica-{}", replica_of(nodes, node));
        assert!(remedy["text"].to_string().contains(&format!("{folder} at {}", nodes.address(node))), "{remedy}");
        fs::rename(&nodes.stores(node)[0], nodes.scratch().join(folder)).unwrap();
    }
    for &node in wrong {
        nodes.restart(node);
    }
    nodes.wait_until_settled();
    let (code, lines) = compare(nodes);
    assert_eq!((code, &lines[0]["records"]), (0, &json!(2)), "{lines:?}");
    assert_eq!(nodes.run(&["read", "orders"]), "the first order\nthe second order\n");
}

#[test]
fn wrong_and_missing_records_are_reported_and_the_remedy_repairs_them() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let numbers = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let log = nodes.client(PATIENCE).await.color("orders").await.unwrap();
        let first = log.append("the first order").await.unwrap();
        let second = log.tag(Tag::new("north").unwrap()).append("the second order").await.unwrap();
        // A replica omits the second record once it has this tag instead.
        let trimmed = log.tag(Tag::new(altered(b"north", 0)).unwrap());
        trimmed.trim(trimmed.append("trimmed").await.unwrap()).await.unwrap();
        [first, second]
    });
    plant(&nodes, 1, &["the first order", "norththe second order"], 0);
    let wrong = json!([replica_of(&nodes, 1)]);
    let (code, lines) = compare(&nodes);
    assert_eq!((code, lines.len()), (1, 4), "{lines:?}");
    for (line, number) in lines.iter().zip(numbers) {
        assert_eq!((&line["color"], &line["number"]), (&json!("orders"), &json!(number.to_string())));
        assert_eq!(line["versions"][1]["replicas"], wrong);
        assert_eq!(line["versions"][1]["record"].is_null(), number == numbers[1]);
    }
    assert_eq!(lines[2]["replace"], wrong);
    let printed = nodes.try_run(&["cluster", "compare"]).unwrap_err();
    assert!(printed.contains(&format!("color 'orders', record {}", numbers[0])), "{printed}");
    // The replica that is away would decide.
    nodes.stop(&[2]);
    let printed = nodes.try_run(&["cluster", "compare"]).unwrap_err();
    assert!(printed.contains("replace nothing yet") && !printed.contains("no majority decides"), "{printed}");
    nodes.restart(2);
    nodes.wait_until_settled();
    replace(&nodes, &[1], &lines[2]);

    // Three versions leave the choice to the operator.
    plant(&nodes, 0, &["the first order"], 0);
    plant(&nodes, 2, &["the first order"], 1);
    let (code, lines) = compare(&nodes);
    assert_eq!((code, &lines[1]["type"], &lines[1]["replace"]), (1, &json!("remedy"), &Value::Null), "{lines:?}");
    replace(&nodes, &[0, 2], &lines[1]);

    nodes.stop(&[2]);
    let (code, lines) = compare(&nodes);
    assert_eq!((code, &lines[0]["replica"]), (2, &json!(replica_of(&nodes, 2))), "{lines:?}");
}

/// Appends, also atomically and to a wide color, and trims and removes records.
async fn churn(nodes: &Nodes, is_done: &AtomicBool) {
    let client = nodes.client(PATIENCE).await;
    let mut logs = Vec::new();
    for name in ["wide", "narrow", "moving"] {
        logs.push(client.color(name).await.unwrap());
    }
    let tagged = logs[1].tag(Tag::new("job").unwrap());
    let other = client.color("other").await.unwrap();
    // A part of an atomic append that nobody decides.
    let shard = client.color_info("other").await.unwrap().shards[0].shard;
    let undecided = Condition::Decided(Token { shard, ..Token::default() });
    client.color("pending").await.unwrap().append_if(Record::new("part").unwrap(), undecided).await.unwrap();
    while !is_done.load(Ordering::Relaxed) {
        for log in &logs {
            let oldest = log.append(vec![1; 100_000]).await.unwrap();
            log.append(vec![2; 100_000]).await.unwrap();
            log.trim(oldest).await.unwrap();
        }
        tagged.trim(tagged.append("job").await.unwrap()).await.unwrap();
        let removed = other.append("removed").await.unwrap();
        let part = || vec![Record::new("part").unwrap()];
        client.append_atomic([(&logs[1], part()), (&other, part())]).await.unwrap();
        other.remove_records(std::slice::from_ref(&(removed..removed.above()))).await.unwrap();
    }
}

#[test]
fn a_busy_cluster_raises_no_false_alarm() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "2"]);
    nodes.run(&["color", "create", "wide", "--width", "2"]);
    nodes.run_with(&["append", "moving"], "first\n");
    let is_done = AtomicBool::new(false);
    let mut outcomes = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(churn(&nodes, &is_done)));
        let mover = scope.spawn(|| {
            for shard in ["1", "2"].repeat(3) {
                nodes.run(&["color", "move", "moving", "--shard", shard]);
            }
        });
        while outcomes.len() < 40 || !mover.is_finished() {
            outcomes.push(compare(&nodes));
        }
        is_done.store(true, Ordering::Relaxed);
    });
    // On a busy machine, a slow replica may leave its view.
    let mut findings = outcomes.iter().flat_map(|(_, lines)| lines).filter(|line| line["type"] != "summary");
    let has_left = |why: &str| why.starts_with("it is outside its shard's view");
    assert_eq!(findings.find(|line| !line["why"].as_str().is_some_and(has_left)), None);
    assert!(outcomes.iter().any(|(code, _)| *code == 0), "{outcomes:?}");
}
