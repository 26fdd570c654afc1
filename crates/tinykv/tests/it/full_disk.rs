//! Tests an unprivileged node on real file systems that have no free block. Needs root.
#![cfg(feature = "cli")]

use std::{fs, os::unix::fs::MetadataExt, path::Path, process::Command};

use chaos::{disk::FileSystem, disks::Disks};
use testkit::eventually_blocking;
use testkit::{
    block_on,
    cluster::{Addresses, Cluster, ClusterLaunch, NodeId},
    command::output,
};

use crate::processes::TINYKV;

const NODE: NodeId = NodeId::Store(1);

/// A scheduler and a store in one process, on a loop disk. The fields are dropped in order.
struct Machine {
    cluster: Cluster,
    disks: Disks,
    dir: tempfile::TempDir,
}

impl Machine {
    fn start(file_system: FileSystem) -> Option<Machine> {
        let dir = tempfile::tempdir().unwrap();
        let launch = ClusterLaunch::new(Path::new(TINYKV), dir.path(), &[]);
        let launch = ClusterLaunch { schedulers: 0, addresses: Addresses::Proxied, ..launch };
        let mut cluster = Cluster::new(launch).unwrap();
        // At this size, root's 5% of ext4 exceed the store's reserve.
        let disks = Disks::create(&mut cluster, file_system, 1500);
        let disks = disks.inspect_err(|why| testkit::skip(why)).ok()?;
        block_on(cluster.start_and_wait(&[NODE])).unwrap();

        let machine = Machine { cluster, disks, dir };
        machine.run("put --raw kept 1");
        machine.run("put old 1");
        eventually_blocking("the reserve grows", || machine.reserve_mib(), |mib| *mib >= 48);
        Some(machine)
    }

    /// Repeats a command until it succeeds, and returns its output.
    fn run(&self, line: &str) -> String {
        let attempt = || self.cluster.run_cli(&Vec::from_iter(line.split(' ')));
        eventually_blocking(line, attempt, Result::is_ok).unwrap()
    }

    fn shell(&self, script: &str) {
        let data = &self.cluster.node(NODE).data;
        let status = Command::new("sh").args(["-ec", script]).current_dir(data).status();
        assert!(status.unwrap().success(), "{script}");
    }

    fn reserve_mib(&self) -> u64 {
        let path = self.cluster.node(NODE).data.join("store-1/RESERVE");
        fs::metadata(path).map_or(0, |file| (file.blocks() * 512) >> 20)
    }

    fn assert_serves_on_full_disk(&mut self) {
        self.disks.exhaust(NODE).unwrap();
        self.run("delete old");
        for _ in 0..2 {
            self.cluster.kill(&[NODE]).unwrap();
            self.disks.exhaust(NODE).unwrap();
            block_on(self.cluster.start_and_wait(&[NODE])).unwrap();
            assert_eq!(self.run("scan -o plain"), "kept\t1\n");
        }

        // XFS may have allocated 128 KiB beyond the end of the scheduler's log.
        let has_used_reserve = (0..100).any(|nth| {
            self.run(&format!("stores label 1 key={nth:04000}"));
            self.log().contains("scheduler continues in its reserve")
        });
        assert!(has_used_reserve);
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("store-1.log")).unwrap()
    }

    fn assert_recovers(&mut self) {
        self.disks.free(NODE).unwrap();
        self.run("put new 1");
    }
}

#[test]
fn store_restarts_and_keeps_its_reserve_after_root_has_filled_ext4() {
    let Some(mut machine) = Machine::start(FileSystem::Ext4) else { return };
    machine.assert_serves_on_full_disk();
    assert!(machine.reserve_mib() >= 46, "{} MiB", machine.reserve_mib());
    let log = machine.log();
    assert!(log.contains("tune2fs -m 0"), "{log}");
    machine.assert_recovers();

    let args = ["doctor", "--data", ".", "-e", &machine.cluster.endpoints()];
    let (_, report, _) = output(TINYKV, &machine.cluster.node(NODE).data, &args);
    assert!(report.contains("tune2fs -m 0"), "{report}");
}

#[test]
fn copy_of_a_running_node_leaves_its_reserves_usable_on_xfs() {
    let Some(mut machine) = Machine::start(FileSystem::Xfs) else { return };
    machine.shell("cp -a --reflink=always scheduler store-1/RESERVE ..");
    machine.assert_serves_on_full_disk();
    machine.assert_recovers();
}

#[test]
fn shortened_reserve_frees_its_space_on_btrfs() {
    let Some(mut machine) = Machine::start(FileSystem::Btrfs) else { return };
    machine.cluster.kill(&[NODE]).unwrap();
    machine.shell(
        "used_mib() { sync -f .; df -m --output=used . | tail -1; }
         before=$(used_mib)
         truncate -s -8M store-1/RESERVE
         test $((before - $(used_mib))) -ge 6",
    );
}

#[test]
fn start_repairs_sparse_and_shared_reserves_on_xfs() {
    let Some(mut machine) = Machine::start(FileSystem::Xfs) else { return };
    machine.cluster.kill(&[NODE]).unwrap();
    machine.shell(
        "truncate -s 0 store-1/RESERVE; truncate -s 48M store-1/RESERVE
         dd if=scheduler/RESERVE of=../copy bs=1M status=none
         cp --reflink=always ../copy scheduler/RESERVE",
    );
    block_on(machine.cluster.start_and_wait(&[NODE])).unwrap();
    assert_eq!(machine.reserve_mib(), 48);
    machine.assert_serves_on_full_disk();
}
