//! Tests the tallies of keys and clients.

use proto::kvrpcpb::RawGetRequest;
use store_control::admission::Kind;

use super::*;

fn work(port: u16, start_ts: u64, now: Duration) -> Work {
    let client = Client::new(([10, 0, 0, 1], port).into(), None, "");
    Work { start_ts: TimeStamp(start_ts), ..Work::new(client, Kind::New, now) }
}

fn get(key: &str, now: Duration) -> Call {
    let request = RawGetRequest { key: key.to_owned().into(), ..RawGetRequest::default() };
    Call::new(KvMethod::RawGet, &request, now)
}

#[test]
fn rare_large_read_is_counted_without_a_sample() {
    let profile = Profile::default();
    let now = Duration::ZERO;
    for number in 0..100_000 {
        let mut call = get(&format!("user/{}", number % 1000), now);
        call.sample = profile.sample(now);
        if call.sample.is_some() {
            profile.on_served(now, &call, 20, 5);
        }
    }
    profile.on_served(now, &get("catalog", now), 2 << 20, 500);

    let heaviest = &profile.report(now, |_| true, |_| true).costly_reads[0];
    assert_eq!(heaviest.name, "catalog");
    assert_eq!(heaviest.load.map(|load| (load.reads, load.read_bytes)), Some((1, 2 << 20)));
}

#[test]
fn hot_key_stands_out_among_a_million_others_until_it_expires() {
    let profile = Profile::default();
    let mut samples = 0;
    for number in 0..1_000_000 {
        let now = Duration::from_micros(50 * number);
        let Some(sample) = profile.sample(now) else { continue };
        let key = if number % 20 == 0 { "hot".to_owned() } else { number.to_string() };
        profile.on_request(sample, &get(&key, now), Keys::One(&key.into()));
        samples += 1;
    }
    assert!(samples < 7000, "{samples}");

    let report = |seconds| profile.report(Duration::from_secs(seconds), |_| true, |_| true);
    let StoreProfile { busy_keys, clients, .. } = report(50);
    let reads = |named: &NamedLoad| named.load.unwrap().reads;
    assert_eq!(busy_keys[0].name, "hot");
    assert!((35_000..65_000).contains(&reads(&busy_keys[0])), "{:?}", busy_keys[0]);
    assert_eq!(reads(&busy_keys[1]), 1);
    assert!((900_000..1_100_000).contains(&reads(&clients[0])), "{clients:?}");
    assert_eq!(report(110), StoreProfile::default());
}

#[test]
fn hot_key_names_its_own_client_and_not_a_heavier_one() {
    let profile = Profile::default();
    let now = Duration::ZERO;
    for number in 0..10_000 {
        let (port, key) =
            if number % 10 == 0 { (1, "hot".to_owned()) } else { (2, number.to_string()) };
        let mut call = get(&key, now);
        call.work = work(port, 0, now);
        profile.on_request(Sample { weight: 1, random: 0 }, &call, Keys::One(&key.into()));
    }

    let report = profile.report(now, |_| true, |_| true);
    assert_eq!(report.clients[0].name, "10.0.0.1:2");
    assert_eq!(report.busy_keys[0].client, "10.0.0.1:1");
    assert_eq!(profile.report(now, |_| true, |_| false).busy_keys[0].client, "");
}

#[test]
fn short_transactions_displace_neither_an_old_holder_nor_its_waiter() {
    let profile = Profile::default();
    let now = Duration::ZERO;
    profile.owners.on_heartbeat(&work(1, 10, now));
    profile.on_lock_wait(now, &work(2, 20, now), &[b'k'; 4096], 10);
    for start_ts in 100..20_000 {
        profile.owners.on_lock(&work(3, start_ts, now));
        profile.on_lock_wait(now, &work(3, start_ts, now), b"other", start_ts - 1);
    }

    assert_eq!(profile.owners.describe(TimeStamp(10)), "10.0.0.1:1");
    assert_eq!(profile.owners.describe(TimeStamp(11)), "");
    let waits = profile.recent_waits(now);
    assert_eq!(waits.len(), WAITS_MAX);
    assert_eq!(waits[0].client, "10.0.0.1:2");
    assert_eq!(waits[0].key.len(), KEY_BYTES_MAX);
    assert_eq!(profile.recent_waits(WAIT_MEMORY), []);
}
