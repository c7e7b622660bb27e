//! Passes the optimisation level to the compiler as `OPT_LEVEL`, so that `tombolo demo` can warn of
//! a slow build. Cargo reveals the level only to a build script.

fn main() {
    let level = std::env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL for every build script");
    println!("cargo::rustc-env=OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
