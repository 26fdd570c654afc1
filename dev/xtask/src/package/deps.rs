//! Determines a binary's system library dependencies from its ELF headers.

use std::path::Path;

use anyhow::Context;

use crate::run::{capture, with_timeout};

/// The system libraries that a binary requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SystemDeps {
    /// The minor version of the oldest glibc that the binary supports. For example, 17 means glibc
    /// 2.17.
    glibc: u32,
    /// Whether the binary links libgcc_s, GCC's unwinding library.
    libgcc: bool,
}

/// The minor version of glibc in Debian 11 (glibc 2.31). Debian 11 and older cannot unpack
/// zstd-compressed packages. If a binary supports this glibc, its package must therefore not use
/// zstd.
const GLIBC_WITHOUT_ZSTD: u32 = 31;

impl SystemDeps {
    /// Inspects `binary` with `readelf`.
    pub(super) fn of(binary: &Path) -> anyhow::Result<SystemDeps> {
        let mut readelf = with_timeout(super::TOOL_TIMEOUT, "readelf");
        let text = capture(readelf.args(["--wide", "--dynamic", "--version-info"]).arg(binary))?;
        SystemDeps::parse(&text).context("no glibc version found in the readelf output")
    }

    fn parse(readelf: &str) -> Option<SystemDeps> {
        let versions = readelf.split("Name: GLIBC_2.").skip(1);
        let minor = |rest: &str| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
        let glibc = versions.filter_map(minor).max()?;
        Some(SystemDeps { glibc, libgcc: readelf.contains("[libgcc_s.so.1]") })
    }

    /// Returns the dependencies in the syntax of a Debian `Depends` field.
    pub(super) fn debian(self) -> String {
        let libgcc = if self.libgcc { ", libgcc-s1 | libgcc1" } else { "" };
        format!("libc6 (>= 2.{}){libgcc}", self.glibc)
    }

    /// Returns the compression flag for `dpkg-deb`. Selects zstd if every system that can run the
    /// binary can also unpack zstd, and xz otherwise.
    pub(super) fn debian_compression(self) -> &'static str {
        if self.glibc <= GLIBC_WITHOUT_ZSTD { "-Zxz" } else { "-Zzstd" }
    }

    /// Returns the manylinux platform tag for a wheel that also has the native `module`.
    pub(super) fn python(self, module: SystemDeps) -> String {
        format!("manylinux_2_{}_{}", self.glibc.max(module.glibc), std::env::consts::ARCH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_highest_referenced_glibc_version() {
        let text = " 0x01 (NEEDED)  Shared library: [libgcc_s.so.1]\n\
                    0x0010:   Name: GLIBC_2.4  Flags: none  Version: 11\n\
                    0x0020:   Name: GLIBC_2.34  Flags: none  Version: 8\n\
                    0x0030:   Name: GLIBC_2.2.5  Flags: none  Version: 3\n\
                    0x0040:   Name: GCC_4.2.0  Flags: none  Version: 5\n";
        let needs = SystemDeps::parse(text).unwrap();
        assert_eq!(needs, SystemDeps { glibc: 34, libgcc: true });
        assert_eq!(needs.debian(), "libc6 (>= 2.34), libgcc-s1 | libgcc1");
        assert!(needs.python(SystemDeps { glibc: 17, ..needs }).starts_with("manylinux_2_34_"));
        assert_eq!(SystemDeps::parse("There is no dynamic section"), None);
    }
}
