//! Refuses a build for an Apple system in which RocksDB's syncs would stop at the drive's cache.
//!
//! RocksDB uses `F_FULLFSYNC` only if it is compiled with `HAVE_FULLFSYNC`. `librocksdb-sys` does not define that, and no crate can
//! set flags for a dependency. This script therefore reads the same variables as that crate's, which runs again when one changes.

use std::env;

const MACRO: &str = "HAVE_FULLFSYNC";
const REASON: &str = "on Apple systems, a power failure can lose synced writes";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env::var("CARGO_CFG_TARGET_VENDOR").is_ok_and(|vendor| vendor == "apple") {
        check_rocksdb();
    }
}

fn check_rocksdb() {
    if is_prebuilt() {
        println!("cargo::error={REASON} unless RocksDB is compiled with -D{MACRO}.");
        println!("cargo::error=kvdb cannot check that for the library in ROCKSDB_LIB_DIR.");
        println!("cargo::error=Unset that variable, or run: export ROCKSDB_COMPILE=1");
        return;
    }

    let target = env::var("TARGET").unwrap_or_default();
    let name = format!("CXXFLAGS_{}", target.replace(['-', '.'], "_"));
    let is_native = env::var("HOST").is_ok_and(|host| host == target);
    let kind = if is_native { "HOST" } else { "TARGET" };
    // The `cc` crate passes all of these to the compiler, in this order.
    let names = [
        "CXXFLAGS",
        &format!("{kind}_CXXFLAGS"),
        &name,
        &format!("CXXFLAGS_{target}"),
    ];
    let flags: Vec<String> = names.into_iter().filter_map(variable).collect();
    if defines_macro(&flags.join(" ")) {
        return;
    }

    let current = variable(&name).unwrap_or_default();
    let value = format!("{current} -D{MACRO}");
    let value = value.trim();
    println!("cargo::error={REASON} unless RocksDB is compiled with -D{MACRO}.");
    println!("cargo::error=Run this, and build again:");
    println!("cargo::error=    export {name}='{value}'");
    println!("cargo::error=Or add this to the table [env] of your project's .cargo/config.toml:");
    println!("cargo::error=    {name} = {value:?}");
}

/// Whether `librocksdb-sys` links an installed library instead of compiling one.
fn is_prebuilt() -> bool {
    let compile = variable("ROCKSDB_COMPILE").unwrap_or_default();
    let must_compile = compile == "1" || compile.eq_ignore_ascii_case("true");
    variable("ROCKSDB_LIB_DIR").is_some() && !must_compile
}

/// The last `-D` or `-U` of the macro decides.
fn defines_macro(flags: &str) -> bool {
    let mut is_defined = false;
    let mut words = flags.split_ascii_whitespace();
    while let Some(word) = words.next() {
        let Some((option @ ("-D" | "-U"), attached)) = word.split_at_checked(2) else {
            continue;
        };
        let definition = match attached {
            "" => words.next().unwrap_or_default(),
            _ => attached,
        };
        if definition.split('=').next() == Some(MACRO) {
            is_defined = option == "-D";
        }
    }
    is_defined
}

/// Reads a variable, and has Cargo run this script again when it changes.
fn variable(name: &str) -> Option<String> {
    println!("cargo::rerun-if-env-changed={name}");
    env::var(name).ok()
}
