//! Tells the program how it was optimised, which Cargo reveals only to a build script.

fn main() {
    let level = std::env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL for every build script");
    println!("cargo::rustc-env=OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
