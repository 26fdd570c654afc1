//! A file system on a loop device, used to simulate power loss and a full disk.
//!
//! A power cut uses ext4's shutdown ioctl, `EXT4_IOC_SHUTDOWN`, without a journal flush.
//! `xfs_io -x -c shutdown` issues this ioctl. Every later access fails with an I/O error, and only
//! fsynced data survives the next mount. Power cuts need root and loop devices. [`check_supported`]
//! checks these prerequisites.
//!
//! This module only shuts down file systems that it created. [`LoopDisk::cut_power`] first verifies
//! that the mount point is on the loop device.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};
use rustix::fs::{FallocateFlags, fallocate};

/// The required programs and the Debian packages that provide them.
const PROGRAMS: [(&str, &str); 7] = [
    ("setpriv", "util-linux"),
    ("mkfs.xfs", "xfsprogs"),
    ("mkfs.ext4", "e2fsprogs"),
    ("losetup", "mount"),
    ("mount", "mount"),
    ("umount", "mount"),
    ("xfs_io", "xfsprogs"),
];

/// The search path for the required programs. It includes the sbin directories, which the caller's
/// `PATH` may lack.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin";

/// Checks that this process can create loop disks and cut their power.
///
/// # Errors
/// Returns a description of the missing prerequisite.
pub fn check_supported() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("needs root (loop devices and mounts)".into());
    }
    for (program, package) in PROGRAMS {
        let found = SEARCH_PATH.split(':').any(|bin_dir| Path::new(bin_dir).join(program).exists());
        if !found {
            return Err(format!("needs {program} (Debian package {package})"));
        }
    }
    if !Path::new("/dev/loop-control").exists() {
        return Err("needs loop devices (/dev/loop-control)".into());
    }

    // A container may block mounts or the shutdown ioctl, so try both on a small disk.
    let probe = || -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        LoopDisk::create(dir.path(), FileSystem::Ext4, 16)?.cut_power()
    };
    probe().map_err(|error| format!("loop disks are not permitted on this machine: {error:#}"))
}

/// The file system of a loop disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum FileSystem {
    /// ext4, with 5% of its blocks reserved for root.
    Ext4,
    /// XFS with reflinks. Needs at least 300 MiB.
    Xfs,
    /// Btrfs. It hides its device number, so its disks can be neither filled nor cut off.
    #[value(skip)]
    Btrfs,
}

/// A mounted loop disk. Dropping this value unmounts the file system and detaches the device, but
/// keeps the image file.
#[derive(Debug)]
pub struct LoopDisk {
    device: PathBuf,
    mount: PathBuf,
    mounted: bool,
}

impl LoopDisk {
    /// Creates and mounts a disk of `mib` MiB, backed by a sparse image file in `dir`.
    ///
    /// # Errors
    /// Returns an error with the tool's stderr if formatting, attaching or mounting fails.
    pub fn create(dir: &Path, file_system: FileSystem, mib: u64) -> anyhow::Result<LoopDisk> {
        let image = dir.join("disk.img");
        let file = fs::File::create(&image)?;
        file.set_len(mib << 20)?;
        drop(file);

        let mkfs: &[&str] = match file_system {
            // Lazy initialisation would cause background writes.
            FileSystem::Ext4 => {
                &["mkfs.ext4", "-qF", "-m", "5", "-E", "lazy_itable_init=0,lazy_journal_init=0"]
            }
            FileSystem::Xfs => &["mkfs.xfs", "-qf", "-m", "reflink=1"],
            FileSystem::Btrfs => &["mkfs.btrfs", "-qf"],
        };
        run(mkfs, &[&image])?;

        let mount = dir.join("disk");
        fs::create_dir_all(&mount)?;
        let device = PathBuf::from(run(&["losetup", "--find", "--show"], &[&image])?.trim());
        ensure!(
            device.starts_with("/dev"),
            "losetup returned an invalid device: {}",
            device.display()
        );

        let mut disk = LoopDisk { device, mount, mounted: false };
        disk.mount_device()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates a power cut. Data that was not fsynced is lost, and all I/O fails until the disk
    /// is remounted.
    ///
    /// # Errors
    /// Returns an error if the ioctl fails or the mount point is not on this disk's loop device.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        self.check_mounted()?;
        run(&["xfs_io", "-x", "-c", "shutdown"], &[&self.mount])?;
        Ok(())
    }

    /// Remounts the disk after a power cut. No process may have open files on the disk.
    ///
    /// # Errors
    /// Returns an error if the disk is busy or the file system cannot be mounted.
    pub fn remount(&mut self) -> anyhow::Result<()> {
        run(&["umount"], &[&self.mount])?;
        self.mounted = false;
        self.mount_device()
    }

