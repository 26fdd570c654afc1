//! The interoperability tests, built as one binary.

mod mixed;
