//! A randomized workload in which each client puts and scans keys in its own range, during network
//! faults, conf changes and splits. No acknowledged write may be lost, duplicated or reordered.
//! This is a port of the TinyKV course's `GenericTest`.

use types::{Bytes, KeyRange, Modify};

use super::{
    Course, ELECTION, SECOND, Settings, bytes,
    client::{Operation, Request, Response},
    operators::{ConfChanger, NetworkChaos},
};

/// The number of iterations per test, as in the course.
const ITERATIONS: u32 = 3;

/// The maximum pause between a client's operations is this many milliseconds times the number of
/// clients. Scaling the pause keeps the total load roughly independent of the client count.
const PAUSE_PER_CLIENT: u64 = 15;

/// The workload and faults of a test.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GenericTest {
    /// The number of concurrent clients.
    pub(crate) clients: u64,
    /// Whether the network drops messages.
    pub(crate) unreliable: bool,
    /// Whether all stores crash after each iteration.
    pub(crate) crash: bool,
    /// Whether the network is repeatedly split into two random partitions.
    pub(crate) partitions: bool,
    /// The number of entries at which Raft logs are compacted.
    pub(crate) maxraftlog: Option<u64>,
    /// Whether peers are randomly added and removed.
    pub(crate) confchange: bool,
    /// Whether regions that reach 300 bytes are split at 200 bytes.
    pub(crate) split: bool,
}

impl GenericTest {
    /// The base settings, with no clients and no faults.
    pub(crate) const NONE: GenericTest = GenericTest {
        clients: 0,
        unreliable: false,
        crash: false,
        partitions: false,
        maxraftlog: None,
        confchange: false,
        split: false,
    };

    /// Runs the test once per seed. The environment variable `COURSE_FROM` sets the first seed, and
    /// `COURSE_SEEDS` sets the number of seeds. Both default to 1.
    pub(crate) fn run(self) {
        let number = |name: &str, default: u64| {
            std::env::var(name).map_or(default, |value| value.parse().unwrap())
        };
        let from = number("COURSE_FROM", 1);
        let seeds = number("COURSE_SEEDS", 1);
        for seed in from..from + seeds {
            println!("seed {seed}: COURSE_FROM={seed}");
            Run::new(seed, self).run();
        }
    }
}

/// A client that writes and scans its own key range.
#[derive(Debug)]
struct Client {
    id: u64,
    /// The number of completed puts.
    puts: u64,
    /// The number of completed scans.
    scans: u64,
    /// The concatenation of all values written so far.
    expected: String,
    operation: Option<Operation>,
    /// The maximum pause after each operation, in milliseconds.
    max_pause: u64,
    /// The earliest start time of the next operation.
    paused_until: u64,
}

fn key(client: u64, number: u64) -> Bytes {
    bytes(&format!("{client} {number:08}"))
}

fn value(client: u64, number: u64) -> String {
    format!("x {client} {number} y")
}

impl Client {
    fn new(id: u64, max_pause: u64) -> Client {
        Client {
            id,
            max_pause,
            puts: 0,
            scans: 0,
            expected: String::new(),
            operation: None,
            paused_until: 0,
        }
    }

    /// Returns the key range that covers all of the client's completed puts.
    fn range(&self) -> KeyRange {
        KeyRange::new(key(self.id, 0), key(self.id, self.puts))
    }

    fn check(&self, values: &[Bytes]) {
        let found = String::from_utf8(values.concat()).unwrap();
        assert_eq!(
            found, self.expected,
            "client {} should read back the values that it wrote",
            self.id
        );
    }

    /// Advances the client, and returns whether it is still busy. If `is_stopping` is set and the
    /// client has completed at least one put, the client starts no new operation.
    fn step(&mut self, course: &mut Course, is_network_faulty: bool, is_stopping: bool) -> bool {
        let needs_put = self.puts == 0;
        let cluster = &mut course.cluster;
        let operation = match &mut self.operation {
            Some(operation) => operation,
            None if is_stopping && !needs_put => return false,
            None if cluster.now() < self.paused_until => return needs_put,
            None => {
                let request = if cluster.rng().chance(0.5) {
                    Request::Change(Modify::Put {
                        cf: types::Cf::Default,
                        key: key(self.id, self.puts),
                        value: bytes(&value(self.id, self.puts)),
                    })
                } else {
                    Request::Scan(self.range())
                };
                self.operation.insert(Operation::new(request, cluster.now()))
            }
        };

        if is_network_faulty {
            operation.reset_timeout(cluster.now());
        }
        match operation.step(cluster) {
            None => return true,
            Some(Response::Done) => {
                self.expected += &value(self.id, self.puts);
                self.puts += 1;
            }
            Some(Response::Values(values)) => {
                self.check(&values);
                self.scans += 1;
            }
            Some(Response::Value(_)) => unreachable!("this client never sends a get"),
        }

        self.operation = None;
        self.paused_until = cluster.now() + cluster.rng().range(0..=self.max_pause);
        true
    }
}

