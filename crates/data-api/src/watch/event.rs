//! The format of a watch's server-sent events.

use client::WatchEvent;
use serde_json::{Map, Value};

use crate::encoding::Encoding;

/// Encodes an event. JSON escapes line breaks, so the data is always one line. Timestamps are
/// strings, because JavaScript rounds 64-bit numbers.
pub(super) fn encode(event: WatchEvent, encoding: Encoding) -> String {
    let mut data = Map::new();
    let mut id = String::new();
    let (name, ts) = match event {
        WatchEvent::Put { key, value, commit_ts, expire_at_ms, .. } => {
            encoding.set(&mut data, "key", Some(&key));
            encoding.set(&mut data, "value", Some(&value));
            data.extend(expire_at_ms.map(|ms| ("expire_at_ms".to_owned(), ms.into())));
            ("put", commit_ts)
        }
        WatchEvent::Delete { key, commit_ts, .. } => {
            encoding.set(&mut data, "key", Some(&key));
            ("delete", commit_ts)
        }
        WatchEvent::Reset(range) => {
            encoding.set(&mut data, "start", Some(&range.start));
            encoding.set(&mut data, "end", Some(&range.end));
            ("reset", None)
        }
        WatchEvent::Checkpoint(token) => {
            id = format!("id: {token}\n");
            data.insert("token".to_owned(), token.to_string().into());
            ("checkpoint", Some(token.timestamp()))
        }
        _ => return String::new(),
    };

    data.extend(ts.map(|ts| ("ts".to_owned(), ts.to_string().into())));
    format!("event: {name}\n{id}data: {}\n\n", Value::Object(data))
}
