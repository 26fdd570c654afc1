//! Corrupts the plans and the stored pairs of the requests that were recorded from TiDB. They reach
//! the decoders of every column type, key and index layout.

use coprocessor::Error;
use fastrand::Rng;

use super::mutate;
use crate::recording::{Exchange, exchanges};
use crate::stored::Quota;

const ROUNDS: u64 = 40;
const QUOTA: usize = 4 << 20;

/// Runs each recorded request [`ROUNDS`] times after applying `corrupt`. Returns the errors, and the
/// number of requests that succeeded.
fn run_corrupted(corrupt: impl Fn(&mut Exchange, &mut Rng)) -> (Vec<Error>, usize) {
    let exchanges = exchanges();
    let mut errors = Vec::new();
    let mut succeeded = 0;
    for seed in 0..ROUNDS {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        for mut exchange in exchanges.iter().filter(|exchange| !exchange.pairs.is_empty()).cloned()
        {
            corrupt(&mut exchange, &mut rng);
            match exchange.run(&mut Quota(QUOTA)) {
                Ok(page) => succeeded += usize::from(page.data.len() <= QUOTA),
                Err(error) => errors.push(error),
            }
        }
    }
    (errors, succeeded)
}

#[test]
fn corrupted_pairs_give_rows_or_errors() {
    let (errors, succeeded) = run_corrupted(|exchange, rng| {
        let key = exchange.pairs.keys().nth(rng.usize(..exchange.pairs.len())).unwrap().clone();
        let value = exchange.pairs.remove(&key).unwrap();
        if rng.bool() {
            exchange.pairs.insert(key, mutate(&[value], rng));
        } else {
            // Keep the table ID and the separator, so that the key usually stays in its range.
            let (prefix, rest) = key.split_at(11);
            exchange.pairs.insert([prefix, &mutate(&[rest.to_vec()], rng)].concat(), value);
        }
    });
    let corrupt = errors.iter().filter(|error| matches!(error, Error::Corrupt { .. })).count();
    assert!(corrupt > 500 && succeeded > 500, "{corrupt} corrupt, {succeeded} succeeded");
}

#[test]
fn corrupted_plans_give_rows_or_errors() {
    let (errors, succeeded) = run_corrupted(|exchange, rng| {
        let mut plan = exchange.plan.to_vec();
        // A changed length would usually make the whole message invalid, so most rounds only
        // replace one byte. The replacements are type codes and small offsets.
        if rng.u8(..4) == 0 {
            plan = mutate(&[plan], rng);
        } else {
            let at = rng.usize(..plan.len());
            plan[at] = plan[at] & 0x80 | [rng.u8(..17), rng.u8(0x61..0x80)][rng.usize(..2)];
        }
        exchange.plan = plan.into();
    });
    assert!(
        errors.len() > 500 && succeeded > 500,
        "{} failed, {succeeded} succeeded",
        errors.len()
    );
}