/// Verifies and then deletes one client's keys at the end of an iteration.
#[derive(Debug)]
struct Cleaner {
    client: Client,
    operation: Operation,
    deleted: u64,
}

impl Cleaner {
    fn new(client: Client, now: u64) -> Cleaner {
        let operation = Operation::new(Request::Scan(client.range()), now);
        Cleaner { client, operation, deleted: 0 }
    }

    /// Advances the cleanup, and returns whether any work remains.
    fn step(&mut self, course: &mut Course) -> bool {
        match self.operation.step(&mut course.cluster) {
            None => return true,
            Some(Response::Values(values)) => self.client.check(&values),
            Some(_) => self.deleted += 1,
        }
        let cf = types::Cf::Default;
        let key = key(self.client.id, self.deleted);
        let delete = Request::Change(Modify::Delete { cf, key });
        self.operation = Operation::new(delete, course.cluster.now());
        self.deleted < self.client.puts
    }
}

struct Run {
    test: GenericTest,
    course: Course,
    clients: Vec<Client>,
    chaos: Option<NetworkChaos>,
    changer: Option<ConfChanger>,
}

impl Run {
    fn new(seed: u64, test: GenericTest) -> Run {
        let split = test.split.then_some((300, 200));
        let settings = Settings { log_gc_limit: test.maxraftlog, split };
        let mut course = Course::new(seed, 5, settings);
        course.advance(2 * ELECTION);
        Run { test, course, clients: Vec::new(), chaos: None, changer: None }
    }

    fn run(mut self) {
        for _ in 0..ITERATIONS {
            self.run_workload();
            if self.test.crash {
                self.course.restart_all();
            }
            self.verify_and_delete();
            if let Some(limit) = self.test.maxraftlog {
                self.course.check_logs(limit);
            }
            if self.test.split {
                let first = self.course.region("");
                assert!(!first.range.end.is_empty(), "the first region should have been split");
            }
        }
    }

    /// Runs the client workload for five seconds with the configured faults.
    fn run_workload(&mut self) {
        let max_pause = PAUSE_PER_CLIENT * self.test.clients;
        self.clients = (0..self.test.clients).map(|id| Client::new(id, max_pause)).collect();

        if self.test.unreliable || self.test.partitions {
            self.advance(300, false);
            let now = self.course.cluster.now();
            self.chaos = Some(NetworkChaos::new(self.test.unreliable, self.test.partitions, now));
        }
        if self.test.confchange {
            self.advance(100, false);
            self.changer = Some(ConfChanger::new(self.course.cluster.now()));
        }

        self.advance(5 * SECOND, false);
        if self.chaos.take().is_some() {
            self.course.heal();
            self.advance(ELECTION, true);
        }

        // Wait for the pending operations. Each operation enforces its own timeout.
        while self.advance(1, true) {}

        let changes = self.changer.take().map_or(0, |changer| changer.completed);
        let (puts, scans) = self.clients.iter().fold((0, 0), |(puts, scans), client| {
            assert!(client.puts > 0, "client {} completed no puts", client.id);
            (puts + client.puts, scans + client.scans)
        });
        assert_eq!(
            changes > 0,
            self.test.confchange,
            "unexpected number of conf changes: {changes}"
        );
        let regions = self.course.regions().len();
        println!("{puts} puts, {scans} scans, {changes} conf changes, {regions} regions");
    }

    /// Advances virtual time. Returns whether any operation or conf change is still in progress
    /// afterwards.
    fn advance(&mut self, milliseconds: u64, is_stopping: bool) -> bool {
        let mut is_busy = false;
        let is_network_faulty = self.chaos.is_some();
        for _ in 0..milliseconds {
            self.course.advance(1);
            is_busy = false;
            for client in &mut self.clients {
                is_busy |= client.step(&mut self.course, is_network_faulty, is_stopping);
            }
            if let Some(chaos) = &mut self.chaos {
                chaos.step(&mut self.course);
            }
            if let Some(changer) = &mut self.changer {
                changer.step(&mut self.course, self.chaos.is_some(), is_stopping);
                is_busy |= !changer.is_idle();
            }
        }
        is_busy
    }

    /// Checks that every written value exists exactly once and in order, and then deletes all keys.
    fn verify_and_delete(&mut self) {
        let now = self.course.cluster.now();
        let clients = std::mem::take(&mut self.clients).into_iter();
        let mut cleaners: Vec<Cleaner> = clients.map(|client| Cleaner::new(client, now)).collect();
        while !cleaners.is_empty() {
            self.course.advance(1);
            cleaners.retain_mut(|cleaner| cleaner.step(&mut self.course));
        }
    }
}
