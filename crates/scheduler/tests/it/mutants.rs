//! Checks the mutant tables. `sim scheduler mutants` and `sim store mutants` verify that each
//! mutant is detected.

use std::{collections::BTreeSet, fs, path::PathBuf};

/// Every `mutant!` name in the source must be listed in a table, and every table entry must appear
/// in the source.
#[test]
fn mutant_tables_match_source() {
    let mut in_source = BTreeSet::new();
    let mut dirs = vec![PathBuf::from("src")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let text = fs::read_to_string(path).unwrap();
            let uses = text.split("mutant!(\"").skip(1);
            in_source.extend(uses.map(|rest| rest.split('"').next().unwrap().to_owned()));
        }
    }
    let tables =
        [scheduler::MUTANTS, scheduler::MUTANTS_WITH_STORES, scheduler::etcd::MUTANTS].concat();
    let names = tables.into_iter().map(|(name, _)| name.to_owned());
    assert_eq!(names.collect::<BTreeSet<_>>(), in_source);
}
