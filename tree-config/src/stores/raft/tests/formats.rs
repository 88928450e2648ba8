//! The encoding of messages and journal lines, as release `776c075` writes and reads them.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::super::journal::Change;
use super::super::wire::{AppendReply, InstallReply, Rpc, VoteReply};

/// Placeholders, and the JSON that they stand for.
const PARTS: [(&str, &str); 5] = [
    ("ENTRIES", r#"[{"log_id":LAST,"payload":"Blank"},{"log_id":LAST,"payload":{"Membership":MEMBERS}}]"#),
    ("META", r#"{"last_log_id":LAST,"last_membership":{"log_id":LAST,"membership":MEMBERS},"snapshot_id":"T2-N7-3"}"#),
    ("MEMBERS", r#"{"configs":[[7]],"nodes":{"7":{"name":"root","address":"h:1"}}}"#),
    ("VOTE", r#"{"leader_id":{"term":2,"node_id":7},"committed":true}"#),
    ("LAST", r#"{"leader_id":{"term":2,"node_id":7},"index":3}"#),
];

fn assert_round_trip<T: Serialize + DeserializeOwned>(template: &str) {
    let released = PARTS.iter().fold(template.to_owned(), |text, (name, json)| text.replace(name, json));
    let decoded: T = serde_json::from_str(&released).unwrap();
    assert_eq!(serde_json::to_string(&decoded).unwrap().replace(r#","marks":{}"#, ""), released);
}

#[test]
fn messages_are_those_of_the_release() {
    assert_round_trip::<Rpc>(r#"{"append":{"vote":VOTE,"prev_log_id":null,"entries":ENTRIES,"leader_commit":LAST}}"#);
    assert_round_trip::<Rpc>(r#"{"vote":{"vote":VOTE,"last_log_id":LAST}}"#);
    assert_round_trip::<Rpc>(r#"{"vote":{"vote":VOTE,"last_log_id":LAST,"is_handover":true}}"#);
    assert_round_trip::<Rpc>(r#"{"install":{"vote":VOTE,"meta":META,"bytes":9}}"#);
    assert_round_trip::<Vec<AppendReply>>(r#"["Success",{"PartialSuccess":LAST},"Conflict",{"HigherVote":VOTE}]"#);
    assert_round_trip::<VoteReply>(r#"{"vote":VOTE,"vote_granted":true,"last_log_id":LAST}"#);
    assert_round_trip::<InstallReply>(r#"{"vote":VOTE}"#);
}

#[test]
fn journal_lines_are_those_of_the_release() {
    assert_round_trip::<Vec<Change>>(r#"[{"vote":VOTE},{"append":ENTRIES},{"truncate":3}]"#);
    let proposal = serde_json::to_string(&super::entry(2, 3, 2).payload).unwrap();
    assert!(proposal.starts_with(r#"{"Normal":{"leader":{"term":2,"node_id":1},"transaction":{"#), "{proposal}");
}
