//! Subcodes, which distinguish failures that share an error [`Code`].
//!
//! `Code` and the client's error type are exhaustive enums that applications match on, and most
//! error fields of TiKV's protocol are plain strings. A subcode therefore travels as a tag at the
//! end of the message, before the code: `message [subcode=read-timeout] [TK4108]`.
//!
//! Tags are part of the protocol, so their names must not change. The message can be reworded
//! freely. Older clients show a tag as part of the message, and older servers send none.

use super::Code;

const TAG_START: &str = " [subcode=";

/// A specific cause of an error. [`Code::InvalidRequest`] without a subcode means an invalid
/// argument, or that the server is too old to send subcodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subcode {
    /// A read exceeded the store's time limit. A smaller read may succeed.
    ReadTimeout,
    /// A response exceeded the store's memory quota. A smaller read may succeed.
    ResponseTooLarge,
    /// The cluster is a standby, and does not accept this client's writes.
    ReadOnlyStandby,
    /// GC may have removed the versions that a watch or a change feed needs.
    BelowSafePoint,
    /// A transaction rolled back instead of waiting for the lock of a newer transaction.
    LockedByNewer,
}

impl Subcode {
    const ALL: [Subcode; 5] = [
        Subcode::ReadTimeout,
        Subcode::ResponseTooLarge,
        Subcode::ReadOnlyStandby,
        Subcode::BelowSafePoint,
        Subcode::LockedByNewer,
    ];

    /// Returns the code that this subcode refines.
    pub fn code(self) -> Code {
        match self {
            Subcode::ReadTimeout
            | Subcode::ResponseTooLarge
            | Subcode::ReadOnlyStandby
            | Subcode::BelowSafePoint => Code::InvalidRequest,
            Subcode::LockedByNewer => Code::TxnAborted,
        }
    }

    /// Returns `message` followed by this subcode's tag.
    #[doc(hidden)]
    pub fn tag(self, message: &str) -> String {
        format!("{message}{TAG_START}{}]", self.name())
    }

    /// Splits the result of [`Subcode::tag`] into the subcode and the message. Returns the whole
    /// text if it does not end with a known tag.
    #[doc(hidden)]
    pub fn split(text: &str) -> (Option<Subcode>, &str) {
        if let Some((message, name)) =
            text.strip_suffix(']').and_then(|text| text.rsplit_once(TAG_START))
            && let Some(subcode) = Subcode::ALL.into_iter().find(|known| known.name() == name)
        {
            return (Some(subcode), message);
        }
        (None, text)
    }

    fn name(self) -> &'static str {
        match self {
            Subcode::ReadTimeout => "read-timeout",
            Subcode::ResponseTooLarge => "response-too-large",
            Subcode::ReadOnlyStandby => "read-only-standby",
            Subcode::BelowSafePoint => "below-safe-point",
            Subcode::LockedByNewer => "locked-by-newer",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_stable() {
        let tagged = [
            "no [subcode=read-timeout]",
            "no [subcode=response-too-large]",
            "no [subcode=read-only-standby]",
            "no [subcode=below-safe-point]",
            "no [subcode=locked-by-newer]",
        ];
        assert_eq!(Subcode::ALL.map(|subcode| subcode.tag("no")), tagged);
        assert_eq!(tagged.map(Subcode::split), Subcode::ALL.map(|subcode| (Some(subcode), "no")));
    }

    #[test]
    fn unknown_and_quoted_tags_are_ignored() {
        for text in ["", "]", "no [subcode=later]", "key a [subcode=read-timeout] is invalid"] {
            assert_eq!(Subcode::split(text), (None, text));
        }
    }
}
