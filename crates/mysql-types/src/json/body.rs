//! The bytes of an owned JSON value. Most computed values are scalars, which need no allocation.

use std::ops::Deref;

/// The longest body that is stored inline. A [`Body`] then has the size of a `Vec`.
const INLINE_BYTES_MAX: usize = 22;

#[derive(Clone)]
pub(super) enum Body {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Heap(Box<[u8]>),
}

impl From<&[u8]> for Body {
    #[inline]
    fn from(body: &[u8]) -> Body {
        let mut bytes = [0; INLINE_BYTES_MAX];
        let Some(used) = bytes.get_mut(..body.len()) else { return Body::Heap(body.into()) };
        used.copy_from_slice(body);
        Body::Inline { len: body.len() as u8, bytes }
    }
}

impl From<Vec<u8>> for Body {
    fn from(body: Vec<u8>) -> Body {
        Body::Heap(body.into())
    }
}

impl Deref for Body {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Body::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Body::Heap(bytes) => bytes,
        }
    }
}
