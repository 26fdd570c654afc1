//! The arguments and the result of a compare-and-swap, for raw keys and the embedded database.

use std::ops::Deref;

use types::Bytes;

/// The value that a compare-and-swap has found, or `None` if the key did not exist.
///
/// A swap returns `(swapped, Previous(value))`. This type makes the compiler warn if the caller
/// discards that pair, which it does not do for a `bool` or an `Option`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "a swap fails if the key has another value; check whether it has succeeded"]
pub struct Previous(pub Option<Bytes>);

impl Deref for Previous {
    type Target = Option<Bytes>;

    fn deref(&self) -> &Option<Bytes> {
        &self.0
    }
}

impl PartialEq<Option<Bytes>> for Previous {
    fn eq(&self, other: &Option<Bytes>) -> bool {
        self.0 == *other
    }
}

/// The expected or the new value of a compare-and-swap: any byte string, `None` for a key that does
/// not exist, or the `Option<Bytes>` that a read has returned.
///
/// With `Option<impl AsRef<[u8]>>` instead, every `None` would need a type annotation.
pub trait SwapValue {
    /// Returns the value, or `None` for a key that does not exist.
    fn into_value(self) -> Option<Bytes>;
}

impl SwapValue for Option<Bytes> {
    fn into_value(self) -> Option<Bytes> {
        self
    }
}

impl<T: AsRef<[u8]> + ?Sized> SwapValue for &T {
    fn into_value(self) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(self.as_ref()))
    }
}

impl<const N: usize> SwapValue for [u8; N] {
    fn into_value(self) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(&self))
    }
}

macro_rules! owned_values {
    ($($value:ty),*) => {$(
        impl SwapValue for $value {
            fn into_value(self) -> Option<Bytes> {
                Some(self.into())
            }
        }
    )*};
}

owned_values!(Bytes, String, Vec<u8>);
