//! Guards against pages of other sites.

use flexlog_testkit::namespaces::Net;

use super::curl::Curl;
use super::{Node, place};

#[test]
fn only_listed_origins_get_cors_headers() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--http-origin", "https://app.example/"]);
    let path = "/v1/colors/a/records";
    for (origin, statuses) in [("https://app.example", [204, 404, 200]), ("https://app.example.other", [403; 3])] {
        let page = node.header(&format!("Origin: {origin}")).header("Sec-Fetch-Site: cross-site");
        let preflight = page.header("Access-Control-Request-Method: POST").send_unchecked("OPTIONS", path, "");
        for (answer, status) in [preflight, page.get(path), page.post(path, "x")].into_iter().zip(statuses) {
            let allowed = answer.headers.get("access-control-allow-origin").map(String::as_str);
            assert_eq!((answer.status, allowed), (status, (status != 403).then_some(origin)));
        }
    }
}

#[test]
fn beyond_loopback_the_host_is_checked_once_a_name_is_listed() {
    let Some(folder) = place() else { return };
    let Some(net) = Net::new(&[]) else { return };
    // The thread stays in the namespace.
    let test = std::thread::spawn(move || {
        net.enter_client();
        for (listed, unknown_status) in [(&[][..], 200), (&["--http-host", "log.example"], 403)] {
            let node = Node::up(folder.path(), &[&["--http", "0.0.0.0:8480", "--access", "open"], listed].concat());
            let status =
                |host| Curl::new("http://127.0.0.1:8480").header(&format!("Host: {host}")).get("/v1/colors").status;
            assert_eq!(["log.example:8480", "localhost", "other.example"].map(status), [200, 200, unknown_status]);
            node.stop();
        }
    });
    test.join().unwrap();
}
