//! Removes keys and secrets from diagnostic data, so that an operator can share the data.
//!
//! The rules apply to finished JSON documents, because other nodes produce some of them.
//! Keys are not hashed, because a short key can be recovered from its hash.

use serde_json::Value;

const REDACTED: &str = "(redacted)";

/// The last words of the field names that hold keys or secrets. An error may quote a key.
const SENSITIVE_FIELDS: [&str; 8] =
    ["key", "keys", "hex", "buckets", "error", "secret", "password", "token"];

/// Precedes the key in the event of a split.
pub const SPLIT_AT: &str = " split at ";

/// Precedes the error of a GC round, which may quote a key.
pub(crate) const ROUND_FAILED: &str = "the last round failed: ";

/// The phrases in events and findings after which a key may follow. Messages are built from these
/// constants. The previous release sends them too, so a phrase can be added but not changed.
const SENSITIVE_PHRASES: [&str; 2] = [SPLIT_AT, ROUND_FAILED];

/// Redacts every sensitive field and phrase in `value`. Numbers, such as key counts, are kept.
pub fn json(value: &mut Value) {
    match value {
        Value::String(message) => text(message),
        Value::Array(items) => {
            for item in items {
                json(item);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if is_sensitive(name) && !field.is_number() && !field.is_null() {
                    *field = REDACTED.into();
                } else if !is_label_list(name, field) {
                    json(field);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn text(message: &mut String) {
    for phrase in SENSITIVE_PHRASES {
        if let Some(start) = message.find(phrase) {
            message.replace_range(start + phrase.len().., REDACTED);
        }
    }
}

/// Returns whether a field lists a store's labels in PD's format, where `key` is a label's name.
fn is_label_list(name: &str, field: &Value) -> bool {
    name == "labels" && field.is_array()
}

fn is_sensitive(name: &str) -> bool {
    let last_word = name.rsplit(['_', '-', '.']).next().unwrap_or(name);
    SENSITIVE_FIELDS.iter().any(|word| word.eq_ignore_ascii_case(last_word))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::gc::fixture;

    #[test]
    fn keys_are_removed_and_counts_are_kept() {
        let gc = json!({ "life_time_ms": 1000, "last_round": { "error": "canary is locked" } });
        let finding = fixture::parse(gc.clone(), 0).advice(true).unwrap().finding;
        assert!(finding.contains("canary"), "{finding}");

        let mut document = json!({
            "gc": gc,
            "notes": [finding, "region 2 split at canary split at canary"],
            "regions": [{ "start_key": "canary", "keys": ["canary"], "approximate_keys": 5 }],
            "settings": { "api-token": "canary" },
            "labels": [{ "key": "zone", "value": "east" }],
            "key_mode": "raw",
        });
        super::json(&mut document);

        assert!(!document.to_string().contains("canary"), "{document}");
        assert_eq!(document["regions"][0]["approximate_keys"], 5);
        assert_eq!(document["key_mode"], "raw");
        assert_eq!(document["labels"][0]["key"], "zone");
    }
}
