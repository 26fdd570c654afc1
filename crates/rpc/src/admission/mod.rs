//! Admission control: bounds the memory of requests and responses, and keeps large requests from delaying small ones.

pub mod large_requests;
pub mod memory_quota;
