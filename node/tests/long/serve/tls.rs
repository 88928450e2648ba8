//! Who may join a cluster of `serve` nodes: certificates from another CA than FlexLog's own, and the shared secret.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_net::tls::{Credentials, connect_via};
use flexlog_protocol::ClusterId;
use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{binary, outcome, require, turn};

const EC_SEC1: &str = "ecparam -name prime256v1 -genkey";
const EC_PKCS8: &str = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384";
const RSA_PKCS1: &str = "genrsa -traditional 2048";
const CA: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign\n";
const NODE: &str = "subjectAltName=critical,IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n";
const CLIENT: &str = "subjectAltName=critical,DNS:shop\nextendedKeyUsage=clientAuth\n";

/// A root CA and an intermediate one, made by `openssl`. No certificate has a common name.
struct Ca {
    openssl: PathBuf,
    folder: tempfile::TempDir,
}

impl Ca {
    fn new(organization: &str) -> Option<Self> {
        let ca = Self { openssl: require("openssl", "openssl")?, folder: tempfile::tempdir().unwrap() };
        ca.sign("root", EC_SEC1, &format!("/O={organization}"), CA, "-signkey root.key");
        ca.sign("issuer", EC_SEC1, "/O=issuer", CA, "-CA root.crt -CAkey root.key");
        Some(ca)
    }

    fn run(&self, words: &str) -> String {
        let mut command = Command::new(&self.openssl);
        command.args(words.split(' ')).current_dir(self.folder.path());
        outcome(command, "").unwrap()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.path().join(file)).unwrap()
    }

    fn sign(&self, name: &str, key_command: &str, subject: &str, extensions: &str, signer: &str) {
        fs::write(self.folder.path().join(format!("{name}.key")), self.run(key_command)).unwrap();
        fs::write(self.folder.path().join("extensions"), extensions).unwrap();
        self.run(&format!("req -new -key {name}.key -subj {subject} -out request"));
        self.run(&format!("x509 -req -in request -days 90 -extfile extensions {signer} -out {name}.crt"));
    }

    /// Issues a certificate into `mount`. Like Kubernetes, it replaces earlier files by swapping one symbolic link.
    fn issue(&self, mount: &Path, key_command: &str, extensions: &str) {
        self.sign("tls", key_command, "/", extensions, "-CA issuer.crt -CAkey issuer.key");
        fs::create_dir_all(mount).unwrap();
        let version = tempfile::tempdir_in(mount).unwrap().keep();
        let chain = self.read("tls.crt") + &self.read("issuer.crt");
        for (file, text) in [("tls.crt", chain), ("tls.key", self.read("tls.key")), ("ca.crt", self.read("root.crt"))] {
            fs::write(version.join(file), text).unwrap();
            if !mount.join(file).is_symlink() {
                symlink(format!("..data/{file}"), mount.join(file)).unwrap();
            }
        }
        symlink(version, mount.join("..next")).unwrap();
        fs::rename(mount.join("..next"), mount.join("..data")).unwrap();
    }
}

fn use_certificate(nodes: &Nodes, node: usize, mount: &Path) {
    for (option, file) in [("--cert", "tls.crt"), ("--key", "tls.key"), ("--ca", "ca.crt")] {
        nodes.add_options(node, &[option, mount.join(file).to_str().unwrap()]);
    }
}

#[track_caller]
fn assert_node_count(nodes: &Nodes, count: usize) {
    let list = nodes.wait_until("the nodes are listed", || nodes.list());
    assert_eq!(list["nodes"].as_array().unwrap().len(), count, "{list}");
}

/// Asserts that the certificate in `mount` opens neither a link nor a metadata connection.
fn assert_refused_as_node(address: &str, mount: &Path) {
    let credentials = Credentials::load(mount, "client").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for hello in [Hello::metadata(ClusterId::default()), Hello::node(ClusterId::default())] {
        let dial = connect_via::<Request, Answer>(address, address, &credentials, &hello, Some("".into()), PATIENCE);
        assert_eq!(runtime.block_on(dial).unwrap_err().access_refusal(), Some(AccessRefusal::Unauthenticated));
    }
}

