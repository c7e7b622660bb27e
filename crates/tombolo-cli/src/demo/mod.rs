//! `tombolo demo`: a cluster of real node processes on this machine.

mod cluster;
mod interrupt;
mod node;
mod tour;

use std::net::TcpListener;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::args::DemoArgs;
use crate::exit::Exit;
use crate::text::{Tone, measured, print_line, wants_colours};
use cluster::Cluster;
use interrupt::{INTERRUPTED, Interrupt};
use node::{Node, Plan, program};

/// Interval for checking that the processes still run.
const WATCH_EVERY: Duration = Duration::from_millis(200);

/// Runs `tombolo demo`.
pub fn run(args: &DemoArgs) -> Exit {
    if args.tour && args.nodes < 2 {
        bail!("--tour cuts the cluster in two, so --nodes must be 2 or more");
    }
    if env!("OPT_LEVEL") == "0" {
        print_line("This build is not optimised. To try the speed: cargo run --release -- demo");
    }
    let plans = Plan::all(args.nodes, args.base_port);
    // Check all ports first. Otherwise one node could fail while others are already running.
    check_ports(&plans)?;
    let interrupt = Interrupt::listen().context("cannot listen to signals")?;
    let began = Instant::now();
    let mut cluster = Cluster::start(plans, interrupt)?;
    print_line(format!(
        "{} nodes started; their logs are in {}",
        args.nodes,
        cluster.folder().display()
    ));
    if let Err(error) = cluster.wait_until_whole("one cluster") {
        // A signal also ends the wait with an error, but is not a failure.
        return if cluster.is_interrupted() { Ok(INTERRUPTED.into()) } else { Err(error) };
    }
    introduce(&cluster, began.elapsed());
    if args.tour {
        return Ok(tour::play(&mut cluster));
    }
    // Not before a tour: its nodes end with it.
    suggest_commands(&cluster);
    watch(&mut cluster)
}

fn check_ports(plans: &[Plan]) -> Result<()> {
    for plan in plans {
        let ports = [("RESP", &plan.resp), ("HTTP", &plan.http), ("cluster", &plan.cluster)];
        for (what, address) in ports {
            // The listener is dropped at once, and the port is free again for the node.
            if let Err(error) = TcpListener::bind(address.as_str()) {
                let name = &plan.name;
                // Take the port after the last colon, because an IPv6 address has several colons.
                let port = address.rsplit(':').next().unwrap_or_default();
                bail!(
                    "cannot start the demo: the {what} port {port} of {name} is not free \
                     ({error}). Stop what uses it, perhaps another demo or node: \
                     `ss -ltnp 'sport = :{port}'` shows it"
                );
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
    let status = format!("{program} status{}", cluster.nodes()[0].api().hint());
    print_line(format!(
        "\ntry\n  redis-cli -p {} set greeting hello\n  redis-cli -p {} get greeting\n  {status}",
        port(0),
        port(1)
    ));
}

/// Waits for Ctrl-C, or until no node is left. Reports nodes that end by themselves.
fn watch(cluster: &mut Cluster) -> Exit {
    print_line("\nCtrl-C ends all nodes");
    while !cluster.is_interrupted() {
        for death in cluster.new_deaths() {
            print_line(format!("\n{death}"));
        }
        // Surviving nodes keep running, so that the user can watch how they cope.
        ensure!(cluster.nodes().iter().any(Node::is_running), "no node is left");
        thread::sleep(WATCH_EVERY);
    }
    print_line("\nending the nodes");
    cluster.end();
    Ok(ExitCode::SUCCESS)
}
