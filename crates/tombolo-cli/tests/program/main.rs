//! The program `tombolo`, in processes of its own.

mod check;
mod clients;
mod common;
mod dashboard;
mod data;
mod demo;
mod discovery;
mod eviction;
mod examples;
mod export;
mod frozen;
mod healing;
mod import;
mod membership;
mod operate;
mod overload;
mod pauses;
mod progress;
mod ready;
mod revoking;
mod serve;
mod snapshots;
mod tls;
mod transactions;
mod typed;
mod voters;
