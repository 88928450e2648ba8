//! Rights in a cluster of several processes over TCP.

use flexlog_client::SeqNum;
use flexlog_net::{Connection, tcp};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, folder, turn};
use rustix::process::{Signal, kill_process};

use super::{DENIED, PATIENCE, UNAUTHENTICATED, User, next};

pub(super) const PLAN: Plan<'static> = Plan {
    sequencers: &[("root", None), ("leaf", Some("root"))],
    with_standby: &["leaf"],
    replicas: 2,
    is_quic: false,
    etcd: None,
    settings: "[failover]\ndetect_ms = 60000\nreplica_timeout_ms = 60000",
};

#[test]
fn rights_come_on_while_it_serves_and_only_nodes_speak_as_nodes() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = PLAN.write(folder.path());
    let cluster = Cluster::start(file.up());
    let nobody = User::at(file.address("replica-1"), &[]);
    nobody.run_with("append a", "open\n");
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let any = ClusterId::default();
        let as_node = async |process, hello, key: Option<&'static str>| {
            tcp::connect_with_key::<Request, Answer>(file.address(process), &hello, key.map(Into::into), PATIENCE).await
        };
        let Connection { mut receiver, sender: _open, .. } = as_node("root", Hello::metadata(any), None).await.unwrap();
        let admin = nobody.with_token_of("rights enable");
        assert!(!receiver.recv(&mut Vec::new()).await.unwrap_or(false), "what was open before is closed");
        for key in [None, Some(""), Some("flexlog_node_0")] {
            for (process, hello) in
                [("root", Hello::metadata(any)), ("leaf", Hello::node(any)), ("replica-2", Hello::node(any))]
            {
                assert_eq!(as_node(process, hello, key).await.unwrap_err().access_refusal(), UNAUTHENTICATED);
            }
        }
        for process in &file.names {
            User::at(file.address(process), &[]).fails("tail a", "not authenticated");
        }

        let (app, reader) = (admin.principal("app", &["append a"]), admin.principal("reader", &["read a"]));
        let log = app.client().await.color("a").await.unwrap();
        log.append("guarded").await.unwrap();
        let mut subscription = reader.client().await.color("a").await.unwrap().subscribe(SeqNum::MIN);
        assert_eq!(
            [next(&mut subscription).await.unwrap(), next(&mut subscription).await.unwrap()],
            ["open", "guarded"]
        );
        admin.run("role revoke reader read a");
        log.append("later").await.unwrap();
        assert_eq!(next(&mut subscription).await, Err(DENIED));
        admin.run("status --check");
        let processes: Vec<_> = admin.audit("--principal app").iter().map(|it| it["process"].clone()).collect();
        assert!(processes.contains(&"replica-1".into()) && processes.contains(&"replica-2".into()), "{processes:?}");

        // Without the metadata the processes go by the rights that they know.
        kill_process(cluster.pid("root"), Signal::KILL).unwrap();
        log.append("without the metadata").await.unwrap();
        nobody.fails("tail a", "not authenticated");
    });
}
