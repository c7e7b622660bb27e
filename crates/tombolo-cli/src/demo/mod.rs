//! `tombolo demo`: a cluster of real node processes on this machine.

mod cluster;
mod interrupt;
mod node;
mod tour;

use std::net::TcpListener;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use crate::args::DemoArgs;
use crate::text::{Tone, measured, print_error, print_line, wants_colours};
use cluster::Cluster;
use interrupt::{INTERRUPTED, Interrupt};
use node::{Plan, program};

/// Time limit for the nodes to form a cluster.
const WHOLE_WITHIN: Duration = Duration::from_secs(30);
/// Interval for checking that the processes still run.
const WATCH_EVERY: Duration = Duration::from_millis(200);

/// Runs `tombolo demo`.
pub fn run(args: &DemoArgs) -> ExitCode {
    match play(args) {
        Ok(code) => code,
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}

fn play(args: &DemoArgs) -> Result<ExitCode, String> {
    if args.tour && args.nodes < 2 {
        return Err("--tour cuts the cluster in two, so --nodes must be 2 or more".to_owned());
    }
    if env!("OPT_LEVEL") == "0" {
        print_line("This build is not optimised. To try the speed: cargo run --release -- demo");
    }
    let plans = Plan::all(args.nodes, args.base_port);
    // Check all ports first. Otherwise one node could fail while others are already running.
    check_ports(&plans)?;
    let interrupt = Interrupt::listen()?;
    let began = Instant::now();
    let mut cluster = Cluster::start(plans)?;
    print_line(format!(
        "{} nodes started; their logs are in {}",
        args.nodes,
        cluster.folder().display()
    ));
    match cluster.wait_until_whole(WHOLE_WITHIN, &interrupt) {
        Ok(()) => {}
        // A signal also ends the wait with an error, but is not a failure.
        Err(_) if interrupt.is_set() => return Ok(ExitCode::from(INTERRUPTED)),
        Err(error) => return Err(error),
    }
    introduce(&cluster, began.elapsed());
    if args.tour {
        return Ok(tour::play(&mut cluster, &interrupt));
    }
    // Not before a tour: its nodes end with it.
    suggest_commands(&cluster);
    Ok(watch(&mut cluster, &interrupt))
}

fn check_ports(plans: &[Plan]) -> Result<(), String> {
    for plan in plans {
        let ports = [("RESP", &plan.resp), ("HTTP", &plan.http), ("cluster", &plan.cluster)];
        for (what, address) in ports {
            // The listener is dropped at once, and the port is free again for the node.
            if let Err(error) = TcpListener::bind(address.as_str()) {
                let name = &plan.name;
                // Take the port after the last colon, because an IPv6 address has several colons.
                let port = address.rsplit(':').next().unwrap_or_default();
                return Err(format!(
                    "cannot start the demo: the {what} port {port} of {name} is not free \
                     ({error}). Stop what uses it, perhaps another demo or node: \
                     `ss -ltnp 'sport = :{port}'` shows it"
                ));
            }
        }
    }
    Ok(())
}

fn introduce(cluster: &Cluster, took: Duration) {
    let colours = wants_colours();
    print_line(format!("one cluster after {}\n", measured(took)));
    for node in cluster.nodes() {
        let plan = &node.plan;
        print_line(format!(
            "  {}  redis {}   http {}   cluster {}   pid {}",
            Tone::Strong.paint(&plan.name, colours),
            plan.resp,
            plan.http,
            plan.cluster,
            node.pid()
        ));
    }
}

fn suggest_commands(cluster: &Cluster) {
    let port = |index: usize| {
        // A demo of one node has no second one to read from.
        let node = &cluster.nodes()[index.min(cluster.nodes().len() - 1)];
        node.plan.resp.rsplit(':').next().unwrap_or_default().to_owned()
    };
    let program = program();
    let status = match cluster.nodes()[0].plan.http.as_str() {
        "127.0.0.1:7380" => format!("{program} status"),
        other => format!("{program} status --http {other}"),
    };
    print_line(format!(
        "\ntry\n  redis-cli -p {} set greeting hello\n  redis-cli -p {} get greeting\n  {status}",
        port(0),
        port(1)
    ));
}

/// Waits for Ctrl-C, or until no node is left. Reports nodes that end by themselves.
fn watch(cluster: &mut Cluster, interrupt: &Interrupt) -> ExitCode {
    print_line("\nCtrl-C ends all nodes");
    while !interrupt.is_set() {
        for death in cluster.new_deaths() {
            print_line(format!("\n{death}"));
        }
        // Surviving nodes keep running, so that the user can watch how they cope.
        if cluster.nodes().iter().all(|node| !node.is_running()) {
            print_error("no node is left");
            return ExitCode::FAILURE;
        }
        thread::sleep(WATCH_EVERY);
    }
    print_line("\nending the nodes");
    cluster.end();
    ExitCode::SUCCESS
}
