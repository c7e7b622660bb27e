//! The record map through its public interface.

mod batches;
mod collections;
mod common;
mod contract;
mod ordered;
mod reader;
mod views;
mod writes;
