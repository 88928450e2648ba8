//! Every request that changes the metadata can be repeated, and can arrive after later ones.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use flexlog_client::{Client, ClientConnection};
use flexlog_protocol::access::AccessRequest;
use flexlog_protocol::api::{Answer, BoundChange, Failure, NewColor, Placement, Request, Retention, RetentionChange};
use flexlog_protocol::labels::{LabelRequest, Labels};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::turn;
use flexlog_testkit::wait::{PATIENCE, eventually};
use serde_json::{Value, json};

/// The operations that change no metadata.
const READS: &str = "list levels alarms tag-limit get-topic peek-topic \
    list-topics describe-topic epoch survey await given-up drained probe-holder reservations describe introduce \
    includes has-level4 ages pending-parts stores orphans delete-orphan";
/// Only released programs send the first two. The others are refused while the nodes run.
const UNTESTED: &str = "drain take-over recovery give-up";
const ID: u64 = 1;

fn operation(json: &Value) -> Request {
    Request::Operation { id: ID, json: json.to_string().into() }
}

fn name_of(json: &Value) -> String {
    json.as_str().unwrap_or_else(|| json.as_object().unwrap().keys().next().unwrap()).to_owned()
}

fn value_of(answer: Answer) -> Value {
    let Answer::Aux { value: Some(reply), .. } = answer else { panic!("{answer:?}") };
    serde_json::from_slice(&reply).unwrap()
}

async fn send_once(connection: &mut ClientConnection, request: &Request) -> Answer {
    connection.sender.send(&mut vec![request.clone()]).await.unwrap();
    let mut answers = Vec::new();
    while answers.is_empty() {
        assert!(connection.receiver.recv(&mut answers).await.unwrap());
        answers.retain(|answer| !matches!(answer, Answer::Pong { .. }));
    }
    answers.remove(0)
}

struct Rig {
    nodes: Nodes,
    client: Client,
    /// The first copies of requests, each on a connection of its own.
    stalled: Vec<(ClientConnection, Request)>,
    tested: BTreeSet<String>,
}

fn builder(nodes: &Nodes) -> flexlog_client::ClientBuilder {
    Client::builder().request_timeout(PATIENCE).token(std::fs::read_to_string(nodes.secret_file()).unwrap())
}

impl Rig {
    async fn start() -> Self {
        let folder = flexlog_testkit::memory_folder();
        let file = folder.path().join("token");
        let nodes = Plan::new(3).client_options(&["--token-file", file.to_str().unwrap()]).prepare();
        std::fs::copy(nodes.secret_file(), &file).unwrap();
        for node in nodes.all() {
            nodes.add_options(node, &["--access", "rights", "--secret-file", nodes.secret_file().to_str().unwrap()]);
            nodes.restart(node);
            nodes.wait_until_listening(node);
        }
        nodes.run(&["cluster", "init", "--shards", "2", "--timeout", "5m"]);
        nodes.wait_until_settled();
        let client = builder(&nodes).connect(nodes.address(0)).await.unwrap();
        Self { nodes, client, stalled: Vec::new(), tested: BTreeSet::new() }
    }

    async fn connect(&self, address: &str) -> ClientConnection {
        builder(&self.nodes).open_connection(address).await.unwrap()
    }

    /// Sends a request as a client that waits for it.
    async fn ask_at(&self, address: &str, request: &Request) -> Answer {
        let mut connection = self.connect(address).await;
        let attempt = async || match send_once(&mut connection, request).await {
            Answer::Failed { why: Failure::NotReady(why), .. } => Err(why),
            answer => Ok(answer),
        };
        eventually("an answer", attempt).await
    }

    /// Stalls one copy of a request at a node, and sends one to each of the others. Returns their answers.
    async fn send_copies(&mut self, request: Request) -> [Answer; 2] {
        let stalled = self.connect(&self.nodes.address(0)).await;
        let first = self.ask_at(&self.nodes.address(1), &request).await;
        assert!(!matches!(first, Answer::Failed { .. }), "{request:?}: {first:?}");
        let second = self.ask_at(&self.nodes.address(2), &request).await;
        self.stalled.push((stalled, request));
        [first, second]
    }

    async fn change(&mut self, request: Request) -> Answer {
        let [_, repeated] = self.send_copies(request).await;
        assert!(!matches!(repeated, Answer::Failed { .. }), "{repeated:?}");
        repeated
    }

    async fn operate(&mut self, json: Value) -> Value {
        self.tested.insert(name_of(&json));
        value_of(self.change(operation(&json)).await)
    }

    async fn read(&self, json: Value) -> Value {
        serde_json::from_slice(&self.client.operate(json.to_string().into()).await.unwrap()).unwrap()
    }

