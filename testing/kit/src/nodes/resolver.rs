//! A DNS server for the host names of a cluster's nodes, which can be made slow or silent.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const SLOW_ANSWER: Duration = Duration::from_millis(1500);
/// How often the server looks for delayed answers that are due.
const TICK: Duration = Duration::from_millis(20);
const HEADER_BYTES: usize = 12;
/// The type A and the class IN.
const IPV4: [u8; 4] = [0, 1, 0, 1];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Prompt,
    Slow,
    /// Only the server's own host gets answers. The clients are there, and a new one could reach no node without them.
    Silent,
}

/// The server stops when this is dropped.
pub(super) struct Resolver(Arc<Mutex<Mode>>);

impl Resolver {
    /// Serves `hosts`, by the first label of their names.
    pub(super) fn start(address: &str, hosts: Vec<(String, Ipv4Addr)>) -> Self {
        let socket = UdpSocket::bind((address, 53)).unwrap();
        socket.set_read_timeout(Some(TICK)).unwrap();
        let mode = Arc::new(Mutex::new(Mode::Prompt));
        let shared = Arc::downgrade(&mode);
        std::thread::spawn(move || serve(&socket, &hosts, &shared));
        Self(mode)
    }

    pub(super) fn set(&self, mode: Mode) {
        *self.0.lock() = mode;
    }
}

fn serve(socket: &UdpSocket, hosts: &[(String, Ipv4Addr)], mode: &Weak<Mutex<Mode>>) {
    let own_host = socket.local_addr().unwrap().ip();
    let mut answers: VecDeque<(Instant, Vec<u8>, SocketAddr)> = VecDeque::new();
    let mut query = [0; 512];
    while let Some(mode) = mode.upgrade() {
        if let Ok((length, from)) = socket.recv_from(&mut query)
            && let Some(bytes) = answer(&query[..length], hosts)
        {
            let current = *mode.lock();
            match current {
                Mode::Silent if from.ip() != own_host => {}
                Mode::Slow => answers.push_back((Instant::now() + SLOW_ANSWER, bytes, from)),
                Mode::Prompt | Mode::Silent => answers.push_front((Instant::now(), bytes, from)),
            }
        }
        while let Some((_, bytes, to)) = answers.pop_front_if(|(due, ..)| *due <= Instant::now()) {
            // The receiver may be cut off.
            let _ = socket.send_to(&bytes, to);
        }
    }
}

/// The response to a query with one question (RFC 1035, section 4.1). It is empty for other names and types.
fn answer(query: &[u8], hosts: &[(String, Ipv4Addr)]) -> Option<Vec<u8>> {
    let body = query.get(HEADER_BYTES..)?;
    let name_bytes = body.iter().position(|byte| *byte == 0)? + 1;
    let question = body.get(..name_bytes + IPV4.len())?;
    let label = question.get(1..=usize::from(question[0]))?;
    let host = hosts.iter().find(|(name, _)| name.as_bytes() == label && question.ends_with(&IPV4));
    // The id, the flags of a successful response, and the counts of the four sections.
    let mut response = vec![query[0], query[1], 0x81, 0x80, 0, 1, 0, u8::from(host.is_some()), 0, 0, 0, 0];
    response.extend_from_slice(question);
    if let Some((_, address)) = host {
        // A pointer to the question's name, the type and class, a lifetime of 30 s, and four bytes of data.
        response.extend([0xc0, HEADER_BYTES as u8]);
        response.extend(IPV4);
        response.extend([0, 0, 0, 30, 0, 4]);
        response.extend(address.octets());
    }
    Some(response)
}
