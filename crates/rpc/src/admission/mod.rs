//! Admission control, which bounds the memory used by requests and responses and keeps large
//! requests from delaying small ones.

pub mod large_requests;
pub mod memory_quota;