    async fn state(&self) -> String {
        let colors = self.client.colors().await.unwrap();
        let colors = Vec::from_iter(colors.iter().map(|info| (&info.name, info.color, info.retention)));
        let labels = self.client.labels().await.unwrap();
        let survey = self.read(json!("survey")).await;
        let reservations = self.read(json!("reservations")).await;
        let settings = self.read(json!({ "configure": {} })).await;
        let list = self.read(json!("list")).await;
        let leaving = Vec::from_iter(list["nodes"].as_array().unwrap().iter().map(|node| &node["leaving"]));
        let policy = self.client.administer(r#""policy""#.into()).await.unwrap();
        format!("{colors:?} {labels:?} {survey} {reservations} {settings} {leaving:?} {policy:?}")
    }

    /// Delivers the stalled copies, none of which may change anything.
    async fn deliver(&mut self) {
        let before = self.state().await;
        for (mut connection, request) in std::mem::take(&mut self.stalled) {
            send_once(&mut connection, &request).await;
            assert_eq!(self.state().await, before, "after a late {request:?}");
        }
    }
}

async fn colors(rig: &mut Rig) {
    let lookup = |create, bytes| {
        let max_bytes = NonZeroU64::new(bytes).map_or(BoundChange::Keep, BoundChange::Set);
        Request::Lookup {
            id: ID,
            name: "a".into(),
            create,
            retention: RetentionChange { max_bytes, ..Default::default() },
        }
    };
    let labels = |request| Request::Labels { id: ID, request: Box::new(request) };
    let some = Labels::from([("team".to_owned(), "shop".to_owned())]);
    let create = LabelRequest::Create { name: "a".into(), placement: Placement::default(), labels: some.clone() };
    let (placement, retention) = (Placement::default(), Retention::default());
    let color = Box::new(NewColor { name: "a".into(), placement, retention, labels: some.clone(), creator: 1 });
    for request in [lookup(Some(Placement::default()), 0), labels(create), Request::CreateColor { id: ID, color }] {
        rig.change(request).await;
        assert!(rig.client.delete_color("a").await.unwrap());
        rig.deliver().await;
    }
    let deleted = rig.client.color("a").await.unwrap().color();
    rig.change(Request::DeleteColor { id: ID, color: deleted }).await;
    let color = rig.client.color("a").await.unwrap().color();
    for bytes in [1 << 20, 1 << 30] {
        rig.change(lookup(None, bytes)).await;
    }
    for (change, expected, new) in [(1, Labels::new(), some.clone()), (2, some, Labels::new())] {
        rig.change(labels(LabelRequest::Replace { color, change, expected, labels: new })).await;
    }
    rig.deliver().await;
}

async fn transfers(rig: &mut Rig) {
    let home = rig.client.color_info("a").await.unwrap().shards[0].shard.0;
    for shard in [3 - home, home] {
        rig.operate(json!({ "move": { "name": "a", "target": { "shards": [shard] } } })).await;
        eventually("the move ends", async || rig.read(json!("survey")).await["transfers"] == json!([])).await;
    }
    let restore = |name: &str| json!({ "restore": { "name": name, "target": { "shards": [] } } });
    let abandoned = rig.operate(restore("abandoned")).await;
    rig.operate(json!({ "fail": { "to": abandoned["to"], "attempt": abandoned["attempt"], "why": "full" } })).await;
    rig.operate(json!({ "abandon": abandoned["to"] })).await;
    let of_run = |run: u64| json!({ "restore": { "name": "running", "target": { "shards": [] }, "run": run } });
    let [first, repeated] = rig.send_copies(operation(&of_run(1))).await.map(value_of);
    assert_eq!(first, repeated);
    let running = rig.operate(of_run(2)).await;
    assert_ne!(running["to"], first["to"]);
    let claimed = rig.operate(json!({ "claim": running["to"] })).await;
    rig.deliver().await;
    rig.operate(json!({ "finish": { "to": claimed["to"], "attempt": claimed["attempt"] } })).await;
    assert!(rig.client.delete_color("running").await.unwrap());
    rig.deliver().await;

    let colors = ["one", "two"].map(|name| json!({ "name": name, "target": { "shards": [] } }));
    let of_run = |run: u64| json!({ "begin-restores": { "run": run, "colors": colors } });
    let [first, repeated] = rig.send_copies(operation(&of_run(3))).await.map(value_of);
    assert_eq!(first, repeated);
    let begun = rig.operate(of_run(4)).await;
    assert_ne!(begun[1]["transfer"]["to"], first[1]["transfer"]["to"]);
    let definition = json!({ "labels": { "k": "v" }, "retention": { "max_age_secs": 60, "max_bytes": null } });
    let filled = [&begun[0]["transfer"], &begun[1]["transfer"]]
        .map(|it| json!({ "to": it["to"], "attempt": it["attempt"], "definition": definition }));
    rig.operate(json!({ "finish-restores": filled })).await;
    rig.client.existing_color("one").await.unwrap().update_labels(Labels::clear).await.unwrap();
    assert!(rig.client.delete_color("two").await.unwrap());
    rig.deliver().await;
}

async fn topics(rig: &mut Rig) {
    let definition = |secs: u64| json!({ "labels": {}, "retention": { "max_age_secs": secs, "max_bytes": null } });
    let create = |name: &str| json!({ "create-topic": { "name": name, "definition": definition(60) } });
    for name in ["deleted", "t"] {
        let topic = rig.operate(create(name)).await;
        rig.operate(json!({ "delete-topic": topic["color"] })).await;
    }
    let mut topic = rig.operate(create("t")).await;
    for secs in [1, 60] {
        let change = json!({ "change-topic": { "expected": topic, "definition": definition(secs) } });
        assert_eq!(rig.operate(change).await, true);
        topic["definition"] = definition(secs);
    }
    rig.deliver().await;
}

async fn settings(rig: &mut Rig) {
    let init = json!({ "init": { "replicas": 3, "shards": 2, "replace_after_secs": 600 } });
    for json in [json!("prepare"), json!("finalize"), json!({ "renew": { "position": 0, "above": 1 } }), init] {
        rig.operate(json).await;
    }
    let names = json!({ "name": "reserved", "words": [5] });
    let opposites = [
        [json!({ "reserve": [names, 1] }), json!({ "release": names })],
        [json!({ "keep": "node-3" }), json!({ "remove": "node-3" })],
        [700, 800].map(|secs| json!({ "configure": { "replace_after_secs": secs } })),
        [700, 800].map(|secs| json!({ "balance": { "colors": false, "leaders": false, "every_secs": secs } })),
    ];
    for [one, other] in &opposites {
        for (earlier, later) in [(one, other), (other, one)] {
            rig.operate(earlier.clone()).await;
            // This client's connection is older than the change, so it has to confirm its request.
            rig.read(later.clone()).await;
            rig.deliver().await;
        }
    }
}

/// All changes of the policy are one transaction on one record.
async fn rights(rig: &mut Rig) {
    let role = json!({ "principal": "app", "prefix": "", "roles": ["read"] });
    let token = json!({ "hash": "a".repeat(64), "principal": "app" });
    let subject = json!({ "principal": "app" });
    let opposites = [
        [json!({ "grant": role }), json!({ "revoke": role })],
        [json!({ "create-token": token }), json!({ "revoke-tokens-of": "app" })],
        [json!({ "set-limit": [subject, { "rate": 5 }] }), json!({ "remove-limit": subject })],
    ];
    for [add, remove] in &opposites {
        for changes in [&[add, remove][..], &[add, remove, add]] {
            for change in changes {
                let command = json!({ "change": change }).to_string();
                rig.send_copies(Request::Access { id: ID, request: AccessRequest::Administer(command.into()) }).await;
            }
            rig.deliver().await;
        }
    }
}

/// A request that names an earlier epoch or view is ignored.
async fn handovers(rig: &mut Rig) {
    let tree = rig.client.status().await.unwrap().tree;
    let place = &tree.shards[0];
    let earlier_epoch = json!({ "position": place.leaf, "epoch": 0 });
    let earlier_view = json!({ "position": place.leaf, "epoch": u32::MAX, "view": [place.shard, 0] });
    let drain =
        |basis| json!({ "drain-from": { "basis": basis, "replica": place.view.members[0], "is_drained": true } });
    for json in [json!({ "take-over-from": earlier_epoch }), drain(&earlier_epoch), drain(&earlier_view)] {
        rig.tested.insert(name_of(&json));
        for replica in &place.replicas {
            assert!(value_of(rig.ask_at(&replica.address, &operation(&json)).await).is_string(), "{json}");
        }
    }
}

#[test]
fn repeated_and_late_requests_change_nothing() {
    let _turn = turn();
    let tested = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut rig = Rig::start().await;
        colors(&mut rig).await;
        transfers(&mut rig).await;
        topics(&mut rig).await;
        rights(&mut rig).await;
        handovers(&mut rig).await;
        settings(&mut rig).await;
        rig.tested
    });
    for row in include_str!("../../../admin/src/control/golden.tsv").lines() {
        let name = name_of(&serde_json::from_str(row.rsplit('\t').next().unwrap()).unwrap());
        let is_exempt = READS.split(' ').chain(UNTESTED.split(' ')).any(|exempt| exempt == name);
        assert!(tested.contains(&name) != is_exempt, "test a late '{name}' here, or add it to READS");
    }
}
