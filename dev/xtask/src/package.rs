//! `cargo xtask package`: builds a Debian package, a tarball of the same files, and a Python wheel.
//!
//! All three packages contain the same release binary. Their static files are in `packaging/`. The
//! layout of `packaging/root/` matches the installed layout. The packages are reproducible: the
//! same binary and commit always produce the same packages.

pub(crate) mod containers;
mod deps;
mod optimised;
pub(crate) mod smoke_test;

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use serde::Deserialize;

use self::deps::SystemDeps;
use crate::{
    clients::copy_dir,
    licences,
    programs::{PYTHON_MODULE, build_python_module, build_tinykv, target_dir},
    run::{capture, with_timeout},
};

/// Arguments of `cargo xtask package`.
#[derive(Debug, Args)]
pub(crate) struct PackageArgs {
    /// Package the `tinykv` release binary in this directory, and `libtinykv_python.so` if it is
    /// there too [default: build them].
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Build a binary for publishing. The binary uses link-time optimisation, and runs on any Linux
    /// distribution with glibc 2.17 or later (distributions from 2014 onwards). Needs
    /// cargo-zigbuild (`pip install cargo-zigbuild ziglang`).
    #[arg(long, conflicts_with = "binaries")]
    portable: bool,
    /// Use profile-guided optimisation. This compiles tinykv twice, and needs llvm-profdata
    /// (`rustup component add llvm-tools`).
    #[arg(long, requires = "portable")]
    pgo: bool,
    /// The output directory [default: `packages` in cargo's target directory].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The path of the third-party licence notices in the Debian package and the tarball.
const NOTICES: &str = "usr/share/doc/tinykv/THIRD-PARTY-NOTICES";

/// The timeout for one run of a packaging tool, such as `tar` or `dpkg-deb`.
const TOOL_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Builds the binary if needed, creates the packages, and prints their paths.
pub(crate) fn run(root: &Path, args: &PackageArgs) -> anyhow::Result<()> {
    let binary = match &args.binaries {
        Some(dir) => dir.join("tinykv"),
        None if args.pgo => optimised::portable_with_pgo(root)?,
        None if args.portable => optimised::portable(root)?,
        None => build_tinykv(root)?,
    };
    let module = match args.binaries.as_ref().map(|dir| dir.join(PYTHON_MODULE)) {
        Some(built) if built.exists() => built,
        _ if args.portable => optimised::portable_python_module(root)?,
        _ => build_python_module(root)?,
    };
    let out = match &args.out {
        Some(out) => out.clone(),
        None => target_dir(root)?.join("packages"),
    };
    let Packages { deb, archive, wheel } = pack(root, &binary, &module, &out)?;
    println!("{}\n{}\n{}", deb.display(), archive.display(), wheel.display());
    Ok(())
}

/// The paths of the packages built from one binary.
pub(crate) struct Packages {
    /// The Debian package.
    pub(crate) deb: PathBuf,
    /// The tarball, for distributions that do not use Debian packages. It contains the same files
    /// as the Debian package.
    pub(crate) archive: PathBuf,
    /// The Python wheel.
    pub(crate) wheel: PathBuf,
}

/// The fields that xtask reads from `tinykv version`.
#[derive(Debug, Deserialize)]
struct Build {
    version: String,
    features: Vec<String>,
}

/// Builds the packages for `binary` and the Python `module` in the directory `out`.
pub(crate) fn pack(
    root: &Path,
    binary: &Path,
    module: &Path,
    out: &Path,
) -> anyhow::Result<Packages> {
    let json = capture(with_timeout(TOOL_TIMEOUT, binary).args(["version", "--output", "json"]))
        .with_context(|| format!("cannot run {} to get the tinykv version", binary.display()))?;
    let build: Build = serde_json::from_str(&json)?;
    let release = Release {
        root,
        binary,
        version: &build.version,
        notices: licences::notices(root, &build.features.join(","))?,
        deps: SystemDeps::of(binary)?,
        date: commit_date(root),
    };

    fs::create_dir_all(out)?;
    // Make the path absolute, because some tools run in another working directory.
    let out = &out.canonicalize()?;
    let files = out.join("files");
    let _ = fs::remove_dir_all(&files);
    release.install(&files)?;

    let packages = Packages {
        archive: release.archive(&files, out)?,
        deb: release.deb(&files, out)?,
        wheel: release.wheel(module, &files, out)?,
    };
    fs::remove_dir_all(files)?;
    Ok(packages)
}

/// Returns the time of the last commit in Unix seconds. Packaged files get this time as their
/// mtime, so that the packages are reproducible.
fn commit_date(root: &Path) -> String {
    let mut command = with_timeout(TOOL_TIMEOUT, "git");
    let date = capture(command.current_dir(root).args(["log", "-1", "--format=%ct"]));
    // Use the Unix epoch if the source tree has no git history.
    date.map_or_else(|_| "0".to_owned(), |date| date.trim().to_owned())
}

/// Writes the contents of the directory `files` to the tarball `path`. The tarball is meant to be
/// unpacked at `/`.
///
/// The tarball has no directory entries, because unpacking them could damage the system. `tar`
/// would change the permissions of existing directories such as `/usr` and `/etc`. It would also
/// replace a symlink to a directory with a real directory.
fn archive(files: &Path, path: &Path, date: &str) -> anyhow::Result<()> {
    let found = capture(
        with_timeout(TOOL_TIMEOUT, "find").current_dir(files).args([".", "!", "-type", "d"]),
    )?;
    let mut names: Vec<&str> = found.lines().collect();
    names.sort_unstable();
    let mut tar = with_timeout(TOOL_TIMEOUT, "tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--mode=go-w", "--gzip"]);
    tar.arg(format!("--mtime=@{date}")).arg("--create").arg("--file").arg(path);
    capture(tar.arg("--directory").arg(files).args(names)).map(drop)
}

