//! Types that can be appended as a payload.

use bytes::Bytes;

/// Conversion into a record's payload. Owned bytes are moved, and borrowed bytes are copied once.
pub trait IntoPayload {
    /// Converts the value into the payload's bytes.
    fn into_payload(self) -> Bytes;
}

macro_rules! into_payload {
    ($convert:expr => $($type:ty),*) => {
        $(impl IntoPayload for $type {
            fn into_payload(self) -> Bytes {
                $convert(self)
            }
        })*
    };
}

into_payload!(Bytes::from => Bytes, Vec<u8>, String, Box<[u8]>);
into_payload!(copy => &[u8], &str, &Vec<u8>, &String);
into_payload!(Bytes::clone => &Bytes);

impl<const N: usize> IntoPayload for &[u8; N] {
    fn into_payload(self) -> Bytes {
        copy(self)
    }
}

impl<const N: usize> IntoPayload for [u8; N] {
    fn into_payload(self) -> Bytes {
        copy(self)
    }
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
