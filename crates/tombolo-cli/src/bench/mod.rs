//! `tombolo bench`: a load of reads and writes, with the time that each took.

mod load;

use std::io;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::args::BenchArgs;
use crate::exit::Exit;
use crate::misuse::Misuse;
use crate::terminal::{Page, print_line, wants_colours};
use crate::text::{Grid, grouped, measured};
use load::Load;

/// Runs `tombolo bench`.
pub fn run(args: &BenchArgs) -> Exit {
    let load = &Load::new(args);
    let began = Instant::now();
    let ended: Vec<_> = thread::scope(|scope| {
        let clients: Vec<_> = (0..args.clients).map(|_| scope.spawn(|| load.run())).collect();
        follow(load, began, args.time);
        clients.into_iter().map(|client| client.join()).collect()
    });
    let mut reads = histogram();
    let mut writes = histogram();
    for client in ended {
        // The thread's panic message has already been printed.
        let Ok(times) = client else { return Ok(ExitCode::FAILURE) };
        let times = times.map_err(|error| advised(&error, &args.node.resp))?;
        reads += times.reads;
        writes += times.writes;
    }
    print_line("");
    summary(&reads, &writes, began.elapsed()).print();
    Ok(ExitCode::SUCCESS)
}

fn advised(error: &io::Error, address: &str) -> Misuse {
    // Errors from the node already say what to do. Only connection errors need advice.
    Misuse(match error.kind() {
        io::ErrorKind::Other => error.to_string(),
        _ => format!("{error}. Is `tombolo serve` running, and is {address} its --resp address?"),
    })
}

/// Prints the rate every second, until `time` is over or a client fails. Then stops the load.
fn follow(load: &Load<'_>, began: Instant, time: Duration) {
    let mut counted = 0;
    loop {
        let rest = time.saturating_sub(began.elapsed()).min(Duration::from_secs(1));
        if rest.is_zero() || load.is_over() {
            break;
        }
        let told = Instant::now();
        thread::sleep(rest);
        let total = load.done();
        let rate = (total - counted) as f64 / told.elapsed().as_secs_f64();
        let seconds = began.elapsed().as_secs();
        print_line(format!("{seconds:>3} s  {:>11} requests a second", grouped(rate as u64)));
        counted = total;
    }
    load.stop();
}

/// Creates a histogram of microseconds, up to a minute, with three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("the limits are valid")
}

fn summary(reads: &Histogram<u64>, writes: &Histogram<u64>, took: Duration) -> Page {
    let rows = [("GET", reads), ("SET", writes)].into_iter().filter(|(_, times)| !times.is_empty());
    let mut grid = Grid::of(rows).column("", |(name, _)| name).column(">A SECOND", |(_, times)| {
        grouped((times.len() as f64 / took.as_secs_f64()) as u64)
    });
    for (heading, share) in [(">HALF", 0.5), (">99 %", 0.99), (">99.9 %", 0.999), (">LONGEST", 1.0)]
    {
        grid = grid.column(heading, |(_, times)| {
            measured(Duration::from_micros(times.value_at_quantile(share)))
        });
    }
    grid.render("", wants_colours())
}