struct Release<'a> {
    root: &'a Path,
    binary: &'a Path,
    version: &'a str,
    notices: String,
    deps: SystemDeps,
    date: String,
}

impl Release<'_> {
    /// Fills the staging directory `files` with the package's contents. The directory mirrors the
    /// installed layout, so the binary goes to `usr/bin/tinykv`.
    fn install(&self, files: &Path) -> anyhow::Result<()> {
        copy_dir(&self.root.join("packaging/root"), files)?;
        // Restrict access, because this file may hold object store credentials.
        let secret = fs::Permissions::from_mode(0o600);
        fs::set_permissions(files.join("etc/tinykv/backup.conf"), secret)?;
        let dir = |path: &str| {
            let dir = files.join(path);
            fs::create_dir_all(&dir).map(|()| dir)
        };
        let programs = dir("usr/bin")?;
        let program = programs.join("tinykv");
        fs::copy(self.binary, &program)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        for name in ["tinykv-server", "tinyscheduler-server"] {
            symlink("tinykv", programs.join(name))?;
        }

        let tinykv =
            |arguments: &[&str]| capture(with_timeout(TOOL_TIMEOUT, &program).args(arguments));
        for (shell, path, name) in [
            ("bash", "usr/share/bash-completion/completions", "tinykv"),
            ("fish", "usr/share/fish/vendor_completions.d", "tinykv.fish"),
            ("zsh", "usr/share/zsh/vendor-completions", "_tinykv"),
        ] {
            fs::write(dir(path)?.join(name), tinykv(&["completions", shell])?)?;
        }
        let pages = dir("usr/share/man/man1")?;
        capture(with_timeout(TOOL_TIMEOUT, &program).arg("man").arg(&pages))?;
        let mut gzip = with_timeout(TOOL_TIMEOUT, "gzip");
        capture(gzip.args(["-9", "--no-name", "--recursive"]).arg(pages))?;

        let documents = dir("usr/share/doc/tinykv")?;
        fs::write(documents.join("tinykv.toml"), tinykv(&["config", "sample"])?)?;
        fs::copy(self.root.join("LICENSE"), documents.join("copyright"))?;
        fs::write(files.join(NOTICES), &self.notices)?;
        fs::copy(self.root.join("docs/alerts.yml"), documents.join("alerts.yml"))?;
        fs::copy(self.root.join("docs/grafana.json"), documents.join("grafana.json"))?;
        Ok(())
    }

    fn archive(&self, files: &Path, out: &Path) -> anyhow::Result<PathBuf> {
        let name = format!("tinykv-{}-{}-linux", self.version, std::env::consts::ARCH);
        let path = out.join(format!("{name}.tar.gz"));
        archive(files, &path, &self.date)?;
        Ok(path)
    }

    /// Builds the Debian package from the staging directory `files`, and returns the package's
    /// path. As a side effect, creates the `DEBIAN` control directory inside `files`.
    fn deb(&self, files: &Path, out: &Path) -> anyhow::Result<PathBuf> {
        let debian = files.join("DEBIAN");
        copy_dir(&self.root.join("packaging/debian"), &debian)?;
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let size = capture(
            with_timeout(TOOL_TIMEOUT, "du").args(["--summarize", "--apparent-size"]).arg(files),
        )?;
        let size = size.split_whitespace().next().context("du printed no size")?.to_owned();
        let control = fs::read_to_string(debian.join("control"))?
            .replace("@VERSION@", self.version)
            .replace("@ARCHITECTURE@", architecture)
            .replace("@LIBRARIES@", &self.deps.debian())
            .replace("@SIZE@", &size);
        fs::write(debian.join("control"), control)?;

        let path = out.join(format!("tinykv_{}_{architecture}.deb", self.version));
        let mut command = with_timeout(TOOL_TIMEOUT, "dpkg-deb");
        command.env("SOURCE_DATE_EPOCH", &self.date);
        command.args(["--root-owner-group", self.deps.debian_compression(), "--build"]);
        capture(command.arg(files).arg(&path))?;
        Ok(path)
    }

    fn wheel(&self, module: &Path, files: &Path, out: &Path) -> anyhow::Result<PathBuf> {
        let mut command = with_timeout(TOOL_TIMEOUT, "python3");
        command.arg(self.root.join("packaging/python/wheel.py")).arg(self.binary).arg(module);
        command.args([self.version, &self.deps.python(SystemDeps::of(module)?)]).arg(out);
        command.arg(self.root.join("LICENSE")).arg(files.join(NOTICES));
        Ok(PathBuf::from(capture(&mut command)?.trim()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packaging() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging")
    }

    fn setting(file: &str, prefix: &str) -> String {
        let text = fs::read_to_string(packaging().join(file)).unwrap();
        text.lines().find_map(|line| line.strip_prefix(prefix)).unwrap().to_owned()
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs GNU tar")]
    fn tarball_unpacks_at_root_without_replacing_directories() {
        let dir = tempfile::tempdir().unwrap();
        let tarball = dir.path().join("files.tar.gz");
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("elsewhere")).unwrap();
        symlink("elsewhere", root.join("usr")).unwrap();
        archive(&packaging().join("root"), &tarball, "0").unwrap();
        capture(with_timeout(TOOL_TIMEOUT, "tar").arg("-xf").arg(tarball).arg("-C").arg(&root))
            .unwrap();
        assert!(root.join("etc/tinykv/tinykv.toml").is_file());
        assert!(root.join("elsewhere/lib/systemd/system/tinykv-store.service").is_file());
    }

    #[test]
    fn nightly_backup_runs_daily_and_times_out_before_next() {
        let unit = "root/usr/lib/systemd/system/tinykv-backup";
        let time = setting(&format!("{unit}.timer"), "OnCalendar=*-*-* ");
        assert!(
            time.as_str() >= "04:00",
            "the backup time {time} can be skipped by a daylight saving change"
        );
        let timeout = setting(&format!("{unit}.service"), "TimeoutStartSec=");
        assert!(timeout.strip_suffix('h').unwrap().parse::<u8>().unwrap() < 24);
        // A backup to S3 over HTTPS needs the system's CA certificates.
        assert!(setting("debian/control", "Depends: ").contains("ca-certificates"));
    }
}
