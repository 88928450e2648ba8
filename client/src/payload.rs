//! What can be appended as it is.

use bytes::Bytes;

/// The bytes of a record: owned ones are taken over, borrowed ones are copied once.
pub trait IntoPayload {
    /// The bytes.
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
