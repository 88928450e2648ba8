//! The bytes of inputs, replies and lists, as the crate's documentation gives them.

use std::time::Duration;

use crate::{Call, Reply};

pub(crate) fn call(input: &[u8]) -> Option<Call> {
    let mut input = Reader(input);
    Some(Call {
        time: Duration::from_millis(u64::from_le_bytes(input.array()?)),
        seed: u64::from_le_bytes(input.array()?),
        method: input.text()?,
        args: (0..input.count()?).map(|_| input.text()).collect::<Option<_>>()?,
        query: input.pairs()?,
        headers: input.pairs()?,
        body: input.string()?.to_vec(),
    })
}

pub(crate) fn reply(reply: &Reply) -> Vec<u8> {
    let headers: Vec<&str> = reply.headers.iter().flat_map(|(name, value)| [name.as_str(), value]).collect();
    let mut bytes = u32::from(reply.status).to_le_bytes().to_vec();
    bytes.extend(list(&headers));
    push(&mut bytes, &reply.body);
    bytes
}

pub(crate) fn list(texts: &[&str]) -> Vec<u8> {
    let mut bytes = (texts.len() as u32).to_le_bytes().to_vec();
    texts.iter().for_each(|text| push(&mut bytes, text.as_bytes()));
    bytes
}

fn push(bytes: &mut Vec<u8>, string: &[u8]) {
    bytes.extend((string.len() as u32).to_le_bytes());
    bytes.extend_from_slice(string);
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn count(&mut self) -> Option<usize> {
        Some(u32::from_le_bytes(self.array()?) as usize)
    }

    fn string(&mut self) -> Option<&[u8]> {
        let length = self.count()?;
        self.0.split_off(..length)
    }

    fn text(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.string()?).into_owned())
    }

    fn pairs(&mut self) -> Option<Vec<(String, String)>> {
        (0..self.count()? / 2).map(|_| Some((self.text()?, self.text()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_input_is_read_whole_or_not_at_all() {
        let head = b"\x05\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x04\0\0\0POST".to_vec();
        let input = [head, list(&["7", "x"]), list(&["q", "1"]), list(&["h", "2"]), b"\x01\0\0\0b".to_vec()].concat();
        let expected = Call::post("7/x?q=1").with_header("H", "2").with_body("b").with_seed(9);
        assert_eq!(call(&input), Some(expected.with_time(Duration::from_millis(5))));
        assert!((0..input.len()).all(|end| call(&input[..end]).is_none()));
    }

    #[test]
    fn a_reply_is_status_headers_and_body() {
        let bytes = reply(&Reply::bytes(200, "ok").with_header("A", "b"));
        assert_eq!(bytes, b"\xc8\0\0\0\x02\0\0\0\x01\0\0\0a\x01\0\0\0b\x02\0\0\0ok");
    }
}
