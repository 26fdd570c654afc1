//! Hexadecimal output, with two digits per byte and no prefix.

/// Formats `bytes` with lowercase digits.
pub fn lower(bytes: &[u8]) -> String {
    encode(bytes, b"0123456789abcdef")
}

/// Formats `bytes` with uppercase digits.
pub fn upper(bytes: &[u8]) -> String {
    encode(bytes, b"0123456789ABCDEF")
}

fn encode(bytes: &[u8], digits: &[u8; 16]) -> String {
    // The string never grows, so a caller that formats a secret has only one copy to erase.
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        text.push(char::from(digits[usize::from(byte >> 4)]));
        text.push(char::from(digits[usize::from(byte & 0xf)]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_has_two_digits() {
        assert_eq!(lower(b""), "");
        for byte in 0..=u8::MAX {
            assert_eq!(lower(&[1, byte]), format!("01{byte:02x}"));
            assert_eq!(upper(&[1, byte]), format!("01{byte:02X}"));
        }
    }
}
