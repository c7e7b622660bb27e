//! Tests of single rules, on tables and nodes of the core. They form one test binary, which builds
//! faster than many binaries. The random tests are in `laws.rs`.

mod alterations;
mod batches;
mod budgets;
mod clocks;
mod configs;
mod dialogue;
mod differences;
mod fingerprints;
mod leaders;
mod memory;
mod peers;
mod rest;
mod scripts;
mod windows;
