//! Tests the procedures in docs/OPERATIONS.md. The commands are extracted from the manual, so it
//! cannot contain untested commands.
//!
//! Every section must be listed here, either as a procedure with a test or as a descriptive
//! section. The test fails if the manual has a command that no procedure runs.
#![cfg(all(feature = "cli", target_os = "linux"))]

mod machines;
mod page;
mod schedulers;
mod site;
mod status;

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
};

use self::{page::Section, site::Site};

/// A test that follows one section of the manual. It starts from the state that the previous
/// procedures in its group left behind.
type Recipe = fn(&Section, &mut Site);

/// The procedures, by section title. Each inner slice is a group that runs sequentially on its own
/// test site.
const RECIPES: [&[(&str, Recipe)]; 6] = [
    &[
        ("Start and stop", machines::start_and_stop),
        ("Is it well?", machines::is_it_well),
        ("Alerts", machines::alerts),
        ("Old versions", status::old_versions),
        ("Keyspaces", machines::keyspaces),
        ("Look and change", machines::look_and_change),
        ("Compaction", machines::compaction),
        ("The disk", machines::the_disk),
        ("Remove a store", machines::remove_a_store),
        ("A lost disk", machines::a_lost_disk),
        ("Restored and copied data", machines::restored_and_copied_data),
    ],
    &[
        ("Restore the scheduler", schedulers::restore_the_scheduler),
        ("A lost scheduler", schedulers::a_lost_scheduler),
        ("A lost majority", machines::a_lost_majority),
    ],
    &[("Several schedulers", schedulers::several_schedulers)],
    &[
        ("The address of a store", machines::the_address_of_a_store),
        ("Upgrade", machines::upgrade),
        ("Backups", machines::backups),
    ],
    &[("Disk space", machines::disk_space)],
    &[("Encryption", machines::encryption)],
];

/// The sections that only describe behaviour, and so have no procedure to test.
const DESCRIPTIONS: [&str; 7] = [
    "Install",
    "Logs",
    "Where replicas are",
    "Clocks",
    "Host names and IPv6",
    "Changing addresses",
    "The API mode",
];

#[test]
fn every_recipe_of_the_manual_has_a_test() {
    let of_recipes = RECIPES.iter().copied().flatten().map(|(title, _)| *title);
    let known: BTreeSet<&str> = of_recipes.chain(DESCRIPTIONS).collect();
    let page = page::read();
    let there: BTreeSet<&str> = page.iter().map(|section| section.title.as_str()).collect();
    assert_eq!(there, known, "the sections of docs/OPERATIONS.md (left) differ from those listed here (right)");
}

#[test]
fn every_recipe_of_the_manual_works_as_it_is_written() {
    let page = page::read();
    let try_all = |number: u8, recipes: &[(&str, Recipe)]| {
        let mut site = Site::new(number);
        for (title, recipe) in recipes {
            let Some(section) = page.iter().find(|section| section.title == *title) else {
                return Some(format!("{title}: section not found"));
            };
            // The panic message has already been printed. Skip the rest of the group, because the
            // site is now in an unknown state.
            if catch_unwind(AssertUnwindSafe(|| recipe(section, &mut site))).is_err() {
                return Some((*title).to_owned());
            }
        }
        None
    };
    let wrong: Vec<String> = thread::scope(|scope| {
        let sites =
            (1..).zip(RECIPES).map(|(number, row)| scope.spawn(move || try_all(number, row)));
        let sites: Vec<_> = sites.collect();
        sites.into_iter().filter_map(|site| site.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "docs/OPERATIONS.md: these procedures failed: {wrong:?}");
    let typed: BTreeSet<&str> = page.iter().flat_map(Section::typed).collect();
    let left = page.iter().flat_map(Section::left).filter(|command| !typed.contains(command));
    let left: Vec<&str> = left.collect();
    assert!(left.is_empty(), "docs/OPERATIONS.md: no test runs these commands: {left:#?}");
}
