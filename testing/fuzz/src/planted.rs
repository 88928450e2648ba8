//! A parser with a bug, which checks the fuzzer's way past checksums, and its cap on allocations.

use bytes::Bytes;
use flexlog_protocol::block::Block;
use flexlog_protocol::{Record, SeqNum};

/// The input is a stored record and its checksum. Allocates the size that its third tag claims.
pub fn parse(input: &[u8]) -> Option<()> {
    let (stored, crc) = input.split_last_chunk()?;
    let place = (SeqNum::MIN, 0..stored.len(), u32::from_le_bytes(*crc));
    let mut block = Block::default();
    block.push_stored(Bytes::copy_from_slice(stored), [place].into_iter(), usize::MAX);
    if let Some(&size) = block.pop_front()?.1.tags().get(2).and_then(|tag| tag.as_bytes().first_chunk()) {
        std::hint::black_box(Vec::<u8>::with_capacity(u32::from_le_bytes(size) as usize));
    }
    Some(())
}

pub fn seeds() -> Vec<Vec<u8>> {
    let record = Record::new("harmless").unwrap();
    let mut head = Vec::new();
    record.encode_head(&mut head);
    vec![[&head[..], record.payload(), &record.full_crc().to_le_bytes()].concat()]
}
