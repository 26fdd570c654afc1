//! Keeps the configured `gc.life-time` from erasing versions that an operator has chosen to keep.
//!
//! GC cannot be undone, so a scheduler that does not know that choice collects nothing. It stores
//! the live setting `gc.life-time = 0s`, which the operator changes or resets. That happens in a
//! cluster that was created when the default was to keep all versions, and after the scheduler has
//! lost live settings.

use std::convert::Infallible;

use crate::{Record, extension::Extension};

/// The name of the live setting.
pub const GC_LIFE_TIME: &str = "gc.life-time";

/// Whether the default of `gc.life-time` applies. Releases before 0.6.0 do not write this entry.
pub(crate) struct DefaultLifeTimeApplies;

impl Extension for DefaultLifeTimeApplies {
    const NAME: &'static str = "gc-by-default";
    type Stored = String;
    type Value = bool;
    type Error = Infallible;

    fn encode(applies: &bool) -> String {
        applies.to_string()
    }

    fn decode(text: &String) -> Result<bool, Infallible> {
        Ok(text == "true")
    }
}

/// Returns the record that turns automatic GC off, whatever the schedulers' files say.
pub(crate) fn keep_all_versions() -> Record {
    Record::SettingPut { name: GC_LIFE_TIME.to_owned(), value: "0s".to_owned() }
}
