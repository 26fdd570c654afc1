//! Damages the rows, the index entries and the plans of requests that were recorded from TiDB.
#![no_main]

#[allow(dead_code, reason = "the recorded responses are not compared here")]
#[path = "../../../crates/coprocessor/tests/it/recording.rs"]
mod recording;
#[path = "../../../crates/coprocessor/tests/it/stored.rs"]
mod stored;

use recording::{Exchange, exchanges};

thread_local! {
    static EXCHANGES: Vec<Exchange> = {
        let mut all = exchanges();
        all.retain(|exchange| !exchange.pairs.is_empty());
        for exchange in &mut all {
            exchange.pairs = std::mem::take(&mut exchange.pairs).into_iter().take(4).collect();
        }
        all
    };
}

libfuzzer_sys::fuzz_target!(|input: (u16, u8, Vec<(u8, u16, i8, &[u8])>)| {
    let (request, pair, edits) = input;
    let mut exchange = EXCHANGES.with(|all| all[usize::from(request) % all.len()].clone());
    let key = exchange.pairs.keys().nth(usize::from(pair) % exchange.pairs.len()).unwrap().clone();

    let mut parts = [exchange.pairs.remove(&key).unwrap(), key, exchange.plan.to_vec()];
    for (part, offset, shrink, bytes) in edits {
        let part = &mut parts[usize::from(part % 3)];
        let start = usize::from(offset) % (part.len() + 1);
        let end = part.len().min(start + bytes.len().saturating_add_signed(shrink.into()));
        part.splice(start..end, bytes.iter().copied());
    }

    let [value, key, plan] = parts;
    exchange.pairs.insert(key, value);
    exchange.plan = plan.into();
    let _ = exchange.run(&mut stored::Quota(4 << 20));
});
