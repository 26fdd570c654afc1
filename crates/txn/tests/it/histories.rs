//! Randomized tests of transaction histories.
//!
//! Clients run transactions of every kind in random order. They abort, resend requests and resolve
//! each other's locks. At the end, all locks are resolved and an oracle checks these properties:
//!
//! - A transaction either commits all its keys at one timestamp or commits none. The outcome
//!   matches the outcome reported to its client.
//! - Every read returns the latest value committed at or before its timestamp, no matter when the
//!   read ran.
//! - No two concurrent transactions commit a write to the same key.
//! - `Insert` and `CheckNotExists` mutations succeed only on absent keys.
//! - A value returned by a pessimistic lock request is still current at commit.

mod client;
mod oracle;
mod world;

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use world::{Action, World};

/// Generates a random action. Each field is reduced modulo the number of available choices.
fn action() -> impl Strategy<Value = Action> {
    (any::<u8>(), any::<u8>(), any::<u8>(), any::<u8>())
        .prop_map(|(kind, actor, key, flags)| Action { kind, actor, key, flags })
}

/// Reads a number from the environment variable `name`. `TXN_HISTORIES` sets the number of
/// histories, and `TXN_SEED` sets the seed.
fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |value| value.parse().expect("environment variable should be a number"))
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: env_number("TXN_HISTORIES", 2_000)
            .try_into()
            .expect("TXN_HISTORIES should be less than 2^32"),
        rng_seed: RngSeed::Fixed(env_number("TXN_SEED", 0x7478_6e73)),
        failure_persistence: None,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn histories_are_snapshot_isolated(actions in vec(action(), 1..300)) {
        let mut world = World::new();
        for action in actions {
            world.step(action);
        }
        world.finish();
    }
}
