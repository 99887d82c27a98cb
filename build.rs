//! Makes the list of relocations of release builds smaller.

use std::env;
use std::process::Command;

/// The first glibc with support for packed relocations. Programs that use them do not start with an older one.
const MIN_GLIBC: (u32, u32) = (2, 36);

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    pack_relocations();
}

/// Enables packed relative relocations (`DT_RELR`) in release builds. They reduce the list of relocations, which the
/// loader reads at every start, from half a megabyte to a few kilobytes.
fn pack_relocations() {
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|found| found == value);
    // cargo-zigbuild sets this variable. It links for another glibc than that of this host.
    println!("cargo:rerun-if-env-changed=CARGO_ZIGBUILD_TARGET");
    let is_native =
        env::var("HOST").is_ok_and(|host| is("TARGET", &host)) && env::var_os("CARGO_ZIGBUILD_TARGET").is_none();
    let is_release =
        is("PROFILE", "release") && is("CARGO_CFG_TARGET_ENV", "gnu") && is("CARGO_CFG_TARGET_OS", "linux");
    if is_native && is_release && glibc().is_some_and(|version| version >= MIN_GLIBC) {
        println!("cargo:rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

fn glibc() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let (major, minor) = text.trim().strip_prefix("glibc ")?.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
