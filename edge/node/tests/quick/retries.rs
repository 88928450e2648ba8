//! Requests that repeat an idempotency key, at two edges.

use crate::board_client::send;
use crate::fixture::Response;

/// The board replies with the call's random seed, so equal replies come from one run.
fn pin(edge: &str, path: &str, key: &str, headers: &str, body: &str) -> Response {
    send(edge, &format!("POST pin/{path}"), &format!("idempotency-key: {key:->16}\r\n{headers}"), body)
}

/// A key runs once, and its reply goes only to its caller. Both edges serve the board.
pub fn check(one: &str, two: &str) {
    let ann = "authorization: ann\r\nx-guest: 1\r\n";
    let first = pin(one, "a/1?x=1&y=2", "plain", &format!("{ann}traceparent: 1\r\nx-attempt: 1\r\n"), "text");
    first.assert_matches(200, "");
    let retry =
        pin(two, "%61/1?y=2&x=%31", "plain", &format!("{ann}traceparent: 2\r\nx-attempt: 2\r\nx-new: 7\r\n"), "text");
    assert_eq!(retry.body, first.body);
    for (path, headers, body, why) in [
        ("a/1?x=1&y=2", ann, "other", "query or body"),
        ("a/1/?x=1&y=2", ann, "text", "path, query or body"),
        ("a/1?x=2&y=2", ann, "text", "query or body"),
        ("a/1?x=1&y=2", "authorization: bob\r\nx-guest: 1\r\n", "text", "'authorization' differs"),
        ("a/1?x=1&y=2", "authorization: ann\r\nx-guest: 2\r\n", "text", "'x-guest' differs"),
        ("a/1?x=1&y=2", &format!("{ann}x-api-key: k\r\n"), "text", "'x-api-key' differs"),
        ("a/1?x=1&y=2", "", "text", "another caller"),
    ] {
        pin(two, path, "plain", headers, body).assert_matches(422, why);
    }
    let other_path = pin(two, "a/2", "plain", ann, "text");
    assert!(other_path.status == 200 && other_path.body != first.body, "{other_path:?}");

    pin(one, "a/3", "token", "authorization: expired\r\n", "").assert_matches(401, "sign in again");
    pin(two, "a/3", "token", "authorization: renewed\r\n", "").assert_matches(200, "");

    let form = |edge, nth: usize| {
        let content_type = format!("content-type: multipart/form-data; boundary=b{nth}\r\n");
        pin(edge, "a/4", "form", &content_type, &format!("--b{nth}\r\n\r\nfield\r\n--b{nth}--\r\n"))
    };
    let replies: Vec<_> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..8).map(|nth| scope.spawn(move || form([one, two][nth % 2], nth))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    assert!(replies.iter().all(|reply| reply.status == 200 && reply.body == replies[0].body), "{replies:?}");
}
