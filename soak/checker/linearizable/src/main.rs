//! Asks porcupine-rs if a history of transactions on a few numbers is linearizable.
//!
//! Each line of the input is a transaction: the times of its call and its return, and its steps.
//! A step is `CELL:EXPECTED:NEW`, and either value may be empty. All cells begin at 0.
//!
//! The output is empty if the history is linearizable. Otherwise it is `undecided`, or the index of
//! the line that is the likely culprit.

use std::io::stdin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

/// Time limit of the search.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Step {
    cell: usize,
    expected: Option<i64>,
    new: Option<i64>,
}

#[derive(Debug)]
struct Transaction {
    steps: Vec<Step>,
    /// True once the search has found any state in which the transaction is possible.
    has_fitted: AtomicBool,
}

#[derive(Clone, Debug)]
struct Cells;

impl Model for Cells {
    type State = [i64; 3];
    type Op = Arc<Transaction>;
    type Metadata = ();

    fn init() -> Self::State {
        [0; 3]
    }

    fn step(before: &Self::State, transaction: &Self::Op) -> (bool, Self::State) {
        let mut cells = *before;
        for step in &transaction.steps {
            let cell = &mut cells[step.cell];
            if step.expected.is_some_and(|expected| expected != *cell) {
                return (false, *before);
            }
            *cell = step.new.unwrap_or(*cell);
        }
        transaction.has_fitted.store(true, Ordering::Relaxed);
        (true, cells)
    }
}

fn parse_step(word: &str) -> Option<Step> {
    let mut parts = word.split(':');
    let cell = parts.next()?.parse().ok()?;
    let mut value = || match parts.next()? {
        "" => Some(None),
        number => number.parse().ok().map(Some),
    };
    Some(Step { cell, expected: value()?, new: value()? })
}

fn parse(line: &str) -> Option<Operation<Cells>> {
    let mut words = line.split(' ');
    let call_time = words.next()?.parse().ok()?;
    let return_time = words.next()?.parse().ok()?;
    let steps = words.map(parse_step).collect::<Option<_>>()?;
    let op = Arc::new(Transaction { steps, has_fitted: AtomicBool::new(false) });
    Some(Operation { client_id: None, call_time, return_time, op, metadata: None })
}

fn main() {
    let lines = stdin().lines().map(|line| line.expect("the input is text"));
    let history: Vec<_> =
        lines.map(|line| parse(&line).unwrap_or_else(|| panic!("cannot read {line:?}"))).collect();
    match check_operations_timeout(&history, PATIENCE) {
        CheckResult::Ok => {}
        CheckResult::Unknown => println!("undecided"),
        CheckResult::Illegal => {
            // The search cannot get past the return of a transaction that never fits.
            let culprit = history.iter().enumerate().min_by_key(|(_, operation)| {
                (operation.op.has_fitted.load(Ordering::Relaxed), operation.return_time)
            });
            println!("{}", culprit.expect("an empty history is linearizable").0);
        }
    }
}
