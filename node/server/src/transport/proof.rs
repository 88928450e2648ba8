//! Connections between nodes that have a shared key instead of certificates: the algorithms of their
//! [proofs](flexlog_net::proof), and what a dialer does with a peer that gives none.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use flexlog_net::proof::{Cipher, Proof, SharedKey, TAG_BYTES};
use flexlog_net::{ConnectError, Connection, tcp};
use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Hello, Role};
use flexlog_protocol::wire::Message;
use flexlog_protocol::wire::text::is_cluster_mismatch;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::access::secret::{NodeKey, random_bits};

/// Precedes the key. HMAC would replace a long key with its SHA-256, which is how tokens are stored.
const KEY_LABEL: &[u8] = b"flexlog node proof ";

impl SharedKey for NodeKey {
    fn nonce(&self) -> io::Result<[u8; 32]> {
        random_bits()
    }

    fn mac(&self, message: &[u8]) -> Option<[u8; 32]> {
        let secret = self.read();
        if secret.is_empty() {
            return None;
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[KEY_LABEL, &secret[..]].concat());
        hmac::sign(&key, message).as_ref().try_into().ok()
    }

    fn matches(&self, sent: &[u8]) -> bool {
        self.is(sent)
    }

    fn cipher(&self, key: &[u8; 32]) -> Option<Box<dyn Cipher>> {
        Some(Box::new(AesGcm(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).ok()?))))
    }
}

struct AesGcm(LessSafeKey);

fn nonce_of(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..size_of::<u64>()].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher for AesGcm {
    fn seal(&self, counter: u64, message: &mut [u8]) -> Option<[u8; TAG_BYTES]> {
        self.0.seal_in_place_separate_tag(nonce_of(counter), Aad::empty(), message).ok()?.as_ref().try_into().ok()
    }

    fn open(&self, counter: u64, sealed: &mut [u8]) -> bool {
        self.0.open_in_place(nonce_of(counter), Aad::empty(), sealed).is_ok()
    }
}

/// Connects to `address` through the socket address `via`.
pub(super) async fn dial<Out: Message, In: Message>(
    address: &str,
    via: &str,
    hello: &Hello,
    key: &NodeKey,
    timeout: Duration,
) -> Result<Connection<Out, In>, ConnectError> {
    if key.read().is_empty() && !key.is_shared() {
        return tcp::connect_via(address, via, hello, Some(Bytes::new()), timeout).await;
    }
    // 0.1.3 audits a node that sends no key, and then turns rights on at its next start. So it is asked as a client.
    let may_send = key.may_be_sent();
    let first = Hello { role: if may_send { Role::Client } else { hello.role }, ..*hello };
    let mut proof = tcp::connect_proving(address, via, &first, key, timeout).await;
    // A process that waits for the metadata admits no client.
    if first.role != hello.role && !matches!(proof, Ok(Proof::Unsupported(Ok(_)))) {
        drop(proof);
        proof = tcp::connect_proving(address, via, hello, key, timeout).await;
    }
    let reason = match proof? {
        Proof::Valid(connection) => return Ok(connection),
        Proof::Unsupported(Err(reason)) if is_cluster_mismatch(&reason) => reason,
        Proof::Unsupported(outcome) if may_send => {
            drop(outcome);
            return tcp::connect_via(address, via, hello, Some(key.read()), timeout).await;
        }
        Proof::Invalid(connection) | Proof::Unsupported(Ok(connection)) if !key.is_required() => {
            return Ok(connection);
        }
        Proof::Invalid(_) if key.is_shared() => {
            AccessRefusal::Unauthenticated.text("it lacks this node's secret: give all nodes the same --secret-file")
        }
        Proof::Invalid(_) => AccessRefusal::Unauthenticated
            .text(format!("it lacks this node's key: copy {key} to its data folder, or use the same --secret-file")),
        Proof::Unsupported(Ok(_)) => AccessRefusal::Unauthenticated.text(
            "it does not prove that it is a node of this cluster: check the address, and upgrade it if it runs 0.1.3",
        ),
        Proof::Unsupported(Err(reason)) => format!("{reason}. If it runs 0.1.3, upgrade it first"),
    };
    Err(ConnectError::Refused { address: address.to_owned(), reason })
}

#[cfg(test)]
mod tests;
