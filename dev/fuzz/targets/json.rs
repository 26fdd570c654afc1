//! Fuzzes binary JSON, JSON text and JSON paths.
#![no_main]

use mysql_types::{Json, JsonBudget, JsonBuf, JsonError, JsonPath};

/// The units of work that remain.
struct Budget(usize);

impl JsonBudget for Budget {
    type Error = Option<JsonError>;

    fn work(&mut self, units: usize) -> Result<(), Self::Error> {
        self.0 = self.0.checked_sub(units).ok_or(None)?;
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Self::Error> {
        if bytes > 1 << 20 { Err(None) } else { Ok(()) }
    }
}

libfuzzer_sys::fuzz_target!(|input: (&[u8], &[u8], (u8, u8))| {
    let (document, path, (offset, flipped)) = input;
    let _ = Json::unquote_text(document);

    // Valid text is the easiest way to a nested binary document, which is then damaged.
    let mut binary = document.to_vec();
    if let Ok(parsed) = JsonBuf::parse(document) {
        binary.clear();
        parsed.as_json().encode(&mut binary);
        assert!(Json::decode(&mut &binary[..]).unwrap().sql_cmp(&parsed.as_json()).is_eq());
    }
    if let Some(byte) = binary.get_mut(usize::from(offset)) {
        *byte ^= flipped;
    }

    let Ok(json) = Json::decode(&mut &binary[..]) else { return };
    json.write_hash_key(&mut Vec::new());
    let _ = json.unquote();
    let _ = JsonBuf::merge(&[json, json], &mut Budget(1 << 20));
    if let Ok(path) = JsonPath::parse(path) {
        let _ = json.extract(&[path], &mut Budget(1 << 20));
    }
});