#[test]
fn a_cluster_uses_certificates_of_any_ca_and_admits_only_nodes() {
    let _turn = turn();
    let Some((ca, foreign)) = Ca::new("ours").zip(Ca::new("foreign")) else { return };
    let mounts = tempfile::tempdir().unwrap();
    let mount = |name: &str| mounts.path().join(name);
    let nodes = Plan::new(3).client_options(&["--certs", mount("0").to_str().unwrap()]).prepare();
    for (node, key_command) in [EC_SEC1, RSA_PKCS1, EC_PKCS8].into_iter().enumerate() {
        ca.issue(&mount(&node.to_string()), key_command, NODE);
        use_certificate(&nodes, node, &mount(&node.to_string()));
        nodes.restart(node);
    }
    let as_client = |words: &[&str], options: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &nodes.address(1)]).args(options);
        outcome(command, "")
    };
    let client_mount = mount("client");
    let client = ["--certs", client_mount.to_str().unwrap()];
    ca.issue(&client_mount, EC_SEC1, CLIENT);
    let error = as_client(&["cluster", "init"], &client).unwrap_err();
    assert!(error.contains("not authenticated"), "{error}");
    nodes.run(&["cluster", "init"]);
    nodes.wait_until_settled();
    nodes.run_with(&["append", "orders"], "lamp\n");
    assert_eq!(as_client(&["tail", "orders"], &client).unwrap(), "lamp\n");
    assert!(as_client(&["colors"], &[]).unwrap_err().contains("this port is for TLS"));
    assert_refused_as_node(&nodes.address(0), &client_mount);

    // A node that has lost its folder returns with the same certificate.
    nodes.kill(2);
    nodes.wipe(2);
    nodes.restart(2);
    nodes.wait_until_ready(2);

    let stranger = nodes.prepare_node(0);
    use_certificate(&nodes, stranger, &mount("stranger"));
    ca.issue(&mount("stranger"), EC_SEC1, CLIENT);
    let error = outcome(nodes.serve_command(stranger), "").unwrap_err();
    assert!(error.contains("this is a client's certificate"), "{error}");
    ca.issue(&mount("stranger"), EC_SEC1, &NODE.replace("127.0.0.1", "127.0.0.9"));
    let error = outcome(nodes.serve_command(stranger), "").unwrap_err();
    assert!(error.contains("other nodes could not connect") && error.contains("127.0.0.9"), "{error}");

    // The stranger also trusts the cluster's CA, so it is the cluster that refuses.
    foreign.issue(&mount("stranger"), EC_SEC1, NODE);
    fs::write(mount("stranger").join("ca.crt"), foreign.read("root.crt") + &ca.read("root.crt")).unwrap();
    nodes.restart(stranger);
    nodes.wait_for_log(0, "is not signed by the expected CA 'O=ours'");
    nodes.wait_for_log(stranger, "the certificate is not accepted");
    assert_node_count(&nodes, 3);

    // With a renewed certificate the same process joins.
    ca.issue(&mount("stranger"), EC_SEC1, NODE);
    nodes.wait_until_ready(stranger);
    assert_node_count(&nodes, 4);
}

#[test]
fn a_node_with_a_wrong_secret_cannot_join() {
    let _turn = turn();
    let folder = tempfile::tempdir().unwrap();
    let [right, wrong] = ["right", "wrong"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&right, "the secret of this cluster\n").unwrap();
    fs::write(&wrong, "the secret of another cluster\n").unwrap();
    let nodes = Plan::new(1).client_options(&["--token-file", &right]).prepare();
    nodes.add_options(0, &["--secret-file", &right]);
    nodes.restart(0);
    nodes.run(&["cluster", "init"]);
    nodes.wait_until_settled();

    let stranger = nodes.prepare_node(0);
    nodes.add_options(stranger, &["--secret-file", &wrong]);
    nodes.restart(stranger);
    nodes.wait_for_log(stranger, "--secret-file");
    assert_node_count(&nodes, 1);

    fs::copy(&right, &wrong).unwrap();
    nodes.wait_until_ready(stranger);
    assert_node_count(&nodes, 2);
}
