//! A client of three gateways with rights, which finds the leader and the coordinator again after an error.

use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::until;
use kafka_protocol::protocol::Request;

use super::client::*;
use super::{NOT_COORDINATOR, NOT_LEADER, cluster};

pub const TOPIC: &str = "t";
pub const GROUP: &str = "g";
/// The records a second that the principal `limited` may append.
pub const RATE: u64 = 100;
pub const REQUEST_TIMED_OUT: i16 = 7;
/// Also stands for a closed connection.
pub const NETWORK_EXCEPTION: i16 = 13;
/// The others are an unknown partition, no leader, a coordinator that loads or is missing, too few replicas and a
/// storage error.
pub const RETRIABLE: [i16; 11] =
    [NOT_LEADER, REQUEST_TIMED_OUT, NETWORK_EXCEPTION, NOT_COORDINATOR, 3, 5, 14, 15, 19, 20, 56];

#[derive(Clone, Copy)]
pub enum To {
    Leader,
    Coordinator,
    Node(usize),
}

pub struct Gateways {
    pub nodes: Nodes,
    addresses: Vec<String>,
    pub admin_token: String,
    pub limited_token: String,
    connections: [Option<Kafka>; 3],
}

impl Gateways {
    pub fn start() -> Self {
        let (nodes, addresses) = cluster(3);
        let secret = nodes.secret_file().display().to_string();
        let admin_token = nodes.run(&["rights", "enable", "--token-file", &secret]).trim().to_owned();
        let run = |line: &str| {
            let words = Vec::from_iter(line.split(' ').chain(["--token", admin_token.as_str()]));
            until(line, || nodes.try_run(&words))
        };
        run(&format!("role grant limited append {TOPIC}"));
        run(&format!("limit set --principal limited --rate {RATE}"));
        let limited_token = run("token create limited").trim().to_owned();
        Self { nodes, addresses, admin_token, limited_token, connections: [None, None, None] }
    }

    pub fn login(&self, node: usize, token: &str) -> Kafka {
        let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0\0{token}").into());
        until("the token is accepted", || {
            let mut kafka = Kafka::connect(&self.addresses[node]);
            kafka.try_call(1, &SaslHandshakeRequest::default().with_mechanism(s("PLAIN")))?;
            (kafka.try_call(2, &login)?.error_code == 0).then_some(kafka)
        })
    }

    fn try_call<R: Request>(&mut self, node: usize, version: i16, request: &R) -> Option<R::Response> {
        let mut kafka = self.connections[node].take().unwrap_or_else(|| self.login(node, &self.admin_token));
        let response = kafka.try_call(version, request)?;
        self.connections[node] = Some(kafka);
        Some(response)
    }

    /// Waits until the role is at a node that is not frozen.
    pub fn find(&mut self, to: To) -> usize {
        let asked = self.nodes.all().find(|node| self.nodes.is_reachable(*node)).unwrap();
        until("a running node has the role", || {
            let port = match to {
                To::Node(node) => return Some(node),
                To::Coordinator => self.try_call(asked, 3, &FindCoordinatorRequest::default().with_key(s(GROUP)))?.port,
                To::Leader => {
                    let request = metadata_request(TOPIC).with_allow_auto_topic_creation(false);
                    let described = self.try_call(asked, 12, &request)?;
                    let leader = described.topics[0].partitions.first()?.leader_id;
                    described.brokers.iter().find(|broker| broker.node_id == leader)?.port
                }
            };
            let node = self.addresses.iter().position(|address| address.ends_with(&format!(":{port}")))?;
            self.nodes.is_reachable(node).then_some(node)
        })
    }

    /// Repeats a request while `read` finds a retriable error in its response. Any other error fails the test.
    pub fn call<R: Request, T>(
        &mut self,
        to: To,
        version: i16,
        request: &R,
        read: impl Fn(R::Response) -> Result<T, i16>,
    ) -> T {
        until(&format!("the request {} succeeds", R::KEY), || {
            let node = self.find(to);
            let answer = self.try_call(node, version, request).ok_or(NETWORK_EXCEPTION).and_then(&read);
            if let Err(code) = &answer {
                assert!(RETRIABLE.contains(code), "the request {} has failed with {code}", R::KEY);
            }
            answer
        })
    }
}
