//! Checks the mutant tables. `sim scheduler mutants` and `sim store mutants` verify that each
//! mutant is detected.

use std::{collections::BTreeSet, fs, path::PathBuf};

/// Every `mutant!` name in the source must be listed in a table, and every table entry must appear
/// in the source.
#[test]
fn the_tables_of_mutants_are_complete() {
    let (mut switches, mut folders) = (BTreeSet::new(), vec![PathBuf::from("src")]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let text = fs::read_to_string(path).unwrap();
            let uses = text.split("mutant!(\"").skip(1);
            switches.extend(uses.map(|rest| rest.split('"').next().unwrap().to_owned()));
        }
    }
    let tables = [scheduler::MUTANTS, scheduler::MUTANTS_WITH_STORES].concat();
    let names = tables.into_iter().map(|(name, _)| name.to_owned());
    assert_eq!(names.collect::<BTreeSet<_>>(), switches);
}
