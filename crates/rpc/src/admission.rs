//! Admission control. It bounds the memory used by requests and responses, and keeps large requests
//! from delaying small requests.

pub mod large_requests;
pub mod memory_quota;
