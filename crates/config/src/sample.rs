//! Generates the sample configuration file, which lists every setting with its documentation and
//! default.
//!
//! As in TiKV's template, `##` starts a documentation line and `#` starts a commented-out setting.

use std::fmt::Write;

use super::{Config, SECTIONS, SETTINGS};

/// Returns the sample configuration file. Loading the file yields the defaults, even with all
/// settings uncommented.
pub fn sample() -> String {
    let defaults = Config::default();
    let mut text = String::from(
        "## tinykv.toml: all settings with their defaults. Uncomment a setting to change it.\n\
         ##\n\
         ## Environment variables (TINYKV_SECTION__KEY, e.g. TINYKV_SERVER__STATUS_ADDR) override \
         this file,\n\
         ## and flags (--config section.key=value) override both. `tinykv config show --origin` \
         shows where\n\
         ## each value comes from. Size units are powers of 1024, so 96MB equals 96MiB.\n",
    );

    for (field, section_doc) in SECTIONS {
        let section = field.replace('_', "-");
        let _ = writeln!(text, "\n{}[{section}]", comment(section_doc));
        for setting in SETTINGS {
            let Some(key) =
                setting.name.strip_prefix(&section).and_then(|rest| rest.strip_prefix('.'))
            else {
                continue;
            };
            let default = (setting.to_toml)(&defaults);
            let _ = writeln!(text, "{}# {key} = {default}", comment(setting.doc));
        }
    }
    text
}

/// Converts a doc comment to `##` comment lines. Each input line already starts with a space.
fn comment(doc: &str) -> String {
    doc.lines().fold(String::new(), |mut text, line| {
        let _ = writeln!(text, "##{line}");
        text
    })
}
