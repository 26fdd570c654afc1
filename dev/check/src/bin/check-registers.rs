//! Checks that the register histories on standard input are linearizable. The soak test's client
//! writes one operation per line:
//!
//! ```text
//! KEY read|put|swap OLD NEW BEGIN END
//! ```
//!
//! The value 0 stands for an absent key. An operation with an unknown outcome ends at `i64::MAX`.
#![forbid(unsafe_code)]

use std::{collections::BTreeMap, error::Error, io};

use check::history::{Action, History, Observation};

const NEVER: u64 = i64::MAX as u64;

fn main() -> Result<(), Box<dyn Error>> {
    let operations = check(&io::read_to_string(io::stdin())?)?;
    println!("{operations} register operations are linearizable");
    Ok(())
}

/// Returns the number of operations.
fn check(text: &str) -> Result<usize, Box<dyn Error>> {
    let mut histories = BTreeMap::<&str, History>::new();
    for line in text.lines() {
        let [key, kind, old, new, begin, end] = Vec::from_iter(line.split(' '))[..] else {
            return Err(format!("invalid line: {line}").into());
        };
        let old = Some(old.parse()?).filter(|value| *value != 0);
        let (action, observed) = match kind {
            "read" => (Action::Read, Observation::Equals(old)),
            "put" => (Action::Put(new.parse()?), Observation::Nothing),
            "swap" => (Action::Swap { expected: old, new: new.parse()? }, Observation::Equals(old)),
            _ => return Err(format!("invalid operation: {line}").into()),
        };

        let history = histories.entry(key).or_default();
        let operation = history.begin(action, begin.parse()?);
        match end.parse()? {
            NEVER => {}
            end => history.completed(operation, end, observed),
        }
    }

    if histories.is_empty() {
        return Err("the history is empty".into());
    }
    for (key, history) in &histories {
        history.check().map_err(|violation| format!("{key}: {violation}"))?;
    }
    Ok(histories.values().map(History::len).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_lost_update_and_an_empty_history() {
        let undetermined = format!("a put 0 1 1 {NEVER}\na read 0 0 2 3\na swap 1 4 4 5");
        assert_eq!(check(&undetermined).unwrap(), 3);
        assert!(check("a swap 0 1 1 3\na swap 0 2 2 4").is_err());
        assert!(check("").is_err());
    }
}
