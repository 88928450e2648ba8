//! The released wire protocol has no field for some error codes, so they travel as fixed parts of a text. These are the
//! texts that released servers send.

use flexlog_client::{Failure, SeqNum};
use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::wire::text::is_cluster_mismatch;

#[test]
fn refusals_of_access_keep_their_codes() {
    for (text, refusal) in [
        ("not authenticated: why", AccessRefusal::Unauthenticated),
        ("permission denied: why", AccessRefusal::Denied),
        ("over the limit: why", AccessRefusal::OverLimit),
    ] {
        assert_eq!(refusal.text("why"), text);
        assert_eq!(Failure::Metadata(text.into()).access_refusal(), Some(refusal));
    }
    assert_eq!(Failure::Metadata("the color 'permission denied: ' exists".into()).access_refusal(), None);
}

#[test]
fn other_failures_keep_their_codes() {
    assert!(Failure::NotReady("this process has no replica: why".into()).is_no_replica());
    assert!(Failure::no_replica().is_no_replica());
    assert!(Failure::Unreadable("unknown position 1.0: why".into()).is_unknown_position());
    assert!(Failure::unknown_position(SeqNum::MAX, SeqNum::MIN).is_unknown_position());
    assert!(is_cluster_mismatch("the node is of cluster 1, this client of 2: check the address"));
}
