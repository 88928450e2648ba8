//! Rights over TLS and QUIC: certificates name principals, and clients need none.

use std::process::Command;

use super::cluster::PLAN;
use super::{PATIENCE, UNAUTHENTICATED, User, up};
use flexlog_client::Credentials;
use flexlog_net::quic;
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_testkit::cluster::{Cluster, Plan, make_certificates};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, binary, folder, run, turn};

#[test]
fn a_certificate_names_a_principal_and_a_clients_is_no_nodes() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = Plan { is_quic: true, with_standby: &[], ..PLAN }.write(folder.path());
    file.make_certificates();
    let _cluster = Cluster::start(file.up());
    let (certs, address) = (file.certificates.as_ref().unwrap(), file.address("replica-1"));
    let ca = certs.join("ca.pem");
    let client = User::at(address, &["--certs", certs.to_str().unwrap()]);
    let guest = User::at(address, &["--ca", ca.to_str().unwrap()]);
    guest.fails("colors", "a certificate is required while rights are off");

    let admin = User { token: client.with_token_of("rights enable").token, ..guest.clone() };
    guest.fails("colors", "not authenticated");
    client.fails("append a", "permission denied: 'client'");
    admin.run("role grant client append a");
    client.run_with("append a", "by certificate\n");
    assert_eq!(admin.principal("app", &["read a"]).run("tail a"), "by certificate\n");
    // What a gateway in a node's process would show.
    User::at(address, &["--certs", certs.to_str().unwrap(), "--as", "root"]).fails("colors", "not authenticated");

    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (credentials, any) = (Credentials::load(certs, "client").unwrap(), ClusterId::default());
        for hello in [Hello::metadata(any), Hello::node(any)] {
            let key = Some("".into());
            let refused =
                quic::connect_with_key::<Request, Answer>(file.address("root"), &credentials, &hello, key, PATIENCE);
            assert_eq!(refused.await.unwrap_err().access_refusal(), UNAUTHENTICATED);
        }
    });
}

#[test]
fn up_serves_clients_that_have_only_the_ca_by_quic() {
    serve_clients_that_have_only_the_ca(&[], "QUIC");
}

#[test]
fn up_serves_clients_that_have_only_the_ca_by_tls() {
    serve_clients_that_have_only_the_ca(&["--transport", "tls"], "TLS");
}

fn serve_clients_that_have_only_the_ca(options: &[&str], transport: &str) {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (certs, data) = (folder.path().join("certs"), folder.path().join("data"));
    make_certificates(&certs, &["root".to_owned()], &[]);
    let more = ["--certs", certs.to_str().unwrap(), "--access", "rights", "--shards", "2"];
    let server = up(&data, "127.0.0.1:0", &[&more, options].concat()).unwrap();
    User::at(&server.address, &[]).fails("colors", &format!("this port is for {transport}"));
    let guest = User::at(&server.address, &["--ca", certs.join("ca.pem").to_str().unwrap()]);
    guest.fails("colors", "not authenticated");
    let admin = guest.with_token_of(&format!("token create admin --token-file {}", data.join("node.key").display()));
    admin.run("color create far --owner shard-2");
    admin.run_with("append far", "over TLS\n");
    assert_eq!(admin.run("tail far"), "over TLS\n");
    admin.fails("rights disable", "start without --access rights");

    let foreign = folder.path().join("foreign");
    make_certificates(&foreign, &[], &[]);
    User::at(&server.address, &["--ca", foreign.join("ca.pem").to_str().unwrap()])
        .fails("colors", "is not signed by the expected CA");
}

#[test]
fn the_command_that_up_suggests_works_with_rights_and_certificates() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let certs = folder.path().join("certs");
    make_certificates(&certs, &["root".to_owned()], &[]);
    let mut command = Command::new(binary());
    command.args(["up", "--replicas=1", "--listen=127.0.0.1:0", "--http=none", "--access=rights", "--certs"]);
    command.arg(certs).arg("--dir").arg(folder.path().join("Ann's data"));
    let server = Process::spawn(command, 4).unwrap();
    let suggested = server.announcement.lines().last().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", &suggested.replacen("flexlog", "\"$0\"", 1)]).arg(binary());
    let output = run(shell, b"");
    assert_eq!(output.stdout, b"1.0\n", "{suggested}: {output:?}");
}