    /// Returns the bytes available to unprivileged users.
    ///
    /// # Errors
    /// Returns an error if `statvfs` fails.
    pub fn free_bytes(&self) -> anyhow::Result<u64> {
        let stats = rustix::fs::statvfs(&self.mount)?;
        Ok(stats.f_bavail * stats.f_frsize)
    }

    fn check_mounted(&self) -> anyhow::Result<()> {
        let mounted = fs::metadata(&self.mount)?.dev();
        let device = fs::metadata(&self.device)?.rdev();
        ensure!(mounted == device, "{} is not on {}", self.mount.display(), self.device.display());
        Ok(())
    }

    fn mount_device(&mut self) -> anyhow::Result<()> {
        run(&["mount"], &[&self.device, &self.mount])?;
        self.mounted = true;
        Ok(())
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Cleanup is best effort. The mount may already be gone, and an error here would obscure
        // the real failure.
        if self.mounted && run(&["umount"], &[&self.mount]).is_err() {
            let _ = run(&["umount", "--lazy"], &[&self.mount]);
        }
        let _ = run(&["losetup", "--detach"], &[&self.device]);
    }
}

/// Creates or extends the file at `path` until about `remaining` bytes are free.
///
/// # Errors
/// Returns any I/O error other than `ENOSPC`.
pub fn fill(disk: &LoopDisk, path: &Path, remaining: u64) -> anyhow::Result<()> {
    extend_while(path, |step| Ok(remaining + step <= disk.free_bytes()?))
}

/// Like [`fill`], but takes every block, including those that are reserved for root.
pub(crate) fn exhaust(disk: &LoopDisk, path: &Path) -> anyhow::Result<()> {
    disk.check_mounted()?;
    extend_while(path, |_| Ok(true))
}

fn extend_while(path: &Path, may_take: impl Fn(u64) -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let file = fs::File::options().create(true).append(true).open(path)?;
    let mut allocated = file.metadata()?.len();
    // Allocate in decreasing steps and tolerate `ENOSPC`, because a file cannot use all of the
    // reported free space.
    for step in [16 << 20, 1 << 20, 64 << 10, 4 << 10] {
        while may_take(step)? {
            match fallocate(&file, FallocateFlags::empty(), allocated, step) {
                Ok(()) => allocated += step,
                Err(rustix::io::Errno::NOSPC) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    file.sync_all()?;
    Ok(())
}

fn run(command: &[&str], paths: &[&Path]) -> anyhow::Result<String> {
    let output = Command::new(command[0])
        .env("PATH", SEARCH_PATH)
        .args(&command[1..])
        .args(paths)
        .output()
        .with_context(|| format!("cannot run {}", command[0]))?;
    if !output.status.success() {
        bail!("{} failed: {}", command.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io::Write};

    use super::*;

    /// Checks the assumption behind the power cut tests: only fsynced data survives, and writes
    /// fail until the disk is remounted.
    #[test]
    fn power_cut_keeps_only_fsynced_data() {
        if let Err(reason) = check_supported() {
            return testkit::skip(&reason);
        }
        let dir = tempfile::tempdir().unwrap();
        let mut disk = LoopDisk::create(dir.path(), FileSystem::Ext4, 32).unwrap();
        let synced = disk.path().join("synced");
        let mut file = File::create(&synced).unwrap();
        file.write_all(&[1; 4096]).unwrap();
        file.sync_all().unwrap();
        file.write_all(&[2; 4096]).unwrap();
        fs::write(disk.path().join("never-synced"), [3; 4096]).unwrap();

        disk.cut_power().unwrap();
        assert!(file.write_all(&[4; 4096]).and_then(|()| file.sync_all()).is_err());
        drop(file);

        disk.remount().unwrap();
        assert_eq!(fs::read(&synced).unwrap(), [1; 4096]);
        assert!(!disk.path().join("never-synced").exists());
        assert!(disk.free_bytes().unwrap() > 1 << 20);
    }

    #[test]
    fn power_cut_rejects_foreign_file_system() {
        let dir = tempfile::tempdir().unwrap();
        // Use a mount point that is not on the device, as if another process had unmounted the
        // disk.
        let disk =
            LoopDisk { device: "/dev/null".into(), mount: dir.path().into(), mounted: false };
        let error = disk.cut_power().unwrap_err().to_string();
        assert!(error.contains("is not on /dev/null"), "{error}");
        std::mem::forget(disk); // Skip `Drop`, because there is no loop device to detach.
    }
}
