//! Error codes in the protocol.
//!
//! Most error fields of TiKV's protocol are plain strings, so a code travels as a tag behind the
//! message: `message [TK4108]; try: remedy`.

use super::Code;

impl Code {
    /// Returns `message` followed by this code's tag.
    pub fn tag(self, message: &str) -> String {
        if self.is_unknown_to_previous_release() {
            return format!("{message} [{self}] [{}]", Code::InvalidRequest);
        }
        format!("{message} [{self}]")
    }

    /// Extracts the code and the message from `text`. Returns the whole text if it has no tag.
    ///
    /// A code of a later release becomes [`Code::InvalidRequest`], so that a client does not retry
    /// an error that it does not understand. The message then keeps the tag.
    pub fn split(text: &str) -> (Option<Code>, String) {
        let Some((message, digits, _)) = last_tag(text) else { return (None, text.to_owned()) };
        let Some(code) = Code::parse(digits) else {
            return (Some(Code::InvalidRequest), format!("{message} [TK{digits}]"));
        };

        if code == Code::InvalidRequest
            && let Some((inner, digits, "")) = last_tag(message)
            && let Some(specific) = Code::parse(digits)
            && specific.is_unknown_to_previous_release()
        {
            return (Some(specific), inner.to_owned());
        }
        (Some(code), message.to_owned())
    }

    /// Returns whether stores send this code although 0.5.0 lacks it. A client of 0.5.0 reads only
    /// the last tag, and takes an unknown code for a temporary failure or a conflict. It would retry
    /// these errors until its timeout, so they end with the code that it expects.
    fn is_unknown_to_previous_release(self) -> bool {
        matches!(self, Code::ReadTimeout | Code::ResponseTooLarge | Code::ReadOnlyStandby)
    }
}

/// Returns the text before the last tag, the tag's digits, and the text after the tag.
fn last_tag(text: &str) -> Option<(&str, &str, &str)> {
    let (before, tag) = text.rsplit_once(" [TK")?;
    let (digits, after) = tag.split_once(']')?;
    let is_code = digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_code.then_some((before, digits, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_the_wire() {
        for &code in Code::ALL {
            let text = format!("{}; try: {}", code.tag("no"), code.entry().remedy);
            assert_eq!(Code::split(&text), (Some(code), "no".into()));
        }
    }

    #[test]
    fn previous_release_sees_a_code_that_it_knows() {
        assert_eq!(Code::ReadTimeout.tag("no"), "no [TK4112] [TK4108]");
        assert_eq!(Code::ResponseTooLarge.tag("no"), "no [TK4113] [TK4108]");
        assert_eq!(Code::ReadOnlyStandby.tag("no"), "no [TK4114] [TK4108]");
    }

    #[test]
    fn code_of_a_later_release_is_final() {
        assert_eq!(
            Code::split("no [TK7777]; try: x"),
            (Some(Code::InvalidRequest), "no [TK7777]".into())
        );
    }

    #[test]
    fn text_without_a_tag_has_no_code() {
        for text in ["", "TTL not enabled", "odd [TK", "odd [TK41]", "odd [TKabcd]", "a [TK410é]"]
        {
            assert_eq!(Code::split(text), (None, text.into()));
        }
    }

    #[test]
    fn tag_inside_the_message_is_not_the_code() {
        for message in ["key a [TK4112] is invalid", "invalid key a [TK5008]"] {
            let text = Code::InvalidRequest.tag(message);
            assert_eq!(Code::split(&text), (Some(Code::InvalidRequest), message.into()));
        }
    }
}
