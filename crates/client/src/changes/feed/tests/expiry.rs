//! Counts the scans that expiring keys cost a watch, on a mock region.

use types::{
    Deadline,
    changes::{Change, Expiry},
};

use super::*;

/// The transactional keys of the mock, and what the consumer has seen of them.
#[derive(Default)]
pub(super) struct Keys {
    deadlines: BTreeMap<Bytes, Deadline>,
    /// The keys that were renewed, in the order of the log.
    log: Vec<Bytes>,
    scans: u64,
    listed: u64,
    /// The deleted keys, each with the delay of its event.
    deleted: BTreeMap<Bytes, Duration>,
}

impl Keys {
    pub(super) fn outcome(&mut self, request: &Request, poll: &Poll) -> Outcome {
        let from_log = poll.position.filter(|position| poll.since >= position.floor);
        if from_log.is_none() && !request.may_scan {
            return Outcome::NeedsScan;
        }

        let Outcome::Page(mut page) = outcome(request, poll) else { unreachable!() };
        page.position.index = self.log.len() as u64;
        page.position.applied_index = page.position.index;

        let mut keys: Vec<&Bytes> = poll.due.iter().map(|due| &due.key).collect();
        if let Some(position) = from_log {
            for key in &self.log[position.index as usize..] {
                let mut put = Change::new(key.clone(), Some(Bytes::new()));
                put.set_deadline(Some(self.deadlines[key]));
                page.changes.push(put);
            }
        } else {
            self.scans += 1;
            page.scanned = Some(Digest::default());
            keys = self.deadlines.keys().collect();
        }

        for key in keys {
            let ts = self.deadlines[key].ts();
            if poll.since < ts && ts <= page.until {
                let mut deletion = Change::new(key.clone(), None);
                deletion.commit_ts = ts;
                page.changes.push(deletion);
            } else if ts > page.until && ts < poll.list_below {
                self.listed += u64::from(from_log.is_none());
                page.expiries.push(Expiry { key: key.clone(), ts });
            } else if ts > page.until {
                page.horizon = page.horizon.min(ts);
            }
        }
        Outcome::Page(page)
    }

    pub(super) fn has_changed(&self, check: &Check) -> bool {
        check.regions[0].index != self.log.len() as u64
    }

    pub(super) fn on_event(&mut self, event: Event, now: Duration) {
        if let Event::Change(Change { key, value: None, commit_ts, .. }) = event {
            let delay = now - Duration::from_millis(commit_ts.physical_ms());
            assert_eq!(self.deleted.insert(key, delay), None);
        }
    }
}

/// Starts a watch that tracks about 100 deadlines, on keys that expire at these milliseconds.
fn start(deadlines_ms: impl Iterator<Item = u64>) -> Mock {
    let mut mock = Mock::new(1, |options| {
        watch(options);
        options.key_mode = KeyMode::Txn;
        options.deadline_bytes = 100 * (128 + 8);
    });
    let key = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let deadlines = deadlines_ms.map(|ms| Deadline::at_unix_ms(ms).unwrap());
    mock.keys.deadlines = (0..).map(key).zip(deadlines).collect();
    mock.round();
    mock
}

/// Runs the watch until every key has expired, and checks that no deletion was late.
fn expire_all(mock: &mut Mock) {
    let last = *mock.keys.deadlines.values().max().unwrap();
    while !last.has_passed(mock.feed.checkpoint) {
        mock.round();
    }
    assert_eq!(mock.keys.deleted.len(), mock.keys.deadlines.len());
    let delay = *mock.keys.deleted.values().max().unwrap();
    assert!(delay <= Duration::from_millis(110), "{delay:?}");
}

#[test]
fn idle_watch_polls_only_at_a_deadline() {
    let mut mock = start([4_567, 60_000].into_iter());
    assert_eq!(mock.round(), Cost { checks: 1, ..Cost::default() });
    assert_eq!((mock.keys.scans, mock.keys.listed), (1, 0));

    // The scan at the first deadline lists the second one.
    expire_all(&mut mock);
    assert_eq!((mock.keys.scans, mock.keys.listed), (2, 1));
}

#[test]
fn steady_expiry_costs_one_scan_per_table_in_any_key_order() {
    let orders: [fn(u64) -> u64; 3] = [|n| n, |n| 999 - n, |n| n * 7919 % 1000];
    for order in orders {
        let mut mock = start((0..1000).map(|n| 2_000 + 50 * order(n)));
        expire_all(&mut mock);
        assert!((10..=12).contains(&mock.keys.scans), "{}", mock.keys.scans);
    }
}

#[test]
fn keys_that_share_a_deadline_cost_one_scan() {
    let mut mock = start(std::iter::repeat_n(5_555, 1000));
    expire_all(&mut mock);
    assert_eq!(mock.keys.scans, 2);
}

#[test]
fn renewed_keys_cost_one_scan_at_their_first_deadline() {
    let mut mock = start(std::iter::repeat_n(5_000, 90));
    for _ in 0..50 {
        let renewed = Deadline::after(mock.feed.checkpoint, Duration::from_secs(3)).unwrap();
        for (key, deadline) in &mut mock.keys.deadlines {
            *deadline = renewed;
            mock.keys.log.push(key.clone());
        }
        mock.round();
    }
    assert!(mock.keys.deleted.is_empty());

    expire_all(&mut mock);
    assert_eq!(mock.keys.scans, 2);
}

#[test]
fn saved_cursor_starts_with_a_scan_only_if_its_range_has_deadlines() {
    let mut mock = start([5_000].into_iter());
    let resume = |mock: &mut Mock| {
        let reload = |cursor: &Cursor| Cursor::decode(&cursor.encode()).unwrap();
        let start = Start::Resume(mock.feed.cursors().iter().map(reload).collect());
        mock.feed = Feed::new(mock.feed.options.clone(), start, KeyLayout::TxnV1, 1).unwrap();
        mock.round();
    };

    resume(&mut mock);
    assert_eq!(mock.keys.scans, 2);

    expire_all(&mut mock);
    let scans = mock.keys.scans;
    resume(&mut mock);
    assert_eq!(mock.keys.scans, scans);
}
