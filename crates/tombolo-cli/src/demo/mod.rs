//! `tombolo demo`: a temporary cluster of real node processes on this machine.
//!
//! The demo starts `tombolo serve` once for each node, and waits until the cluster is healthy. It
//! then has three modes:
//!
//! - By default, it prints the addresses, and keeps the nodes running until Ctrl-C.
//! - With `--tour`, it runs a scripted series of partitions and crashes (`tour`).
//! - With `--zones`, it delays the links between three simulated sites (`sites`).

mod cluster;
mod sites;
mod tour;

use std::net::TcpListener;
use std::process::ExitCode;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

use crate::args::DemoArgs;
use crate::exit::Exit;
use crate::interrupt::{INTERRUPTED, Interrupt};
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::measured;
use crate::timeouts::DEMO_WATCH_INTERVAL;
use cluster::{Cluster, NodePlan, NodeProcess, program};

/// Runs `tombolo demo`.
pub fn run(args: &DemoArgs) -> Exit {
    if args.tour && args.nodes < 2 {
        bail!("--tour cuts the cluster in two, so --nodes must be 2 or more");
    }
    if env!("OPT_LEVEL") == "0" {
        print_line("This build is not optimised. To try the speed: cargo run --release -- demo");
    }
    let plans = if args.zones {
        sites::plans(args.base_port)
    } else {
        NodePlan::all(args.nodes, args.base_port)
    };
    // Check all ports first. Otherwise one node could fail while others are already running.
    check_ports(&plans)?;
    if args.zones {
        sites::start_relays(sites::relays(&plans))
            .context("cannot start the relays between the sites")?;
    }
    let interrupt = Interrupt::listen(true).context("cannot listen to signals")?;
    let started = Instant::now();
    let mut cluster = Cluster::start(plans, interrupt)?;
    print_line(format!(
        "{} nodes started; their logs are in {}",
        cluster.nodes().len(),
        cluster.folder().display()
    ));
    let shown = cluster.wait_until_healthy("one cluster").and_then(|_| {
        print_line(format!("the nodes formed a cluster after {}", measured(started.elapsed())));
        if args.zones { sites::show(&mut cluster) } else { Ok(()) }
    });
    if let Err(error) = shown {
        // Ctrl-C also makes the wait return an error, but is not reported as a failure.
        return if cluster.is_interrupted() { Ok(INTERRUPTED.into()) } else { Err(error) };
    }
    print_nodes(&cluster);
    if args.tour {
        return Ok(tour::play(&mut cluster));
    }
    // A tour suggests no commands, because its nodes stop when it ends.
    if args.zones {
        sites::suggest_commands(&cluster);
    } else {
        suggest_commands(&cluster);
    }
    watch(&mut cluster)
}

fn check_ports(plans: &[NodePlan]) -> Result<()> {
    for plan in plans {
        let ports = [("RESP", &plan.resp), ("HTTP", &plan.http), ("cluster", &plan.cluster)];
        let relay = plan.placement.as_ref().map(|placement| ("relay", &placement.relay));
        for (what, address) in ports.into_iter().chain(relay) {
            // The listener is dropped at once, and the port is free again for the node.
            if let Err(error) = TcpListener::bind(address.as_str()) {
                let name = &plan.name;
                let port = port_of(address);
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

fn port_of(address: &str) -> &str {
    // Take the port after the last colon, because an IPv6 address has several colons.
    address.rsplit(':').next().unwrap_or_default()
}

fn print_nodes(cluster: &Cluster) {
    let mut page = Page::new(wants_colours());
    page.gap();
    for node in cluster.nodes() {
        let plan = &node.plan;
        let zone = plan.placement.as_ref().map(|placement| format!("  zone {} ", placement.zone));
        page.part(Tone::Plain, "  ").part(Tone::Strong, &plan.name).line(format!(
            "{}  redis {}   http {}   cluster {}   pid {}",
            zone.unwrap_or_default(),
            plan.resp,
            plan.http,
            plan.cluster,
            node.pid()
        ));
    }
    page.print();
}

fn suggest_commands(cluster: &Cluster) {
    let port = |index: usize| {
        // A demo of one node has no second one to read from.
        let node = &cluster.nodes()[index.min(cluster.nodes().len() - 1)];
        port_of(&node.plan.resp).to_owned()
    };
    let program = program();
    let status = format!("{program} status{}", cluster.nodes()[0].api().hint());
    let mut page = Page::new(false);
    page.gap().line("try").line(format!("  redis-cli -p {} set greeting hello", port(0)));
    page.line(format!("  redis-cli -p {} get greeting", port(1)))
        .line(format!("  {status}"))
        .print();
}

/// Waits for Ctrl-C, or until no node is left. Reports nodes that end by themselves.
fn watch(cluster: &mut Cluster) -> Exit {
    Page::new(false).gap().line("Ctrl-C stops all nodes").print();
    while !cluster.is_interrupted() {
        for exit_message in cluster.new_exits() {
            exit_message.lines().fold(Page::new(false).gap(), Page::line).print();
        }
        // Surviving nodes keep running, so that the user can watch how they cope.
        ensure!(cluster.nodes().iter().any(NodeProcess::is_running), "no node is left");
        thread::sleep(DEMO_WATCH_INTERVAL);
    }
    Page::new(false).gap().line("stopping the nodes").print();
    cluster.end();
    Ok(ExitCode::SUCCESS)
}
