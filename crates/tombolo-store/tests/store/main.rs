//! Tests of the store through its public interface.

mod bags;
mod batches;
mod collections;
mod common;
mod contract;
mod direct;
mod entries;
mod eviction;
mod fields;
mod logged;
mod ordered;
mod pages;
mod prebuilt;
mod reader;
mod snapshots;
mod views;
mod writes;
