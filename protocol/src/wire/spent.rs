//! Tags without records, as bytes.

use bytes::Bytes;
use prost::Message as _;

use super::convert::Wire;
use super::{WireError, proto};
use crate::api::SpentTags;

wire! { SpentTags { point, tags } }

impl SpentTags {
    /// As the value beside a number.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_wire().encode_to_vec().into()
    }

    /// Reads what [`SpentTags::to_bytes`] gave.
    ///
    /// # Errors
    /// It is something else.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, WireError> {
        Self::from_wire(proto::SpentTags::decode(bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SeqNum, Tag};

    #[test]
    fn what_was_written_is_read() {
        for tags in [vec![], vec![Tag::new("a").unwrap(), Tag::new(vec![0, 255]).unwrap()]] {
            let spent = SpentTags { point: SeqNum::from_raw(7), tags };
            assert_eq!(SpentTags::from_bytes(spent.to_bytes()).unwrap(), spent);
        }
        assert!(SpentTags::from_bytes(Bytes::from_static(b"\xff")).is_err());
    }
}
